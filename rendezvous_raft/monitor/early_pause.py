"""Decides when a monitor sends no early closes, and whether releases replace them. Reads no clock.

An *early close* is that of a branch which a feed has reported, and which is not registered yet. It
is in vain if the registration does not follow, which has one of two causes:

- Some writers do not register their branches. Nobody waits for those, so the monitor only pauses.
- The cluster sheds the registrations. Readers do wait, so the monitor releases them (M10.1).

The monitor assumes the second cause if the cluster is busy, unless it has lately seen the first.
Releases for markers that nobody registers would add to the load of a busy cluster.
"""

from __future__ import annotations

import math

EARLY_PAUSE_S = 10.0
"""How long a monitor sends no early closes after one was in vain. Each occupies a node and a call
until it gives up on the registration."""


class EarlyPause:
    """The pause of one monitor. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.until_s = 0.0
        """When the pause ends. 0: there is none."""
        self.is_overload = False
        """Whether releases replace the early closes."""
        self._resumed_s = -math.inf
        self._are_all_registered = True

    def begin(self, now_s: float) -> None:
        """Begins or prolongs the pause."""
        self.until_s = now_s + EARLY_PAUSE_S

    def end_if_due(self, now_s: float) -> bool:
        """Returns whether the pause has just ended."""
        if not 0 < self.until_s <= now_s:
            return False
        self.until_s, self.is_overload, self._resumed_s = 0.0, False, now_s
        return True

    def note_in_vain(self, *, is_cluster_busy: bool) -> None:
        """Decides why an early close has found no branch."""
        self._are_all_registered &= self.is_overload or is_cluster_busy
        self.is_overload = self._are_all_registered

    def note_success(self, now_s: float) -> None:
        """Trusts the writers again once early closes have worked for as long as a pause."""
        if not self.until_s and now_s > self._resumed_s + EARLY_PAUSE_S:
            self._are_all_registered = True
