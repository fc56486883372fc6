"""Functions in AWS Lambda: they wait, they handle batches, and they start fast."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
from decimal import Decimal
from typing import Any

import pytest

import rendezvous_raft.serverless
from rendezvous_raft import (
    Client,
    DeadlineExceeded,
    InvalidArgument,
    RendezvousContext,
    Unavailable,
    VisibilityUnknown,
    current_context,
)
from rendezvous_raft.client import background
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.propagation import context_headers, update_context
from rendezvous_raft.serverless import rendezvous_handler
from rendezvous_raft.shims.tracking import WriteTracker
from rendezvous_raft.testing import TestServer
from rendezvous_raft.tracking.reads.waits import WaitBeforeRead


class Invocation:
    """The second argument of a handler, with a fixed remaining time."""

    def __init__(self, remaining_s: float = 10.0) -> None:
        self.remaining_s = remaining_s

    def get_remaining_time_in_millis(self) -> int:
        return int(self.remaining_s * 1_000)


def event_of(server: TestServer, request_id: str) -> dict[str, Any]:
    """Writes a post in a new request, and returns the event for its reader."""
    client = server.client("eu")
    with client.request(request_id):
        client.register_branch("posts", regions=["us"])
        context = current_context()
    assert context is not None
    return {"post": request_id, "rendezvous_context": context.encode()}


def batch_of(server: TestServer, *requests: str, queue: str = "posts") -> dict[str, Any]:
    """Returns an event of SQS with one message for each request."""
    source = {"eventSource": "aws:sqs", "eventSourceARN": f"arn:aws:sqs:eu-west-1:1:{queue}"}
    records = []
    for name in requests:
        text = event_of(server, name)["rendezvous_context"]
        attributes = {"rendezvous-context": {"stringValue": text, "dataType": "String"}}
        records.append({"messageId": name, "messageAttributes": attributes, **source})
    return {"Records": records}


def current_request() -> str:
    context = current_context()
    return "" if context is None else context.request_id


def test_a_handler_runs_in_its_request_when_the_data_is_visible(
    rendezvous_server: TestServer,
) -> None:
    @rendezvous_handler(rendezvous_server.client("us"), wait_for=["posts"])
    def read(event: Any, invocation: Any) -> str:
        """Reads a post."""
        assert not rendezvous_server.open_branches("posts", "us")
        return f"{event['post']} in {current_request()}"

    event = event_of(rendezvous_server, "r1")
    rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("posts", "us"))
    assert read(event, Invocation()) == "r1 in r1"
    assert read.__doc__ == "Reads a post."
    assert current_context() is None


@pytest.mark.parametrize("name", ["headers", "multiValueHeaders"])
def test_the_response_to_a_call_says_what_the_handler_has_written(
    name: str, rendezvous_server: TestServer
) -> None:
    client, written = rendezvous_server.client("eu"), []

    @rendezvous_handler(client)
    def write(event: Any, invocation: Any) -> Any:
        if event["path"] == "/write":
            written.append(client.register_branch("posts", regions=["us"]))
        return {"statusCode": 201, name: {"x": "y"}}

    with client.request("r1") as caller:
        several = name == "multiValueHeaders"
        sent = {key: [text] if several else text for key, text in context_headers().items()}
        answer = write({"path": "/write", name: sent}, Invocation())
        assert answer[name].pop("x") == "y"
        received = {key: value[0] if several else value for key, value in answer[name].items()}
        update_context(received)
        assert caller.context.min_revision == written[0].revision
        assert write({"path": "/", name: sent}, Invocation())[name] == {"x": "y"}


def test_a_handler_does_not_run_if_the_data_is_late(rendezvous_server: TestServer) -> None:
    client = rendezvous_server.client("us")
    ran: list[str] = []

    def read(event: Any, invocation: Any) -> None:
        ran.append(current_request())

    # 0.2 s are for the handler, and 1 s for the answer of a node that is slow.
    rendezvous_server.when_blocked(lambda: rendezvous_server.clock.advance(8.9))
    event = event_of(rendezvous_server, "r1")
    with pytest.raises(DeadlineExceeded, match=r"posts are not visible here after 8\.8 s.*posts-"):
        rendezvous_handler(client, wait_for=["posts"])(read)(event, Invocation())
    assert not ran

    rendezvous_server.when_blocked(lambda: rendezvous_server.clock.advance(8.9))
    rendezvous_handler(client, wait_for=["posts"], on_timeout="proceed")(read)(event, Invocation())
    assert ran == ["r1"]


def test_an_outage_counts_as_a_timeout(rendezvous_server: TestServer) -> None:
    client, event = rendezvous_server.client("us"), event_of(rendezvous_server, "r1")
    rendezvous_server.fail_next(Unavailable("no node answers"))
    with pytest.raises(Unavailable):
        rendezvous_handler(client, wait_for=["posts"])(lambda *_: "read")(event, Invocation())
    rendezvous_server.fail_next(Unavailable("no node answers"))
    proceeding = rendezvous_handler(client, wait_for=["posts"], on_timeout="proceed")
    assert proceeding(lambda *_: "read")(event, Invocation()) == "read"


def test_an_event_without_a_context_or_of_an_unknown_request(rendezvous_server: TestServer) -> None:
    client = rendezvous_server.client("us")
    strict = rendezvous_handler(client, wait_for=["posts"])(lambda *_: "read")
    with pytest.raises(InvalidArgument, match="belongs to no request"):
        strict({}, Invocation())
    lenient = rendezvous_handler(client, wait_for=["posts"], on_missing="proceed")
    assert lenient(lambda *_: "read")({}, Invocation()) == "read"
    # Nobody will ever know more about such a request, and Lambda must not repeat it for ever.
    assert strict({"rendezvous_context": "1;r=unknown"}, Invocation()) == "read"


def test_only_the_failed_records_of_a_queue_are_repeated(rendezvous_server: TestServer) -> None:
    handled: list[str] = []

    def read(event: Any, invocation: Any) -> None:
        (record,) = event["Records"]
        assert record["messageId"] == current_request()
        if current_request() == "b":
            raise OSError("no connection to the datastore")
        handled.append(current_request())

    client = rendezvous_server.client("us")
    event = batch_of(rendezvous_server, "a", "b", "c")
    rendezvous_server.become_visible("posts")
    handle = rendezvous_handler(client, wait_for=["posts"], report_failures=True)(read)
    assert handle(event, Invocation()) == {"batchItemFailures": [{"itemIdentifier": "b"}]}
    assert handled == ["a", "c"]
    with pytest.raises(OSError, match="no connection"):  # Lambda repeats the whole batch.
        rendezvous_handler(client, wait_for=["posts"])(read)(event, Invocation())


def test_later_records_have_time_left_when_an_early_one_is_late(
    rendezvous_server: TestServer,
) -> None:
    """Of 12 s, the first wait leaves 0.2 s for each record, and 1.12 s for a slow node."""
    client = rendezvous_server.client("us")
    event = batch_of(rendezvous_server, "late", "b", "c", "d")
    for branch_id in rendezvous_server.open_branches()[1:]:
        client.close_branch(branch_id, all_regions=True)
    rendezvous_server.when_blocked(lambda: rendezvous_server.clock.advance(10.1))
    handle = rendezvous_handler(client, wait_for=["posts"], report_failures=True)(lambda *_: None)
    assert handle(event, Invocation(12)) == {"batchItemFailures": [{"itemIdentifier": "late"}]}


def stream_of(kind: str, *names: str) -> dict[str, Any]:
    key = {"kinesis": "sequenceNumber", "dynamodb": "SequenceNumber"}[kind]
    return {"Records": [{"eventSource": f"aws:{kind}", kind: {key: name}} for name in names]}


@pytest.mark.parametrize("source", ["kinesis", "dynamodb", "queue.fifo"])
def test_the_order_of_a_stream_is_kept(source: str, rendezvous_server: TestServer) -> None:
    handled = 0

    def fail_at_the_second(event: Any, invocation: Any) -> None:
        nonlocal handled
        handled += 1
        if handled == 2:
            raise OSError("no connection to the datastore")

    client = rendezvous_server.client("us")
    names = ("1", "2", "3")
    is_queue = source == "queue.fifo"
    event = (
        batch_of(rendezvous_server, *names, queue=source) if is_queue else stream_of(source, *names)
    )
    answer = rendezvous_handler(client, report_failures=True)(fail_at_the_second)(event, None)
    assert answer == {"batchItemFailures": [{"itemIdentifier": "2"}, {"itemIdentifier": "3"}]}
    assert handled == 2


def test_failures_of_other_sources_are_raised(rendezvous_server: TestServer) -> None:
    def fail(event: Any, invocation: Any) -> None:
        raise OSError

    handle = rendezvous_handler(rendezvous_server.client(), report_failures=True)(fail)
    with pytest.raises(InvalidArgument, match="report_failures"):
        handle({"Records": [{"EventSource": "aws:sns", "Sns": {}}]}, None)


def test_a_context_can_come_from_elsewhere(rendezvous_server: TestServer) -> None:
    """As for S3, whose events do not have the metadata of the object."""
    decorate = rendezvous_handler(
        rendezvous_server.client(), context_of=lambda record: RendezvousContext(record["key"])
    )
    assert decorate(lambda *_: current_request())({"key": "r7"}, None) == "r7"


def test_a_function_that_users_call_starts_a_request(rendezvous_server: TestServer) -> None:
    first = rendezvous_handler(rendezvous_server.client(), start_request=True)
    assert first(lambda *_: current_request())({}, None)
    assert first(lambda *_: current_request())({"rendezvous_context": "1;r=r1"}, None) == "r1"


def test_wrong_arguments_are_refused_before_the_first_event(
    rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = rendezvous_server.client()
    with pytest.raises(InvalidArgument, match="list of names"):
        rendezvous_handler(client, wait_for="posts")
    with pytest.raises(InvalidArgument, match="on_timeout"):
        rendezvous_handler(client, wait_for=["posts"], on_timeout=None)  # type: ignore[arg-type]
    monkeypatch.delenv("RENDEZVOUS_ENDPOINTS", raising=False)
    with pytest.raises(InvalidArgument, match="RENDEZVOUS_ENDPOINTS"):
        rendezvous_handler()


def test_warm_calls_share_a_connection_until_it_may_be_lost(
    rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", rendezvous_server.address)
    with Client.from_env() as client:
        connections = set()

        @rendezvous_handler(client, wait_for=["posts"])
        def read(event: Any, invocation: Any) -> None:
            connections.update(client._transport._here()._newest.values())

        event = event_of(rendezvous_server, "r1")
        rendezvous_server.become_visible("posts")
        read(event, Invocation())
        read(event, Invocation())
        assert len(connections) == 1
        monkeypatch.setattr(rendezvous_raft.serverless, "IDLE_S_MAX", -1.0)
        read(event, Invocation())
        assert len(connections) == 2


MODULES_MAX = 44
"""Modules of this package that a cold start may load, not counting the packages above them."""


def test_a_cold_start_loads_only_the_client() -> None:
    program = "import sys, rendezvous_raft.serverless; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-I", "-c", f"import sys; sys.path[:0] = {sys.path!r}; {program}"],
        env={"RENDEZVOUS_ENDPOINTS": "127.0.0.1:1"},  # as in a function; it loads the settings
        capture_output=True,
        text=True,
        check=True,
    )
    loaded = done.stdout.split()
    packages = {name.partition(".")[0] for name in loaded} - set(sys.stdlib_module_names)
    # gRPC looks for its own optional packages. Cython, editable installs and Debian add names.
    foreign = {
        name for name in packages if not name.startswith(("grpc", "_", "cython", "sitecustomize"))
    }
    assert foreign <= {"google", "rendezvous_raft", "typing_extensions"}
    own = [name for name in loaded if name.startswith("rendezvous_raft")]
    assert len(set(own) - {name.rpartition(".")[0] for name in own}) <= MODULES_MAX
    assert not {"decimal", "difflib", "hashlib", "importlib.metadata", "tomllib"} & set(loaded)
    slow = {f"rendezvous_raft.{name}" for name in ("client.descriptions", "protocol.limits")}
    assert not slow & set(loaded)
    small = ("", ".clock", ".manual", ".once", ".process", ".tracing")
    of_system = {f"rendezvous_raft.base.system{name}" for name in small}
    parts = {
        name.replace(".base.", ".").split(".")[1] for name in set(own) - of_system if "." in name
    }
    assert parts <= {
        "_proto", "base", "client", "context", "errors", "propagation", "protocol", "serverless",
        "settings", "tracking", "types",
    }  # fmt: skip


def test_a_function_ends_when_its_writes_are_registered(rendezvous_server: TestServer) -> None:
    """Lambda freezes the process then, and with it a registration in the background."""
    client = rendezvous_server.client()
    tracker = WriteTracker(client, "posts", regions=["us"])

    @rendezvous_handler(client, start_request=True)
    def write(event: Any, invocation: Any) -> None:
        with tracker.track(lambda _: False):
            pass

    write({}, Invocation())
    assert not background.running()
    assert rendezvous_server.open_branches("posts")


@pytest.mark.parametrize("report_failures", [True, False])
@pytest.mark.parametrize(("queue", "repeated"), [("posts", "b"), ("posts.fifo", "bc")])
def test_failures_that_the_handler_reports_reach_lambda(
    queue, repeated, report_failures, rendezvous_server
):
    @rendezvous_handler(rendezvous_server.client(), report_failures=report_failures)
    def handle(event, _):
        return {"batchItemFailures": [{"itemIdentifier": "b"}] * (current_request() == "b")}

    answer = handle(batch_of(rendezvous_server, *"abc", queue=queue), Invocation())
    assert answer == {"batchItemFailures": [{"itemIdentifier": name} for name in repeated]}


@pytest.mark.parametrize(("size", "waited"), [(10, "7.0"), (100, "4.0")])
def test_the_first_record_may_use_the_time_of_the_batch(size, waited, rendezvous_server):
    event = {"Records": batch_of(rendezvous_server, "a")["Records"] * size}
    rendezvous_server.when_blocked(lambda: rendezvous_server.clock.advance(10))
    handle = rendezvous_handler(rendezvous_server.client("us"), wait_for=["posts"])(print)
    with pytest.raises(DeadlineExceeded, match=f"after {waited} s"):
        handle(event, Invocation(10))


def test_a_batch_without_time_does_not_wait_for_each_record(rendezvous_server):
    event, invocation = batch_of(rendezvous_server, *"abc"), Invocation()
    handled = []

    @rendezvous_handler(rendezvous_server.client("us"), wait_for=["posts"], on_timeout="proceed")
    def handle(*_):
        handled.append(current_request())
        invocation.remaining_s = 0.1

    rendezvous_server.calls.clear()
    rendezvous_server.fail_next(Unavailable("no node answers"))
    handle(event, invocation)
    assert (handled, len(rendezvous_server.calls)) == ([*"abc"], 1)


def s3_record(key, name="ObjectCreated:Put"):
    return {"eventName": name, "s3": {"object": {"key": key}}}


@pytest.mark.parametrize(
    ("record", "calls"),
    [
        ({"eventName": "REMOVE", "dynamodb": {"SequenceNumber": "1"}}, 1),
        (s3_record("rendezvous/photo.jpg", "ObjectRemoved:Delete"), 1),
        (s3_record("rendezvous/posts%252Ev2-01J8"), 0),
        (s3_record("rendezvous/posts-01J8", "LifecycleExpiration:Delete"), 0),
        ({"messageId": "m", "body": json.dumps({"Records": [s3_record("rendezvous/p-1")]})}, 0),
    ],
)
@pytest.mark.parametrize("options", [{}, {"context_of": lambda record: record["gone"]}])
def test_deletions_and_markers_do_not_fail(record, calls, options, rendezvous_server):
    handled = []
    decorate = rendezvous_handler(rendezvous_server.client("us"), wait_for=["posts"], **options)
    answer = decorate(lambda *_: handled.append(1))({"Records": [record]}, Invocation())
    assert (answer, len(handled)) == ({"batchItemFailures": []}, calls)


def test_a_failure_in_kafka_stops_only_its_partition(rendezvous_server):
    def record(partition, offset):
        headers = [{"x": [-61, -85]}, {"rendezvous-context": [*b"1;r=%d.%d" % (partition, offset)]}]
        return {"topic": "t", "partition": partition, "offset": offset, "headers": headers}

    handled = []

    @rendezvous_handler(rendezvous_server.client(), report_failures=True)
    def handle(event, _):
        ((only,),) = event["records"].values()
        handled.append(current_request())
        assert only["partition"]

    records = {f"t-{number}": [record(number, 0), record(number, 1)] for number in (0, 1)}
    answer = handle({"eventSource": "aws:kafka", "records": records}, Invocation())
    assert handled == ["0.0", "1.0", "1.1"]
    assert answer["batchItemFailures"] == [
        {"itemIdentifier": {"partition": "t-0", "offset": n}} for n in (0, 1)
    ]


def test_each_message_of_amazon_mq_has_its_request(rendezvous_server):
    handled = []
    handle = rendezvous_handler(rendezvous_server.client())(
        lambda *_: handled.append(current_request())
    )
    active = {"messageID": "1", "properties": {"rendezvous_context": "1;r=a"}}
    rabbit = {"basicProperties": {"headers": {"rendezvous-context": {"bytes": [*b"1;r=b"]}}}}
    handle({"eventSource": "aws:mq", "messages": [active] * 2}, Invocation())
    handle({"eventSource": "aws:rmq", "rmqMessagesByQueue": {"q::/": [rabbit] * 2}}, Invocation())
    assert handled == [*"aabb"]


def test_the_state_of_a_window_passes_through_all_records(rendezvous_server):
    handle = rendezvous_handler(rendezvous_server.client())(
        lambda event, _: {"state": {"n": event["state"]["n"] + 1}}
    )
    assert handle({**stream_of("kinesis", *"123"), "state": {"n": 1}}, Invocation())["state"] == {
        "n": 4
    }


@pytest.mark.parametrize(("answer", "body"), [({"n": Decimal(1)}, '{"n": 1}'), ("ok", "ok")])
def test_a_plain_answer_to_an_http_api_gets_the_context(answer, body, rendezvous_server):
    client, written = rendezvous_server.client(), []

    @rendezvous_handler(client)
    def handle(*_):
        written.append(client.register_branch("posts"))
        return answer

    event = {"version": "2.0", "requestContext": {}, "headers": {"rendezvous-context": "1;r=a"}}
    response = handle(event, Invocation())
    assert (response["statusCode"], response["body"]) == (200, body)
    context = RendezvousContext.from_headers(response["headers"])
    assert (context.request_id, context.min_revision) == ("a", written[0].revision)
    assert handle({**event, "routeArn": "an authorizer"}, Invocation()) is answer


def kinesis_record(content):
    data = base64.b64encode(json.dumps(content).encode()).decode()
    return {"kinesis": {"sequenceNumber": "1", "data": data}}


REMOVAL = {"eventName": "REMOVE", "dynamodb": {"Keys": {}}}


@pytest.mark.parametrize(
    "event",
    [
        {"Records": [kinesis_record(REMOVAL)]},
        {"detail-type": "Event from aws:dynamodb", "detail": REMOVAL},
        {"Records": [{"messageId": "m", "body": json.dumps({"Records": [REMOVAL] * 2})}]},
    ],
)
def test_a_deletion_that_was_passed_on_blocks_no_stream(event, rendezvous_server):
    handled = []
    decorate = rendezvous_handler(rendezvous_server.client("us"), wait_for=["posts"])
    decorate(lambda *_: handled.append(1))(event, Invocation())
    assert handled == [1]


@pytest.mark.parametrize(
    "record", [{"cf": {"request": {}}}, {"ses": {}}, {"Sns": {}}, s3_record("photo")]
)
def test_a_source_without_batches_gets_the_answer(record, rendezvous_server):
    handle = rendezvous_handler(rendezvous_server.client())(lambda *_: {"disposition": "STOP_RULE"})
    assert handle({"Records": [record]}, Invocation()) == {"disposition": "STOP_RULE"}


def test_a_direct_call_with_a_field_named_records_stays_whole(rendezvous_server):
    handle = rendezvous_handler(rendezvous_server.client())(lambda e, _: (e, current_request()))
    event = {"Records": [{"n": 1}, {"n": 2}], "rendezvous_context": "1;r=r1"}
    assert handle(event, Invocation()) == (event, "r1")


def test_failures_in_an_answer_of_bytes_reach_lambda(rendezvous_server):
    answer = {"batchItemFailures": [{"itemIdentifier": "1"}]}
    handle = rendezvous_handler(rendezvous_server.client())(lambda *_: json.dumps(answer).encode())
    assert handle(stream_of("kinesis", "1"), Invocation()) == answer


@pytest.mark.parametrize("report_failures", [True, False])
def test_a_handler_that_has_not_run_deletes_no_message(report_failures, rendezvous_server):
    async def handler(*_):
        pass

    handle = rendezvous_handler(rendezvous_server.client(), report_failures=report_failures)
    with pytest.raises(TypeError, match=r"asyncio\.run"):
        handle(handler)(stream_of("kinesis", "1"), Invocation())


def test_a_window_ends_once(rendezvous_server):
    ends = []
    handle = rendezvous_handler(rendezvous_server.client())(
        lambda event, _: ends.append((event["isFinalInvokeForWindow"], event[early]))
    )
    early = "isWindowTerminatedEarly"
    handle({**stream_of("kinesis", *"12"), "isFinalInvokeForWindow": True, early: True}, None)
    assert ends == [(False, False), (True, True)]


def test_an_unreadable_context_is_not_taken_for_none(rendezvous_server):
    client = rendezvous_server.client("us")
    handle = rendezvous_handler(client)(lambda *_: WaitBeforeRead(["posts"]).ask(client, 1))
    with pytest.raises(VisibilityUnknown):
        handle({"rendezvous_context": "2;r=r1"}, Invocation())


def test_a_message_that_starts_a_request_is_counted(rendezvous_server):
    handle = rendezvous_handler(rendezvous_server.client(), wait_for=["posts"], start_request=True)
    before = reads_without_evidence().get("no_context", 0)
    handle(lambda *_: None)({"headers": {}}, Invocation())
    handle(lambda *_: None)(stream_of("kinesis", *"12"), Invocation())
    assert reads_without_evidence().get("no_context", 0) == before + 2


def test_a_batch_without_time_still_refuses_a_record_without_a_context(rendezvous_server):
    event, invocation = batch_of(rendezvous_server, *"ab"), Invocation()
    del event["Records"][1]["messageAttributes"]

    @rendezvous_handler(rendezvous_server.client("us"), wait_for=["posts"], on_timeout="proceed")
    def handle(*_):
        invocation.remaining_s = 0.1

    rendezvous_server.fail_next(Unavailable("no node answers"))
    with pytest.raises(InvalidArgument, match="belongs to no request"):
        handle(event, invocation)
