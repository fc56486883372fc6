"""Records what clients were told and compares it with what the nodes store.

The load chooses every id and uses it once, so each write can be recognised. The outcome of an
operation is *acknowledged*, *failed* (the error guarantees that it had no effect) or *unknown*. The
ledger finds these violations:

- lost: an acknowledged registration is missing on a node, or a node does not know a repetition;
- reopened: a branch is open on a node after its close was acknowledged or a read showed it closed;
- duplicated: a node lists a branch twice, or two operations have the same revision;
- false failure: an operation took effect although its error guaranteed that it did not;
- unexpected: a node stores a branch or a close that no client sent.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from chaos.running import history
from chaos.running.history import Outcome as Outcome  # noqa: PLC0414 (exported)
from chaos.running.history import SeenBranch as SeenBranch  # noqa: PLC0414 (exported)

VIOLATIONS_KEPT = 50
"""Maximum of stored descriptions. Further violations are only counted."""


@dataclass(slots=True)
class Write:
    """One operation and what its client knows of it. Times are in monotonic seconds."""

    sent_s: float = field(default_factory=time.monotonic)
    outcome: Outcome = Outcome.UNKNOWN
    """Unknown also while the operation is in flight."""
    acknowledged_s: float = math.inf
    revision: int = 0
    """Revision of the acknowledged operation."""
    branch_id: str = ""
    region: str | None = None
    """Region of a close. None: the operation is a registration."""


@dataclass(slots=True)
class BranchWrites:
    """All operations on one branch."""

    branch_id: str
    request_id: str
    service: str = ""
    regions: Sequence[str] = ()
    """Empty: a global branch."""
    registration: Write = field(default_factory=Write)
    closes: dict[str, Write] = field(default_factory=dict)
    """One close per region in which a client tried to close the branch. A global branch has the
    region ""."""


@dataclass(slots=True)
class Violations:
    """The violations, counted by kind."""

    counts: dict[str, int] = field(default_factory=dict)
    descriptions: list[str] = field(default_factory=list)

    def add(self, kind: str, description: str) -> None:
        """Counts a violation and stores its description if there is room."""
        self.counts[kind] = self.counts.get(kind, 0) + 1
        if len(self.descriptions) < VIOLATIONS_KEPT:
            self.descriptions.append(f"{kind}: {description}")

    def __bool__(self) -> bool:
        """Returns whether there is any violation."""
        return bool(self.counts)


class Ledger:
    """Records the operations of one run. See the module's docstring.

    It passes all that it learns to `record`, so that another ledger can judge the run again.
    """

    def __init__(
        self,
        record: Callable[[history.Event], None] = lambda _event: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.record = record
        self._clock = clock
        self.branches: dict[str, BranchWrites] = {}
        self.by_request: dict[str, list[str]] = {}
        self.outcomes = dict.fromkeys(Outcome, 0)
        self.repeated = 0
        """Number of acknowledged operations that were sent a second time."""
        self.errors: dict[str, int] = {}
        """Failed and unknown operations, counted by error code."""
        self.violations = Violations()
        self.revision = 0
        """The highest revision of an acknowledged write."""
        self.closes_checked = 0
        """How often a node was asked for a branch that had to be closed."""
        self._revisions: dict[int, str] = {}
        self._seen_closed: set[tuple[str, str]] = set()

    @property
    def acknowledged(self) -> int:
        """Returns the number of acknowledged operations."""
        return self.outcomes[Outcome.ACKNOWLEDGED]

    # What clients were told

    def registration(
        self, branch_id: str, request_id: str, service: str = "", regions: Sequence[str] = ()
    ) -> BranchWrites:
        """Records that a client is about to register a branch."""
        self.record(
            history.Registering(
                branch_id=branch_id, request_id=request_id, service=service, regions=regions
            )
        )
        write = Write(self._clock(), branch_id=branch_id)
        branch = BranchWrites(branch_id, request_id, service, regions, write)
        self.branches[branch_id] = branch
        self.by_request.setdefault(request_id, []).append(branch_id)
        return branch

    def close(self, branch_id: str, region: str) -> Write:
        """Records that a client is about to close an acknowledged branch in one region."""
        self.record(history.Closing(branch_id=branch_id, region=region))
        write = Write(self._clock(), branch_id=branch_id, region=region)
        return self.branches[branch_id].closes.setdefault(region, write)

    def end(self, write: Write, outcome: Outcome, revision: int = 0) -> None:
        """Records the outcome of an operation."""
        self.record(
            history.Ended(
                branch_id=write.branch_id, region=write.region, outcome=outcome, revision=revision
            )
        )
        self.outcomes[outcome] += 1
        write.outcome, write.revision = outcome, revision
        if outcome is Outcome.ACKNOWLEDGED:
            write.acknowledged_s = self._clock()

    def error(self, code: str) -> None:
        """Counts the error code of an operation that was not acknowledged."""
        self.record(history.Errored(code=code))
        self.errors[code] = self.errors.get(code, 0) + 1

    def violation(self, kind: str, description: str) -> None:
        """Records a violation that the caller has found."""
        self.record(history.Violated(kind=kind, description=description))
        self.violations.add(kind, description)

    def answered(self, operation: str, revision: int) -> None:
        """Records the revision of an acknowledged operation.

        Each operation has a revision of its own.
        """
        self.record(history.Committed(operation=operation, revision=revision))
        other = self._revisions.setdefault(revision, operation)
        if other != operation:
            both = f"{other} and {operation}"
            self.violations.add("duplicated", f"{both} have the same revision {revision}")
        self.revision = max(self.revision, revision)

    def repetition(self, operation: str, *, known: bool) -> None:
        """Records that an acknowledged operation was sent again.

        `known` tells whether the node answered that it already had the operation.
        """
        self.record(history.Repeated(operation=operation, known=known))
        self.repeated += 1
        if not known:
            self.violations.add("lost", f"a node did not know the acknowledged {operation}")

    # What the nodes store

    def judge(self, node: str, request_id: str, seen: list[SeenBranch]) -> int:
        """Compares what a node stores of a request with all operations on it.

        Call this after the load has ended. Returns the number of operations that were compared.
        """
        self.record(history.Stored(node=node, request_id=request_id, seen=seen))
        checked = 0
        found: dict[str, SeenBranch] = {}
        for branch in seen:
            if branch.branch_id in found:
                self.violations.add("duplicated", f"{node} lists {branch.branch_id} twice")
            found[branch.branch_id] = branch
            writes = self.branches.get(branch.branch_id)
            if writes is None or writes.request_id != request_id:
                self.violations.add("unexpected", f"{branch.branch_id} on {node}")
        for branch_id in self.by_request.get(request_id, ()):
            writes = self.branches[branch_id]
            there = found.get(branch_id)
            self._compare(f"{branch_id} on {node}", writes.registration, there=there is not None)
            checked += 1
            for region, closed in {} if there is None else there.closed.items():
                close = writes.closes.get(region)
                if close is not None:
                    acknowledged = close.outcome is Outcome.ACKNOWLEDGED
                    if acknowledged or (branch_id, region) in self._seen_closed:
                        self._must_be_closed(node, branch_id, region, closed=closed)
                    if closed:
                        self._compare(
                            f"close of {branch_id} in {region} on {node}", close, there=True
                        )
                    checked += 1
                elif closed:
                    self.violations.add("unexpected", f"close of {branch_id} in {region}")
        return checked

    def acknowledged_now(self, request_id: str) -> dict[str, list[str]]:
        """Returns the acknowledged branches of a request.

        Each comes with the regions in which an acknowledged call closed it.
        """
        return {
            branch_id: [
                region
                for region, close in self.branches[branch_id].closes.items()
                if close.outcome is Outcome.ACKNOWLEDGED
            ]
            for branch_id in self.by_request.get(request_id, ())
            if self.branches[branch_id].registration.outcome is Outcome.ACKNOWLEDGED
        }

    def judge_while_running(
        self, node: str, acknowledged: Mapping[str, list[str]], seen: list[SeenBranch]
    ) -> int:
        """Checks that a node has everything that was acknowledged before the read.

        Returns the number of operations that were compared.
        """
        self.record(history.Sampled(node=node, acknowledged=acknowledged, seen=seen))
        found = {branch.branch_id: branch for branch in seen}
        for branch_id, regions in acknowledged.items():
            there = found.get(branch_id)
            if there is None:
                self.violations.add(
                    "lost", f"{branch_id} on {node}, seen while the load was running"
                )
                continue
            for region in regions:
                self._must_be_closed(node, branch_id, region, closed=bool(there.closed.get(region)))
        for branch in seen:
            self._seen_closed.update((branch.branch_id, r) for r, c in branch.closed.items() if c)
        return len(acknowledged) + sum(map(len, acknowledged.values()))

    def _must_be_closed(self, node: str, branch_id: str, region: str, *, closed: bool) -> None:
        self.closes_checked += 1
        if not closed:
            self.violations.add("reopened", f"{branch_id} in {region or 'all regions'} on {node}")

    def _compare(self, what: str, write: Write, *, there: bool) -> None:
        if write.outcome is Outcome.ACKNOWLEDGED and not there:
            self.violations.add("lost", what)
        elif write.outcome is Outcome.FAILED and there:
            self.violations.add(
                "false failure", f"{what} took effect, but its error ruled that out"
            )
