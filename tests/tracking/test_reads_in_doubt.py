"""A read takes a checkpoint unless its context is known to be complete, and the price is bounded.

`server.read` returns the outcome and the seconds that the read took (see `tracking_bench.py`).
"""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from tracking_bench import FALLBACK, HERE, STRICT, Server, answering, context, request

from rendezvous_raft.context import RendezvousContext, Session
from rendezvous_raft.tracking.call_deadlines import primary_end_s
from rendezvous_raft.tracking.read_source import AbsenceReason, NoCheckpoint, SeenMarkers, Snapshot
from rendezvous_raft.tracking.script_session import ScriptSession


def unsure():
    """Returns a request such as the holder of a lock, which never gives way."""
    (session := Session.private("call")).needs.note_unknown_writes(are_own=False)
    return session


def ended():
    (session := Session.private("call")).end()
    return session


def in_server():
    return ScriptSession(lambda: "r", {}, lambda: True)


def received(session):
    return Session(RendezvousContext.decode(session.context.encode()))


def reads(server, world, session, count, rule=STRICT, pause_s=0.001, **source):
    outcomes = []
    for _ in range(count):
        world.sleep(pause_s)
        outcomes.append(server.read(session, rule, **source))
    return outcomes


@pytest.mark.parametrize(
    ("make", "checkpoints"),
    [
        (request, 0),
        (lambda: received(request()), 0),
        (unsure, 1),
        (lambda: received(received(unsure())), 1),
        (lambda: received(ended()), 1),
        (lambda: received(in_server()), 1),
        (ended, 3),
        (in_server, 3),
        (lambda: ended().fresh_from_now(), 1),
    ],
)
def test_the_checkpoints_of_three_reads(server, world, make, checkpoints):
    assert reads(server, world, make(), 3) == [("read", 0)] * 3
    assert len(server.checkpoints) == checkpoints


@pytest.mark.parametrize("make", [unsure, ended, in_server])
@pytest.mark.parametrize(
    ("rule", "source"),
    [(replace(STRICT, fresh=False), {}), (STRICT, {"may_lag": lambda _: False})],
    ids=["opted out", "on the primary"],
)
def test_who_pays_nothing(server, world, make, rule, source):
    assert reads(server, world, make(), 1, rule, **source) == [("read", 0)]
    assert (server.checkpoints, server.checks, world.counted) == ([], [], {})


@pytest.mark.parametrize(
    ("make", "reason"),
    [(unsure, "no_checkpoint"), (ended, "own_writes"), (in_server, "own_writes")],
)
def test_a_doubt_fails_no_read_and_tries_the_primary_first(server, make, reason):
    server.commit = answering(NoCheckpoint("no privilege"))
    assert server.read(make(), STRICT)[0] == reason
    assert server.read(make(), FALLBACK, fall_back=answering(True))[0] == "fallback"


@pytest.mark.parametrize(("is_taken", "outcome"), [(False, "read"), (True, "no_request")])
def test_a_snapshot_needs_one_checkpoint_before_its_first_read(server, world, is_taken, outcome):
    (snapshot := Snapshot()).taken_s = world.now_s if is_taken else None
    assert reads(server, world, in_server(), 3, snapshot=snapshot) == [(outcome, 0)] * 3
    assert len(server.checkpoints) == (not is_taken)


def test_each_new_doubt_costs_one_more_checkpoint(server, world):
    session = unsure()
    for count in (1, 2):
        reads(server, world, session, 2)
        assert len(server.checkpoints) == count
        session.needs.note_unknown_writes(are_own=False)


@pytest.mark.parametrize(("pause_s", "checkpoints"), [(0.01, 0), (0.2, 20)])
def test_an_export_pays_only_after_a_pause(server, world, pause_s, checkpoints):
    (session := request()).handling.quiet_s = 0.1
    reads(server, world, session, 20, pause_s=pause_s)
    assert len(server.checkpoints) == checkpoints


@pytest.mark.parametrize("travels", [False, True])
@pytest.mark.parametrize(("is_later", "checkpoints"), [(True, 0), (False, 1)])
def test_a_later_write_of_the_request_stands_for_the_checkpoint(
    server, world, travels, is_later, checkpoints
):
    session = unsure()
    session.writes.name_marker(server.write(lag_s=0.3), HERE, is_registered=False)
    if not is_later:
        session.needs.note_unknown_writes(are_own=False)
    session = received(session) if travels else session
    assert reads(server, world, session, 1)[0] == ("read", pytest.approx(0.3, abs=0.01))
    assert len(server.checkpoints) == checkpoints


def test_a_later_write_to_another_shard_does_not(server, world):
    session = unsure()
    session.writes.name_marker(marker := server.write(lag_s=9), HERE, is_registered=False)
    explain = answering({marker: AbsenceReason.FOREIGN})
    assert reads(server, world, session, 1, explain=explain) == [("read", 0)]
    assert len(server.checkpoints) == 1


def test_a_response_can_say_that_the_callee_has_unknown_writes(server, world):
    reads(server, world, session := request(), 1)
    session.learn(context(needs_checkpoint=True))
    reads(server, world, session, 2)
    assert (len(server.checkpoints), session.writes.has_unknown) == (1, True)


@pytest.mark.parametrize(
    ("lag_s", "is_fresh", "outcome", "waited_s"),
    [(0.05, False, "read", 0.1), (1, False, "fallback", 0.1), (0.05, True, "fallback", 0)],
)
def test_an_unasked_checkpoint_waits_out_ordinary_lag(server, lag_s, is_fresh, outcome, waited_s):
    server.lag_s, rule = lag_s, replace(FALLBACK, fresh=is_fresh or None)
    result = server.read(unsure(), rule, fall_back=answering(True))
    assert result == (outcome, pytest.approx(waited_s, abs=0.01))  # The bench checks every 0.1 s.


def test_a_loop_of_reads_waits_out_the_lag_only_at_first(server, world):
    server.lag_s = 0.05
    reads(server, world, in_server(), 1_000, FALLBACK, fall_back=answering(True))
    assert world.now_s < 8, "waiting for each read would take 50 s"
    assert list(world.counted) == ["own_writes"]


def test_a_long_lag_costs_most_holders_of_a_lock_no_checkpoint(server, world):
    server.lag_s, source = 9, {"fall_back": answering(True)}
    for _ in range(500):
        world.sleep(0.01)
        outcome, _ = server.read(unsure(), FALLBACK, seen_markers=SeenMarkers("replica"), **source)
        assert outcome == "fallback"
    assert len(server.checkpoints) < 20


def test_a_dead_primary_delays_only_the_first_call(server, world):
    healthy, calls_s = server.commit, []

    async def never_answer(_rule, timeout_s):
        world.sleep(min(timeout_s, primary_end_s() - world.now_s))
        raise TimeoutError if primary_end_s() < math.inf else NoCheckpoint("", is_silent=True)

    server.commit = never_answer
    for _ in range(100):
        world.sleep(0.1)
        began_s = world.now_s
        server.read(unsure(), FALLBACK, fall_back=answering(False))
        calls_s.append(world.now_s - began_s)
    assert (calls_s[0], max(calls_s[1:])) == pytest.approx((1, 0.05), abs=0.001)
    assert sum(calls_s[1:]) <= 0.2
    server.commit = healthy
    assert reads(server, world, unsure(), 1, FALLBACK, pause_s=3) == [("read", 0)]


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("fault", ["is_silent", "is_cut_off"])
def test_a_failing_node_hides_no_parallel_write(world, node, fault, is_closed):
    server = Server(world, node)
    setattr(node, fault, True)
    server.lag_s, rule = 0.3, STRICT if is_closed else FALLBACK
    assert server.read(request(), rule)[0] == "read"
    assert (len(server.checkpoints), world.counted) == (1, {})


def test_a_node_that_is_cut_off_still_confirms_a_write_without_a_marker(world, node):
    """No checkpoint covers such a write, and the region's monitors still report to that node."""
    server, node.is_cut_off = Server(world, node), True
    node.add("shop-1", 0.3)
    assert server.read(request(revision=5, unnamed=("shop-",))) == ("read", 0.3)
