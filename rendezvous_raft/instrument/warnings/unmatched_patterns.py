"""Warns of entries in a rule's `patterns` or `servers` that match nothing.

A misspelled entry leaves data unprotected. But a correct entry can stay unused too: a process that
only reads never calls its primary. So an entry of `servers` is reported only if the process also
calls a server that the rules do not cover, which is the effect of a misspelling.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Any
from weakref import WeakSet

from rendezvous_raft.base.system import Logger, clock, process
from rendezvous_raft.context import entered_session

PATIENCE_S = 60.0
"""How long after the first call a pattern may stay without a match. One call uses only some of the
data, so the other patterns need time to match."""
UNMATCHED = (
    "%r in the %s of the service %r has matched none of the %d calls of this process so far. If it"
    " is misspelled, its data is not protected"
)

_log = Logger(__name__)


class UnmatchedPatterns:
    """Logs one warning for each unmatched pattern, after a minute of use or at the process's exit.

    Args:
        rules: The rules.
        setting: The name of their field with the patterns.
    """

    def __init__(self, rules: Iterable[Any], setting: str) -> None:
        self._setting = setting
        self._unmatched = {
            (rule.service, pattern): True
            for rule in rules
            for pattern in getattr(rule, setting)
            if pattern != "*"
        }
        self._calls = 0
        self._due_s = 0.0
        self._is_all_covered, self._is_due = True, False
        _all.add(self)

    @property
    def is_watching(self) -> bool:
        """Whether every call must be noted: a pattern is unmatched, and its time is not up."""
        return bool(self._unmatched) and not self._is_due

    def note(self, names: Sequence[str], *, is_covered: bool = False) -> None:
        """Records the names of the data or the server that one call of a driver uses.

        `is_covered` says that the rules protect this call even if a pattern is misspelled.
        """
        if not self._unmatched or not names:
            return
        self._is_all_covered &= is_covered
        for service, pattern in self._unmatched.copy():
            if any(fnmatchcase(name, pattern) for name in names):
                self._unmatched.pop((service, pattern), None)
        self.count_call()

    def count_call(self) -> None:
        """Counts a call whose names `note` has compared, and warns once the time is up."""
        # Calls outside of requests do not count: a script may need none of the protected data.
        if entered_session() is None:
            return
        self._calls += 1
        self._due_s = self._due_s or clock.monotonic() + PATIENCE_S
        if clock.monotonic() >= self._due_s:
            self._is_due = True
            self.report()

    def report(self) -> None:
        """Logs the warnings now, unless no request has made a call or the rules cover all calls."""
        if not self._calls or self._is_all_covered:
            return
        for service, pattern in self._unmatched.copy():
            if self._unmatched.pop((service, pattern), False):
                _log.warning(UNMATCHED, pattern, self._setting, service, self._calls)


_all: WeakSet[UnmatchedPatterns] = WeakSet()


def _report_all() -> None:
    for unmatched in list(_all):
        unmatched.report()


process.the_exit.add(process.ExitStep.LOG, _report_all)
