"""Maintenance yields to callers, on an event loop whose CPU time is simulated."""

from __future__ import annotations

import asyncio
import statistics
import time

import pytest

from chaos.benches.virtual_time import advance, compute, in_virtual_time, now_s, take_turns
from rendezvous_raft.protocol.maintenance import Pacer

WORK_S = 1.0
STEP_S = 0.0002


async def maintain() -> float:
    """Does `WORK_S` of maintenance, and returns the virtual time that has passed."""
    pacer, began_s = Pacer(), now_s()
    for _ in range(round(WORK_S / STEP_S)):
        compute(STEP_S)
        if pacer.step():
            await pacer.pause()
    return now_s() - began_s


@in_virtual_time
async def test_an_idle_node_does_maintenance_at_nearly_full_speed() -> None:
    assert await maintain() < 1.15 * WORK_S


@pytest.mark.parametrize("rate", [200, 750, 1_300])
@in_virtual_time
async def test_calls_that_need_several_iterations_do_not_queue_up(rate: int) -> None:
    work, due_s, latencies_s = asyncio.create_task(maintain()), now_s(), []
    while not work.done():
        due_s += 1 / rate
        await advance(max(0.0, due_s - now_s()))
        for _ in range(5):
            compute(0.0001)
            await take_turns(1)
        latencies_s.append(now_s() - due_s)
    assert statistics.median(latencies_s) < 0.0015
    assert max(latencies_s) < 0.004


@pytest.mark.parametrize("iteration_s", [0.0005, 0.005, 0.02])
@in_virtual_time
async def test_maintenance_ends_on_an_overloaded_node(iteration_s: float) -> None:
    work, end_s = asyncio.create_task(maintain()), now_s() + 10 * WORK_S
    while not work.done() and now_s() < end_s:
        compute(iteration_s)
        await take_turns(1)
    assert 3 * WORK_S < await work < 10 * WORK_S


@in_virtual_time
async def test_a_simulation_does_not_read_the_real_cpu_clock(monkeypatch) -> None:
    monkeypatch.setattr(time, "thread_time", lambda: pytest.fail("read the real clock"))
    pacer = Pacer(steps_max=3)
    assert [pacer.step() for _ in range(3)] == [False, False, True]
    await pacer.pause()
    assert not pacer.step()
