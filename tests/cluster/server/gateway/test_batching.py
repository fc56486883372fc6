"""How long a gateway holds calls back, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from chaos.benches.virtual_time import advance, in_virtual_time, now_s
from rendezvous_raft.cluster.server.gateway.batching import Batching


@pytest.mark.parametrize(
    ("delay_ms", "in_progress", "arrivals_ms", "departures_ms"),
    [
        pytest.param(20, 0, [0, 1, 2, 3], [0, 1, 2, 3], id="not busy"),
        pytest.param(20, 4, [0, 6, 12], [0, 6, 12], id="rare calls"),
        pytest.param(20, 4, [0, 1, 2, 3], [0, 8, 8, 8], id="calls stop coming"),
        pytest.param(20, 4, range(0, 28, 3), [0, *[23] * 7, 32, 32], id="longest delay"),
        pytest.param(20, 4, [0, *[1] * 31, 2, 3], [0, *[2] * 32, 8], id="full"),
        pytest.param(0, 4, [0, 0, 1], [0, 0, 1], id="turned off"),
    ],
)
@in_virtual_time
async def test_calls_leave_in_order(delay_ms, in_progress, arrivals_ms, departures_ms):
    batching, left = Batching(delay_ms / 1000), {}
    batching.in_progress, began_s = in_progress, now_s()

    async def call(number):
        async with batching:
            left[number] = round(1000 * (now_s() - began_s))
            await asyncio.Event().wait()

    calls = []
    for number, at_ms in enumerate(arrivals_ms):
        await advance(max(0, began_s + at_ms / 1000 - now_s()))
        calls.append(asyncio.create_task(call(number)))
    await advance(1)
    assert list(left.items()) == list(enumerate(departures_ms))
    for one in calls:
        one.cancel()
    await asyncio.wait(calls)
    assert batching.in_progress == in_progress
