"""Holds calls back for a moment under load, so that they leave in one batch.

A gateway takes longer to receive a call than to send it on. Without a delay, each batch would have
one call, and cost the node almost as much as a unary call: a message, a log entry and a sync.
"""

from __future__ import annotations

import asyncio
import math
import time

BUSY_CALLS_MIN = 4
"""With fewer calls in progress, a delay would mostly slow down callers that take turns."""


class Batching:
    """Counts the calls in progress, each within `async with`. Entering may wait for the batch."""

    def __init__(self, delay_s: float) -> None:
        self.in_progress = 0
        self._delay_s = delay_s
        self._arrived_s = -math.inf
        self._departure: asyncio.Event | None = None

    async def __aenter__(self) -> None:
        previous_s, self._arrived_s = self._arrived_s, time.monotonic()
        is_busy = self.in_progress >= BUSY_CALLS_MIN
        if self._departure is None and is_busy and self._arrived_s - previous_s < self._delay_s:
            self._departure = asyncio.Event()
            asyncio.get_running_loop().call_later(self._delay_s, self._depart, self._departure)
        if self._departure is not None:
            await self._departure.wait()
        self.in_progress += 1

    async def __aexit__(self, *exception: object) -> None:
        self.in_progress -= 1

    def _depart(self, departure: asyncio.Event) -> None:
        self._departure = None
        departure.set()
