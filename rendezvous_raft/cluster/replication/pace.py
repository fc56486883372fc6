"""Decides how long commands gather before they leave as one log entry.

Each entry costs every member about a millisecond of CPU time, whatever its size. So commands leave
at once only if fewer than `entries_unpaced_max` entries are in flight, and the callers that got the
last answers are back: most of them together, or all of them one by one. Otherwise the commands wait
for the longer of two pauses. Neither pause holds them for more than `entry_pace_ms_max`:

- One pause grows with the size of the last entry. It spreads the entries over the round trip
  between regions, so that they do not use up `entries_in_flight_max`.
- The other grows with the queueing delay: how much longer entries take than the fastest one did.
  Distance adds nothing to that delay. Busy members do, and larger entries relieve them.
"""

from __future__ import annotations

import math

from rendezvous_raft.protocol.limits import NodeLimits

PAUSE_S = 0.002
PAUSE_PER_COMMAND_S = 0.0005
"""The first pause. Its second part doubles while entries are in flight."""
QUEUEING_FACTOR = 2
"""The second pause, as a multiple of the queueing delay."""
DISTANT_QUEUEING_FACTOR = 1
"""The same if even the fastest entry outlasts several pauses. Some entry is then always in flight,
so that every command would wait, and not only those of a burst."""
DISTANT_PAUSES = 3
NEWEST_WEIGHT = 0.25
"""The share of the newest entry in the average of the queueing delay."""


class Pace:
    """What one node has seen of its own entries. All times are monotonic seconds."""

    def __init__(self, limits: NodeLimits) -> None:
        self._unpaced_max = limits.entries_unpaced_max
        self._pause_max_s = limits.entry_pace_ms_max / 1000
        self.sent_s = -math.inf
        self.size = 1
        """When the newest entry left, and with how many commands."""
        self._answered_s = -math.inf
        self._expected = 1
        """How many commands the queue has when each caller that was last answered is back."""
        self._seen = 0
        """How many commands the queue had at the last call of `due_s`."""
        self._fastest_s = math.inf
        self._queueing_s = 0.0

    def sent(self, now_s: float, *, size: int) -> None:
        """Notes that an entry has left."""
        self.sent_s, self.size, self._seen = now_s, size, 0

    def answered(self, now_s: float, *, took_s: float, expected: int) -> None:
        """Notes that this node has applied one of its entries."""
        self._answered_s, self._expected = now_s, expected
        self._fastest_s = min(self._fastest_s, took_s)
        queueing_s = min(took_s - self._fastest_s, self._pause_max_s)
        self._queueing_s += NEWEST_WEIGHT * (queueing_s - self._queueing_s)

    def forget_leader(self) -> None:
        """Measures anew, because the next leader may be at another distance."""
        self._fastest_s, self._queueing_s = math.inf, 0.0

    def due_s(self, *, queued: int, oldest_s: float, in_flight: int, is_full: bool) -> float:
        """Returns when the queued commands may leave. The first of them arrived at `oldest_s`."""
        arrived, self._seen = queued - self._seen, queued
        per_command_s, since_s = PAUSE_PER_COMMAND_S, self.sent_s
        if in_flight >= self._unpaced_max:
            per_command_s *= 2
        elif is_full or max(2 * arrived, queued) >= max(self.size, self._expected):
            return -math.inf
        else:
            since_s = max(since_s, self._answered_s)
        by_size_s = self.sent_s + min(PAUSE_S + per_command_s * self.size, self._pause_max_s)
        is_distant = self._fastest_s > DISTANT_PAUSES * self._pause_max_s
        factor = DISTANT_QUEUEING_FACTOR if is_distant else QUEUEING_FACTOR
        by_queueing_s = since_s + factor * self._queueing_s
        return max(by_size_s, min(by_queueing_s, oldest_s + self._pause_max_s))
