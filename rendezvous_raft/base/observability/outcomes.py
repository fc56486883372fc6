"""Decides which calls count as failures, and remembers the failures of the last minute.

The alerts get these outcomes from Prometheus. The console and `check health` have no Prometheus, so
the node applies the same thresholds to its own recent counts.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable

from rendezvous_raft import errors

OK = "ok"
TIMED_OUT = "timed_out"
FAILED_SHARE_MAX = 0.01
TIMED_OUT_SHARE_MAX = 0.05
"""The thresholds of the supplied alerts and of the overview's tiles."""
SLICE_S, SLICES = 10.0, 6
FAILED_SLICES_MIN = 3
"""A failover is shorter than a slice, so it causes failures in at most two."""
_OPERATIONS = {
    "register": "register",
    "close": "close",
    "wait": "wait",
    "check": "check",
    "execute": "connect",
}
_MISTAKES = (errors.InvalidArgument, errors.AlreadyExists, errors.NotFound, errors.RequestExpired)
_REDIRECTS = (errors.Draining, errors.WrongShard)


def operation_of(method: str) -> str:
    """Returns the operation of an RPC method. Empty for subscriptions and operators' methods."""
    return next((name for key, name in _OPERATIONS.items() if method.lower().startswith(key)), "")


def outcome_of(operation: str, error: errors.RendezvousError | None) -> str:
    """Returns `ok`, or why a call failed: the name of a limit, or an error code.

    Returns an empty string for an invalid request or a redirect to another node. Counted as
    successes, these would dilute the share of failures.
    """
    if error is None:
        return OK
    if isinstance(error, _MISTAKES + _REDIRECTS):
        return ""
    if operation == "connect":  # each call on the stream has its own outcome
        is_refused = isinstance(error, errors.Unauthenticated | errors.PermissionDenied)
        return error.code if is_refused else ""
    if operation == "wait" and (
        "cut_off" in error.details or isinstance(error, errors.DeadlineExceeded)
    ):
        return ""  # rendezvous_waits_total counts how the wait ends
    limit = error.details.get("limit", "")
    if isinstance(error, errors.LimitExceeded):  # the other limits refuse one oversized request
        return limit if limit == "requests_open_max" else ""
    return limit if limit and isinstance(error, errors.Overloaded) else error.code


class RecentOutcomes:
    """Counts the outcomes of the last minute by subject, such as "register calls"."""

    def __init__(self, monotonic_s: Callable[[], float] = time.monotonic) -> None:
        self._monotonic_s = monotonic_s
        self._slices: deque[tuple[float, dict[tuple[str, str], int]]] = deque(maxlen=SLICES)

    def add(self, subject: str, outcome: str, count: int = 1) -> None:
        """Counts calls that have just ended."""
        number = self._monotonic_s() // SLICE_S
        if not self._slices or self._slices[-1][0] != number:
            self._slices.append((number, defaultdict(int)))
        self._slices[-1][1][subject, outcome] += count

    def problems(self) -> list[str]:
        """Returns a sentence for each subject that keeps failing."""
        oldest = self._monotonic_s() // SLICE_S - SLICES + 1
        failed_slices: Counter[str] = Counter()
        totals: dict[str, Counter[str]] = {}
        for counts in (counts for number, counts in self._slices if number >= oldest):
            failed_slices.update({subject for subject, outcome in counts if outcome != OK})
            for (subject, outcome), count in counts.items():
                totals.setdefault(subject, Counter())[outcome] += count
        found = []
        for subject, outcomes in sorted(totals.items()):
            share = 1 - outcomes[OK] / outcomes.total()
            reasons = sorted(outcomes.keys() - {OK})
            share_max = TIMED_OUT_SHARE_MAX if reasons == [TIMED_OUT] else FAILED_SHARE_MAX
            if failed_slices[subject] >= FAILED_SLICES_MIN and share > share_max:
                found.append(f"{subject} keep failing ({', '.join(reasons)})")
        return found
