"""One budget bounds the checkpoints that nobody has asked for. The server is a stand-in."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from math import inf

import pytest
from tracking_bench import FALLBACK, answering, begin_write, context

from rendezvous_raft.context import RendezvousContext, Session, workload
from rendezvous_raft.context.deadline import note_timeout
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.tracking.call_deadlines import primary_end_s
from rendezvous_raft.tracking.primary_liveness import run_until
from rendezvous_raft.tracking.read_source import NoCheckpoint, SeenMarkers, Snapshot
from rendezvous_raft.tracking.script_session import ScriptSession

CALLER = "0123456789abcdef"


def arrived(priority=Priority.PAGE, caller=""):
    """Returns a request as the middleware leaves it."""
    (session := Session.private("r")).needs.make_fresh(priority)
    session.handling.caller = caller
    if priority is not Priority.PAGE:
        session.needs.note_unknown_writes(are_own=False, priority=priority)
    return session


def read(server, session, rule=FALLBACK, **source):
    server.world.sleep(0.001)
    usual = {"fall_back": answering(True), "may_lag": lambda _: True}
    return server.read(session, rule, **usual | source)[0]


def use_up(server):
    server.lag_s = inf
    assert [read(server, arrived()) for _ in range(13)] == ["fallback"] * 12 + ["own_writes"]


@pytest.mark.parametrize("processes", [1, 8, 40])
def test_a_fleet_of_any_size_sends_a_fifth_of_its_requests_to_the_primary(server, processes):
    server.lag_s, outcomes = inf, Counter()
    for _ in range(processes):
        server.reader = type(server.reader)(None, None)
        outcomes.update(read(server, arrived()) for _ in range(max(400 // processes, 70)))
    assert set(outcomes) == {"fallback", "own_writes"}
    assert outcomes["fallback"] / outcomes.total() == pytest.approx(0.2, abs=0.02)


def test_requests_that_may_write_get_the_share_before_page_views(server):
    use_up(server)
    moved = Counter()
    for priority in [Priority.PAGE, Priority.READ, Priority.WRITE] * 100:
        moved[priority] += read(server, arrived(priority)) == "fallback"
    assert moved[Priority.WRITE] > 40
    assert moved[Priority.PAGE] == 0


def test_tasks_and_holders_of_a_lock_never_give_way(server):
    use_up(server)
    for _ in range(30):
        (holder := arrived()).needs.note_unknown_writes(are_own=False)
        task = workload.queued(Session(context()))
        assert (read(server, holder), read(server, task)) == ("fallback", "fallback")


@pytest.mark.parametrize("priority", [Priority.READ, Priority.WRITE])
def test_a_called_service_gives_way_as_its_caller_would(priority):
    callee = Session(RendezvousContext.decode(arrived(priority, CALLER).context.encode()))
    assert (callee.priority, callee.handling.caller) == (priority, CALLER)


def test_requests_are_fresh_again_within_five_seconds(server, world):
    use_up(server)
    for _ in range(50):
        read(server, arrived(), fall_back=None)
    server.lag_s = 0
    world.sleep(5)
    assert {read(server, arrived()) for _ in range(100)} == {"read"}


def test_waits_take_a_fifth_of_the_time(server, world):
    server.lag_s, began_s, waited_s = 0.6, world.now_s, 0
    for _ in range(2_000):
        world.sleep(0.05)
        waited_s += server.read(arrived(), FALLBACK, may_lag=lambda _: True)[1]
    assert 0.15 < waited_s / (world.now_s - began_s) < 0.3


@pytest.mark.parametrize(
    ("lag_s", "outcome"), [(None, "own_writes"), (0, "own_writes"), (inf, "fallback")]
)
def test_a_caller_that_has_given_way_still_reads_its_own_writes(server, lag_s, outcome):
    use_up(server)
    server.records[CALLER] = [] if lag_s is None else [server.write(lag_s)]
    server.records["another"] = [server.write(inf)]
    assert read(server, arrived(Priority.READ, CALLER)) == outcome


def test_a_caller_whose_records_cannot_be_had_fires_the_alert(server):
    use_up(server)
    server.find_records = answering(NoCheckpoint("down"))
    assert read(server, arrived(Priority.READ, CALLER)) == "no_checkpoint"


@pytest.mark.parametrize(("timeout_s", "limit"), [(1, "caller's deadline"), (60, "the budget")])
def test_a_warning_names_the_limit_that_has_ended_a_slow_login(
    server, world, caplog, timeout_s, limit
):
    async def log_in_slowly(*_):
        world.sleep(primary_end_s() - world.now_s)
        await run_until(world.now_s, pytest.fail, is_async=False)

    server.commit = log_in_slowly
    note_timeout(session := arrived(Priority.READ, CALLER), timeout_s)
    assert read(server, session) == "no_checkpoint"
    assert limit in caplog.text.partition("allows no longer wait")[0]


def test_a_request_that_has_fallen_back_never_returns_to_older_data(server, world):
    server.lag_s, session = 0.7, arrived()
    assert read(server, session) == "fallback"
    assert "own_writes" in {read(server, arrived()) for _ in range(12)}
    for _ in range(20):
        world.sleep(0.1)
        assert read(server, session) == "fallback"


def test_a_stream_beyond_the_budget_waits_once_to_return_to_its_replica(server):
    (stream := arrived()).end()
    server.lag_s = 0.5
    outcomes = [read(server, stream) for _ in range(20)]
    assert outcomes == ["fallback"] * 12 + ["read"] + ["own_writes"] * 7


def test_an_unasked_checkpoint_moves_no_snapshot(server):
    server.lag_s, task = inf, workload.queued(Session(context()))
    assert read(server, arrived(), snapshot=Snapshot()) == "own_writes"
    assert read(server, task, snapshot=Snapshot()) == "timeout"


@pytest.mark.parametrize(("pause_s", "checkpoints"), [(0.2, 1), (0.3, 5)])
def test_a_loop_shares_one_checkpoint_unless_it_pauses(server, world, pause_s, checkpoints):
    session = arrived()
    for _ in range(5):
        world.sleep(pause_s)
        assert read(server, session) == "read"
    assert len(server.checkpoints) == checkpoints


@pytest.mark.parametrize(("pause_s", "is_saved"), [(0.2, True), (0.3, False)])
def test_a_marker_saves_a_called_service_its_checkpoint_until_a_pause(world, pause_s, is_saved):
    session = arrived(Priority.WRITE)
    begin_write(session)[0].committed()
    world.sleep(pause_s)
    assert session.context.lineage.are_markers_later is is_saved


def test_a_read_on_the_primary_is_news(server):
    session, primary = arrived(), {"seen_markers": SeenMarkers(), "may_lag": lambda _: False}
    for count in (1, 2, 3):
        read(server, session)
        read(server, session)
        assert len(server.checkpoints) == count
        read(server, session, **primary)


@pytest.mark.parametrize("listens", [False, True])
def test_a_relay_sees_on_the_replica_what_it_has_read_on_the_primary(server, listens):
    server.lag_s, relay = 0.5, ScriptSession(lambda: "r", {}, lambda: listens, lambda: listens)
    for _ in range(50):
        read(server, relay, seen_markers=SeenMarkers(), is_replica=bool, may_lag=lambda _: False)
        assert read(server, relay) in {"read", "fallback"}
    assert "own_writes" in {read(server, relay) for _ in range(3)}


def test_a_page_view_pays_nothing_if_the_primary_is_distant(server, world):
    near = server.commit

    async def far(*arguments):
        world.sleep(0.08)
        return await near(*arguments)

    server.commit = far
    assert [read(server, arrived()) for _ in range(7)] == ["read"] * 5 + ["distant_primary"] * 2
    assert read(server, arrived(Priority.READ)) == "read"
    assert read(server, arrived(), replace(FALLBACK, fresh=True)) == "read"
    server.commit = near
    world.sleep(60)
    assert read(server, arrived()) == "read"
    server.commit = far  # An overloaded primary is not distant.
    assert {read(server, arrived()) for _ in range(20)} == {"read"}


def test_the_databases_of_a_host_share_one_budget(server):
    server.lag_s, outcomes = inf, []
    for number in range(13):
        server.name = server.key = f"db:2/tenant_{number}"
        outcomes.append(read(server, arrived()))
    server.name = "other:2/tenant_0"
    assert [*outcomes, read(server, arrived())] == ["fallback"] * 12 + ["own_writes", "fallback"]
