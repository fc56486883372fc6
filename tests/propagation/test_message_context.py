"""The context in messages: what senders add, and what is found in recorded events."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import boto3
import kombu
import pytest
import redis
from moto import mock_aws

from rendezvous_raft import InvalidArgument, LimitExceeded, RendezvousContext, use_context
from rendezvous_raft.propagation import (
    context_fields,
    context_headers,
    find_context,
    message_attributes,
)
from rendezvous_raft.testing import TestServer

pytestmark = pytest.mark.slow


CONTEXT = RendezvousContext("r:1/a@b", "", 7, ("post:1",), "9f3a51c07be2d486")
TEXT = CONTEXT.encode()
EVENTS = json.loads(Path(__file__).with_name("events.json").read_text(encoding="utf-8"))
"""Events as AWS Lambda delivers them. `CONTEXT` stands for the text of a context."""


def recorded(name: str) -> dict[str, Any]:
    """Returns a recorded event that carries the context."""
    event: dict[str, Any] = json.loads(json.dumps(EVENTS[name]).replace("CONTEXT", TEXT))
    return event


@pytest.mark.parametrize("name", EVENTS)
def test_the_context_is_found_in_every_kind_of_event(name: str) -> None:
    event = recorded(name)
    for record in event.get("Records", [event]):
        assert find_context(record) == CONTEXT


def test_the_context_is_found_in_a_record_of_kinesis() -> None:
    data = base64.b64encode(json.dumps({"rendezvous_context": TEXT}).encode()).decode()
    assert find_context({"eventSource": "aws:kinesis", "kinesis": {"data": data}}) == CONTEXT


@pytest.mark.parametrize(
    "message",
    [
        None,
        "text",
        {},
        {"body": "not JSON"},
        {"body": "[1]"},
        {"kinesis": {"data": "AAA"}},
        {"kinesis": {"data": "not base64"}},
        {"dynamodb": {"Keys": {"k": {"S": "1"}}}, "eventName": "REMOVE"},
        {"Records": [{"s3": {"object": {"key": "post"}}}]},
        {"headers": None, "multiValueHeaders": None},
        {"rid": "r1"},  # also a name in the messages of others
        {"rid": "not an id", "rv_acsl": ":0/1"},
        {"rendezvous_context": {"N": "1"}},
        {"body": "[" * 100_000},
    ],
)
def test_other_messages_have_no_context(message: object) -> None:
    assert find_context(message) is None


def test_a_message_in_many_envelopes_is_not_opened_for_ever() -> None:
    message: dict[str, object] = {"rendezvous_context": TEXT}
    for _ in range(2_000):
        message = {"Sns": message}
    assert find_context(message) is None


def test_a_context_that_cannot_be_read_is_reported() -> None:
    reasons: list[str] = []
    attributes = {"rendezvous-context": {"stringValue": "2;r=r1"}}
    assert find_context({"messageAttributes": attributes}, on_dropped=reasons.append) is None
    assert reasons == ["version"]


def test_waits_for_a_message_of_the_original_leave_out_no_zone() -> None:
    """The sender registers in the zone that it sends."""
    body = json.dumps({"key": "AABB11", "rid": "r1", "rv_acsl": ":0/1"})
    assert find_context({"Sns": {"Message": body}}) == RendezvousContext("r1", zone=None)


def test_a_reader_waits_for_a_writer_in_a_zone(rendezvous_server: TestServer) -> None:
    """Functions of the original and of this SDK can receive the same message."""
    client = rendezvous_server.client("us")
    with client.request(zone=":0"):
        client.register_branch("posts", regions=["us"])
        message = context_fields(compat=True)
    with use_context(find_context(message)):
        assert client.wait_request(service="posts", timeout=0).timed_out


def test_functions_of_the_original_need_a_zone() -> None:
    """They wait in the root zone, and such a wait ignores the writes of the same zone."""
    for zone in (None, ""):
        with (
            use_context(RendezvousContext("r1", zone)),
            pytest.raises(InvalidArgument, match=r"request\(zone="),
        ):
            context_fields(compat=True)


def test_outside_of_a_request_a_message_stays_as_it_is() -> None:
    assert context_fields(compat=True) == {}
    own = {"kind": {"DataType": "String", "StringValue": "post"}}
    assert context_fields() == {}
    assert message_attributes(own) == own
    assert message_attributes() == {}


def test_a_message_keeps_all_of_its_own_attributes() -> None:
    own = {f"a{n}": {"DataType": "String", "StringValue": "x"} for n in range(10)}
    reasons: list[str] = []
    with use_context(CONTEXT):
        assert message_attributes(own, on_dropped=reasons.append) == own
        assert reasons == ["attributes_full"]
        del own["a0"]
        assert find_context({"MessageAttributes": message_attributes(own)}) == CONTEXT
        # The attributes of a received message may be passed on.
        received = {**own, "rendezvous-context": {"DataType": "String", "StringValue": "1;r=old"}}
        assert find_context({"MessageAttributes": message_attributes(received)}) == CONTEXT


def test_a_context_with_too_many_branches_is_not_cut() -> None:
    with use_context(RendezvousContext("r", unacknowledged=tuple(map(str, range(17))))):
        for carry in (context_fields, context_headers, message_attributes):
            with pytest.raises(LimitExceeded):
                carry()


@pytest.mark.parametrize("raw", ["true", "false"])
def test_sns_and_sqs_carry_the_context(raw: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """`raw`: whether SNS delivers the message alone, or in an envelope."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")
    with mock_aws(), use_context(CONTEXT):
        sns = boto3.client("sns", region_name="eu-west-1")
        sqs = boto3.client("sqs", region_name="eu-west-1")
        topic = sns.create_topic(Name="posts")["TopicArn"]
        queue = sqs.create_queue(QueueName="posts")["QueueUrl"]
        address = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])
        sns.subscribe(
            TopicArn=topic,
            Protocol="sqs",
            Endpoint=address["Attributes"]["QueueArn"],
            Attributes={"RawMessageDelivery": raw},
        )
        sns.publish(TopicArn=topic, Message="post 1", MessageAttributes=message_attributes())
        sqs.send_message(
            QueueUrl=queue, MessageBody="post 2", MessageAttributes=message_attributes()
        )
        answer = sqs.receive_message(
            QueueUrl=queue, MaxNumberOfMessages=10, MessageAttributeNames=["All"]
        )
    assert [find_context(message) for message in answer["Messages"]] == [CONTEXT, CONTEXT]


def test_a_redis_stream_carries_the_context(redis_server: Any) -> None:
    with redis.Redis.from_url(redis_server.admin_url) as store, use_context(CONTEXT):
        store.xadd("carrier", {"post": "1", **context_fields()})
        ((_, entries),) = store.xread({"carrier": 0})
    ((_, fields),) = entries
    assert find_context(fields) == CONTEXT


@pytest.mark.parametrize("carry", [context_headers, context_fields])
def test_a_broker_carries_the_context_in_headers(carry: Any) -> None:
    """With the client of RabbitMQ, but with queues in this process."""
    headers: list[Mapping[str, object]] = []
    with (
        kombu.Connection("memory://") as connection,
        connection.SimpleQueue(f"posts-{carry.__name__}") as queue,
        use_context(CONTEXT),
    ):
        queue.put("post 1", headers=carry())
        headers.append(queue.get(timeout=5).headers)
    assert find_context(headers[0]) == CONTEXT
