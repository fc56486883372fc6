"""Reports the patterns of rules that match nothing. A misspelled one leaves data unprotected."""

from __future__ import annotations

import atexit
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Any
from weakref import WeakSet

from rendezvous_raft.context import entered_session
from rendezvous_raft.system import Logger, clock

PATIENCE_S = 60.0
"""How long after the first call a pattern may stay without a match."""
UNMATCHED = (
    "%r in the %s of the service %r has matched none of the %d calls of this process so far. If it"
    " is misspelled, its data is not protected"
)

_log = Logger("rendezvous_raft.instrument.unmatched")  # the released name


class UnmatchedPatterns:
    """Logs one warning for each idle pattern, after a minute of use or when the process exits.

    Args:
        rules: The rules.
        setting: The name of their field with the patterns.
    """

    def __init__(self, rules: Iterable[Any], setting: str) -> None:
        self._setting = setting
        self._idle = {
            (rule.service, pattern): True
            for rule in rules
            for pattern in getattr(rule, setting)
            if pattern != "*"
        }
        self._calls = 0
        self._due_s = 0.0
        _all.add(self)

    @property
    def is_watching(self) -> bool:
        """Whether a pattern has neither matched nor been reported."""
        return bool(self._idle)

    def note(self, names: Sequence[str]) -> None:
        """Takes the names that a call uses."""
        if not self._idle or not names:
            return
        for service, pattern in self._idle.copy():
            if any(fnmatchcase(name, pattern) for name in names):
                self._idle.pop((service, pattern), None)
        if entered_session() is None:  # A script or a test runner may need none of the data.
            return
        self._calls += 1
        self._due_s = self._due_s or clock.monotonic() + PATIENCE_S
        if clock.monotonic() >= self._due_s:
            self.report()

    def report(self) -> None:
        """Logs the warnings now, unless the process has made no call."""
        for service, pattern in self._idle.copy():
            if self._calls and self._idle.pop((service, pattern), False):
                _log.warning(UNMATCHED, pattern, self._setting, service, self._calls)


_all: WeakSet[UnmatchedPatterns] = WeakSet()


@atexit.register
def _report_all() -> None:
    for unmatched in list(_all):
        unmatched.report()
