"""The work of the background outlasts an outage, and costs the cluster little meanwhile."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import tracemalloc
import weakref
from contextlib import suppress
from contextvars import ContextVar, copy_context
from dataclasses import replace
from functools import partial
from importlib.util import find_spec

import pytest
from either_client import close
from support.waiting import until

from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.client import Client, background, batches, evidence, queue_budget, reports
from rendezvous_raft.context import current_session
from rendezvous_raft.errors import NoLeader, Overloaded, ProposalTimeout
from rendezvous_raft.protocol import window
from rendezvous_raft.protocol.shard_map import ANY_REQUEST, ShardMap, request_id_in
from rendezvous_raft.shims.tracking import WriteTracker, confirm_writes
from rendezvous_raft.tracking.writes import registrar


class Subclass(Client):
    """Its registrations run in threads, like those of a process with gevent."""


class Outage:
    """Makes a fake node refuse some writes, and notes those that it takes."""

    def __init__(self, node, refuses=lambda _field, _request: True, error=NoLeader):
        self.refuses, self.refusals, self.taken = refuses, 0, []
        self.requests, self.branches = [], 0
        answer = node._answer_write

        def answer_or_refuse(field, request):
            if self.refuses(field, request):
                self.refusals += 1
                raise error("not now")
            self.taken.append(field)
            self.requests.append(getattr(request, "request_id", ""))
            self.branches += len(getattr(request, "branches", [request]))
            return answer(field, request)

        node._answer_write = answer_or_refuse

    async def lasts(self, refusals):
        goal = self.refusals + refusals
        await until(lambda: self.refusals >= goal)

    async def end(self, client):
        self.refuses = lambda *_: False
        await until(lambda: not background.running(client))


@pytest.fixture(params=[Client, Subclass])
async def client(request, node, brisk, monkeypatch):
    monkeypatch.setattr(window, "PAUSE_S_MAX", 0.005)
    no_budget = replace(brisk, attempt_s_max=60, budget_max=0, budget_per_s=0)
    client = request.param(node.address, retry=no_budget)
    yield client
    await close(client)


def write(client, count, request_id=lambda _: None, *, is_rejected=False):
    tracker = WriteTracker(client, "posts", regions=["eu"])
    for number in range(count):
        with client.request(request_id(number)), suppress(KeyError), tracker.track(bool):
            if is_rejected:
                raise KeyError("rejected")


@pytest.mark.parametrize("error", [NoLeader, Overloaded, ProposalTimeout])
async def test_registrations_outlast_an_outage_without_a_budget(node, client, error, caplog):
    outage = Outage(node, error=error)
    write(client, 20)
    await outage.lasts(60)
    await until(lambda: background.is_down(client))
    await outage.end(client)
    assert outage.taken == ["register_branch"] * 20
    assert not background.is_down(client)
    assert not caplog.messages


async def test_shed_registrations_stay_queued(node, client, caplog):
    # semantics: G8.4
    shed = partial(Overloaded, details={"service": "posts", "retry_after_ms": "1"})
    outage = Outage(node, error=shed)
    write(client, 20)
    await outage.lasts(60)
    await outage.end(client)
    assert outage.taken == ["register_branch"] * 20
    assert not background.is_down(client)
    assert not caplog.messages


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_a_shed_backlog_leaves_slowly_unless_somebody_waits_for_it(
    node, brisk, monkeypatch, is_awaited
):
    # semantics: G8.4
    monkeypatch.setattr(window, "BACKLOG_STEP_S", 3_600)
    client = Client(node.address, retry=replace(brisk, attempt_s_max=60))
    shed = partial(Overloaded, details={"service": "posts", "retry_after_ms": "1"})
    outage = Outage(node, error=shed)
    write(client, 100)
    await outage.lasts(120)
    if is_awaited:
        finished = asyncio.create_task(asyncio.to_thread(background.finish, client))
        await until(lambda: any(one.awaited_until > 0 for one in background.unfinished().backlogs))
    node.batches.clear()  # One of them may still lack its answer.
    await outage.end(client)
    if is_awaited:
        await finished
    assert len(outage.taken) == 100
    assert (len(node.batches) < 99) == is_awaited, "calls that overlap share a batch"
    await close(client)


async def test_a_new_request_overtakes_those_that_have_queued_for_long(node, brisk, monkeypatch):
    # semantics: G8.4
    monkeypatch.setattr(batches, "RECENT_S", 0)
    monkeypatch.setattr(batches, "THREADS_MAX", 1)

    def write_during_the_tenth(*_):
        if len(outage.taken) == 10 and not written:
            written.append(write(client, 1, lambda _: "new"))

    client, written = Subclass(node.address, retry=replace(brisk, attempt_s_max=60)), []
    outage = Outage(node, write_during_the_tenth)
    write(client, 50)
    await until(lambda: len(outage.taken) == 51)
    assert outage.requests.index("new") == 11
    await close(client)


async def test_one_call_at_a_time_probes(node, client):
    outage = Outage(node)
    write(client, 1)
    await outage.lasts(3)
    write(client, 50)
    await outage.lasts(20)
    # Calls that overlap would share a batch. Without them, a client may need no stream.
    assert {len(batch.items) for batch in node.batches} <= {1}
    await outage.end(client)
    assert len(outage.taken) == 51


async def test_withdrawals_outlast_an_outage(node, client):
    outage = Outage(node, lambda field, _: field == "close_branches")
    write(client, 5, is_rejected=True)
    await outage.lasts(20)
    await outage.end(client)
    assert outage.taken.count("close_branches") == 5


async def test_a_full_queue_counts_what_it_drops(node, client, monkeypatch):
    monkeypatch.setattr(queue_budget, "BYTES_MAX", 10**12)  # dwarfs what other tests have left
    monkeypatch.setattr(registrar, "RECORD_BYTES", queue_budget.BYTES_MAX // 5)
    outage, before = Outage(node), evidence.dropped_branches().get("queue_full", 0)
    write(client, 7)
    await outage.lasts(10)
    await outage.end(client)
    assert (len(outage.taken), evidence.dropped_branches()["queue_full"] - before) == (4, 3)


async def test_a_shard_that_is_down_delays_no_other(node, client, monkeypatch):
    monkeypatch.setattr(background, "SILENCE_S", 3_600)  # Only its failure makes a shard down.
    monkeypatch.setattr(window, "PAUSE_S_MIN", 3_600)
    monkeypatch.setattr(window, "PAUSE_S_MAX", 3_600)
    router, in_shard = client._routes.sharded(), request_id_in("s2", ANY_REQUEST)
    router.learn(ShardMap.from_message(types.ShardMap(version=1, shards=[{"name": "s2"}])))
    router.reported = lambda *_: None  # the fake node knows no shards
    outage = Outage(node, lambda _, request: request.request_id == in_shard)
    write(client, 1, lambda _: in_shard)
    await until(lambda: outage.refusals and background.is_down(client))
    write(client, 10, "r{}".format)
    await until(lambda: len(outage.taken) == 10)
    for lane in tuple(background.unfinished().backlogs):
        outage.refuses = lambda *_: False
        lane.probe_at(0.0)
    await outage.end(client)


async def test_a_silent_cluster_counts_as_down_and_holds_up_a_report(node, client, monkeypatch):
    monkeypatch.setattr(background, "SILENCE_S", 0.01)
    await asyncio.wrap_future(reports.report(client, 0, lambda pause: pause(0)))
    node.hold.clear()
    write(client, 1)
    await until(lambda: background.is_down(client))
    starts = []
    done = reports.report(client, 0, lambda pause: starts.append(1) or pause(0))
    await until(lambda: len(starts) > 2)
    assert not done.done()
    node.hold.set()
    await asyncio.wrap_future(done)


FROZEN = """
import os, select, sys
from rendezvous_raft import Client
from rendezvous_raft.client import RetryPolicy, background, batches
from rendezvous_raft.shims.tracking import WriteTracker
from rendezvous_raft.base.system import clock, process
background.EXIT_SILENCE_S = background.FINISH_S_MAX = batches.CALL_S = 120
process.EXIT_S_MAX = 7_200
background.LAST_PROBE_S = 0  # A distant cluster needs longer than any probe.
client = Client(sys.argv[1], retry=RetryPolicy(attempt_s_max=120))
with client.request(), WriteTracker(client, "posts", regions=["eu"]).track(bool):
    pass
select.select([sys.stdin], [], [])
(lane,) = background.unfinished().backlogs
def freeze():  # a stand-in
    clock.monotonic = lambda real=clock.monotonic: real() + 3_600
    print(flush=True)
"""
DURING_EXIT = """
def freeze_once(hurry=background.hurry):  # The exit calls this when it has begun to wait.
    background.hurry = hurry
    freeze()
background.hurry = freeze_once
"""
END_OF_JOB = """
freeze()
while lane.failed_at < 0:
    select.select([], [], [], 0.001)
background.finish()
os._exit(0)
"""
PATCHES = {
    "threads": "",
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending", ["freeze()", DURING_EXIT, END_OF_JOB], ids=["before exit", "during exit", "job"]
)
@pytest.mark.parametrize("library", PATCHES)
async def test_a_process_does_not_take_its_own_freeze_for_an_outage(node, library, ending):
    if PATCHES[library] and not find_spec(library):  # as in `scripts/test_sdk`
        pytest.skip(f"{library} is not installed")
    outage = Outage(node, lambda *_: not outage.refusals, ProposalTimeout)
    node.hold.clear()
    has_arrived, hold = asyncio.Event(), node.hold.wait
    node.hold.wait = lambda: has_arrived.set() or hold()
    command = "-W", "ignore", "-c", PATCHES[library] + FROZEN + ending, node.address
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), asyncio.subprocess.PIPE)
    application = await asyncio.create_subprocess_exec(sys.executable, *command, **pipes)
    await has_arrived.wait()
    application.stdin.close()
    await application.stdout.readline()
    node.hold.set()
    _, log = await application.communicate()
    assert (outage.taken, log) == (["register_branch"], b"")


class Body:
    """An object of the application."""


def lane_of(client):
    (lane,) = [
        one for one, owner in background.unfinished().backlogs.copy().items() if owner is client
    ]
    return lane


@pytest.fixture
def budget(monkeypatch):
    """Counts only the memory that the queues take in this test."""
    budget = queue_budget.QueueBudget()
    for module in (batches, reports):
        monkeypatch.setattr(module, "budget", lambda: budget)
    return budget


async def pause_lane(node, client, monkeypatch):
    """Begins an outage. Returns it and the lane, which stays paused until `probe_at`."""
    monkeypatch.setattr(window, "PAUSE_S_MIN", 3_600)
    monkeypatch.setattr(window, "PAUSE_S_MAX", 3_600)
    monkeypatch.setattr(window, "RECOVERY_QUEUEING_S_MAX", 3_600)
    monkeypatch.setattr(batches, "CALL_S", 600)
    outage = Outage(node)
    write(client, 1, lambda _: "first")
    await until(lambda: outage.refusals)
    lane = lane_of(client)
    await until(lambda: lane.window.opens_s > 0)
    outage.refuses = lambda *_: False
    return outage, lane


@pytest.mark.parametrize("refused", ["register_branch", "close_branches"])
async def test_a_queue_keeps_nothing_of_a_request(node, client, budget, refused):
    outage, alive = Outage(node, lambda field, _: field == refused), weakref.WeakSet()
    tracker = WriteTracker(client, "posts", regions=["eu"])

    def view():
        ContextVar("request").set(body := Body())
        with client.request(), suppress(KeyError), tracker.track(bool):
            alive.update([body, current_session().needs])
            raise KeyError(body)

    for _ in range(5):
        copy_context().run(view)
    await outage.lasts(20)
    await until(lambda: gc.collect() >= 0 and not alive)
    await outage.end(client)
    assert sorted(outage.taken) == ["close_branches"] * 5 + ["register_branch"] * 5
    assert budget.taken_bytes == 0


async def test_a_request_learns_of_a_registration_whose_zone_has_ended(node, client, monkeypatch):
    outage, lane = await pause_lane(node, client, monkeypatch)
    with client.request("r") as request:
        with client.request("r", zone="z"), WriteTracker(client, "a", regions=["eu"]).track(bool):
            pass
        assert request.context.unacknowledged
        lane.probe_at(0.0)
        await outage.end(client)
        assert not request.context.unacknowledged
    assert [one.branch.zone for one in node.received if one.request_id == "r"] == ["z"]


async def test_a_record_takes_no_more_memory_than_room(node, client, monkeypatch):
    outage, lane = await pause_lane(node, client, monkeypatch)
    before = queue_budget.budget().taken_bytes
    tracemalloc.start()
    try:
        write(client, 350)
        await until(lambda: lane.count == 351)
        gc.collect()
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    taken_bytes = queue_budget.budget().taken_bytes - before
    lane.probe_at(0.0)
    await outage.end(client)
    # The client checks the node's health meanwhile, and a busy machine has more checks in flight.
    of_checks = ("*/grpc/*", "*/asyncio/*", "*/threading.py", "*/concurrent/*")
    records = snapshot.filter_traces([tracemalloc.Filter(False, one) for one in of_checks])
    assert taken_bytes / 2 < sum(one.size for one in records.traces) < taken_bytes


def test_all_queues_share_one_limit_and_none_takes_it_all():
    budget = queue_budget.QueueBudget()
    counts = [sum(budget.take(queue, 10_000) for _ in range(4_000)) for queue in "abc"]
    assert all(counts)
    assert sum(counts) * 10_000 == budget.taken_bytes <= queue_budget.BYTES_MAX < 32_000_000


async def test_a_backlog_follows_its_answers(node, client, monkeypatch):
    outage, lane = await pause_lane(node, client, monkeypatch)
    # For the window, no time passes during a call. A slow answer would shrink it.
    note_answer = lane.window.answered
    lane.window.answered = lambda now_s, **_: note_answer(now_s, sent_s=now_s)
    write(client, 100)
    await until(lambda: lane.count == 101)
    take, seen = lane.take, []
    lane.take = lambda: seen.append((lane.calls, len(outage.taken))) or take()
    lane.probe_at(0.0)
    await outage.end(client)
    assert all(in_flight <= answered for in_flight, answered in seen)
    assert lane.window.size >= batches.THREADS_MAX
    assert len(outage.taken) == 101


async def test_calls_that_fail_together_are_not_retried_together(node, brisk, monkeypatch):
    monkeypatch.setattr(window, "PAUSE_S_MIN", 3_600)
    monkeypatch.setattr(window, "PAUSE_S_MAX", 3_600)
    client, outage = Client(node.address, retry=replace(brisk, attempt_s_max=60)), Outage(node)
    background.thread.call_soon((written := threading.Event()).wait, 30)
    write(client, 200)
    written.set()
    await outage.lasts(200)
    lane = lane_of(client)
    await until(lambda: lane.count == 200)
    refusals, outage.refuses = outage.refusals, lambda *_: False
    lane.probe_at(0.0)
    await outage.end(client)
    await close(client)
    assert (refusals < 210, len(outage.taken)) == (True, 200)


async def test_calls_that_fail_together_keep_all_their_branches(node, brisk, monkeypatch):
    monkeypatch.setattr(window, "PAUSE_S_MAX", 0.005)
    client, outage = Client(node.address, retry=replace(brisk, attempt_s_max=60)), Outage(node)
    tracker = WriteTracker(client, "posts", regions=["eu"])
    background.thread.call_soon((written := threading.Event()).wait, 30)
    for _ in range(50):
        with client.request(), tracker.track(bool), tracker.track(bool), tracker.track(bool):
            pass
    written.set()
    await outage.lasts(60)
    await outage.end(client)
    await close(client)
    assert outage.branches == 150


async def test_callers_that_wait_come_before_the_backlog(node, client, monkeypatch):
    monkeypatch.setattr(batches, "CALLS_MAX", 1)
    monkeypatch.setattr(batches, "THREADS_MAX", 1)
    outage, lane = await pause_lane(node, client, monkeypatch)
    write(client, 1, lambda _: "recent")
    with client.request("reading"):
        write(client, 1, lambda _: "reading")
        await until(lambda: lane.count == 3)
        await asyncio.to_thread(client.check_request)
    with confirm_writes():
        await asyncio.to_thread(write, client, 1, lambda _: "confirmed")
    lane.probe_at(0.0)
    await outage.end(client)
    assert outage.requests == ["confirmed", "reading", "recent", "first"]


async def test_reports_wait_for_the_end_of_an_outage_without_threads(client, budget, monkeypatch):
    monkeypatch.setattr(reports, "THREAD_BYTES", queue_budget.BYTES_MAX // 10)
    is_back, further_threads = False, []

    def work(_pause):
        if not is_back:
            further_threads.append(budget.taken_bytes // reports.THREAD_BYTES)
            raise NoLeader("not now")

    ends = [reports.report(client, 0, work)]
    await until(lambda: len(further_threads) > 1)
    ends += [reports.report(client, 0, work) for _ in range(50)]
    await until(lambda: len(further_threads) > 10)
    is_back = True
    await asyncio.gather(*map(asyncio.wrap_future, ends))
    assert set(further_threads) == {0}
    await until(lambda: budget.taken_bytes == 0)


async def test_reports_without_room_for_threads_take_turns(client, monkeypatch):
    monkeypatch.setattr(reports, "THREAD_BYTES", queue_budget.BYTES_MAX)
    running, overlaps = threading.Lock(), []

    def wait_for_the_other(pause):
        with running:
            while not overlaps:
                pause(0.001)

    def other(_pause):
        overlaps.append(running.locked())

    ends = [reports.report(client, 0, work) for work in (wait_for_the_other, other)]
    await asyncio.gather(*map(asyncio.wrap_future, ends))
    assert overlaps == [False]


def test_a_report_without_room_is_counted(monkeypatch):
    monkeypatch.setattr(queue_budget, "BYTES_MAX", 0)
    before = evidence.dropped_branches().get("queue_full", 0)
    assert isinstance(reports.report(None, 0, bool).exception(0), Overloaded)
    assert evidence.dropped_branches()["queue_full"] == before + 1
