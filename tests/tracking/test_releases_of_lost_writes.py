"""A read releases a write that can never arrive, and no other. The servers are stand-ins.

`new_id(age_s)` makes a marker that no server has. A context that names it says that the write has
committed, unless it has `uncommitted`. `server.abandoned` has the writes whose sessions are gone.
"""

from __future__ import annotations

from math import inf

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from tracking_bench import (
    HERE,
    Server,
    World,
    answering,
    begin_write,
    new_id,
    page_after,
    request,
    sync_and_async,
)

from rendezvous_raft.base.proofs.lost_writes import Relation
from rendezvous_raft.context import Session
from rendezvous_raft.instrument import Rule
from rendezvous_raft.tracking.read_source import NoCheckpoint
from rendezvous_raft.tracking.reads import read_wait
from rendezvous_raft.tracking.reads.wait_budget import read_state_of

STRICT = Rule(service="shop", timeout=3, regions=["eu"])
LENIENT = Rule(service="shop", timeout=3, on_timeout="proceed")
FALLBACK = Rule(service="shop", timeout=3, on_timeout="proceed", when_late="primary")


def releasing(world, node=None):
    (server := Server(world, node)).releases = True
    read = server.read
    server.read = lambda session, rule=STRICT, **fields: read(session, rule, **fields)
    return server


@pytest.fixture
def server(world):
    return releasing(world)


def losses(caplog):
    return [one for one in caplog.messages if "Its data may be gone" in one]


@sync_and_async
@pytest.mark.parametrize("rule", [STRICT, LENIENT, FALLBACK])
@pytest.mark.parametrize("age_s", [0, 120])
@pytest.mark.parametrize("reader", [request, page_after])
def test_a_lost_write_costs_one_wait_and_one_line_in_the_log(server, caplog, rule, age_s, reader):
    # semantics: E1, E3
    marker, server.lag_s = new_id(age_s), 0.05
    if reader is page_after:  # This page waits for less time than a suspicion takes.
        server.world.sleep(2)
    (first, waited_s), later = (server.read(reader(marker), rule) for _ in range(2))
    assert (first, later) == ("read", ("read", 0))
    assert waited_s < 3.2
    assert [marker in one for one in losses(caplog)] == [True]


def test_a_read_that_would_fail_waits_for_the_new_marker(server):
    server.lag_s = 0.8
    assert server.read(request(new_id())) == ("read", 3.8)


def test_later_reads_still_wait_for_data_that_has_only_lost_its_marker(server):
    marker, server.lag_s = new_id(5), inf
    assert [server.read(request(marker))[0] for _ in range(2)] == ["DeadlineExceeded"] * 2
    assert server.read(request(marker), FALLBACK, fall_back=answering(True))[0] == "fallback"


def test_a_write_is_released_once_its_session_is_gone(server):
    marker = new_id(5)
    assert server.read(request(marker, uncommitted=(marker,)))[0] == "DeadlineExceeded"
    server.abandoned.add(marker)
    assert server.read(request(marker, uncommitted=(marker,)))[0] == "read"


@pytest.mark.parametrize("end", ["in_doubt", "due"])
def test_a_write_whose_outcome_the_writer_does_not_know_may_still_commit(server, end):
    write, _ = begin_write(writer := Session.private("r"))
    write.in_doubt() if end == "in_doubt" else write.marker_is_due(is_committed=False)
    for reader in writer, Session(writer.context):
        assert server.read(reader)[0] == "DeadlineExceeded"
    assert not server.on_primary


def test_a_write_that_gets_its_due_marker_counts_as_ended(server):
    write, _ = begin_write(writer := Session.private("r"))
    write.marker_is_due(is_committed=True)
    write.committed()
    assert server.read(Session(writer.context))[0] == "read"


@pytest.mark.parametrize(("closes_in_s", "outcome"), [(0, "read"), (inf, "DeadlineExceeded")])
def test_a_closed_branch_shows_that_its_write_has_ended(world, node, closes_in_s, outcome):
    node.add(new_id(5), closes_in_s, locator=b"beside:" + HERE.encode())
    assert releasing(world, node).read(request(revision=5))[0] == outcome


@pytest.mark.parametrize("step", ["release", "find_markers"])
def test_nothing_is_released_without_the_primary(server, caplog, step):
    setattr(server, step, answering(NoCheckpoint("down")))
    assert server.read(request(new_id(5)))[0] == "DeadlineExceeded"
    assert not losses(caplog)


@pytest.mark.parametrize("relation", [Relation.UNKNOWN, Relation.OTHER])
def test_nothing_is_released_on_a_server_that_has_not_succeeded_the_writers(server, relation):
    server.relation = relation
    server.abandoned.add(marker := new_id(5))
    assert (server.read(request(marker))[0], server.on_primary) == ("DeadlineExceeded", set())


def test_the_primary_may_prove_the_end_of_a_write_whose_database_is_unclear(server):
    server.abandoned.add(marker := new_id(5))
    assert server.read(request(marker), origin=str)[0] == "read"


def test_the_invented_write_of_a_rehearsal_is_not_reported_as_lost(server):
    read_state_of(session := request(new_id(5))).may_release = False
    assert (server.read(session)[0], server.on_primary) == ("DeadlineExceeded", set())


def test_a_lagging_write_does_not_hide_a_lost_one(server, caplog):
    lost = new_id(5)
    assert server.read(request(server.write(3.5), lost)) == ("read", 3.5)
    assert [lost in one for one in losses(caplog)] == [True]


def test_lag_within_the_time_limit_sends_nothing_to_the_primary(server):
    assert server.read(request(server.write(2.9)))[0] == "read"
    assert not server.questions


@given(
    commit_s=st.floats(0, 8),
    survives=st.booleans(),
    sent_s=st.floats(0, 8),
    lag_s=st.floats(0, 3),
    rule=st.sampled_from([STRICT, FALLBACK]),
)
@example(commit_s=7, survives=True, sent_s=0, lag_s=0, rule=STRICT)
def test_no_marker_precedes_the_end_of_its_write(commit_s, survives, sent_s, lag_s, rule):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(read_wait, "STEADY_PAUSE_S", 0.25)  # This saves thousands of checks.
        patch.setattr(read_wait, "PAUSE_S_MIN", 0.25)
        server = releasing(world := World(patch))
        marker, server.lag_s, end_s = new_id(), lag_s, world.now_s + commit_s

        def check(rule, markers):
            if world.now_s < end_s:
                assert marker not in server.on_primary
            else:
                server.abandoned.add(marker)
                if survives and marker not in server.on_primary:
                    server.on_primary.add(marker)
                    server.arrivals_s[marker] = end_s + lag_s
            return server.check(rule, markers)

        world.sleep(sent_s)
        fields = {"uncommitted": (marker,)} if sent_s < commit_s else {}
        while server.read(request(marker, **fields), rule, check_markers=check)[0] != "read":
            assert world.now_s < max(end_s, sent_s) + 15
            world.sleep(0.5)
        assert world.now_s >= end_s + lag_s
