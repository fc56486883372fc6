"""No event serves a whole crowd in one turn of the event loop.

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import replace

import pytest
from execute_stream import Stream
from node_bench import LOCAL, R1, NodeBench, Reader, branch, close, key, scope

from chaos.benches.virtual_time import advance, settle, turns
from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.node.calls import WaitQuery
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.slices import STEPS_MAX

CROWD = 5 * STEPS_MAX
QUERY = WaitQuery(R1, scope(), 5, freshness=LOCAL, cut_off_patience_s=0)


def assert_divided(served_in: list[int]) -> None:
    """Takes the turn in which each member of the crowd was served."""
    assert len(served_in) == CROWD
    assert max(Counter(served_in).values()) <= 2 * STEPS_MAX


async def cause(bench: NodeBench, event: str) -> None:
    if event == "close":
        bench.elsewhere(bench.closing(close("b", "eu")))
    elif event == "registration":
        bench.opened(branch("late", "eu"))
    elif event == "snapshot":
        bench.engine.lagging = True
        bench.elsewhere(bench.closing(close("b", "eu")))
        bench.engine.catch_up_by_snapshot()
    elif event == "cut off":
        bench.engine.cut_off = "no leader"
        await bench.node.keep_house()
    elif event == "shutdown":
        bench.node.begin_drain()
    await advance(6 if event == "timeout" else 1)


@pytest.mark.parametrize("are_equal", [True, False])
@pytest.mark.parametrize("event", ["close", "snapshot", "timeout", "cut off", "shutdown"])
async def test_waits(bench, event, are_equal):
    bench.opened(branch("b", "eu"))
    ended = []
    for number in range(CROWD):
        query = QUERY if are_equal else replace(QUERY, scope=scope("post", f"s{number}"))
        bench.node.begin_wait(query, bench.deadline_s).on_end = lambda _: ended.append(turns())
    await cause(bench, event)
    assert_divided(ended)
    bench.nothing_is_left()


@pytest.mark.parametrize("event", ["registration", "timeout", "shutdown"])
async def test_calls_that_await_a_registration(bench, event):
    bench.timeout_s, ended = 5, []

    async def call():
        with suppress(errors.Draining):
            await bench.node.await_registered(("late",), deadline_s=bench.deadline_s)
        ended.append(turns())

    for _ in range(CROWD):
        bench.start(call())
    await settle()
    await cause(bench, event)
    assert_divided(ended)
    bench.nothing_is_left()


@pytest.fixture
async def subscribed():
    """A node, and subscribers that have read their lists."""
    bench = NodeBench(limits=NodeLimits(subscribers_per_key_max=CROWD))
    bench.opened(branch("b", "eu"))
    readers = [Reader(bench, replace(key(), needs_leader=True)) for _ in range(CROWD)]
    await asyncio.gather(*(reader.read() for reader in readers))
    yield bench, readers
    for reader in readers:
        await reader.close()
    await bench.close()


@pytest.mark.parametrize("event", ["close", "snapshot", "cut off", "shutdown"])
async def test_subscribers(subscribed, event):
    (bench, readers), served = subscribed, []

    async def read(reader):
        with suppress(errors.RendezvousError):
            await reader.read()
        served.append(turns())

    for reader in readers:
        bench.start(read(reader))
    await settle()
    await cause(bench, event)
    assert_divided(served)


async def test_no_subscriber_of_a_crowd_reads_past_the_gap_of_a_snapshot(subscribed):
    bench, readers = subscribed
    bench.engine.catch_up_by_snapshot()
    bench.opened(branch("after-the-gap", "eu"))
    found = await asyncio.gather(*(one.read() for one in reversed(readers)), return_exceptions=True)
    assert {type(one) for one in found} == {errors.SubscriptionOverflow}


async def test_a_close_does_not_release_the_waits_that_the_node_has_begun_to_fail(bench):
    bench.opened(branch("b", "eu"))
    outcomes = []
    for number in range(CROWD):
        query = replace(QUERY, scope=scope("post", f"s{number}"))
        bench.node.begin_wait(query, bench.deadline_s).on_end = outcomes.append
    bench.node.begin_drain()
    await cause(bench, "close")
    assert [type(one) for one in outcomes] == [errors.Draining] * CROWD


async def test_a_lone_wait_does_not_queue_behind_a_crowd(bench):
    bench.opened(branch("b", "eu"))
    bench.opened(branch("c", "eu"), request_id="r2")
    ended = []
    for query in [QUERY] * CROWD + [replace(QUERY, request_id="r2")]:
        waiter = bench.node.begin_wait(query, bench.deadline_s)
        waiter.on_end = lambda _, query=query: ended.append(query.request_id)
    bench.elsewhere(bench.closing(close("b", "eu"), close("c", "eu")))
    await settle()
    assert ended.index("r2") <= 1


@pytest.fixture
async def stream():
    """An `Execute` stream whose request `r` has an open branch."""
    stream = Stream()
    await stream.commit()
    spec = {"branch_id": "b", "service": "post", "regions": ["eu"]}
    await stream.send(pb.ExecuteItem(register_branch={"request_id": "r", "branch": spec}))
    await advance(0.2)
    yield stream
    await stream.end()
    await stream.node.close()


def waits(revision):
    wait = {"request_id": "r", "min_revision": revision, "timeout": {"seconds": 5}}
    return [pb.ExecuteItem(sequence=1 + n, wait_request=wait) for n in range(CROWD)]


async def test_the_waits_of_a_stream_arrive_and_leave_in_slices(stream):
    async def counts_during(work):
        task, counts = asyncio.create_task(work), [stream.node.statistics().waits_in_progress]
        while not task.done():
            await asyncio.sleep(0)
            counts.append(stream.node.statistics().waits_in_progress)
        changes = (abs(counts[turn] - counts[turn - 1]) for turn in range(1, len(counts)))
        return [turn for turn, change in enumerate(changes) for _ in range(change)]

    assert_divided(await counts_during(stream.send(*waits(1))))
    assert_divided(await counts_during(stream.end()))


async def test_an_idle_stream_keeps_no_message(stream):
    batch = pb.ExecuteRequest(items=[{"register_request": {}}])
    (item,) = batch.items
    before = sys.getrefcount(batch), sys.getrefcount(item)
    await stream.send_batch(batch)
    await advance(1)
    assert (sys.getrefcount(batch), sys.getrefcount(item)) == before


@pytest.mark.parametrize("is_reached", [True, False])
async def test_waits_for_a_revision(stream, is_reached):
    ended = []
    stream.book.wait_done = lambda *_, **__: ended.append(turns())
    await stream.send(*waits(stream.engine.machine.revision + 1))
    if is_reached:
        await stream.send(
            pb.ExecuteItem(close_branch={"close": {"branch_id": "b", "region": "eu"}})
        )
    await advance(1 if is_reached else 9)
    assert_divided(ended)
