"""The session outside of requests keeps nothing that grows, and unprotected reads are counted.

A `ScriptSession` serves code that runs outside of any request, such as a script or a server that
starts. It lives as long as the process, so its markers must expire: `swept()` drops the old ones.
`server.read` returns the outcome and the seconds that the read took (see `tracking_bench.py`).
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.process_state import run_in_fork
from tracking_bench import HERE, LENIENT, STRICT, Server, begin_write, context, request

from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import RendezvousContext, current_session, use_session
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.propagation import calls
from rendezvous_raft.tracking import blocks
from rendezvous_raft.tracking.read_source import MARKERS_PER_CHECK_MAX, SeenMarkers, Snapshot
from rendezvous_raft.tracking.reads import unprotected
from rendezvous_raft.tracking.script_session import ScriptSession, committed_markers


def script_with(*markers):
    """Returns a script's session with these markers. Its request ids are "a", "b" and so on."""
    return ScriptSession(iter("abcdef").__next__, dict.fromkeys(markers, HERE), bool)


def test_each_context_that_leaves_begins_a_request():
    session = script_with()
    blank = session.context
    session.writes.inherit({"shop-1": HERE})
    assert (blank.request_id, blank.min_revision) == ("b", 0)
    assert session.context.encode() == f"1;r=c;v=1;q=shop-1;m={HERE}!shop-1;k=1;g=1"
    assert (session.writes.is_private, session.needs.proceeds, session.writes.is_registering) == (
        True,
        True,
        False,
    )


def test_markers_expire_after_ten_minutes_unless_their_transaction_is_open(world):
    _, still_open = begin_write(session := script_with("shop-1"))
    for pause_s, expected in (0, 2), (590, 2), (10, 1), (9_000, 1):
        world.sleep(pause_s)
        assert len(session.swept().writes.markers) == expected
    assert (list(session.writes.markers), committed_markers([session])) == ([still_open], {})


def test_a_marker_lasts_ten_minutes_from_the_sweep_that_first_finds_it(world):
    (session := script_with()).swept().writes.inherit({"shop-1": HERE})
    for pause_s, expected in (9.5, 1), (0.5, 1), (599.5, 1), (9.5, 1), (0.5, 0):
        world.sleep(pause_s)
        assert len(session.swept().writes.markers) == expected


def test_the_open_transaction_of_a_callee_is_remembered(world):
    (session := script_with()).learn(context("shop-1"))
    assert not session.swept().writes.others_open
    for answer in (context("shop-2", uncommitted=("shop-2",)), context("shop-3")):
        session.learn(answer)
        assert session.writes.others_open


def test_a_child_of_a_fork_keeps_committed_markers_and_gets_its_own_budget(server):
    server.lag_s, session = 0.9, starting(committed := server.write(), is_server=True)
    assert [server.read(session)[0] for _ in "12345"][::4] == ["read", "own_writes"]
    begin_write(session)

    def in_child():
        assert (list(session.writes.markers), session.context.lineage.uncommitted) == (
            [committed],
            None,
        )
        assert server.read(session)[0] == "read"

    run_in_fork(in_child)


def test_a_fresh_block_of_a_script_needs_one_checkpoint_for_all_reads(server, world):
    block = starting().fresh_from_now()
    world.sleep(1)
    assert ([server.read(block)[0] for _ in "12"], len(server.checkpoints)) == (["read"] * 2, 1)


def test_the_oldest_marker_gives_way():
    session = script_with(*(f"shop-{n}" for n in range(MARKERS_PER_CHECK_MAX + 1)))
    assert next(iter(session.writes.markers)) == "shop-1"


def task_of(script):
    with use_session(script):
        return jobs.arrive(IncomingPolicy(), jobs.fields_to_send())


@pytest.mark.parametrize("has_cluster", [False, True])
def test_a_task_waits_for_a_write_whose_marker_gave_way(world, node, has_cluster):
    server = Server(world, node if has_cluster else None)
    script, server.lag_s = script_with(server.write(lag_s=0.5)), 0.5
    script.fresh_from_now().writes.inherit(
        {server.write(): HERE for _ in range(MARKERS_PER_CHECK_MAX)}
    )
    assert server.read(task_of(script)) == ("read", 0.5)
    assert len(server.checkpoints) == 1


@pytest.mark.parametrize("has_cluster", [False, True])
def test_such_a_task_is_counted_if_it_gets_no_checkpoint(world, node, has_cluster):
    server = Server(world, node if has_cluster else None)
    script = script_with(
        server.write(lag_s=9), *(server.write() for _ in range(MARKERS_PER_CHECK_MAX))
    )
    server.read(task_of(script), LENIENT, checkpoint_writer=None)
    assert (world.counted.total(), server.error) == (1, None)


@pytest.mark.parametrize("count", [17, MARKERS_PER_CHECK_MAX + 1])
def test_a_context_with_many_markers_can_be_sent_and_asks_for_a_checkpoint(count):
    script = script_with(*(f"shop-{n}" for n in range(count)))
    assert RendezvousContext.decode(script.context.encode()).lineage.needs_checkpoint


LOSSES = {
    "no result": lambda: jobs.learn_end("task", None),
    "unreadable result": lambda: jobs.learn_end("task", "\\"),
    "full result": lambda: jobs.learn_end("task", context(unnamed=("+",)).encode()),
    "lost further down": lambda: jobs.learn_end("task", context(unnamed=("?",)).encode()),
    "unreadable markers": lambda: jobs.learn_end("task", context("shop-1").encode() + ";u=%"),
    "unreadable response": lambda: calls.learn(
        current_session(), dict.fromkeys(context().to_headers(), "\\"), None
    ),
}


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("has_cluster", [False, True])
def test_the_next_task_sees_the_writes_that_a_response_has_omitted(world, node, has_cluster, loss):
    server, script = Server(world, node if has_cluster else None), starting()
    server.lag_s = 0.5
    with use_session(script.fresh_from_now()):
        LOSSES[loss]()
    assert server.read(task_of(script)) == ("read", 0.5)
    server.read(task_of(script), STRICT, checkpoint_writer=None)
    assert (world.counted.total(), server.error) == (1, None), "it is counted, and never fails"


def test_a_fresh_block_takes_another_checkpoint_after_a_lost_result(server, world):
    block = starting().fresh_from_now()
    for count in (1, 2):
        world.sleep(1)
        assert (server.read(block)[0], len(server.checkpoints)) == ("read", count)
        world.sleep(1)
        with use_session(block):
            jobs.learn_end(count, None)


def test_it_learns_from_the_response_of_any_request(world):
    (session := script_with("shop-1")).learn(
        context("shop-2", replaced=("shop-1",), uncommitted=())
    )
    assert (list(session.swept().writes.markers), session.writes.others_open) == (["shop-2"], True)
    world.sleep(600)
    session.learn(context(unnamed=("+",)))
    assert (session.swept().writes.others_open, session.writes.unnamed) == (False, ())


@pytest.mark.parametrize(
    ("make", "foreign", "forgets"),
    [(script_with, "", False), (script_with, "a", True), (request, "a", True)],
)
def test_a_connection_forgets_what_it_has_shown_to_a_script_or_a_long_request(
    make, foreign, forgets
):
    seen, session = SeenMarkers(), make()
    seen.settle(session, "shop", map(str, range(2 * MARKERS_PER_CHECK_MAX)), 0)
    seen.foreign.update(foreign)
    seen.serve(session)
    assert bool(seen.found) != forgets


@pytest.mark.parametrize(
    ("session", "rule", "is_replica", "counted"),
    [
        (None, STRICT, True, ["no_request"]),
        (None, STRICT, False, []),
        (request(), STRICT, True, []),
    ],
)
def test_a_read_of_a_replica_without_a_context_is_counted(
    world, monkeypatch, session, rule, is_replica, counted
):
    monkeypatch.setattr(unprotected, "claim_missing_context", bool)
    with use_session(session):
        unprotected.note_read([rule], is_replica=is_replica)
    assert list(world.counted.elements()) == counted


def test_only_the_first_read_at_the_first_places_warns(world, monkeypatch, caplog):
    monkeypatch.setattr(unprotected, "PLACES_MAX", 2)
    monkeypatch.setattr(unprotected, "place_in_application", iter("aabc").__next__)
    for _ in range(4):
        unprotected.count(Reason.OWN_TRANSACTION, "shop")
    assert world.counted == {"own_transaction": 4}
    assert ["does not know which writes" in one for one in caplog.messages] == [True] * 2


def test_a_block_tracks_only_its_own_service():
    with blocks.tracking("shop"):
        assert (blocks.is_tracked("shop"), blocks.is_tracked("mail")) == (True, False)
    assert not blocks.is_tracked("shop")


def starting(*markers, is_server=False):
    return ScriptSession(lambda: "r", dict.fromkeys(markers, HERE), lambda: is_server, bool)


@pytest.mark.parametrize(
    ("has_written", "is_replica", "fresh", "checkpoints"),
    [
        (False, True, False, 1),
        (False, False, False, 0),
        (True, True, False, 1),
        (True, True, True, 1),
    ],
)
def test_a_command_takes_a_checkpoint_only_for_a_replica(
    server, has_written, is_replica, fresh, checkpoints
):
    session, rule = starting(*[server.write()] * has_written), replace(STRICT, fresh=fresh)
    assert server.reader.sufficient_markers(session, rule, "db:2") is None
    assert server.read(session, rule, is_replica=lambda: is_replica) == ("read", 0)
    assert len(server.checkpoints) == checkpoints


def test_each_read_takes_one_checkpoint_even_if_it_waits_on_two_connections(server, world):
    async def is_primary(_):
        world.sleep(0.001)
        return False

    async def second_connection(wait_on):
        await wait_on(server.source(seen_markers=SeenMarkers()))
        world.sleep(2)

    session, server.is_primary = starting(), is_primary
    for _ in range(3):
        assert server.read(session, second_connection=second_connection)[0] == "read"
    assert len(server.checkpoints) == 3


@pytest.mark.parametrize(("lag_s", "outcome"), [(0.02, "read"), (0.03, "timeout")])
def test_ordinary_lag_does_not_use_up_the_time_of_a_script(server, lag_s, outcome):
    session, rule = starting(), replace(STRICT, timeout=0.1)
    for _ in range(8):
        session.writes.inherit({server.write(lag_s): HERE})
        last = server.read(session, rule)[0]
    assert last == outcome


@pytest.mark.parametrize(
    ("lag_s", "first", "later"), [(0, "read", "read"), (9, "own_writes", "no_request")]
)
def test_the_first_read_of_a_transaction_decides_for_all(server, lag_s, first, later):
    server.lag_s, session, snapshot = lag_s, starting(is_server=True), Snapshot()
    assert [server.read(session, snapshot=snapshot)[0] for _ in "123"] == [first, later, later]
    assert len(server.checkpoints) == 1
