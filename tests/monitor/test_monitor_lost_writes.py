"""A monitor asks the primary about its old pending branches. The primary is a stand-in."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

from chaos.benches.virtual_time import advance, in_virtual_time
from rendezvous_raft.monitor.lost_writes import LostWrites
from rendezvous_raft.monitor.ports import PendingBranch


@asynccontextmanager
async def running(count, ended=(), locator=b"beside:x"):
    pending = {f"shop-{n:04}": PendingBranch(f"shop-{n:04}", locator) for n in range(count)}
    seen = SimpleNamespace(questions=0, counted=[], error=None)
    lost = {f"shop-{n:04}" for n in ended}

    async def release(batch, report):
        seen.questions += bool(batch)
        if seen.error:
            raise seen.error
        released = lost.intersection(one.branch_id for one in batch)
        lost.difference_update(released)
        report(list(released))
        return list(released)

    def absent_for(_age_s, first, count):
        return list(pending.values())[first : first + count]

    writes = LostWrites(absent_for, release, lambda: seen.counted.append(1))
    task = asyncio.create_task(writes.run())
    yield seen
    task.cancel()


@in_virtual_time
async def test_all_writes_that_a_failover_has_lost_are_released_in_one_round():
    async with running(1_000, ended=range(1_000)) as seen:
        await advance(1)
    assert len(seen.counted) == 1_000


@in_virtual_time
async def test_a_stuck_replica_costs_one_question_in_each_round_and_hides_no_lost_write():
    async with running(1_000, ended=[950]) as seen:
        await advance(56)
    assert (seen.questions, len(seen.counted)) == (13, 1), "one more follows the release"


@in_virtual_time
async def test_an_id_that_nobody_has_registered_may_be_invented_and_is_not_released():
    async with running(1, ended=[0], locator=b"") as seen:
        await advance(6)
    assert (seen.questions, seen.counted) == (0, [])


@in_virtual_time
async def test_a_monitor_without_old_branches_does_not_ask_the_primary():
    async with running(0) as seen:
        await advance(60)
    assert seen.questions == 0


@in_virtual_time
async def test_a_primary_that_is_away_is_asked_again():
    async with running(1, ended=[0]) as seen:
        seen.error = OSError("down")
        await advance(20)
        seen.error = None
        await advance(6)
    assert len(seen.counted) == 1
