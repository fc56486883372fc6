"""Reroutes blocking calls and streams away from nodes that are cut off. Has no I/O and no clock.

A node that is cut off from its cluster learns of no close from elsewhere, so a wait should leave
it. But the caller's whole region may be isolated. The near node is then the only one that can
release the wait, and an attempt at a silent endpoint would use up the wait's time.

So a wait is only rerouted to a *healthy* endpoint: one that has proved that it has a leader. Until
there is one, the wait returns to its node, which sends it back after a growing time. Meanwhile the
client sends health checks, which ask all endpoints for a linearizable read. These checks also show
when the near node has recovered.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

HEALTH_CHECK_INTERVAL_S = 2.0
"""The shortest time between two rounds of health checks."""
MEMORY_S = 30.0
"""How long a node counts as cut off after it has last said so."""


class Rerouting:
    """Tracks which endpoints are cut off and which are healthy. Times are monotonic seconds.

    Threads share it without a lock: a lost update costs one attempt, or one round of health checks.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self.cut_off_at: dict[str, float] = {}
        """When each node last reported that it has no leader. Usually empty."""
        self._healthy_at: dict[str, float] = {}
        self._checked_at = -math.inf

    def __bool__(self) -> bool:
        """Returns whether some node is cut off."""
        return bool(self.cut_off_at)

    def lacks_leader(self, name: str, now: float) -> None:
        """Notes that a node has no leader."""
        if not self.cut_off_at:  # Health checks run only during a fault, so drop old results.
            known = self._healthy_at.copy().items()
            self._healthy_at = {
                one: at for one, at in known if now - at < 2 * HEALTH_CHECK_INTERVAL_S
            }
        self.cut_off_at[name] = now
        self.failed(name)

    def has_leader(self, name: str, now: float) -> None:
        """Notes that a node has done something that needs a leader."""
        self.cut_off_at.pop(name, None)
        self._healthy_at[name] = now

    def failed(self, name: str) -> None:
        """Notes that an endpoint is not healthy."""
        self._healthy_at.pop(name, None)

    def around(self, name: str, now: float) -> str:
        """Returns the nearest healthy endpoint in place of a node that is cut off.

        Returns the node itself if it is not cut off, or if no endpoint is healthy.
        """
        if not self._is_cut_off(name, now):
            return name
        return next((one for one in self._names if one in self._healthy_at), name)

    def for_stream(self, candidates: Sequence[str], now: float) -> str:
        """Returns the first endpoint that is not cut off, or the one that was asked longest ago.

        A stream needs no healthy endpoint: it misses nothing on a node that is cut off.
        """
        return min(candidates, key=lambda name: self._last_refusal(name, now))

    def to_check(self, now: float) -> Sequence[str]:
        """Returns the endpoints to which the caller must send health checks now."""
        if len(self._names) == 1 or now < self._checked_at + HEALTH_CHECK_INTERVAL_S:
            return ()
        if not any(self._is_cut_off(name, now) for name in self._names):
            self.cut_off_at.clear()
            return ()
        self._checked_at = now
        return self._names

    def _is_cut_off(self, name: str, now: float) -> bool:
        return self._last_refusal(name, now) > -math.inf

    def _last_refusal(self, name: str, now: float) -> float:
        """Returns when a node has last reported no leader, or -inf if not within `MEMORY_S`."""
        at = self.cut_off_at.get(name, -math.inf)
        return at if now - at < MEMORY_S else -math.inf
