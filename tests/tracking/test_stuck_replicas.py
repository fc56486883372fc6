"""When reads stop waiting for a replica, and when they start again. The servers are stand-ins.

A replica is *stuck* if it gets no writes at all, which `server.lag_s = inf` simulates. After one
read has waited for its whole second, a *question* to the primary confirms that the marker exists.
Later reads that may proceed then do not wait. So `[1, 0, 0]` lists the seconds that three reads
have waited. `tracking_bench.py` explains `server` and the rules.

These reads run one at a time, as in a server with one thread. `tests/suites/outcomes` has the
processes with several.
"""

from __future__ import annotations

import asyncio
import json
import os
from dataclasses import replace
from math import inf

import pytest
from tracking_bench import (
    FALLBACK,
    LENIENT,
    STRICT,
    answering,
    context,
    new_id,
    page_after,
    request,
    sync_and_async,
)

from rendezvous_raft.context import workload
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.tracking.read_source import NoCheckpoint
from rendezvous_raft.tracking.reads import read_wait

# The ways in which a request needs a new write: by its context, by a cookie, or as a fresh read.
KINDS = {
    "call": lambda server: request(server.write(server.lag_s)),
    "page": lambda server: page_after(server.write(server.lag_s), patience_s=1),
    "fresh": lambda _server: request().fresh_from_now(),
}
every_kind = pytest.mark.parametrize("kind", KINDS)


def waits(server, kind, count=1, rule=FALLBACK, pause_s=0.0):
    """Returns how long each of some requests waits for its new write."""
    result = []
    for _ in range(count):
        server.world.sleep(pause_s)
        result.append(server.read(KINDS[kind](server), rule)[1])
    return result


def resume(server, lag_s):
    """Lets the replica catch up. Later writes reach it after `lag_s`."""
    server.lag_s = lag_s
    server.arrivals_s = dict.fromkeys(server.on_primary, 0)


@sync_and_async
@every_kind
@pytest.mark.parametrize("first", KINDS)
@pytest.mark.parametrize("rule", [FALLBACK, LENIENT])
def test_one_read_waits_for_a_stuck_replica_and_each_is_counted(server, world, first, kind, rule):
    server.lag_s = inf
    assert waits(server, first, 1, rule) + waits(server, kind, 40, rule, 0.3) == [1] + [0] * 40
    assert world.counted.total() == 41


@every_kind
def test_the_first_read_after_the_replica_has_resumed_is_protected(server, kind):
    server.lag_s = inf
    waits(server, kind, 20, pause_s=0.3)
    resume(server, 0.3)
    assert server.read(KINDS[kind](server), FALLBACK) == ("read", 0.3)


@every_kind
def test_a_second_stall_is_recognised_too(server, kind):
    for _ in range(3):
        server.lag_s = inf
        assert waits(server, kind, 3) == [1, 0, 0]
        resume(server, 0.3)
        assert waits(server, kind, pause_s=2) == [0.3]


@every_kind
def test_a_read_that_fails_closed_still_waits(server, kind):
    server.lag_s = inf
    waits(server, kind, 2)
    assert waits(server, kind, 2, STRICT) == [1, 1]


def test_a_request_that_fails_open_stops_waiting_although_its_rule_would_raise(server):
    sessions = [request(server.write(inf)) for _ in range(3)]
    sessions[1].needs.proceeds = True
    outcomes = [server.read(one, STRICT) for one in sessions]
    assert outcomes == [("DeadlineExceeded", 1), ("timeout", 0), ("DeadlineExceeded", 1)]


@every_kind
@pytest.mark.parametrize("count", [1, 10])
@pytest.mark.parametrize("age_s", [-30, 0, 30])
@pytest.mark.parametrize("has_primary", [True, False])
def test_lost_and_forged_markers_end_nobody_elses_wait(server, kind, count, age_s, has_primary):
    if not has_primary:
        server.find_markers = answering(NoCheckpoint("down"))
    for _ in range(count):
        server.read(request(new_id(age_s)), FALLBACK)
    server.lag_s = 0.5
    assert server.read(KINDS[kind](server), FALLBACK) == ("read", 0.5)


def test_a_transaction_that_commits_late_is_no_stuck_replica(server):
    marker = new_id()
    assert server.read(request(marker, uncommitted=()), FALLBACK) == ("timeout", 1)
    server.on_primary.add(marker)
    server.arrivals_s[marker] = server.world.now_s + 0.3
    assert server.read(request(marker), FALLBACK) == ("read", 0.3)


def test_tasks_that_are_sent_before_their_commit_recognise_a_stuck_replica(server):
    tasks = (request(server.write(inf), uncommitted=()) for _ in range(3))
    assert [server.read(one, FALLBACK)[1] for one in tasks] == [1, 0, 0]


@every_kind
def test_protection_returns_within_a_second_if_a_failover_loses_the_missed_markers(server, kind):
    server.lag_s = inf
    assert waits(server, kind, 3) == [1, 0, 0]
    server.on_primary.clear()
    server.lag_s = 0.3
    assert waits(server, kind, pause_s=1) == [0.3]


def test_a_replica_that_lags_by_more_than_the_limit_does_not_stall_reads_again(server):
    server.lag_s = 20
    assert waits(server, "call", 200, pause_s=0.5) == [1] + [0] * 199


def test_the_primary_gets_one_question_a_second_and_no_write(server, world):
    server.lag_s = inf
    waits(server, "call", 1_000, pause_s=0.01)
    assert 1 < len(server.questions) <= world.now_s + 1
    assert max(map(len, server.questions)) <= 10
    assert not server.checkpoints


@pytest.mark.parametrize("source", [{}, {"fall_back": answering(True)}])
def test_ordinary_lag_and_a_fallback_cost_no_question(server, source):
    lag_s = inf if source else 0.8
    for _ in range(20):
        server.read(request(server.write(lag_s)), FALLBACK, **source)
    assert not server.questions


def test_without_the_primary_reads_keep_waiting_and_the_log_says_why(server, caplog):
    server.find_markers, server.lag_s = answering(NoCheckpoint("no route")), inf
    assert waits(server, "call", 3) == [1, 1, 1]
    assert "cannot confirm that replication is stuck: no route" in caplog.text


def test_without_the_primary_a_users_pages_stall_only_once_for_one_write(server):
    server.find_markers, marker = answering(NoCheckpoint("down")), server.write(inf)
    pages = [server.read(page_after(marker), FALLBACK) for _ in range(3)]
    assert pages == [("cookie", 0.5), ("cookie", 0.1), ("cookie", 0.1)]


def test_a_primary_that_has_not_answered_a_fallback_gets_no_question(server, world):
    async def fall_back(_rule, left_s, _wait_on):
        world.sleep(max(left_s, 0))
        return False

    for _ in range(3):
        assert server.read(request(server.write(inf)), FALLBACK, fall_back=fall_back) == (
            "timeout",
            1,
        )
    assert not server.questions


def test_reads_wait_again_five_seconds_after_the_primary_has_last_answered(server):
    server.lag_s = inf
    assert waits(server, "call", 2) == [1, 0]
    server.find_markers = answering(NoCheckpoint("failover"))
    assert waits(server, "call", 3, pause_s=1.5) == [0, 0, 0]
    assert waits(server, "call", pause_s=0.6) == [1]


def test_one_failed_question_does_not_make_reads_wait_again(server):
    server.lag_s = inf
    waits(server, "call", 2)
    ask, server.find_markers = server.find_markers, answering(NoCheckpoint("busy"))
    assert waits(server, "call", pause_s=1.5) == [0]
    server.find_markers = ask
    assert waits(server, "call", 20, pause_s=0.5) == [0] * 20


def test_each_server_is_judged_by_its_own_markers(server):
    server.lag_s = inf
    waits(server, "call", 2)
    healthy = {"check_markers": lambda _, markers: set(markers) - {marker}, "seen_markers": None}
    marker = server.write(inf)
    assert server.read(request(marker), replace(FALLBACK), **healthy)[1] == 1
    assert server.read(request(marker), FALLBACK, **healthy)[1] == 1
    assert waits(server, "call") == [0]


def message(server):
    return IncomingPolicy().of_message(context(server.write(inf)).to_headers())


def task(server):
    return jobs.arrive(IncomingPolicy(), {jobs.CONTEXT: context(server.write(inf)).encode()})


@pytest.fixture
def _long_pauses(monkeypatch):
    """Spares a wait of a minute its thousands of marker checks."""
    monkeypatch.setattr(read_wait, "STEADY_PAUSE_S", 0.25)


@pytest.mark.usefixtures("_long_pauses")
@pytest.mark.parametrize("arrive", [message, task])
def test_a_stuck_replica_delays_a_queue_by_a_minute(server, arrive):
    server.name = new_id()
    seconds = [server.read(arrive(server), FALLBACK)[1] for _ in range(200)]
    assert seconds == [1] * 60 + [0] * 140


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
@pytest.mark.usefixtures("_long_pauses")
def test_a_worker_that_forks_for_each_job_recognises_a_stuck_replica(server, world):
    def job_in_child():
        session, (reading, writing) = task(server), os.pipe()
        if not (child := os.fork()):
            try:
                os.write(writing, json.dumps(server.read(session, rule)).encode())
            finally:
                os._exit(0)
        os.close(writing)
        with os.fdopen(reading) as result:
            seconds = json.load(result)[1]
        os.waitpid(child, 0)
        world.sleep(seconds)
        return seconds

    server.name, rule = new_id(), replace(FALLBACK, timeout=30)
    assert [job_in_child() for _ in range(4)] == [30, 30, 0, 0]


def test_a_message_does_not_keep_blocking_the_event_loop_of_a_server(server):
    async def consume():
        return [server.read(message(server), FALLBACK)[1] for _ in range(3)]

    server.name = new_id()
    workload.open_calls.discard(workload.begin_call(None))
    assert asyncio.run(consume()) == [1, 0, 0]
