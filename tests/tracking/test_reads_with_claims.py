"""What an unsigned context costs a read, and what it still protects. The server is a stand-in.

The same header may come from a visitor or from an own service. `server.read` returns the outcome
and the seconds that the read took (see `tracking_bench.py`).
"""

from __future__ import annotations

from dataclasses import replace
from math import inf

import pytest
from tracking_bench import (
    FALLBACK,
    HERE,
    LENIENT,
    STRICT,
    Server,
    answering,
    begin_write,
    context,
    new_id,
    sync_and_async,
)

from rendezvous_raft import RendezvousContext
from rendezvous_raft.context import LOST, Session
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall
from rendezvous_raft.protocol.markers import BESIDE
from rendezvous_raft.tracking.read_source import NoCheckpoint

EDGE = IncomingPolicy(start_requests=True, contexts_from="private", secret="s" * 16)
INVENTIONS = {
    "markers": lambda: context(*(new_id(10) for _ in range(20))).encode(),
    "an open transaction": lambda: context(new_id(), uncommitted=()).encode(),
    "a cookie's markers": lambda: context(earlier=((new_id(10), ""),)).encode(),
    "a branch": lambda: context(unacknowledged=(new_id(),)).encode(),
    "a loss": lambda: context(unnamed=("*",), unacknowledged=(LOST,)).encode(),
    "unnamed writes": lambda: context(unnamed=("shop-",)).encode(),
    "a revision": lambda: "1;r=r;v=900",
    "a wrong signature": lambda: context(new_id(10)).encode() + ";h=" + "0" * 32,
    "claims": lambda: context(claims=(new_id(10),)).encode(),
}


def call(text, **headers):
    details = CallDetails({"rendezvous-context": text, **headers}, addresses=["127.0.0.1"])
    return IncomingCall(details, on_dropped=None, start_request=None, admission=EDGE).session


def task_of(session):
    return Session(RendezvousContext.decode(session.context.encode()))


@sync_and_async
@pytest.mark.parametrize("invention", INVENTIONS)
@pytest.mark.parametrize("is_task", [False, True])
def test_an_invented_write_costs_one_checkpoint(server, invention, is_task):
    server.releases = True
    session = call(INVENTIONS[invention](), **{"rendezvous-timeout": "1"})
    session = task_of(session) if is_task else session
    assert [server.read(session, STRICT) for _ in range(3)] == [("read", 0)] * 3
    assert (len(server.checkpoints), len(server.on_primary), server.questions) == (1, 1, [])


@pytest.mark.parametrize("invention", INVENTIONS)
def test_the_cluster_never_hears_of_an_invented_write(world, node, invention):
    server = Server(world, node)
    assert server.read(call(INVENTIONS[invention]())) == ("read", 0)
    assert node.calls
    assert not any(getattr(one, "required", ()) for one in node.calls)


def test_a_visitors_short_timeout_fires_no_alert(server):
    session = call("1;r=r;m=", **{"rendezvous-timeout": "1"})
    write, marker = begin_write(session)
    write.committed()
    server.arrivals_s[marker] = server.world.now_s + 0.8
    assert server.read(session, replace(LENIENT, timeout=3))[0] == "context_lost"


def test_an_unsigned_context_is_never_taken_for_complete(server):
    assert server.read(call("1;r=r;m=")) == ("read", 0)
    assert len(server.checkpoints) == 1


@pytest.mark.parametrize("is_task", [False, True])
def test_a_true_claim_is_awaited(server, is_task):
    server.lag_s = 0.5
    session = call(context(server.write(0.5)).encode())
    assert server.read(task_of(session) if is_task else session) == ("read", 0.5)


def test_a_true_claim_falls_back(server):
    server.lag_s, session = inf, call(context(server.write(inf)).encode())
    assert server.read(session, FALLBACK, fall_back=answering(True))[0] == "fallback"


@pytest.mark.parametrize(("lag_s", "outcome"), [(0.5, ("read", 0.5)), (inf, ("context_lost", 1))])
def test_without_checkpoints_a_read_waits_for_the_claims_and_causes_no_alert(
    server, lag_s, outcome
):
    server.commit, server.releases = answering(NoCheckpoint("read-only user")), True
    assert server.read(call(context(server.write(lag_s)).encode()), LENIENT) == outcome
    assert server.questions == []


def test_the_write_of_a_parallel_service_is_awaited(world, node):
    server = Server(world, node)
    node.add(server.write(0.5), locator=BESIDE + HERE.encode())
    assert server.read(call("1;r=r;v=1")) == ("read", 0.5)


@pytest.mark.parametrize(("fields", "outcome"), [("v=7", "read"), (f"q={LOST}", "context_lost")])
def test_without_checkpoints_the_cluster_names_the_writes_that_have_no_id(
    world, node, fields, outcome
):
    server = Server(world, node)
    server.commit = answering(NoCheckpoint("read-only user"))
    assert server.read(call(f"1;r=r;{fields}"), LENIENT) == (outcome, 0)
