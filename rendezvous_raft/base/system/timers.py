"""Timers for code that sleeps again when it wakes too early."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

RESOLUTION_S = 0.001
"""uvloop rounds each delay to this unit."""


def call_at(
    loop: asyncio.AbstractEventLoop, when_s: float, callback: Callable[[], object]
) -> asyncio.TimerHandle:
    """Does what the loop's `call_at` does, but always sleeps before a time in the future.

    uvloop runs a timer of under half a millisecond at once. A callback that finds nothing due and
    sets the timer again would keep the CPU busy until then.
    """
    now_s = loop.time()
    return loop.call_at(max(when_s, now_s + RESOLUTION_S) if when_s > now_s else when_s, callback)
