"""Decides how many calls a sender with a backlog may have in flight. Reads no clock.

After an outage, all senders have a backlog at the same moment. If each sent what it has, the
cluster would answer too late, and the retries would cause the next outage. So each sender keeps a
window, as TCP does:

| event | the window |
|---|---|
| none yet | is fully open, so that a distant cluster gets the full rate at once |
| a prompt answer | grows by one call, which doubles it with each round trip |
| a slow answer | halves, once for all the calls that were in flight together |
| a call that the cluster has shed | halves likewise, and closes until a success or for a pause |
| an attempt that one endpoint has lost | halves |
| a call that has failed on all endpoints | closes for a pause, and then allows one call |

An answer is slow if it takes much longer than the fastest one. Distance adds nothing to that
difference, and a queue in the cluster does.
"""

from __future__ import annotations

import math

PAUSE_S_MIN = 0.05
PAUSE_S_MAX = 1.0
"""The pause after a failed call doubles from the first value to the second."""
QUEUEING_S_MAX = 1.0
"""How much longer than the fastest answer a prompt one may take. A busy sender causes delays
itself, which must not lower its rate."""
RECOVERY_QUEUEING_S_MAX = 0.2
"""The same from a failure until the window is fully open again. A caller that waits for its answer
spends about this time behind the backlogs of all senders."""
ROUND_TRIP_S = 0.3
"""Stands for the fastest answer until a faster one arrives. The first may have met a queue."""
ANSWERED_SIZE_MIN = 8
"""Calls that a cluster gets as long as it answers at all."""
SLOW_ROUNDS_MAX = 6
"""If so many round trips in a row are slow at that size, the backlogs are not the cause. Their time
then counts as prompt: the leader may have moved away, or its disk has become slower."""
BACKLOG_STEP_S = 1.0
"""A `BacklogWindow` doubles or halves so often. A cluster needs about as long to report a queue."""


class Window:
    """The window of one sender to one cluster. Times are monotonic seconds. Not thread-safe.

    The sender counts its calls in flight, asks for `room` before it sends, and reports how each
    call has ended.
    """

    def __init__(self, size_max: int) -> None:
        self.size = self._size_max = size_max
        self.opens_s = -math.inf
        """When the pause ends. The sender sets a timer for it, and may move it."""
        self._pause_s = 0.0
        self._fastest_s = ROUND_TRIP_S
        self._queueing_s_max = QUEUEING_S_MAX
        self._halved_s = -math.inf
        self._slow_rounds = 0

    def room(self, in_flight: int, now_s: float) -> int:
        """Returns how many more calls may begin."""
        return self.size - in_flight if in_flight < self.size and now_s >= self.opens_s else 0

    def answered(self, now_s: float, *, sent_s: float) -> None:
        """Notes an answer. A refusal that no retry would change is an answer too."""
        self._pause_s, self.opens_s = 0.0, -math.inf
        took_s = now_s - sent_s
        if took_s < self._fastest_s:  # noqa: PLR1730 - `min` is slow in Python 3.11
            self._fastest_s = took_s
        if took_s <= self._fastest_s + self._queueing_s_max or self.size < ANSWERED_SIZE_MIN:
            self._slow_rounds = 0
            if self.size < self._size_max:
                self.size += 1
            else:
                self._queueing_s_max = QUEUEING_S_MAX
        elif sent_s >= self._halved_s:
            self._slow_rounds += self.size == ANSWERED_SIZE_MIN
            self.size, self._halved_s = max(self.size // 2, ANSWERED_SIZE_MIN), now_s
            if self._slow_rounds >= SLOW_ROUNDS_MAX:
                # Only just prompt, or the senders would raise each other's measure.
                self._fastest_s = took_s - self._queueing_s_max / 2

    def refused(self, now_s: float, *, sent_s: float) -> bool:
        """Notes that the cluster has shed a call. Returns whether the sender must set a pause."""
        if sent_s >= self._halved_s:
            self.size, self._halved_s = max(self.size // 2, 1), now_s
        return now_s >= self.opens_s

    def lost(self) -> None:
        """Notes that an attempt has failed, while another endpoint may still answer."""
        self.size = max(self.size // 2, 1)
        self._fastest_s, self._queueing_s_max = ROUND_TRIP_S, RECOVERY_QUEUEING_S_MAX

    def failed(self, now_s: float, *, chance: float) -> bool:
        """Notes that the cluster has not served a call. Returns whether a new pause begins.

        `chance` is a random number from 0 to 1, which keeps the senders out of step.
        """
        self.lost()
        self.size = 1
        if now_s < self.opens_s:
            return False  # calls that were in flight together count as one failure
        self._pause_s = min(2 * self._pause_s or PAUSE_S_MIN, PAUSE_S_MAX)
        self.opens_s = now_s + self._pause_s * (0.5 + 0.5 * chance)
        return True


class BacklogWindow:
    """How many of a window's calls may be those of a backlog that nobody waits for.

    A backlog that filled the window would keep the cluster shedding load until it has drained, and
    new calls would wait and be refused with it. So after a refusal the backlog gets one call, and
    then only what leaves the cluster without a queue.
    """

    def __init__(self) -> None:
        self.size = math.inf
        self._changed_s = -math.inf

    def refused(self, now_s: float) -> None:
        """Notes that the cluster has shed a call."""
        self.size, self._changed_s = 1, now_s

    def answered(self, now_s: float, *, busy_at_s: float, size_max: int) -> None:
        """Notes an answer, and when the cluster has last reported a queue."""
        if self.size < math.inf and now_s >= self._changed_s + BACKLOG_STEP_S:
            is_busy, self._changed_s = busy_at_s >= self._changed_s, now_s
            self.size = max(self.size // 2, 1) if is_busy else min(2 * self.size, size_max)
