"""The work for a crowd is divided among turns, and a lone call does not queue behind it."""

from __future__ import annotations

import asyncio
import math
import weakref
from collections import Counter

from chaos.benches.fake_clock import LoopClock
from chaos.benches.virtual_time import advance, compute, in_virtual_time, now_s, settle, turns
from rendezvous_raft.protocol.slices import SLICE_S, STEPS_MAX, Alarms, Slicer, copy_of


@in_virtual_time
async def test_many_small_pieces_share_the_steps_of_one_turn():
    slicer, done = Slicer(), []
    for _ in range(3 * STEPS_MAX + 1):
        slicer.run(done.append(turns()) for _ in range(1))
    assert len(done) == STEPS_MAX
    await settle()
    assert list(Counter(done).values()) == [STEPS_MAX] * 3 + [1]


@in_virtual_time
async def test_slow_steps_end_a_slice_early():
    slicer, done = Slicer(), []
    for _ in range(7):
        slicer.run(done.append(turns()) or compute(0.4 * SLICE_S) for _ in range(1))
    await settle()
    assert list(Counter(done).values()) == [3, 3, 1]


@in_virtual_time
async def test_a_lone_step_overtakes_a_crowd():
    slicer, done = Slicer(), []
    slicer.run(map(done.append, range(10 * STEPS_MAX)))
    slicer.run(map(done.append, ["lone"]))
    await settle()
    assert done.index("lone") == STEPS_MAX + 1


@in_virtual_time
async def test_a_step_that_raises_loses_no_other_step():
    reported, done = [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, report: reported.append(report))
    Slicer().run_soon(map(lambda n: done.append(6 // n), [1, 0, 2]))  # noqa: C417 - it continues
    await settle()
    assert (done, len(reported)) == ([6, 3], 1)


def test_a_copy_frees_each_call_after_its_step():
    calls = [asyncio.Event() for _ in range(2 * STEPS_MAX)]
    alive, copy = weakref.WeakSet(calls), copy_of(calls)
    calls.clear()
    next(copy)
    assert len(alive) == 2 * STEPS_MAX - 1


@in_virtual_time
async def test_an_idle_slicer_lets_the_loop_sleep():
    Slicer().run(iter(range(STEPS_MAX + 1)))
    before = turns()
    await advance(60)
    assert turns() - before < 6


@in_virtual_time
async def test_an_alarm_can_be_cleared_until_its_step():
    rung = []

    def ring(call):
        rung.append(call)
        alarms.clear(call + 1)

    alarms = Alarms(LoopClock(), Slicer(), ring)
    for call in range(4 * STEPS_MAX):
        alarms.set(call, now_s() + 1 + call // 100 / 1000)
    alarms.set(-5, math.inf)
    await advance(2)
    assert rung == list(range(0, 4 * STEPS_MAX, 2))
    assert (len(alarms), alarms.overdue) == (1, 0)
