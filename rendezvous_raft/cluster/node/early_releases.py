"""The closes that count for the waits of this node before they are committed (semantics R6)."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable

from rendezvous_raft.cluster.core.commands import Close, CloseRun
from rendezvous_raft.cluster.core.model import Branch
from rendezvous_raft.cluster.node.calls import CloseGuard
from rendezvous_raft.types import BranchId, Region, RequestId, Service, value

RELEASES_KEPT_MAX = 100_000
"""Releases that a node keeps, which take about 30 MB. The oldest one makes room."""
RELEASE_KEPT_S = 60.0
"""How long a node keeps a release, without the time in which it is cut off. The backlogs of
registrations and closes must arrive in this time."""


@value
class _Release:
    """A close that counts beyond its call."""

    until_s: float
    """On the clock of `EarlyReleases.grow_older`."""
    request_id: RequestId | None
    """The request of its branch. None: the branch was not registered."""
    guard: CloseGuard | None
    """Judges a branch that was not registered."""


class EarlyReleases:
    """Closes that this node has received and that are not committed yet (semantics R6).

    The sender of a close has seen the write in its region, and a write that is visible stays
    visible. So the waits on this node for that region do not have to wait for the commit. A close
    counts here only until its call ends. Checks and other nodes never see it.

    A close can also come before the registration of its branch, because the data was faster. It
    then releases the waits that require this branch.

    A *release* is a close that its sender does not want committed yet (R6.5). Its call ends at
    once, so the node keeps it for a while. To forget one is safe: the branch then blocks again.
    """

    def __init__(self) -> None:
        self._counts: dict[Region, Counter[BranchId]] = {}
        self._guards: dict[tuple[BranchId, Region], list[CloseGuard]] = {}
        """Closes of unregistered branches that only count if the branch turns out to suit them."""
        self._kept: OrderedDict[tuple[BranchId, Region], _Release] = OrderedDict()
        self._age_s = 0.0

    def keep(self, close: Close, branch: Branch | None, guard: CloseGuard | None) -> None:
        """Keeps a release. The guard must have allowed it, as far as it can without `branch`."""
        key = (close.branch_id, close.region)
        request_id = None if branch is None else branch.request_id
        self._kept[key] = _Release(self._age_s + RELEASE_KEPT_S, request_id, guard)
        self._kept.move_to_end(key)
        if len(self._kept) > RELEASES_KEPT_MAX:
            self._kept.popitem(last=False)

    def grow_older(self, seconds: float) -> None:
        """Counts time in which closes could be committed, and forgets the old releases."""
        self._age_s += seconds
        while self._kept and next(iter(self._kept.values())).until_s <= self._age_s:
            self._kept.popitem(last=False)

    def add(self, runs: Iterable[CloseRun]) -> None:
        """Counts the closes of a call that begins."""
        for closes in runs:
            self._counts.setdefault(closes.region, Counter()).update(closes.branch_ids)

    def remove(self, runs: Iterable[CloseRun]) -> None:
        """Removes the closes of a call that has ended, whether it succeeded or not."""
        for closes in runs:
            counts = self._counts[closes.region]
            for branch_id in closes.branch_ids:
                if left := counts.pop(branch_id) - 1:
                    counts[branch_id] = left
            if not counts:
                del self._counts[closes.region]

    def add_guarded(self, closes: list[Close], guard: CloseGuard) -> None:
        """Counts closes of branches that the guard can judge only when they are registered."""
        for close in closes:
            self._guards.setdefault((close.branch_id, close.region), []).append(guard)

    def remove_guarded(self, closes: list[Close], guard: CloseGuard) -> None:
        """Removes what `add_guarded` has added."""
        for close in closes:
            key = (close.branch_id, close.region)
            self._guards[key].remove(guard)
            if not self._guards[key]:
                del self._guards[key]

    def covers(self, branch: Branch, region: Region) -> bool:
        """Returns whether a close of the branch in this region is in flight here, or was kept."""
        return bool(self.released(branch, region))

    def released(self, branch: Branch, region: Region) -> list[RequestId]:
        """Returns the requests for which `covers` holds. The branch may be that of a run.

        A close for a region that the branch does not have covers nothing: the state machine will
        refuse it.
        """
        counted, has_others = self._counts.get(region, ()), self._guards or self._kept
        if not (counted or has_others) or region not in branch.regions:
            return []
        return [
            request_id
            for request_id, branch_id in zip(branch.request_ids, branch.branch_ids, strict=True)
            if branch_id in counted
            or (has_others and self._has_other((branch_id, region), request_id, branch.service))
        ]

    def _has_other(
        self, key: tuple[BranchId, Region], request_id: RequestId, service: Service
    ) -> bool:
        """Returns whether a guarded close or a release suits a branch."""
        region = key[1]
        if key in self._guards and any(one.monitors(service, region) for one in self._guards[key]):
            return True
        if (release := self._kept.get(key)) is None:
            return False
        if release.request_id is not None:  # another request may use the id after an expiry
            return release.request_id == request_id
        return release.guard is None or release.guard.monitors(service, region)

    def covers_unregistered(self, branch_id: BranchId, region: Region) -> bool:
        """Returns the same as `covers` for a branch that is not registered yet."""
        key = (branch_id, region)
        is_kept = key in self._kept and self._kept[key].request_id is None
        return is_kept or branch_id in self._counts.get(region, ()) or key in self._guards
