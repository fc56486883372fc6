"""Serves the newest waits of a stream first while the node has a standing queue (G8.3).

Refusing registrations does not lessen the waits for writes that were registered in the background.
In the order of their arrival, each of them would begin when its reader is about to give up. So the
waits that have queued for long step aside, and begin when the node has time for them.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Generic, TypeVar

from rendezvous_raft.cluster.node.rate_limits import LONG_S, TARGET_S
from rendezvous_raft.protocol.consensus import Clock

LATE_S = LONG_S
"""A wait that has queued for longer steps aside."""
LATE_WAITS_MAX = 10_000
"""For one stream. Further waits keep their place in the queue."""
PAUSE_S = 0.02
WAITS_PER_STEP = 16
"""So many late waits begin before the next pause."""

WaitT = TypeVar("WaitT")


class LateWaits(Generic[WaitT]):
    """The waits of one stream that have stepped aside.

    Args:
        begin: begins a wait.
        expire: ends a wait whose caller has given up.
    """

    def __init__(
        self, clock: Clock, begin: Callable[[WaitT], None], expire: Callable[[WaitT], None]
    ) -> None:
        self._clock, self._begin, self._expire = clock, begin, expire
        self._waits: OrderedDict[int, tuple[WaitT, float]] = OrderedDict()
        self._busy_until_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._waits)

    def note_message(self, queued_s: float) -> None:
        """Notes how long a message has queued. Late waits begin while none queues for long."""
        if queued_s > TARGET_S:
            self._busy_until_s = self._clock.monotonic_s() + TARGET_S

    def add(self, sequence: int, wait: WaitT, deadline_s: float) -> bool:
        """Takes a wait, unless it has no room for it."""
        if len(self._waits) >= LATE_WAITS_MAX or sequence in self._waits:
            return False
        self._waits[sequence] = wait, deadline_s
        self._timer = self._timer or asyncio.get_running_loop().call_later(PAUSE_S, self._step)
        return True

    def cancel(self, sequence: int) -> None:
        """Forgets a wait, if it is here."""
        self._waits.pop(sequence, None)

    def clear(self) -> None:
        """Forgets all waits."""
        self._waits.clear()

    def close(self) -> None:
        """Forgets all waits, and the callbacks, which would keep their stream in a cycle."""
        self.clear()
        del self._begin, self._expire

    def _step(self) -> None:
        waits, now_s = self._waits, self._clock.monotonic_s()
        while waits and next(iter(waits.values()))[1] <= now_s:
            self._expire(waits.popitem(last=False)[1][0])
        for _ in range(min(len(waits), WAITS_PER_STEP) if now_s >= self._busy_until_s else 0):
            self._begin(waits.popitem()[1][0])
        self._timer = asyncio.get_running_loop().call_later(PAUSE_S, self._step) if waits else None
