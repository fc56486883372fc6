"""Decides when the loops of a monitor run: back-off after failures, a rate limit, and wake-ups.

`Backoff` and `TokenRate` are pure: randomness and time are arguments. `Wakeup` and
`raise_if_cancelled` are for tasks that run until they are cancelled.
"""

from __future__ import annotations

import asyncio
from random import Random

from rendezvous_raft.base.system import timers

REFILL_S = 0.005
"""Shortest wait for an exhausted rate limit. It lets several tokens gather, so that the monitor
does not probe for one branch at a time."""


class Backoff:
    """Computes pauses between retries. They double from `first_s` to `max_s`, with jitter.

    `jitter` is the random share of each pause: 1.0 draws from (0, pause], 0.5 from the upper half.
    """

    def __init__(
        self, random: Random, *, first_s: float, max_s: float, jitter: float = 1.0
    ) -> None:
        if not 0 < first_s <= max_s or not 0 <= jitter <= 1:
            raise ValueError("a back-off needs 0 < first_s <= max_s and 0 <= jitter <= 1")
        self._random = random
        self._first_s = first_s
        self._max_s = max_s
        self._jitter = jitter
        self._pause_s = first_s

    def next_pause_s(self) -> float:
        """Records a failure and returns how long to pause, in seconds. Always above 0."""
        pause_s = self._pause_s
        self._pause_s = min(pause_s * 2, self._max_s)
        # 1 - random() lies in (0, 1], so the pause is never 0 and the loop cannot spin.
        return pause_s * (1 - self._jitter + self._jitter * (1 - self._random.random()))

    def reset(self) -> None:
        """Records a success: the next pause is short again."""
        self._pause_s = self._first_s


class TokenRate:
    """Limits events to `per_second`, in bursts of at most `burst`."""

    def __init__(self, *, per_second: float, burst: int) -> None:
        if per_second <= 0 or burst < 1:
            raise ValueError("a rate needs per_second > 0 and burst >= 1")
        self._per_second = per_second
        self._burst = burst
        self._tokens = float(burst)
        self._at: float | None = None

    def available(self, now: float) -> int:
        """Returns how many events are allowed at `now`."""
        self._refill(now)
        return int(self._tokens)

    def take(self, now: float, count: int) -> None:
        """Uses up `count` events. `available` must have allowed them."""
        self._refill(now)
        self._tokens -= count

    def ready_at(self, now: float) -> float:
        """Returns the time from which at least one event is allowed, which may be `now`."""
        self._refill(now)
        missing = 1 - self._tokens
        return now if missing <= 0 else now + max(missing / self._per_second, REFILL_S)

    def _refill(self, now: float) -> None:
        if self._at is not None and now > self._at:
            grown = self._tokens + (now - self._at) * self._per_second
            self._tokens = min(grown, float(self._burst))
        self._at = now if self._at is None else max(now, self._at)


class Wakeup:
    """Wakes one sleeping task. A ring while nobody sleeps ends the next sleep at once."""

    def __init__(self) -> None:
        self._has_rung = False
        self._sleep: asyncio.Future[None] | None = None

    def ring(self) -> None:
        """Wakes the sleeper. Never blocks."""
        if not self._has_rung:
            self._has_rung = True
            if self._sleep is not None and not self._sleep.done():
                self._sleep.set_result(None)

    async def wait_until(self, at: float | None) -> None:
        """Sleeps until `ring` is called, or until `at` on the loop's clock if that is given."""
        if not self._has_rung:
            loop = asyncio.get_running_loop()
            self._sleep = loop.create_future()
            timer = None if at is None else timers.call_at(loop, at, self.ring)
            try:
                await self._sleep
            finally:
                if timer is not None:
                    timer.cancel()
        self._has_rung = False


def raise_if_cancelled() -> None:
    """Raises `CancelledError` if this task was cancelled but a library swallowed the exception.

    Call it at the start of every iteration of a loop that only cancellation ends. Some datastore
    drivers lose a cancellation that arrives just as their operation completes. So does
    `asyncio.wait_for` before Python 3.12.
    """
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        raise asyncio.CancelledError
