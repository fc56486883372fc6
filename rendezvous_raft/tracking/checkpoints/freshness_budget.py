"""Bounds what a process pays for the checkpoints that nobody has asked for. It does no I/O.

Every request gets a *checkpoint*, so that its reads see all earlier commits. That is cheap while
the replica and the primary are healthy. In trouble, it would move all reads to the primary, or make
all threads wait. So a request *gives way* once the budget is used up: its reads then see only their
caller's own writes. The budget has three parts:

| part | pays for | at once | in steady trouble |
|---|---|---|---|
| requests | each request whose checkpoint is late or fails | `BURST` | `SHARE` of the requests |
| `asking` | checkpoints and records that take long | `FULL_S` | `SHARE` of the time |
| `waiting` | long waits, and slow fallbacks | `FULL_S` | `SHARE` of the time |

The first part is a share, and not a rate, so it also bounds a fleet of any size. The burst is an
advance on that share. For example, a replica begins to lag, and a process gets 200 page views. The
first 12 fall back to the primary, the next 48 give way, and from then on every fifth falls back.

Each `Priority` leaves a reserve to the higher ones, so page views give way first.

Threads can share a budget: a race only miscounts one request. Callers pass in the time.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from rendezvous_raft.context.handling import Priority
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX, Backoff

SHARE = 0.2
"""The share of the requests, and of the time, that trouble may cost in the long run."""
BURST = 12
"""The requests that stay fresh when trouble begins, so that a quiet site hardly notices it."""
FULL_S = 3.0
"""The time that a rested process may spend at once. Callers must not time out meanwhile."""
RESERVES_S = {Priority.PAGE: 1.0, Priority.READ: 0.8, Priority.WRITE: 0.6}
"""The time that must be left for a checkpoint."""
SPARED_S = 1.0
"""The part of `asking` that page views cannot use, so that a slow primary stalls few of them."""
RECORDS_RESERVE_S = 0.4
"""The same for the query for a caller's records, which gives way last."""
DISTANT_S = 0.03
"""A primary is *distant* if none of its checkpoints is this quick."""
DISTANT_CHECKPOINTS = 5
"""How many checkpoints must agree. The first ones include a login and the search for the server."""
NEAR_S = 600.0
"""How long one quick checkpoint counts. A primary that is only overloaded is not distant."""
MEASURED_S = 60.0
"""How long page views rely on the verdict that a primary is distant, before they measure again."""


@dataclass(slots=True)
class TimeShare:
    """Seconds that refill at the rate `SHARE`. Delays that overlap count once."""

    _left_s: float = math.inf
    _charged_s: float = -math.inf

    def left_s(self, now_s: float) -> float:
        """Returns the seconds that are left."""
        return min(self._left_s + SHARE * max(now_s - self._charged_s, 0.0), FULL_S)

    def charge(self, began_s: float, now_s: float) -> None:
        """Pays for a delay that has ended."""
        if (began_s := max(began_s, self._charged_s)) < now_s:
            cost_s = (1 - SHARE) * (now_s - began_s)
            self._left_s, self._charged_s = max(self.left_s(began_s) - cost_s, 0.0), now_s


@dataclass(slots=True)
class FreshnessBudget:
    """What a process may still spend on unasked checkpoints for the reads of one host."""

    asking: TimeShare = field(default_factory=TimeShare)
    waiting: TimeShare = field(default_factory=TimeShare)
    records_backoff: Backoff = field(default_factory=Backoff)
    """The pause after a failed query for records. All databases of the host share it."""
    _spent_burst: float = 0.0
    _debt: float = 0.0
    """The paid requests that the share has not covered yet."""
    _trouble_until_s: float = -math.inf
    """Until then, a request that could not pay does not try a checkpoint either."""
    _slow_count: int = 0
    _measured_s: float = -math.inf
    _quick_s: float = -math.inf

    def admits(self, priority: Priority, now_s: float) -> bool:
        """Adds a request's share, and returns whether that request may take a checkpoint."""
        self._debt = max(self._debt - SHARE, 0.0)
        is_calm = now_s >= self._trouble_until_s
        return self._has_time(priority, now_s) and (is_calm or self._has_share(priority))

    def pays(self, priority: Priority, now_s: float) -> bool:
        """Returns whether a request whose checkpoint is late may fall back, or keep waiting."""
        self._trouble_until_s = now_s + PAUSE_S_MAX
        if not (self._has_time(priority, now_s) and self._has_share(priority)):
            return False
        self._debt += 1
        self._spent_burst = min(self._spent_burst + 1, BURST)
        return True

    def note_arrival(self) -> None:
        """Notes that a checkpoint has arrived in ordinary time. Only that renews the burst."""
        self._trouble_until_s = -math.inf
        if not self._debt:
            self._spent_burst = max(self._spent_burst - SHARE, 0.0)

    def note_checkpoint(self, began_s: float, ended_s: float) -> None:
        """Notes how long the primary has taken for a checkpoint. Several reads may report one."""
        if ended_s - began_s < DISTANT_S:
            self._slow_count, self._quick_s = 0, ended_s
        elif ended_s > self._measured_s:
            is_current = began_s < self._measured_s + MEASURED_S
            is_new_round = not is_current and self._slow_count >= DISTANT_CHECKPOINTS
            self._slow_count = 1 if is_new_round else self._slow_count + 1
        self._measured_s = max(self._measured_s, ended_s)

    def is_distant(self, now_s: float) -> bool:
        """Returns whether a checkpoint would cost the round trip that the replica should save."""
        is_measured = self._quick_s + NEAR_S <= now_s < self._measured_s + MEASURED_S
        return is_measured and self._slow_count >= DISTANT_CHECKPOINTS

    def asking_s(self, priority: Priority, now_s: float) -> float:
        """Returns how much longer than usual a request may wait for the primary."""
        return max(self.asking.left_s(now_s) - SPARED_S * (priority is Priority.PAGE), 0.0)

    def _has_time(self, priority: Priority, now_s: float) -> bool:
        left_s = min(self.asking_s(priority, now_s), self.waiting.left_s(now_s))
        return left_s >= RESERVES_S[priority]

    def _has_share(self, priority: Priority) -> bool:
        return self._spent_burst + 1 <= BURST or self._debt < priority + SHARE / 2
