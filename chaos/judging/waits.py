"""Judges the answers to waits and checks against the writes in the ledger.

An answer is wrong in one of these ways:

- false release: it says that nothing is open, but a branch in its scope was open all the time. The
  branch was acknowledged before the call, and its close was not even sent before the answer.
- late release: a wait was still blocked long after all branches in its scope were closed, although
  a node was up to answer it and no fault was active. An error at the end does not excuse the wait.
- stale answer: a linearizable check says that a branch is open, but all closes were acknowledged
  before the call.

Operations with an unknown outcome may have happened or not, so they prove nothing either way. All
times come from the monotonic clock.

Three fields of an `Answer` tell its kind by being None:

- `nothing_open`: the call failed.
- `deadline_s`: the call was a check, and not a wait.
- `min_revision`: the caller had no context, so the call was linearizable.

An empty service or region in an answer means "any". An empty region in a branch's closes means that
the branch is *global*: it has no regions, and one close ends it everywhere.
"""

from __future__ import annotations

import datetime as dt
import math
import time
from collections.abc import Iterable, Iterator, Sequence

from chaos.judging.ledger import BranchWrites, Ledger, Outcome
from chaos.running.history import Answer as Answer  # noqa: PLC0414 (exported)

LATE_S = 10.0
"""A wait that is blocked for longer than this after the last close is late. A failover is much
shorter, also on a busy machine."""


class Answers:
    """Judges each answer when it arrives, and counts those that could have been wrong.

    `faults` has the start and end of each fault, ordered by start. `wall_offset_s` is the wall
    clock minus the monotonic clock, if the answers are not from this process.
    """

    def __init__(
        self,
        ledger: Ledger,
        faults: Sequence[tuple[float, float]] = (),
        wall_offset_s: float | None = None,
    ) -> None:
        self.ledger = ledger
        self._faults = faults
        self._offset_s = time.time() - time.monotonic() if wall_offset_s is None else wall_offset_s
        self.released = 0
        self.timed_out = 0
        self.checks = 0
        self.unanswered = 0
        """Number of waits and checks that ended with an error."""
        self.guarded_waits = 0
        """Number of waits with a branch in scope that was certainly open at the call."""
        self.guarded_checks = 0
        """Number of checks with such a branch."""
        self.woken_waits = 0
        """Number of these waits that a close released long before their timeout."""

    def judge(self, answer: Answer) -> float:
        """Counts an answer and adds its violations to the ledger. Call this when it arrives.

        Returns how long the call took, in seconds. A wait counts from the moment at which it could
        have ended.
        """
        self.ledger.record(answer)
        # The request's branches of the service that the call names, or all if it names none.
        branches = [
            branch
            for branch_id in self.ledger.by_request.get(answer.request_id, ())
            if answer.service in {"", (branch := self.ledger.branches[branch_id]).service}
        ]
        guarded = any(_certainly_open(branches, answer, until_s=answer.called_s))
        closed_s = _closed_since(branches, answer)
        if answer.nothing_open is None:  # a failed call
            self.unanswered += 1
        elif answer.deadline_s is None:  # a check
            self.checks += 1
            self.guarded_checks += guarded
            linearizable = answer.min_revision is None
            if linearizable and not answer.nothing_open and closed_s <= answer.called_s:
                self._add("stale answer", answer, f"last close: {self._utc(closed_s)}")
        else:  # a wait
            self.released += answer.nothing_open
            self.timed_out += not answer.nothing_open
            self.guarded_waits += guarded
            early = answer.deadline_s - answer.ended_s > LATE_S
            self.woken_waits += guarded and answer.nothing_open and early
        # `free_s` is the first moment at which the call could have ended. For a wait, the branches
        # must be closed by then, and one of its nodes must be up.
        free_s = answer.called_s
        if answer.deadline_s is not None:
            free_s = max(closed_s, answer.called_s, answer.up_since_s)
            if self._calm_for_long(free_s, answer.ended_s):
                self._add("late release", answer, f"it could have ended at {self._utc(free_s)}")
        if answer.nothing_open:
            for branch in _certainly_open(branches, answer, until_s=answer.ended_s):
                write = branch.registration
                self._add(
                    "false release",
                    answer,
                    f"{branch.branch_id} was open: acknowledged at "
                    f"{self._utc(write.acknowledged_s)} with revision {write.revision}, "
                    f"closes sent: {self._closes(branch)}",
                )
        return max(0.0, answer.ended_s - min(free_s, answer.deadline_s or math.inf))

    def _calm_for_long(self, from_s: float, until_s: float) -> bool:
        """Returns whether more than `LATE_S` passed without a fault between two times."""
        for began_s, ended_s in self._faults:
            if began_s - from_s > LATE_S or until_s - from_s <= LATE_S:
                break
            from_s = max(from_s, ended_s)
        return until_s - from_s > LATE_S

    def _add(self, kind: str, answer: Answer, reason: str) -> None:
        call = "check" if answer.deadline_s is None else "wait"
        freshness = (
            "linearizable" if answer.min_revision is None else f"revision {answer.min_revision}"
        )
        said = {True: "answered nothing open", False: "answered open", None: "failed"}
        self.ledger.violations.add(
            kind,
            f"{call} for {answer.request_id} through {', '.join(answer.nodes)} "
            f"(service {answer.service or 'any'}, region {answer.region or 'any'}, {freshness}), "
            f"called at {self._utc(answer.called_s)}, {said[answer.nothing_open]} at "
            f"{self._utc(answer.ended_s)}; {reason}",
        )

    def _closes(self, branch: BranchWrites) -> str:
        sent = (f"{r or 'global'} at {self._utc(c.sent_s)}" for r, c in branch.closes.items())
        return ", ".join(sent) or "none"

    def _utc(self, monotonic_s: float) -> str:
        return utc(monotonic_s + self._offset_s)


def utc(wall_s: float) -> str:
    """Returns a time as the logs of the nodes show it."""
    if not math.isfinite(wall_s):
        return "never"
    return dt.datetime.fromtimestamp(wall_s, dt.UTC).strftime("%H:%M:%S.%f")[:-3]


def _certainly_open(
    branches: Iterable[BranchWrites], answer: Answer, *, until_s: float
) -> Iterator[BranchWrites]:
    """Yields the branches that were certainly open from the call until `until_s`.

    If the caller had a context, only the branches that it covers count.
    """
    for branch in branches:
        write = branch.registration
        known = answer.min_revision is None or write.revision <= answer.min_revision
        if write.acknowledged_s <= answer.called_s and known:
            closes = (branch.closes.get(region) for region in _regions(branch, answer.region))
            if any(close is None or close.sent_s > until_s for close in closes):
                yield branch


def _closed_since(branches: Iterable[BranchWrites], answer: Answer) -> float:
    """Returns when the last close was acknowledged. Infinity: a branch may still be open.

    Minus infinity: there is no branch in scope.
    """
    last_s = -math.inf
    for branch in branches:
        if branch.registration.outcome is not Outcome.FAILED:
            for region in _regions(branch, answer.region):
                close = branch.closes.get(region)
                last_s = max(last_s, math.inf if close is None else close.acknowledged_s)
    return last_s


def _regions(branch: BranchWrites, region: str) -> list[str]:
    """Returns the regions of a branch that a wait for `region` looks at."""
    # A global branch has the one region "", which every wait includes. A wait for "" includes all.
    return [own for own in branch.regions or ("",) if not own or region in {"", own}]
