"""Serves waits that arrive together, and differ only in their request, with few evaluations.

The members of a run (`core/runs.py`) are in the same state, so one `Condition` decides for all of
their waits. A group is therefore divided into *parts*: waits for which no rule can find a
difference. A part is answered as a whole, stays blocked as a whole, and is divided again after a
close of one of its branches.

A group knows only two ends: the answer that nothing is open, and a cancellation. In every other
case, a wait *leaves* its group, and `parked_waits.py` serves it alone with the time that it has
left. That happens at a timeout, an error, a missing branch, a look-up, and when the node is cut off
or shuts down. So a group needs no rule for any of these.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import filterfalse
from typing import Protocol, TypeAlias

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import coverage, queries
from rendezvous_raft.cluster.core.model import State
from rendezvous_raft.cluster.core.runs import RUN_BRANCHES_MAX, Run
from rendezvous_raft.cluster.node.admission import NAME_BYTES, Admission, bytes_of_wait
from rendezvous_raft.cluster.node.calls import Freshness, WaitAnswer, WaitQuery
from rendezvous_raft.cluster.node.conditions import Closed, Condition, Waiter
from rendezvous_raft.cluster.node.early_releases import EarlyReleases
from rendezvous_raft.cluster.node.freshness import refuse_other_cluster
from rendezvous_raft.cluster.node.ports import Clock, Replicator
from rendezvous_raft.cluster.node.urgency import Urgency
from rendezvous_raft.cluster.node.wait_reports import WaitReports
from rendezvous_raft.protocol.slices import Alarms, Slicer, copy_of
from rendezvous_raft.types import BranchId, Consistency, RequestId, Revision

Members: TypeAlias = dict[RequestId, tuple[Revision, tuple[BranchId, ...]]]
"""The `min_revision` and the required branches of each wait, by its request."""


class GroupCaller(Protocol):
    """Gets the ends of a group's waits, perhaps before `WaitGroups.begin` has returned."""

    def answered(
        self, request_ids: Collection[RequestId], query: WaitQuery, answer: WaitAnswer
    ) -> None:
        """Takes the answer to several waits. `query` is that of one of them."""

    def left(self, request_id: RequestId, earlier: Waiter) -> None:
        """Begins a wait again on its own, as the continuation of `earlier`."""


@dataclass(slots=True, eq=False)
class _Part:
    """Waits of one group that are in the same state."""

    group: WaitGroup
    request_ids: dict[RequestId, None]
    since_s: float = 0.0
    """When they were first blocked. 0: not yet."""
    condition: Condition | None = None
    """That of the first wait, while they are blocked."""
    is_leaving: bool = False


@dataclass(slots=True, eq=False)
class WaitGroup:
    """Waits that have arrived together."""

    query: WaitQuery
    """What they share. Its timeout is the shortest of theirs."""
    members: Members
    caller: GroupCaller
    started_s: float
    deadline_s: float
    wait_bytes: int
    """The memory that `Admission` counts for each wait."""
    _cancel: Callable[[WaitGroup, RequestId], None]
    parts: dict[RequestId, _Part] = field(default_factory=dict)
    """The part of each wait that is in progress."""
    is_dissolved: bool = False

    def cancel(self, request_id: RequestId) -> None:
        """Ends a wait that is in progress without an answer (G7)."""
        self._cancel(self, request_id)


class WaitGroups:
    """The groups of one node. The arguments are those of `ParkedWaits`."""

    def __init__(
        self,
        *,
        replicator: Replicator,
        clock: Clock,
        admission: Admission,
        urgency: Urgency,
        early: EarlyReleases | None,
        reports: WaitReports,
        changed: Callable[[Iterable[RequestId]], None],
    ) -> None:
        self._replicator = replicator
        self._clock = clock
        self._admission = admission
        self._urgency = urgency
        self._early = early
        self._reports = reports
        self._changed = changed
        self._groups: dict[WaitGroup, None] = {}
        self.blocked: dict[RequestId, _Part] = {}
        """The blocked waits. A request has at most one here; further ones leave their groups."""
        self._behind: dict[_Part, Revision] = {}
        """The parts for which the replica is not fresh enough, with the first revision to await."""
        self._slicer = Slicer()
        self._alarms = Alarms(clock, self._slicer, self._dissolve)

    def begin(
        self, query: WaitQuery, members: Members, deadline_s: float, caller: GroupCaller
    ) -> WaitGroup | None:
        """Serves `Node.begin_waits`."""
        required_max = max([len(required) for _, required in members.values()])
        wait_bytes = bytes_of_wait(query, has_own_call=False) + NAME_BYTES * required_max
        if not (
            _may_share(query)
            and required_max <= RUN_BRANCHES_MAX
            and self._replicator.cut_off is None
            and self._replicator.identity
            and self._admission.take_waits(len(members), wait_bytes)
        ):
            return None
        now_s = self._clock.monotonic_s()
        group = WaitGroup(query, members, caller, now_s, deadline_s, wait_bytes, self._cancel)
        self._groups[group] = None
        self._alarms.set(group, min(group.started_s + query.timeout_s, deadline_s))
        part = _Part(group, dict.fromkeys(members))
        group.parts = dict.fromkeys(members, part)
        if continued := self._reports.unfinished_among(members):
            self._leave(self._split(part, continued))
        self._look(part)
        return group

    def _cancel(self, group: WaitGroup, request_id: RequestId) -> None:
        part = group.parts[request_id]
        self._reports.add(self._waiter_of(part, request_id), None)
        self._remove(part, (request_id,))

    def wake(self, changes: Iterable[Closed]) -> None:
        """Checks the waits that these changes can end, and those whose revision is applied."""
        revision = self._replicator.machine.state.revision
        due = [part for part, awaited in self._behind.items() if awaited <= revision]
        for request_ids, regions in changes if self.blocked else ():
            parts = filter(None, dict.fromkeys(map(self.blocked.get, request_ids)))
            due += (p for p in parts if not regions or p.group.query.scope.region in ("", *regions))
        if due:
            self._slicer.run(map(self._look, dict.fromkeys(due)))

    def dissolve_all(self) -> None:
        """Lets all waits leave their groups. No group gives an answer in the meantime."""
        for group in self._groups:
            self._dissolve(group)

    def waiter_for(self, request_id: RequestId) -> Waiter:
        """Returns a blocked wait as it would be on its own, for a description."""
        waiter = self._waiter_of(self.blocked[request_id], request_id)
        waiter.condition = self._evaluated(waiter.query)
        return waiter

    def _look(self, part: _Part) -> None:
        """Divides a part by what the state holds at present, and decides about each division."""
        group, state = part.group, self._replicator.machine.state
        if part.is_leaving or group.is_dissolved or not part.request_ids:
            return
        self._stop_watching(part)
        try:
            self._admission.refuse_new_calls()
            first = self._query_of(group, next(iter(part.request_ids)))
            refuse_other_cluster(self._replicator, first.freshness, first.request_id)
        except errors.RendezvousError:
            self._leave(part)
            return
        if part.since_s or self._set_aside(state, part):
            later: list[_Part] = []
            for request_ids in self._divisions(state, part):
                decide = self._decide if self._slicer.take() else later.append
                decide(self._split(part, request_ids))
            if later:  # the state may change before their turn, so they need another look
                self._slicer.run_soon(map(self._look, later))

    def _set_aside(self, state: State, part: _Part) -> bool:
        """Takes out the waits that cannot be evaluated with others. Returns whether any remain."""
        members, request_of = part.group.members, state.branches.request_of
        is_local = part.group.query.freshness.consistency is Consistency.LOCAL
        behind, special, count = [], [], len(part.request_ids)
        for request_id in part.request_ids:
            min_revision, required = members[request_id]
            if min_revision > state.revision and not is_local:
                behind.append(request_id)
            elif request_id in self.blocked or (
                required and any(request_of(one) != request_id for one in required)
            ):
                special.append(request_id)
        if behind:
            self._behind[self._split(part, behind)] = min(members[one][0] for one in behind)
        if special:
            self._leave(self._split(part, special))
        return len(behind) + len(special) < count

    def _divisions(self, state: State, part: _Part) -> list[list[RequestId]]:
        """Returns the waits of a part, with those together that must get the same verdict."""
        stored, region = state.requests.stored, part.group.query.scope.region
        divisions: list[list[RequestId]] = []
        by_run: dict[Run, list[RequestId]] = {}
        for request_id in part.request_ids:
            run = stored(request_id)
            if type(run) is not Run:
                divisions.append([request_id])
            elif run in by_run:
                by_run[run].append(request_id)
            else:
                by_run[run] = [request_id]
        for run, request_ids in by_run.items():
            # Look-ups and early releases are the only evidence that concerns single members.
            if any(coverage.lacking(state, branch.template) for branch in run.branches):
                divisions += ([request_id] for request_id in request_ids)
                continue
            alike = [request_ids]
            for branch in run.open_branches.values():
                if self._early and (released := set(self._early.released(branch, region))):
                    alike = [some for ids in alike for some in _divided(ids, released) if some]
            divisions += alike
        return divisions

    def _decide(self, part: _Part) -> None:
        request_id, requests = next(iter(part.request_ids)), self._replicator.machine.state.requests
        if not 0 < requests.count_branches(request_id) <= RUN_BRANCHES_MAX:
            self._leave(part)
            return
        waiter = self._waiter_of(part, request_id)
        condition, now_s = self._evaluated(waiter.query), self._clock.monotonic_s()
        if condition.error is not None or condition.missing or condition.overlooked:
            self._leave(part)
        elif condition.is_over:
            answer = condition.answer(now_s - part.since_s if part.since_s else 0.0, waiter)
            request_ids = [*part.request_ids]
            self._reports.add(waiter, answer, len(request_ids))
            self._remove(part, request_ids)
            part.group.caller.answered(request_ids, waiter.query, answer)
        else:
            part.condition = condition
            self._urgency.judge(condition)
            if not part.since_s:
                part.since_s = now_s
                self.blocked.update(dict.fromkeys(part.request_ids, part))
                self._changed(part.request_ids)

    def _evaluated(self, query: WaitQuery) -> Condition:
        condition = Condition(query, self._replicator, self._early, awaits_registration=False)
        condition.evaluate(self._clock.wall_ms())
        return condition

    def _query_of(self, group: WaitGroup, request_id: RequestId) -> WaitQuery:
        min_revision, required = group.members[request_id]
        shared = group.query.freshness
        freshness = Freshness(shared.consistency, min_revision, shared.cluster_identity)
        return replace(
            group.query, request_id=request_id, required_branches=required, freshness=freshness
        )

    def _waiter_of(self, part: _Part, request_id: RequestId) -> Waiter:
        """Returns what a wait has experienced so far."""
        group = part.group
        waiter = Waiter(self._query_of(group, request_id), group.started_s, group.deadline_s)
        waiter.since_s, waiter.was_blocked = part.since_s, bool(part.since_s)
        return waiter

    def _split(self, part: _Part, request_ids: list[RequestId]) -> _Part:
        """Moves some waits to a part of their own, unless they are all that the part has."""
        if len(request_ids) == len(part.request_ids):
            return part
        own = _Part(part.group, dict.fromkeys(request_ids), part.since_s)
        for request_id in request_ids:
            del part.request_ids[request_id]
            part.group.parts[request_id] = own
            if own.since_s:
                self.blocked[request_id] = own
        return own

    def _dissolve(self, group: WaitGroup) -> None:
        if not group.is_dissolved:
            group.is_dissolved = True
            self._slicer.run_soon(map(partial(self._let_go, group), copy_of(group.parts)))

    def _leave(self, part: _Part) -> None:
        part.is_leaving = True
        self._slicer.run_soon(map(partial(self._let_go, part.group), copy_of(part.request_ids)))

    def _let_go(self, group: WaitGroup, request_id: RequestId) -> None:
        if (part := group.parts.get(request_id)) is not None:
            earlier = self._waiter_of(part, request_id)
            self._remove(part, (request_id,))
            group.caller.left(request_id, earlier)

    def _remove(self, part: _Part, request_ids: Collection[RequestId]) -> None:
        """Removes every trace of some waits of a part."""
        group = part.group
        for request_id in request_ids:
            del part.request_ids[request_id], group.parts[request_id]
        if part.since_s:
            for request_id in request_ids:
                del self.blocked[request_id]
            self._changed(request_ids)
        self._admission.return_waits(len(request_ids), group.wait_bytes)
        if not part.request_ids:
            self._stop_watching(part)
        if not group.parts:
            del self._groups[group]
            self._alarms.clear(group)

    def _stop_watching(self, part: _Part) -> None:
        self._behind.pop(part, None)
        if part.condition is not None:
            self._urgency.unblock(part.condition)
            part.condition = None


def _may_share(query: WaitQuery) -> bool:
    """Returns whether a wait needs neither the leader, nor a lease, nor a second alarm."""
    return (
        query.timeout_s > 0
        and not query.await_registration_s
        and query.freshness.consistency is not Consistency.LINEARIZABLE
        and not queries.uses_mutual_waits(query.scope)
    )


def _divided(request_ids: list[RequestId], some: set[RequestId]) -> Iterator[list[RequestId]]:
    yield [*filter(some.__contains__, request_ids)]
    yield [*filterfalse(some.__contains__, request_ids)]
