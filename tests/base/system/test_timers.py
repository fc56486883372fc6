"""A short sleep on uvloop does not turn into a busy loop."""

from __future__ import annotations

import asyncio

import uvloop

from rendezvous_raft.monitor.pacing import Wakeup


def test_a_sleeper_that_checks_the_time_wakes_only_once():
    async def count_sleeps():
        loop, wakeup, sleeps = asyncio.get_running_loop(), Wakeup(), 0
        for _ in range(20):
            due_s = loop.time() + 0.0003
            while loop.time() < due_s:
                await wakeup.wait_until(due_s)
                sleeps += 1
        return sleeps

    assert uvloop.run(count_sleeps()) <= 20
