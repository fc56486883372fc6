"""The functions in examples/, and the programs of the guides for queues and instrumentation.

moto simulates AWS.
"""

from __future__ import annotations

import json
import os
import re
import runpy
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import boto3
import pytest
import redis
from moto import mock_aws

from rendezvous_raft import RendezvousContext, use_context
from rendezvous_raft.instrument.automatic import load_rules
from rendezvous_raft.instrument.patching.patcher import LibraryPatcher, Patcher
from rendezvous_raft.instrument.redis import RedisInstrumentor
from rendezvous_raft.propagation import context_headers, find_context
from rendezvous_raft.testing import TestServer

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[3]
CONTEXT = RendezvousContext("r1", "", 7)
INVOCATION = SimpleNamespace(get_remaining_time_in_millis=lambda: 10_000)


def programs(guide: str) -> list[str]:
    text = (ROOT / "docs" / guide).read_text(encoding="utf-8")
    return re.findall(r"```python\n(.*?)```", text, re.DOTALL)


@pytest.fixture(autouse=True)
def aws(rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A simulated AWS, and the settings of a function in the US."""
    settings = {
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
        "RENDEZVOUS_ENDPOINTS": rendezvous_server.address,
        "RENDEZVOUS_REGION": "us",
    }
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    with mock_aws():
        yield


def defined(guide: str, name: str) -> Any:
    """Runs the program of a guide that defines a name, and returns what it defines."""
    (program,) = (text for text in programs(guide) if f"def {name}(" in text)
    names: dict[str, Any] = {}
    exec(program, names)  # noqa: S102 - our own documentation
    return names[name]


QUEUES, INSTRUMENTATION = "queues-and-functions.md", "instrumentation.md"


@pytest.fixture
def instrumentors(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Patcher]]:
    """What the test instruments. It ends with the test."""
    started: list[Patcher] = []

    def noting(instrument: Callable[[Any], Patcher]) -> Callable[[Any], Patcher]:
        def instrument_and_note(instrumentor: Patcher) -> Patcher:
            started.append(instrumentor)
            return instrument(instrumentor)

        return instrument_and_note

    for kind in (Patcher, LibraryPatcher):
        monkeypatch.setattr(kind, "instrument", noting(kind.instrument))
    yield started
    for instrumentor in started:
        instrumentor.uninstrument()


def test_every_program_of_the_guides_runs(instrumentors: list[Patcher]) -> None:
    guides = programs(QUEUES) + programs(INSTRUMENTATION)
    assert len(guides) >= 8
    for program in guides:
        exec(program, {})  # noqa: S102 - our own documentation
    assert len(instrumentors) == 3


def test_the_rules_of_the_guide_are_valid(tmp_path: Path) -> None:
    text = (ROOT / "docs" / INSTRUMENTATION).read_text(encoding="utf-8")
    rules, _ = re.findall(r"```toml\n(.*?)```", text, re.DOTALL)
    (tmp_path / "rules.toml").write_text(rules, encoding="utf-8")
    loaded = dict(load_rules(tmp_path / "rules.toml"))
    assert len(loaded) == 7
    assert loaded[RedisInstrumentor][0].matches("post:1")


def test_senders_and_receivers_of_the_guide(
    redis_server: Any, rendezvous_server: TestServer
) -> None:
    sqs, events = boto3.client("sqs"), boto3.client("events")
    queue = sqs.create_queue(QueueName="posts")["QueueUrl"]
    client = rendezvous_server.client("us")
    with client.request(), redis.Redis.from_url(redis_server.admin_url) as store:
        client.register_branch("post-storage", regions=["us"])
        defined(QUEUES, "send_to_queue")(sqs, queue, "post 1")
        store.delete("posts")
        defined(QUEUES, "send_to_stream")(store, "post 1")
        defined(QUEUES, "send_to_event_bus")(events, "post 1")
        ((_, fields),) = store.xrange("posts")
        assert find_context(fields)
    rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("post-storage"))
    defined(QUEUES, "receive")(client, sqs, queue)
    everything = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["All"])["Attributes"]
    assert everything["ApproximateNumberOfMessagesNotVisible"] == "0"


def test_the_context_of_an_object_comes_from_its_metadata() -> None:
    s3 = boto3.client("s3")
    s3.create_bucket(Bucket="images")
    with use_context(CONTEXT):
        s3.put_object(Bucket="images", Key="a cat.png", Body=b"", Metadata=context_headers())
    record = {"s3": {"bucket": {"name": "images"}, "object": {"key": "a+cat.png"}}}
    assert defined(QUEUES, "context_of_object")(record) == CONTEXT


def test_the_test_of_the_guide_passes(rendezvous_server: TestServer) -> None:
    defined(QUEUES, "test_the_reader_waits_for_the_post")(rendezvous_server)


def sqs_event(message: dict[str, Any]) -> dict[str, Any]:
    """Returns the event that Lambda makes from a message of SQS."""
    attributes = {
        name: {"stringValue": value["StringValue"], "dataType": value["DataType"]}
        for name, value in message["MessageAttributes"].items()
    }
    record = {
        "messageId": message["MessageId"],
        "body": message["Body"],
        "messageAttributes": attributes,
        "eventSource": "aws:sqs",
        "eventSourceARN": "arn:aws:sqs:us-east-1:123456789012:posts",
    }
    return {"Records": [record]}


def test_the_reader_reads_what_the_writer_has_written(
    redis_server: Any,
    rendezvous_server: TestServer,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Two databases of one Redis take the place of the regions."""
    eu, us = (redis_server.admin_url.replace("/0", f"/{number}") for number in (1, 2))
    sqs = boto3.client("sqs")
    monkeypatch.setenv("QUEUE", sqs.create_queue(QueueName="posts")["QueueUrl"])
    monkeypatch.setenv("STORE", eu)
    writer = runpy.run_path(str(ROOT / "examples" / "lambda_writer.py"))
    monkeypatch.setenv("STORE", us)
    reader = runpy.run_path(str(ROOT / "examples" / "lambda_reader.py"))
    events = json.loads((ROOT / "tests/propagation/events.json").read_text(encoding="utf-8"))
    event = {**events["API Gateway, HTTP"], "headers": {}, "body": '{"text": "Hello"}'}

    answer = writer["handle"](event, INVOCATION)
    assert answer["statusCode"] == 201
    key = answer["body"]
    (message,) = sqs.receive_message(QueueUrl=os.environ["QUEUE"], MessageAttributeNames=["All"])[
        "Messages"
    ]

    def arrive() -> None:
        with redis.Redis.from_url(us) as store:
            store.set(key, "Hello", ex=60)
        rendezvous_server.become_visible("post-storage", "us")

    rendezvous_server.when_blocked(arrive)
    assert reader["handle"](sqs_event(message), INVOCATION) == {"batchItemFailures": []}
    assert capsys.readouterr().out == f"{key} is b'Hello'\n"
    for program in (writer, reader):
        program["store"].close()
