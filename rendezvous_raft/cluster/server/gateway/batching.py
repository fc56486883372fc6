"""Holds calls back for a moment under load, so that they leave in one batch.

A gateway takes longer to receive a call than to send it on. Without a delay, each batch would have
one call, and cost the node almost as much as a unary call: a message, a log entry and a sync.
"""

from __future__ import annotations

import asyncio
import math

BUSY_CALLS_MIN = 4
"""With fewer calls in progress, a delay would mostly slow down callers that take turns."""
FULL_CALLS = 32
"""A larger batch would hardly make a call cheaper."""
PAUSE_SHARE = 0.25
"""A batch leaves when no call has arrived for this share of the longest delay."""


class Batching:
    """Counts the calls in progress, each within `async with`. Entering may wait for the batch.

    A batch leaves when it is full, when calls stop coming, or `delay_s` after its first call.
    """

    def __init__(self, delay_s: float) -> None:
        self.in_progress = 0
        self._delay_s = delay_s
        self._pause_s = PAUSE_SHARE * delay_s
        self._arrived_s = -math.inf
        self._departure: asyncio.Event | None = None
        self._held = 0

    async def __aenter__(self) -> None:
        loop = asyncio.get_running_loop()
        previous_s, self._arrived_s = self._arrived_s, loop.time()
        is_busy = self.in_progress >= BUSY_CALLS_MIN
        if self._departure is None and is_busy and self._arrived_s - previous_s < self._pause_s:
            self._departure = asyncio.Event()
            self._watch(self._departure, self._arrived_s + self._delay_s, -math.inf)
        if departure := self._departure:
            self._held += 1
            if self._held == FULL_CALLS:
                loop.call_soon(self._depart, departure)  # so that this call stays the last
            await departure.wait()
        self.in_progress += 1

    async def __aexit__(self, *exception: object) -> None:
        self.in_progress -= 1

    def _watch(self, departure: asyncio.Event, end_s: float, previous_s: float) -> None:
        """Lets the batch leave if the call at `previous_s` is still the latest, or looks again."""
        loop, pause_end_s = asyncio.get_running_loop(), self._arrived_s + self._pause_s
        if departure.is_set() or self._arrived_s == previous_s:
            self._depart(departure)
        elif pause_end_s >= end_s:
            loop.call_at(end_s, self._depart, departure)
        else:
            loop.call_at(pause_end_s, self._watch, departure, end_s, self._arrived_s)

    def _depart(self, departure: asyncio.Event) -> None:
        if departure is self._departure:
            self._departure, self._held = None, 0
            departure.set()
