"""Remembers that a server has failed, so that not every request pays for finding that out.

A remembered failure must not outlive its cause, because reads may be stale in the meantime. So
`tracking` and `instrument` follow one rule:

- A timeout or a lost connection pauses further attempts for at most `PAUSE_S_MAX`.
- A success ends the pause.
- Only a server's explicit refusal lasts longer.

For example, a primary gives no answer for one second. Requests then skip it for three seconds, and
the next request tries again. If a slow login succeeds in between, the pause ends at once.
"""

from __future__ import annotations

import math

from rendezvous_raft.base.system import clock

FIRST_PAUSE_S = 0.05
"""The pause after a quick failure. It doubles with each further one, to spare a failing server."""
PAUSE_S_MAX = 3.0
"""The longest pause after a failure. Reads must be protected again within 5 s of a fault's end, and
the last failed attempt takes part of that time."""
COST_FACTOR = 5
"""A pause lasts this many times as long as the failed attempt, up to `PAUSE_S_MAX`. Slow failures
therefore stall an application for only a small share of its time."""
REFUSAL_S = 60.0
"""The pause after an explicit refusal, whose cause only an operator can remove."""


class Backoff:
    """The pause before the next attempt at one operation on one server.

    Threads can share it: a race only costs one attempt or one pause more.

    Args:
        first_s: The shortest pause. With 0, a pause depends only on the cost of the last attempt.
    """

    __slots__ = ("_first_s", "_step_s", "until_s")

    def __init__(self, first_s: float = FIRST_PAUSE_S) -> None:
        self._first_s, self._step_s, self.until_s = first_s, 0.0, -math.inf

    @property
    def is_active(self) -> bool:
        """Whether the caller should skip its attempt."""
        return clock.monotonic() < self.until_s

    def note_failure(self, cost_s: float = 0.0) -> float:
        """Begins a pause after an attempt that took `cost_s`, and returns its length in seconds.

        A failure during a pause does not double it, so concurrent attempts count as one.
        """
        if not self.is_active:
            self._step_s = min(max(2 * self._step_s, self._first_s), PAUSE_S_MAX)
        pause_s = min(max(self._step_s, COST_FACTOR * cost_s), PAUSE_S_MAX)
        self.until_s = max(self.until_s, clock.monotonic() + pause_s)
        return pause_s

    def note_timeout(self) -> None:
        """Begins a pause of `PAUSE_S_MAX`, after an attempt that has used up its time."""
        self.note_failure(math.inf)

    def note_refusal(self) -> None:
        """Begins a pause of `REFUSAL_S`. A server that is full or restarting has not refused."""
        self.until_s = clock.monotonic() + REFUSAL_S

    def note_success(self) -> None:
        """Ends the pause. The next one is short again."""
        self._step_s, self.until_s = 0.0, -math.inf
