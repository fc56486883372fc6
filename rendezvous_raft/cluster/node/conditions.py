"""What parked waits wait for, and how a node finds out that it has come true.

Waits of a request that wait for the same share a `Condition`. Each condition remembers one branch
that blocks it. So most changes concern few conditions, and most evaluations look at one branch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import filterfalse, islice
from typing import TypeAlias, cast

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import evidence, queries
from rendezvous_raft.cluster.core.model import Branch, HiddenBranches, Request, State
from rendezvous_raft.cluster.node import absence, oversights
from rendezvous_raft.cluster.node.calls import OpenBranch, WaitAnswer, WaitQuery
from rendezvous_raft.cluster.node.early_releases import EarlyReleases
from rendezvous_raft.cluster.node.leases import Lease
from rendezvous_raft.cluster.node.ports import Replicator
from rendezvous_raft.protocol.limits import OPEN_BRANCHES_SHOWN_MAX
from rendezvous_raft.types import (
    BranchId,
    LeaseId,
    Region,
    RequestId,
    Revision,
    Service,
    Tag,
    WaitOutcome,
    Zone,
)

OPEN_BRANCHES_EXAMINED_MAX = 1_000
"""The most open branches that are examined for the list in the answer to a wait that timed out."""
WATCHED_MAX = 32
"""The open branches by which a wait notices that it is blocked before its turn to be evaluated, and
by which a wait that gives way (S5) notices that a write has arrived."""
OVERLOOKED_MAX = 250
"""The branches outside its scope that a wait notes at a time, and asks the monitors for."""
_BLOCKED, _IMMEDIATE = WaitOutcome.BLOCKED, WaitOutcome.IMMEDIATE  # slow to read in Python 3.11

Closed: TypeAlias = tuple[Sequence[RequestId], tuple[Region, ...]]
"""Requests in which a branch was closed or released, and where. No region: anywhere."""


class Wakes:
    """The changes of one turn of the event loop that can end waits, by request."""

    def __init__(self) -> None:
        self.branches: dict[RequestId, dict[BranchId, None]] = {}
        """The branches that were registered, or closed somewhere."""
        self.leases: dict[LeaseId, None] = {}
        """The leases of waits that began or were renewed."""
        self.requests: dict[RequestId, None] = {}
        """The requests whose waits must all be evaluated."""
        self.closed: list[Closed] = []
        """For the waits in groups, which only a close or an expiry can end."""

    def add(self, request_id: RequestId, branch_id: BranchId) -> None:
        """Adds a branch that was registered, or closed somewhere."""
        self.branches.setdefault(request_id, {})[branch_id] = None


class Cohort:
    """The conditions that have parked since the node last failed all waits.

    They share one error, so failing them takes one assignment, however many there are.
    """

    def __init__(self) -> None:
        self.conditions: dict[Condition, None] = {}
        self.error: errors.RendezvousError | None = None


class Condition:
    """What one or more parked waits of a request wait for. They share its evaluation and its lease.

    `evaluate` runs without an `await`. `revision`, `known` and `error` are as of the last one.
    """

    def __init__(
        self,
        query: WaitQuery,
        replicator: Replicator,
        early: EarlyReleases | None,
        *,
        awaits_registration: bool,
        cohort: Cohort | None = None,
    ) -> None:
        self.cohort = cohort or Cohort()
        self.request_id = query.request_id
        self.scope = query.scope
        self.required_branches = query.required_branches
        self.awaits_registration = awaits_registration
        """Whether it also waits for a service, region or tag that the request never used (R4)."""
        self.waiters: dict[Waiter, None] = {}
        self.lease: Lease | None = None
        self.is_over = False
        self.revision = Revision(0)
        self.known = False
        self.unregistered: tuple[BranchId, ...] = ()
        self.error: errors.RendezvousError | None = None
        self.times_blocked = 0
        """How many evaluations found a branch that was open, or required and missing. A branch that
        rule S5 hides counts only if it closes while the confirmation (S5.3) is outstanding."""
        self.held_by: BranchId | None = None
        """One branch that blocks it: open, or required and missing. As long as it does, no other
        branch matters."""
        self.unconfirmed_since: Revision | None = None
        """The next revision after rule S5 was found to hide all branches that would block it. Only
        leases that are renewed from then on prove that their waits still live (S5.3)."""
        self.missing: list[BranchId] = []
        """The required branches for which there is no evidence."""
        self.overlooked: list[BranchId] = []
        """The first branches that block it although they are not open in its scope."""
        self.arrivals = 0
        """How many evaluations found that a write had become visible. Only counted for rule S5."""
        self._watched: list[BranchId] = []
        self._gave_way = False
        self._has_expired = False
        self._caller = absence.Caller.of(query.freshness, replicator.machine.state)
        self.content = (
            self._caller,
            query.scope,
            query.required_branches,
            awaits_registration,
            query.await_place,
            query.is_literal,
            cohort,
        )
        """Waits with equal content share the condition."""
        self._await_place = query.await_place
        self._is_literal = query.is_literal
        self._replicator = replicator
        self._early = early
        self._still_open: tuple[list[BranchId], list[Branch]] | None = None

    def evaluate(self, wall_ms: int) -> bool:
        """Evaluates the condition. Returns True if it is over, with an answer or an error."""
        if self.cohort.error is not None:
            self.error, self.is_over, self.missing = self.cohort.error, True, []
            return True
        state = self._replicator.machine.state
        if self.revision != state.revision:
            self._still_open = None
        self.revision = state.revision
        self._has_expired, self.overlooked = False, []
        request = state.requests.get(self.request_id)
        doubt = absence.doubt_of_caller(
            state, self.request_id, self._caller, self.required_branches, self.scope
        )
        self.missing = self._find_missing(state) if self.required_branches and not doubt else []
        if self.missing and any(
            absence.predates_cluster(state, self.request_id, one, wall_ms) for one in self.missing
        ):
            doubt = evidence.Doubt.BEFORE_CLUSTER
        gives_way = queries.gives_way(self.scope)
        if request is not None and gives_way:
            self._count_arrivals(state, request)
        if doubt:
            self.error = absence.doubt_error(self.request_id, doubt)
            self.is_over = True
        elif request is None:
            self.is_over = self._is_over_without_request(state)
        elif self._is_blocked(state, request):
            self.times_blocked += self.held_by is not None
        elif not self.awaits_registration or self._has_appeared(request):
            self.unregistered = self._find_unregistered(state)
            # A branch that is not registered yet may be the first of its service.
            self.known = (
                queries.is_known(request, self.scope)
                or bool(self.unregistered)
                or request.is_revived
            )
            if gives_way:
                hidden = queries.open_in_scope(state, request, self.scope, mutual_waits=False)
                self._gave_way = not all(map(self._is_released, hidden))
            self.is_over = True
        return self.is_over

    def is_blocked_at_a_glance(self) -> bool:
        """Returns whether one of the first few branches blocks it. Changes nothing."""
        state = self._replicator.machine.state
        if any(self._is_missing(state, one) for one in self.required_branches[:WATCHED_MAX]):
            return True
        request, scope = state.requests.get(self.request_id), self.scope
        if request is None:
            return False
        if scope.wait_dependencies and len(request.branches) > WATCHED_MAX:
            scope = replace(scope, wait_dependencies=False)  # the dependants may be many
        in_scope = queries.open_in_scope(
            state, request, scope, mutual_waits=False, examined_max=WATCHED_MAX
        )
        return not all(self._is_released(b) or self._may_be_hidden(state, b) for b in in_scope)

    def _may_be_hidden(self, state: State, branch: Branch) -> bool:
        """Estimates rule S5 from a few leases, without evaluating the waits that hold them."""
        return queries.gives_way(self.scope) and any(
            queries.may_release(lease.scope, self.scope)
            for hides in ((branch.service, None), (Service(""), branch.zone))
            for lease in islice(
                state.leases_hiding.get((self.request_id, hides), {}).values(), WATCHED_MAX
            )
        )

    def _is_over_without_request(self, state: State) -> bool:
        """Decides about a request that has expired, may still be registered, or is a mistake."""
        self._has_expired = absence.has_settled(state, self.request_id, self._caller)
        # A caller that requires branch ids knows that they are registered, or will be soon.
        expected = self.awaits_registration or self.required_branches
        if not self._has_expired and (not expected or self.request_id in state.expired_requests):
            self.error = absence.absence_error(state, self.request_id, self.scope)
            return True
        self.held_by = None
        self.times_blocked += bool(self.missing)
        self.known = not self.missing and (self._has_expired or not self.awaits_registration)
        # Without its branches, the context of an unknown request would look like a mistake.
        self.unregistered = (
            self._find_unregistered(state) if self._has_expired else self.required_branches
        )
        return self.known

    def _find_unregistered(self, state: State) -> tuple[BranchId, ...]:
        required = self.required_branches
        return required and tuple(queries.missing_branches(state, self.request_id, required))

    def _count_arrivals(self, state: State, request: Request) -> None:
        """Notes whether a write has become visible that was not at the last evaluation."""

        def is_pending(branch_id: BranchId) -> bool:
            branch = request.open_branches.get(branch_id)
            if branch is None:
                return branch_id in self.missing
            return branch.is_open_in(self.scope.region) and not self._is_released(branch)

        watched = (*self._watched, self.held_by) if self.held_by else self._watched
        if not all(map(is_pending, watched)):
            self.arrivals += 1
            self.times_blocked += self.unconfirmed_since is not None
        in_scope = queries.open_in_scope(
            state, request, self.scope, mutual_waits=False, examined_max=WATCHED_MAX
        )
        self._watched = [b.branch_id for b in in_scope if not self._is_released(b)] + self.missing

    def _has_appeared(self, request: Request) -> bool:
        if not self._await_place:
            return queries.is_known(request, self.scope)
        found = queries.recognise(request, self.scope)
        return found.place and found.tag

    def _is_blocked(self, state: State, request: Request) -> bool:
        if self.held_by is not None and self._is_held_by(state, request, self.held_by):
            return True
        self.held_by = self.missing[0] if self.missing else self._find_open(state, request, since=0)
        if self.held_by is None:
            found = islice(self._find_overlooked(state, request), OVERLOOKED_MAX)
            self.overlooked = [branch.branch_id for branch in found]
            self.held_by = next(iter(self.overlooked), None)
        if self.held_by is not None:
            self.unconfirmed_since = None
            return True
        if not queries.gives_way(self.scope):
            return False
        if self.unconfirmed_since is None:
            self.unconfirmed_since = Revision(state.revision + 1)
        return self._find_open(state, request, since=self.unconfirmed_since) is not None

    def _is_held_by(self, state: State, request: Request, branch_id: BranchId) -> bool:
        branch = request.open_branches.get(branch_id)
        if branch is None:
            return branch_id in self.missing
        held = queries.is_held_by(state, request, self.scope, branch_id)
        return held and not self._is_released(branch)

    def _find_missing(self, state: State) -> list[BranchId]:
        """Returns the required branches that block the wait because they are unknown (R1.1)."""
        return [one for one in self.required_branches if self._is_missing(state, one)]

    def _is_missing(self, state: State, branch_id: BranchId) -> bool:
        branch = state.branches.get(branch_id)
        if branch is not None:
            return branch.request_id != self.request_id
        early = None if self.scope.wait_dependencies else self._early
        if early is not None and early.covers_unregistered(branch_id, self.scope.region):
            return False
        if evidence.was_closed(state, self.request_id, branch_id, self.scope.region):
            return False
        # Nobody knows yet which services depend on that of an unregistered branch.
        if evidence.was_found(state, branch_id, self.scope):
            request = state.requests.get(self.request_id)
            return self.scope.wait_dependencies and bool(request and request.open_branches)
        return True

    def _find_open(self, state: State, request: Request, *, since: int) -> BranchId | None:
        if not request.open_branches:
            return None
        for branch in queries.open_in_scope(state, request, self.scope, since=since):
            if not self._is_released(branch):
                return branch.branch_id
        return None

    def _find_overlooked(self, state: State, request: Request) -> Iterator[Branch]:
        found = () if self._is_literal else oversights.overlooked(state, request, self.scope)
        return filterfalse(self._is_released, found)

    def _is_released(self, branch: Branch) -> bool:
        return self._early is not None and self._early.covers(branch, self.scope.region)

    def answer(self, blocked_for_s: float, waiter: Waiter) -> WaitAnswer:
        """Returns the answer to a wait that is over, or raises the error that was found."""
        if self.error is not None:
            raise self.error.with_traceback(None)
        outcome = _BLOCKED if waiter.was_blocked else _IMMEDIATE
        return WaitAnswer(
            outcome,
            blocked_for_s,
            self.revision,
            (),
            self.known,
            self.unregistered,
            only_gave_way=self._gave_way and not waiter.saw_arrival,
            expired=self._has_expired,
        )

    def answer_timed_out(self, blocked_for_s: float, wall_ms: int) -> WaitAnswer:
        """Returns the answer to a wait that timed out, with up to ten branches that block it (R2).

        Call it after `evaluate`, without an `await` in between. Waits that time out at the same
        revision share the work.
        """
        if self._still_open is None:
            self._still_open = self._find_still_open()
        missing, found = self._still_open
        still_open = (
            *(_missing(branch_id) for branch_id in missing),
            *(_describe(branch, wall_ms) for branch in found),
        )
        return WaitAnswer(
            WaitOutcome.TIMED_OUT, blocked_for_s, self.revision, still_open, self.known
        )

    def _find_still_open(self) -> tuple[list[BranchId], list[Branch]]:
        state = self._replicator.machine.state
        missing = self.missing[:OPEN_BRANCHES_SHOWN_MAX]
        request = state.requests.get(self.request_id)
        if request is None:
            return missing, []
        self.known = queries.is_known(request, self.scope)
        room = OPEN_BRANCHES_SHOWN_MAX - len(missing)
        for since in dict.fromkeys((0, self.unconfirmed_since or 0)):
            blocking = queries.open_in_scope(
                state, request, self.scope, since=since, examined_max=OPEN_BRANCHES_EXAMINED_MAX
            )
            found = list(islice(blocking, room))
            if found:
                break
        if not found:
            found = [state.branches[one] for one in self.overlooked[:room]]
        if not found and room and self.held_by in request.open_branches:
            found = [request.open_branches[self.held_by]]
        return missing, found


class Waiter:
    """One `WaitRequest` call that was not over at once. `ParkedWaits` moves it on.

    Its caller sets `on_end`, or awaits `answer`, before the event loop does anything else.
    """

    condition: Condition
    """What it waits for now."""
    on_end: Callable[[WaitAnswer | Exception], None]
    """Is called once, in a later callback of the event loop, unless the wait is cancelled."""

    is_in_progress = True
    has_own_call = False
    """Whether it is a unary call, which takes more memory than an item of an Execute stream."""
    reserved_bytes = 0
    """The memory that `Admission` counts for it."""
    is_parked = False
    """Whether it counts among the parked waits."""
    has_condition = False
    """Whether it is one of the waiters of `condition`."""
    since_s = 0.0
    """When it parked, in monotonic seconds. 0 if it was over at once."""
    catching_up: asyncio.Task[None] | None = None
    """Makes the replica as fresh as the wait asks."""
    was_blocked = False
    """Whether a branch was open, or required and missing, or what it awaited was registered.
    Otherwise the wait has not prevented an inconsistency (R2)."""
    saw_arrival = False
    """See `Condition.arrivals`."""
    times_blocked = arrivals = 0
    """Those of the condition when the wait joined it."""

    def __init__(
        self,
        query: WaitQuery,
        started_s: float,
        deadline_s: float,
        leave: Callable[[Waiter], None] | None = None,
    ) -> None:
        self.query = query
        self.started_s = started_s
        self.deadline_s = deadline_s
        self.end_s = min(started_s + query.timeout_s, deadline_s)
        self._leave = leave

    @property
    def is_decided(self) -> bool:
        """Whether its condition has an answer or an error, which only awaits its step."""
        return self.has_condition and (self.condition.is_over or bool(self.condition.cohort.error))

    def cancel(self) -> None:
        """Ends the wait without an answer, unless it has ended (G7)."""
        if self.is_in_progress and self._leave is not None:
            self._leave(self)

    async def answer(self) -> WaitAnswer:
        """Blocks until the wait has ended. Raises its error."""
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        outcomes: list[WaitAnswer | Exception] = []

        def on_end(outcome: WaitAnswer | Exception) -> None:
            outcomes.append(outcome)
            if not ended.done():
                ended.set_result(None)

        self.on_end = on_end
        try:
            await ended
        finally:
            self.cancel()
        if isinstance(outcomes[0], WaitAnswer):
            return outcomes[0]
        # The traceback of the error refers to this frame, so no variable may keep the error.
        raise cast("Exception", outcomes.pop())


class Conditions:
    """The conditions of the parked waits of one request."""

    def __init__(self) -> None:
        self.by_content: dict[tuple[object, ...], Condition] = {}
        self._by_holder: dict[BranchId | None, dict[Condition, None]] = {}
        """By `Condition.held_by`, as of the last evaluation."""

    def add(self, condition: Condition) -> Condition:
        """Adds a condition, unless there is one with equal content. Returns the one in use."""
        condition = self.by_content.setdefault(condition.content, condition)
        self._by_holder.setdefault(condition.held_by, {})[condition] = None
        return condition

    def remove(self, condition: Condition, held_by: BranchId | None) -> None:
        """Removes a condition that was added when `held_by` blocked it."""
        held = self._by_holder[held_by]
        del held[condition], self.by_content[condition.content]
        if not held:
            del self._by_holder[held_by]

    def affected_by_branches(self, branch_ids: Iterable[BranchId]) -> Iterator[Condition]:
        """Yields the conditions that may be over after these branches were registered or closed."""
        for branch_id in (None, *branch_ids):
            yield from self._by_holder.get(branch_id, ())

    def affected_by_lease(self, state: State, hides: HiddenBranches) -> Iterator[Condition]:
        """Yields the conditions that may be over after a lease began or was renewed (S5)."""
        for branch_id, conditions in self._by_holder.items():
            branch = None if branch_id is None else state.branches.get(branch_id)
            if branch is None or hides in ((branch.service, None), (Service(""), branch.zone)):
                yield from (one for one in conditions if queries.gives_way(one.scope))


def _missing(branch_id: BranchId) -> OpenBranch:
    return OpenBranch(branch_id, Service(""), Tag(""), Zone(""), (), 0.0, registered=False)


def _describe(branch: Branch, wall_ms: int) -> OpenBranch:
    return OpenBranch(
        branch_id=branch.branch_id,
        service=branch.service,
        tag=branch.tag,
        zone=branch.zone,
        regions=branch.open_regions(),
        age_s=max(0, wall_ms - branch.at_ms) / 1000,
        registered=True,
    )
