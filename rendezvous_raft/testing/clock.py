"""The clock of a `TestServer`, which a test can move forward, and the event loop that follows it.

The clock normally runs like any other. To advance it, the loop first runs everything that is ready.
Then it skips to the next timer instead of waiting for it, and so on until it gets there. So all
timeouts in between end in their usual order, and no test has to sleep.
"""

from __future__ import annotations

import asyncio
import math
import selectors
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeAlias

from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.protocol.policies import Seconds, check_seconds

ADVANCE_S_MAX = 86_400
"""How far a test may advance the clock at once. A node works every second, also in skipped time."""

Submit: TypeAlias = Callable[[Coroutine[Any, Any, None]], Future[None]]
"""Runs a coroutine on an event loop, from any thread."""


class _Selector(selectors.DefaultSelector):
    """Waits for sockets, or skips the time that the loop would wait."""

    def __init__(self, on_idle: Callable[[], None]) -> None:
        super().__init__()
        self.ahead_s = 0.0
        """How far the clock is ahead of the real one."""
        self.skip_until_s = -math.inf
        self._on_idle = on_idle

    def now_s(self) -> float:
        return time.monotonic() + self.ahead_s

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if ready or timeout == 0:
            return ready
        left_s = self.skip_until_s - self.now_s()
        if left_s > 0:
            self.ahead_s += left_s if timeout is None else min(left_s, timeout)
            return []
        self._on_idle()
        return super().select(timeout)


class SkippingLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock can skip ahead.

    It calls `on_idle` each time before it waits, because nothing is left to do.
    """

    def __init__(self, on_idle: Callable[[], None] = lambda: None) -> None:
        self._skipping = _Selector(on_idle)
        super().__init__(self._skipping)

    @property
    def ahead_s(self) -> float:
        """How far the clock of the loop is ahead of the real one, in seconds."""
        return self._skipping.ahead_s

    def time(self) -> float:
        """Returns the time in seconds. All timers use it."""
        return self._skipping.now_s()

    async def skip(self, seconds: float) -> None:
        """Moves the clock forward, and runs all timers in between."""
        reached = self.create_future()
        until_s = self.time() + seconds
        self._skipping.skip_until_s = max(self._skipping.skip_until_s, until_s)
        self.call_at(until_s, reached.set_result, None)
        await reached


class ServerClock:
    """The clock of a `TestServer`. It runs like a real clock, and tests can move it forward."""

    def __init__(self, loop: SkippingLoop, submit: Submit) -> None:
        self._loop = loop
        self._submit = submit

    def advance(self, seconds: Seconds) -> None:
        """Moves the clock forward, without sleeping.

        Everything that is due by then has happened when this returns: waits have timed out, and
        requests have expired. One hour takes about a second.

        Args:
            seconds: How far, in seconds or as a `timedelta`. At most a day.

        Raises:
            InvalidArgument: The duration is negative, not a number, or longer than a day.
        """
        seconds = check_seconds("seconds", seconds)
        if seconds > ADVANCE_S_MAX:
            raise InvalidArgument.for_field("seconds", f"must be at most {ADVANCE_S_MAX}")
        self._submit(self._loop.skip(seconds)).result()

    def monotonic_s(self) -> float:
        """Returns the time in seconds since an arbitrary moment."""
        return self._loop.time()

    def wall_ms(self) -> int:
        """Returns the wall clock in milliseconds since 1970."""
        return time.time_ns() // 1_000_000 + round(self._loop.ahead_s * 1000)
