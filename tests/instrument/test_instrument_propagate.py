"""The instrumentation of clients that send the context.

The fixture `service` is an HTTP server that records the context of each call, and answers with a
context of its own. The rule trusts only `127.0.0.*`, so the same server under the name `localhost`
is an untrusted host. In the text of a context, `r` is the request's id and `v` its revision.
"""

from __future__ import annotations

import threading
import tomllib
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from inspect import isawaitable
from types import SimpleNamespace
from typing import Any

import boto3
import httpx
import pytest
import requests
from botocore.exceptions import ClientError, ParamValidationError
from botocore.stub import Stubber
from moto import mock_aws
from moto.sqs.exceptions import InvalidParameterValue
from moto.sqs.models import SQSBackend

from rendezvous_raft import InvalidArgument, RendezvousContext, current_context, use_context
from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.instrument import suppress
from rendezvous_raft.instrument.propagate import CLIENTS, ContextInstrumentor, Propagation
from rendezvous_raft.instrument.receive import ReceiverInstrumentor
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server
from rendezvous_raft.propagation import calls, dropped_contexts, find_context

pytestmark = pytest.mark.slow


CONTEXT = RendezvousContext("r1", min_revision=7)


@pytest.fixture
def instrumentor() -> Iterator[ContextInstrumentor]:
    rule = Propagation(clients=tuple(CLIENTS), hosts=["127.0.0.*"])
    instrumentor = ContextInstrumentor([rule]).instrument()
    yield instrumentor
    instrumentor.uninstrument()


class Service(BaseHTTPRequestHandler):
    """Records the context of each call. `/away` redirects to another host."""

    contexts: list[str | None]

    def do_GET(self) -> None:
        self.contexts.append(self.headers.get(CONTEXT_HEADER))
        is_away = self.path == "/away"
        self.send_response(302 if is_away else 200)
        if is_away:
            self.send_header("Location", f"http://localhost:{self.server.server_port}/")
        self.send_header(CONTEXT_HEADER, "1;r=r1;v=9" if is_away else "1;r=r1;v=99")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def service() -> Iterator[SimpleNamespace]:
    handler = type("Recorder", (Service,), {"contexts": []})
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield SimpleNamespace(
            url=f"http://127.0.0.1:{server.server_port}", contexts=handler.contexts
        )
        server.shutdown()
        thread.join()


def call_with_httpx(url: str, **headers: Any) -> None:
    with httpx.Client(follow_redirects=True) as client:
        client.get(url, **headers)


async def call_with_httpx_async(url: str, **headers: Any) -> None:
    async with httpx.AsyncClient(follow_redirects=True) as client:
        await client.get(url, **headers)


@pytest.mark.parametrize("call", [requests.get, call_with_httpx, call_with_httpx_async])
async def test_only_trusted_hosts_get_the_context(
    call: Callable[..., Any], service: Any, instrumentor: ContextInstrumentor
) -> None:
    async def get(path: str, **headers: Any) -> None:
        if (waiting := call(service.url + path, **headers)) and not hasattr(waiting, "status_code"):
            await waiting

    await get("/")
    with use_context(CONTEXT), suppress():
        await get("/away")
        assert current_context() == RendezvousContext("r1", min_revision=9)
        await get("/", headers={CONTEXT_HEADER: "own"})
        assert current_context() == RendezvousContext("r1", min_revision=9)
        instrumentor.uninstrument()
        await get("/")
    assert service.contexts == [None, CONTEXT.encode(), None, "own", None]


@pytest.mark.parametrize("call", [requests.get, call_with_httpx])
def test_a_header_that_is_passed_on_gets_the_writes_of_the_caller(call, service, instrumentor):
    received = RendezvousContext("r1", zone="mail", min_revision=2)
    with use_context(received) as session:
        session.writes.begin(["shop-1"])
        call(service.url, headers=received.to_headers())
        assert current_context().min_revision == 99
    assert service.contexts == ["1;r=r1;z=mail;v=2;q=shop-1"]


@pytest.mark.parametrize("call", [requests.get, call_with_httpx_async])
@pytest.mark.parametrize("is_confirmed", [True, False])
@pytest.mark.usefixtures("instrumentor")
async def test_a_call_never_fails_because_of_registrations_in_flight(
    is_confirmed: bool, call: Callable[..., Any], service: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    branches = [f"b{number}" for number in range(17)]

    def wait(_: float) -> None:
        if is_confirmed:
            session.writes.acknowledge(branches[:3], revision=8)
        else:
            monkeypatch.setattr(calls, "monotonic", lambda: float("inf"))

    monkeypatch.setattr(calls, "time", SimpleNamespace(sleep=wait))
    with use_context(CONTEXT) as session:
        assert session is not None
        session.writes.begin(branches)
        answer = call(service.url)
        if isawaitable(answer):
            await answer
        assert len(session.writes.unacknowledged) == (14 if is_confirmed else 17)
    (sent,) = map(RendezvousContext.decode, service.contexts)
    assert sent is not None
    expected = branches[3:] if is_confirmed else [calls.UNCONFIRMED]
    assert list(sent.unacknowledged) == expected


def test_messages_of_sns_and_sqs_have_the_context(
    instrumentor: ContextInstrumentor, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")
    with mock_aws():
        sns, sqs = (boto3.client(name, region_name="us-east-1") for name in ("sns", "sqs"))
        topic = sns.create_topic(Name="posts")["TopicArn"]
        queue = sqs.create_queue(QueueName="posts")["QueueUrl"]
        sns.subscribe(
            TopicArn=topic, Protocol="sqs", Endpoint="arn:aws:sqs:us-east-1:123456789012:posts"
        )
        kind = {"kind": {"DataType": "String", "StringValue": "post"}}
        with use_context(CONTEXT):
            sns.publish(TopicArn=topic, Message="1")
            sns.publish_batch(
                TopicArn=topic, PublishBatchRequestEntries=[{"Id": "2", "Message": "2"}]
            )
            sqs.send_message(QueueUrl=queue, MessageBody="3", MessageAttributes=kind)
            sqs.send_message_batch(QueueUrl=queue, Entries=[{"Id": "4", "MessageBody": "4"}])
        sqs.send_message(QueueUrl=queue, MessageBody="5")
        found = sqs.receive_message(
            QueueUrl=queue, MessageAttributeNames=["All"], MaxNumberOfMessages=10
        )["Messages"]
    assert [find_context(message) for message in found] == [CONTEXT] * 4 + [None]
    assert found[2]["MessageAttributes"]["kind"]["StringValue"] == "post"


def test_messages_of_sqs_arrive_with_their_context(
    instrumentor: ContextInstrumentor, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")
    receiver = ReceiverInstrumentor()
    with mock_aws():
        sqs = boto3.client("sqs", region_name="us-east-1")
        queue = sqs.create_queue(QueueName="posts")["QueueUrl"]
        kind = {"kind": {"DataType": "String", "StringValue": "post"}}
        with use_context(CONTEXT):
            for _ in range(3):
                sqs.send_message(QueueUrl=queue, MessageBody="1", MessageAttributes=kind)

        def receive(*names: str) -> tuple[set[str], RendezvousContext | None]:
            answer = sqs.receive_message(QueueUrl=queue, MessageAttributeNames=[*names])
            (message,) = answer["Messages"]
            return set(message.get("MessageAttributes", ())), find_context(message)

        assert receive() == (set(), None)
        receiver.instrument()
        try:
            assert receive() == ({CONTEXT_HEADER}, CONTEXT)
            assert receive("All") == ({"kind", CONTEXT_HEADER}, CONTEXT)
        finally:
            receiver.uninstrument()


@pytest.fixture
def aws(tmp_path, monkeypatch):
    """The rules of `init`, and moto as a stand-in for AWS. The queue takes 1,024 bytes."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")
    server = parse_server("postgresql://127.0.0.1/shop")
    text = plan_rules(tmp_path / "rules.toml", [server], standalone=True).addition
    instrumentor = ContextInstrumentor([Propagation(**tomllib.loads(text)["propagate"][0])])
    with mock_aws():
        sqs, sns = (boto3.client(name, region_name="us-east-1") for name in ("sqs", "sns"))
        url = sqs.create_queue(QueueName="posts")["QueueUrl"]
        drops = []
        monkeypatch.setattr(dropped_contexts, "count_drop", lambda _, count=1: drops.append(count))

        def received():
            answer = sqs.receive_message(
                QueueUrl=url, MessageAttributeNames=["All"], MaxNumberOfMessages=10
            )
            return [(one["Body"][0], find_context(one)) for one in answer.get("Messages", ())]

        # moto leaves the attributes out of a message's size, which AWS does not.
        def send_message(backend, queue, body, message_attributes=None, *rest, **named):
            if len(body) + 50 * len(message_attributes or ()) > 1_024:
                raise InvalidParameterValue("Message must be shorter than 1024 bytes.")
            return send(backend, queue, body, message_attributes, *rest, **named)

        send = SQSBackend.send_message
        monkeypatch.setattr(SQSBackend, "send_message", send_message)
        instrumentor.instrument()
        yield SimpleNamespace(sqs=sqs, sns=sns, url=url, received=received, drops=drops)
        instrumentor.uninstrument()


def test_the_generated_rules_send_the_context_to_sqs_if_the_message_has_room(aws):
    ten = {f"a{n}": {"DataType": "String", "StringValue": "a"} for n in range(10)}
    with use_context(CONTEXT):
        aws.sqs.send_message(QueueUrl=aws.url, MessageBody="1")
        aws.sqs.send_message(QueueUrl=aws.url, MessageBody="2", MessageAttributes=ten)
        aws.sqs.send_message(QueueUrl=aws.url, MessageBody="3" * 1_024)
        with pytest.raises(ClientError, match="must be shorter") as caught:
            aws.sqs.send_message(QueueUrl=aws.url, MessageBody="4" * 1_025)
    assert caught.value.__context__ is None
    assert aws.received() == [("1", CONTEXT), ("2", None), ("3", None)]
    assert sum(aws.drops) == 2


ENTRIES = [{"Id": one, "MessageBody": one} for one in "123"]


def answer_to_batch(sent, **failed):
    return {
        "Successful": [{"Id": one, "MessageId": one, "MD5OfMessageBody": ""} for one in sent],
        "Failed": [{"Id": one, "SenderFault": True, "Code": code} for code, one in failed.items()],
    }


def test_only_the_refused_messages_of_a_batch_are_sent_again(aws):
    with Stubber(aws.sqs) as stub, use_context(CONTEXT):
        first = answer_to_batch("1", InvalidParameterValue="2", InternalError="3")
        stub.add_response("send_message_batch", first)
        again = {"QueueUrl": aws.url, "Entries": ENTRIES[1:2]}
        stub.add_response("send_message_batch", answer_to_batch("2"), again)
        answer = aws.sqs.send_message_batch(QueueUrl=aws.url, Entries=ENTRIES)
    assert answer == answer_to_batch("12", InternalError="3")


def test_a_batch_that_is_too_long_with_the_context_is_sent_without_it(aws):
    given = {"QueueUrl": aws.url, "Entries": ENTRIES}
    with Stubber(aws.sqs) as stub, use_context(CONTEXT):
        stub.add_client_error("send_message_batch", "AWS.SimpleQueueService.BatchRequestTooLong")
        stub.add_response("send_message_batch", answer_to_batch("123"), given)
        assert aws.sqs.send_message_batch(**given) == answer_to_batch("123")
    assert sum(aws.drops) == 1


@pytest.mark.parametrize(
    "receiver",
    [{"PhoneNumber": "+15550100"}, {"TargetArn": "arn:aws:sns:us-east-1:1:endpoint/GCM/shop/1"}],
)
def test_a_message_to_a_device_gets_no_context(aws, receiver):
    with Stubber(aws.sns) as stub, use_context(CONTEXT):
        stub.add_response("publish", {}, expected_params={"Message": "1", **receiver})
        aws.sns.publish(Message="1", **receiver)
        stub.assert_no_pending_responses()


def test_another_error_of_aws_is_not_retried(aws):
    with Stubber(aws.sqs) as stub, use_context(CONTEXT):
        stub.add_client_error("send_message", "InternalError", http_status_code=500)
        with pytest.raises(ClientError, match="InternalError"):
            aws.sqs.send_message(QueueUrl=aws.url, MessageBody="1")


@pytest.mark.parametrize("given", [{}, {"Entries": 1}, {"Entries": [1]}])
def test_a_malformed_batch_gets_the_error_of_botocore(aws, given):
    with use_context(CONTEXT), pytest.raises(ParamValidationError, match="Entries"):
        aws.sqs.send_message_batch(QueueUrl=aws.url, **given)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"clients": "httpx"}, "clients: must be a list"),
        ({"clients": ["pycurl"]}, "clients: must be among requests, httpx, aiohttp"),
        ({"clients": ["boto3", "httpx"]}, "hosts: must name the hosts of your services"),
    ],
)
def test_mistakes_in_a_rule_are_named(fields: Any, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        Propagation(**fields)
