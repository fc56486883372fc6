"""A read without evidence fails or is counted, however many writes its request has made."""

from __future__ import annotations

import asyncio
import pickle
import threading
from collections import Counter
from types import SimpleNamespace

import pytest
from prometheus_client import REGISTRY
from support.gates import pass_gate

from rendezvous_raft import RendezvousContext, errors, use_context
from rendezvous_raft.client import _summary, background, reports
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import UNCONFIRMED, Session, current_session
from rendezvous_raft.instrument import receiving
from rendezvous_raft.propagation import (
    calls,
    context_fields,
    context_headers,
    find_context,
    update_context,
)
from rendezvous_raft.shims.tracking import AsyncWriteTracker, WriteTracker
from rendezvous_raft.tracking.reads.waits import WaitBeforeRead
from rendezvous_raft.tracking.sync_async import run_now

STRICT, LENIENT = WaitBeforeRead(["posts"]), WaitBeforeRead(["posts"], "proceed", "proceed")
PAIRS = [("other", None), ("rendezvous-context", b"1;r=r1")]


@pytest.fixture
def counted():
    before = Counter(reads_without_evidence())
    return lambda: Counter(reads_without_evidence()) - before


@pytest.mark.parametrize(
    ("error", "writes", "reason"),
    [
        (errors.Unavailable("down"), (), "unavailable"),
        (errors.VisibilityUnknown("evicted"), (), "cannot_know"),
        (errors.RequestExpired("expired"), (), "cannot_know"),
        (errors.RequestExpired("expired", details={"settled": "true"}), ("b",), "cannot_know"),
        (errors.RequestNotFound("unknown"), ("b",), "cannot_know"),
        (None, tuple(map(str, range(65))), "timeout"),
    ],
)
def test_the_policy_decides(error, writes, reason, rendezvous_server, counted):
    def read(gate):
        if error:
            rendezvous_server.fail_next(error)
        with use_context(RendezvousContext("r", unacknowledged=writes)):
            run_now(pass_gate(gate, rendezvous_server.client("us"), 0.01))

    with pytest.raises(errors.RendezvousError) as caught:
        read(STRICT)
    assert caught.value.retryable
    assert not counted()
    read(LENIENT)
    assert counted() == {reason: 1}
    assert REGISTRY.get_sample_value("rendezvous_reads_without_evidence_total", {"reason": reason})
    late_jobs = REGISTRY.get_sample_value("rendezvous_late_job_reads_total", {"reason": reason})
    assert late_jobs is not None, "the alert would take the first slow job for a stalled replica"


@pytest.mark.parametrize(
    "error", [errors.RequestNotFound(""), errors.RequestExpired("", details={"settled": "true"})]
)
def test_a_request_without_open_writes_is_evidence(error, rendezvous_server, counted):
    rendezvous_server.fail_next(error)
    with use_context(RendezvousContext("r")):
        run_now(pass_gate(STRICT, rendezvous_server.client("us"), 1))
    assert not counted()


@pytest.mark.parametrize("message", [{}, {"rendezvous-context": "2;r=r"}, object()])
def test_a_lost_context_stops_reads_here_and_downstream(message, rendezvous_server, counted):
    with receiving(message):
        sent = context_headers()
    with receiving(sent):
        with pytest.raises(errors.VisibilityUnknown, match="without a readable"):
            run_now(pass_gate(STRICT, rendezvous_server.client("us"), 1))
        run_now(pass_gate(WaitBeforeRead(["posts"], "proceed"), rendezvous_server.client("us"), 1))
    assert counted() == {"context_lost": 1}


@pytest.mark.parametrize("on_missing", ["raise", "proceed"])
def test_an_unreadable_response_may_have_named_writes(on_missing, rendezvous_server):
    with use_context(RendezvousContext("r")):
        update_context({"rendezvous-context": "cut"})
        with pytest.raises(errors.VisibilityUnknown):
            run_now(
                pass_gate(
                    WaitBeforeRead(["posts"], on_missing=on_missing),
                    rendezvous_server.client("us"),
                    1,
                )
            )


def test_work_without_a_context_is_counted(rendezvous_server, counted):
    with receiving({}, on_missing="proceed"):
        run_now(pass_gate(LENIENT, rendezvous_server.client("us"), 1))
    run_now(pass_gate(LENIENT, rendezvous_server.client("us"), 1))
    assert counted() == {"no_context": 2}


@pytest.mark.parametrize(
    "message",
    [
        PAIRS,
        tuple(PAIRS),
        SimpleNamespace(headers=PAIRS),
        (b"1-0", dict(PAIRS)),
        b'{"rendezvous_context": "1;r=r1"}',
    ],
)
def test_the_context_is_found_in_the_shapes_of_brokers(message):
    assert find_context(message) == RendezvousContext("r1")


@pytest.fixture
def outage(rendezvous_server, registers_in_threads, monkeypatch):
    """Clients whose registrations of writes hang until `end()`."""
    is_over = threading.Event()
    client, async_client = rendezvous_server.client("us"), rendezvous_server.async_client("us")
    call, call_async = client._call, async_client._call

    def is_held(one):
        return any(branch.startswith("posts") for branch in one.registers)

    def hold(one):
        if is_held(one):
            is_over.wait(30)
        return call(one)

    async def hold_async(one):
        if is_held(one):
            await asyncio.to_thread(is_over.wait, 30)
        return await call_async(one)

    monkeypatch.setattr(client, "_call", hold)
    monkeypatch.setattr(async_client, "_call", hold_async)
    monkeypatch.setattr(calls, "CONFIRMATION_S_MAX", 0)
    yield SimpleNamespace(client=client, async_client=async_client, end=is_over.set)
    is_over.set()
    background.finish()


def write(outage):
    with WriteTracker(outage.client, "posts", regions=["us"]).track(lambda _: False):
        pass


def write_async(outage):
    async def track():
        async with AsyncWriteTracker(outage.async_client, "posts", regions=["us"]).track(bool):
            pass

    asyncio.run(track())


@pytest.mark.slow
@pytest.mark.parametrize("write", [write, write_async])
def test_a_message_after_many_writes_in_an_outage_is_granted_with_its_data(
    write, outage, rendezvous_server
):
    def is_granted(message):
        with receiving(message):
            return (
                not rendezvous_server.client("us")
                .wait_request(service="posts", timeout=0.1)
                .timed_out
            )

    outage.client.register_request()  # The cluster has reached its first revision.
    with outage.client.request() as request:
        messages = []
        for count in (70, 1, 20):
            for _ in range(count):
                write(outage)
            messages.append(context_headers())
    messages.append(request.context.to_headers())
    assert pickle.loads(pickle.dumps(request.context)) == request.context  # noqa: S301
    assert [len(find_context(one).unacknowledged) for one in messages] == [1, 2, 1, 1]
    assert not any(map(is_granted, messages))
    outage.end()
    assert len(rendezvous_server.open_branches()) == 91
    assert not any(map(is_granted, messages))
    rendezvous_server.become_visible("posts")
    assert all(map(is_granted, messages))
    for _ in range(3):  # The request expires, and then its tombstones do.
        rendezvous_server.clock.advance(3_700)
        assert all(map(is_granted, messages))


@pytest.mark.slow
def test_the_summary_of_another_service_is_no_evidence(outage, rendezvous_server, monkeypatch):
    client = outage.client
    client.register_request()
    with monkeypatch.context() as patch, client.request():
        patch.setattr(_summary, "register", lambda *_: None)  # The writer dies.
        reports.offer_summaries(client)
        for _ in range(17):
            current_session().writes.begin_write(client._ids.branch_id("media"))
        orphan = context_headers()
    with client.request():
        for _ in range(17):
            write(outage)
        context_headers()
    outage.end()
    background.finish()
    rendezvous_server.become_visible("posts")
    for _ in range(3):
        rendezvous_server.clock.advance(3_700)
        with receiving(orphan):
            assert client.wait_request(service="media", timeout=0).timed_out


def test_writes_past_the_limit_neither_fail_nor_get_lost():
    session = Session(RendezvousContext("r"))
    for number in range(10_005):
        session.writes.begin_write(str(number))
    session.writes.acknowledge(map(str, range(10_000)), revision=1)
    assert session.writes.unacknowledged == (UNCONFIRMED,)


def test_a_message_for_the_original_leaves_after_its_registrations(outage, monkeypatch):
    with outage.client.request(zone=":0"):
        write(outage)
        with pytest.raises(errors.DeadlineExceeded, match="not confirmed"):
            context_fields(compat=True, timeout=0)
        monkeypatch.setattr(calls, "time", SimpleNamespace(sleep=lambda _: outage.end()))
        assert not find_context(context_fields(compat=True)).unacknowledged


@pytest.mark.parametrize(
    ("second", "found"),
    [
        ("1;r=r;v=5;q=b", RendezvousContext("r", None, 5, ("a", "b"))),
        ("1;r=r", RendezvousContext("r", None, 0, ("a",))),
        ("1;r=other", None),
        ("cut", None),
    ],
)
def test_a_header_that_was_passed_on_does_not_hide_the_new_one(second, found):
    headers, reasons = {"Rendezvous-Context": "1;r=r;v=2;q=a", "rendezvous-context": second}, []
    assert find_context(headers, on_dropped=reasons.append) == found
    assert reasons == ([] if found else ["malformed"])
