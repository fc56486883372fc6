"""Measures how long calls wait for a member's CPU. Has no I/O, and reads no clock.

A member's delay is the longer of two times: how long its typical call has waited to begin, and how
long its committed entries have waited to be applied. Distance and slow disks lengthen neither,
unless they limit the throughput.

A registration causes work on every member, so the delays of other members count too: that of the
majority, and that of the typical wait. A slow minority with few readers throttles nobody.

A message or a log entry costs as much CPU time as several requests in it. So work that would queue
anyway gathers before it leaves, which raises the capacity without any refusal.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from rendezvous_raft.protocol.consensus import Load
from rendezvous_raft.types import NodeName

DELAY_S_MIN = 0.03
"""Shorter delays count as none."""
INTERVAL_S_MAX = 0.1
"""The interval between batches equals a delay that has lasted for two steps, up to this value."""
REGISTRATIONS_PER_WAIT_MAX = 8
"""If waits are rarer than this, their delay does not limit the registrations."""


class QueueDelay:
    """The delays that one member has seen. Its user ends a step several times a second."""

    def __init__(self) -> None:
        self._delayed: list[tuple[float, float]] = []
        """The delay and the number of the calls of this step that have waited."""
        self._earlier: list[tuple[float, float]] = []
        """The same for all calls of the step before."""
        self._prompt = self._waits = 0
        self.delay_s = 0.0
        """The delay that counted in the last step."""
        self.batch_interval_s = 0.0
        """The time to leave between two log entries, and between two messages of a client."""

    def note_calls(self, delay_s: float, calls: int) -> None:
        """Notes calls that begin, and how long they have waited for that."""
        if delay_s < DELAY_S_MIN:
            self._prompt += calls
        else:
            self._delayed.append((delay_s, calls))

    def note_wait(self, count: int = 1) -> None:
        """Notes that readers depend on this member."""
        self._waits += count

    def own_load(self, step_s: float, *, apply_delay_s: float, is_shedding: bool) -> Load:
        """Returns this member's load in the present step."""
        # Two steps count, because a busy node may spend all of one on a single large message.
        calls_s = _median([(0.0, self._prompt), *self._delayed, *self._earlier])
        return Load(max(calls_s, apply_delay_s), self._waits / step_s, is_shedding)

    def end_step(self, delay_s: float) -> None:
        """Begins the next step. `delay_s` is the longer of this member's and the cluster's."""
        self._earlier = [(0.0, self._prompt), *self._delayed]
        self._delayed, self._prompt, self._waits = [], 0, 0
        lasting_s, self.delay_s = min(delay_s, self.delay_s, INTERVAL_S_MAX), delay_s
        self.batch_interval_s = lasting_s if lasting_s >= DELAY_S_MIN else 0.0


def delay_of_cluster(
    loads: Mapping[NodeName, Load], voters: Iterable[NodeName], registered_per_s: float
) -> float:
    """Returns the delay of the majority or of the typical wait, whichever is longer."""
    of_majority_s = _median((loads[one].delay_s if one in loads else 0.0, 1) for one in voters)
    unread = 0.0, registered_per_s / REGISTRATIONS_PER_WAIT_MAX
    of_waits_s = _median([unread, *((one.delay_s, one.waits_per_s) for one in loads.values())])
    return max(of_majority_s, of_waits_s)


def _median(weighted: Iterable[tuple[float, float]]) -> float:
    """Returns the lowest value that, with the lower ones, has half of the weight."""
    ordered = sorted(weighted)
    left = sum(weight for _, weight in ordered) / 2
    for value, weight in ordered:
        if (left := left - weight) <= 0:
            return value
    return 0.0
