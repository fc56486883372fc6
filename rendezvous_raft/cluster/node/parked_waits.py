"""Calls that are parked on this node until the local replica applies what they wait for.

There are two kinds. `ParkedWaits` serves `WaitRequest`: a call parks while something in its scope
is open. `AwaitedBranches` serves the calls that wait for branches to be registered first. Both are
woken by the local replica; no other node takes part.

No wake-up is lost (semantics R5). A call looks at the state and parks without an `await` in
between. The engine applies commands and wakes the parked calls without an `await` in between. So
no change can happen after a call has looked and before it has parked.

A wait needs no task, and most waits are over in `ParkedWaits.begin`. The others take these steps,
each in a callback of the event loop:

1. If the replica is not fresh enough, the wait catches up. Only this step has a task.
2. The wait parks with a condition and an alarm. If its `await_registration_s` ends before its
   timeout, it then parks again, with a condition that awaits no registration.
3. An evaluation wakes it, or its alarm rings. Its answer is one step of a `Slicer`.

Similar waits that arrive together begin in a group (`wait_groups.py`), and most of them end there.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, islice, starmap

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import queries
from rendezvous_raft.cluster.core.commands import Close, CloseRun, runs_of
from rendezvous_raft.cluster.core.model import Branch
from rendezvous_raft.cluster.node.admission import (
    CALL_BYTES,
    NAME_BYTES,
    WAIT_BYTES,
    Admission,
    bytes_of_wait,
)
from rendezvous_raft.cluster.node.calls import CloseGuard, WaitAnswer, WaitQuery
from rendezvous_raft.cluster.node.conditions import (
    Cohort,
    Condition,
    Conditions,
    Waiter,
    Wakes,
)
from rendezvous_raft.cluster.node.cut_off import ImpatientWaits
from rendezvous_raft.cluster.node.early_releases import EarlyReleases
from rendezvous_raft.cluster.node.freshness import become_fresh, is_fresh, refuse_other_cluster
from rendezvous_raft.cluster.node.leases import LeaseKeeper
from rendezvous_raft.cluster.node.look_ups import LookUps
from rendezvous_raft.cluster.node.ports import Clock, NodeObserver, Replicator
from rendezvous_raft.cluster.node.urgency import Urgency
from rendezvous_raft.cluster.node.wait_groups import WaitGroups
from rendezvous_raft.cluster.node.wait_reports import WaitReports
from rendezvous_raft.protocol.slices import SLICE_S, STEPS_MAX, Alarms, Sleepers, Slicer, copy_of
from rendezvous_raft.types import (
    BranchId,
    RequestId,
    Revision,
    WaitOutcome,
    value,
)

SMALL_BRANCHES_MAX = 8
"""A wait for so few branches costs less than its parking, and takes no turns with others."""
LISTED_TIMEOUTS_MAX = 32
"""While more waits have timed out, a busy node lists no open branches of large requests."""
CROWD_WAITS_MIN = 100
CROWD_S_PER_WAIT = 0.001
CROWD_S_MAX = 10.0
"""The extra time to catch up for each wait beyond the first ones, and for all of them. Taking in
thousands of waits can delay a read barrier past their timeouts, although the leader is well."""
SHARE = 4
"""Evaluating waits takes at most one part in this many of the event loop's time."""


class ParkedWaits:
    """Serves `WaitRequest` and keeps the parked waits of this node, by request.

    Waits of a request that wait for the same share a `Condition`. A change evaluates only the
    conditions that it can end. All evaluations together take at most a quarter of the event loop's
    time, and `SLICE_S` at once. When there are more, the requests take turns.

    Args:
        early: the closes in flight through this node, or None if early release is off.
        changed: called with the ids of requests when one of their waits parks or ends.
    """

    def __init__(
        self,
        *,
        replicator: Replicator,
        clock: Clock,
        admission: Admission,
        leases: LeaseKeeper,
        look_ups: LookUps,
        urgency: Urgency,
        early: EarlyReleases | None,
        observer: NodeObserver,
        changed: Callable[[Iterable[RequestId]], None],
    ) -> None:
        self._replicator = replicator
        self._clock = clock
        self._admission = admission
        self._leases = leases
        self._look_ups = look_ups
        self._urgency = urgency
        self._missing: dict[Condition, None] = {}
        """The conditions that miss a required branch, or that an overlooked one blocks."""
        self._early = early
        self._reports = WaitReports(observer, clock)
        self._changed = changed
        self._parked: dict[RequestId, Conditions] = {}
        self._requiring: dict[BranchId, dict[Waiter, None]] = {}
        """The parked waits that require each branch. The branches may not be registered yet."""
        self._cohort = Cohort()
        self._count = 0
        self._due: OrderedDict[RequestId, OrderedDict[Condition, None]] = OrderedDict()
        """The conditions to evaluate."""
        self._paid_s = 0.0
        """When the evaluations so far will have taken no more than their share of the time."""
        self._pauses = False
        """Whether the evaluations pause."""
        self._slicer = Slicer()
        self._alarms = Alarms(clock, self._slicer, self._alarm_rang)
        self._impatient = ImpatientWaits(replicator, clock, self._slicer, self._send_back)
        self.groups = WaitGroups(
            replicator=replicator,
            clock=clock,
            admission=admission,
            urgency=urgency,
            early=early,
            reports=self._reports,
            changed=changed,
        )

    def __len__(self) -> int:
        return self._count + len(self.groups.blocked)

    @property
    def released(self) -> int:
        """See `WaitReports.released`."""
        return self._reports.released

    @property
    def parked_requests(self) -> Collection[RequestId]:
        """The requests that have parked waits outside of groups."""
        return self._parked

    def begin(
        self,
        query: WaitQuery,
        deadline_s: float,
        earlier: Waiter | None = None,
        *,
        has_own_call: bool = False,
    ) -> WaitAnswer | Waiter:
        """Serves `Node.begin_wait`. Reports how each wait ended and how long it took."""
        started_s = earlier.started_s if earlier else self._clock.monotonic_s()
        waiter = Waiter(query, started_s, deadline_s, self._end)
        if earlier:
            waiter.since_s, waiter.was_blocked = earlier.since_s, earlier.was_blocked
        waiter.has_own_call = has_own_call
        try:
            self._admission.wait_begun()
        except errors.RendezvousError as error:
            self._reports.add(waiter, error)
            raise
        try:
            if not is_fresh(self._replicator, query.freshness):
                self._reserve_memory(waiter, is_blocked=False)
                waiter.catching_up = asyncio.get_running_loop().create_task(self._catch_up(waiter))
                self._impatient.add(waiter)
                return waiter
            refuse_other_cluster(self._replicator, query.freshness, query.request_id)
            answer = self._answer_or_park(waiter)
        except Exception as error:
            self._end(waiter, error)
            raise
        if answer is None:
            self._impatient.add(waiter)
            return waiter
        self._admission.wait_ended()  # Such a wait has left no other trace.
        self._reports.add(waiter, answer)
        return answer

    def _reserve_memory(self, waiter: Waiter, *, is_blocked: bool) -> None:
        """Admits a wait that is not over at once to its next phase. Raises `Overloaded`."""
        self._admission.free_memory(waiter.reserved_bytes)
        waiter.reserved_bytes = 0
        size_bytes = bytes_of_wait(waiter.query, has_own_call=waiter.has_own_call)
        self._admission.reserve_memory(size_bytes, is_blocked=is_blocked)
        waiter.reserved_bytes = size_bytes

    async def _catch_up(self, waiter: Waiter) -> None:
        query = waiter.query
        fresh_by_s = waiter.end_s if query.timeout_s else waiter.deadline_s
        crowd_s = max(0, self._admission.waits - CROWD_WAITS_MIN) * CROWD_S_PER_WAIT
        fresh_by_s = min(fresh_by_s + min(crowd_s, CROWD_S_MAX), waiter.deadline_s)
        try:
            await become_fresh(
                self._replicator, self._admission, query.freshness, fresh_by_s, query.request_id
            )
            # The node may have begun to drain in between. That ended only the parked waits.
            self._admission.refuse_new_calls()
        except Exception as error:  # noqa: BLE001  the caller gets it
            waiter.catching_up = None
            self._deliver(waiter, error)
        else:
            waiter.catching_up = None
            self._step(waiter, self._answer_or_park)

    def _step(self, waiter: Waiter, step: Callable[[Waiter], WaitAnswer | None]) -> None:
        """Takes a step of a wait. Its answer or its error ends this wait, and no other."""
        if not waiter.is_in_progress:
            return
        try:
            answer = step(waiter)
        except Exception as error:  # noqa: BLE001  the caller gets it
            self._deliver(waiter, error)
        else:
            if answer is not None:
                self._deliver(waiter, answer)

    def _deliver(self, waiter: Waiter, outcome: WaitAnswer | Exception) -> None:
        if waiter.is_in_progress:
            on_end = waiter.on_end
            del waiter.on_end  # it refers to the caller, which refers to the waiter
            self._end(waiter, outcome)
            on_end(outcome)

    def _send_back(self, waiter: Waiter, error: errors.RendezvousError) -> None:
        if not waiter.is_decided:
            self._deliver(waiter, error)

    def _end(self, waiter: Waiter, outcome: WaitAnswer | Exception | None = None) -> None:
        """Removes every trace of a wait (G7). Without an outcome, it was cancelled."""
        waiter.is_in_progress = False
        if waiter.catching_up is not None:
            waiter.catching_up.cancel()
            waiter.catching_up = None
        if waiter.has_condition:
            self._unpark(waiter)
        self._impatient.remove(waiter)
        self._admission.wait_ended()
        if waiter.reserved_bytes:
            self._admission.free_memory(waiter.reserved_bytes)
            waiter.reserved_bytes = 0
        self._reports.add(waiter, outcome)

    def _answer_or_park(self, waiter: Waiter) -> WaitAnswer | None:
        """Looks at a replica that is fresh enough. Returns the answer, or parks the wait."""
        query = waiter.query
        condition = self._new_condition(query, awaits_registration=query.await_registration_s > 0)
        requests = self._replicator.machine.state.requests
        is_open = requests.get_open(query.request_id) is not None
        if is_open:  # the wait may have to take its turn, or may share the condition of another
            is_evaluated = not self._pauses and query.request_id not in self._parked
        else:
            branches = max(requests.count_branches(query.request_id), len(query.required_branches))
            is_evaluated = branches <= SMALL_BRANCHES_MAX
        is_over = False
        if is_evaluated:
            begun_s = self._clock.monotonic_s()
            is_over = condition.evaluate(self._clock.wall_ms())
            if is_open:
                self._pay(begun_s)
            if is_over and not condition.missing:  # those need a look-up
                return condition.answer(self._blocked_for_s(waiter), waiter)
        is_blocked = not is_over if is_evaluated else condition.is_blocked_at_a_glance()
        self._reserve_memory(waiter, is_blocked=is_blocked and query.timeout_s > 0)
        self._park(waiter, condition, is_evaluated=is_evaluated)
        return None

    def _new_condition(self, query: WaitQuery, *, awaits_registration: bool) -> Condition:
        return Condition(
            query,
            self._replicator,
            self._early,
            awaits_registration=awaits_registration,
            cohort=self._cohort,
        )

    def _park(self, waiter: Waiter, wanted: Condition, *, is_evaluated: bool) -> None:
        """Adds the waiter to a condition, or to an equal one that exists, and sets its alarm."""
        query = waiter.query
        conditions = self._parked.get(query.request_id)
        if conditions is None:
            conditions = self._parked[query.request_id] = Conditions()
        condition = waiter.condition = conditions.add(wanted)
        condition.cohort.conditions[condition] = None
        condition.waiters[waiter] = None
        waiter.has_condition = True
        for branch_id in query.required_branches:
            self._requiring.setdefault(branch_id, {})[waiter] = None
        if condition is wanted and is_evaluated:
            self._follow(condition, condition.held_by, None)
        else:
            # Leases that were renewed before this wait began prove nothing to it.
            condition.unconfirmed_since = None
            waiter.times_blocked = condition.times_blocked
            self._make_due((condition,))
            self._evaluate_due()
            if condition in self._due.get(query.request_id, ()):
                # What blocks the wait may be closed before its turn comes.
                waiter.was_blocked |= condition.is_blocked_at_a_glance()
        waiter.arrivals = condition.arrivals
        if not condition.is_over:
            waiter.is_parked = True
            self._count += 1
            waiter.since_s = waiter.since_s or self._clock.monotonic_s()
            self._changed((query.request_id,))
            self._alarms.set(waiter, min(_patience_end_s(waiter), waiter.end_s))

    def _unpark(self, waiter: Waiter) -> None:
        """Undoes `_park`, and notes in the waiter what it has seen."""
        query, condition = waiter.query, waiter.condition
        waiter.has_condition = False
        self._alarms.clear(waiter)
        waiter.was_blocked |= condition.times_blocked > waiter.times_blocked
        waiter.saw_arrival |= condition.arrivals > waiter.arrivals
        del condition.waiters[waiter]
        for branch_id in query.required_branches:
            requiring = self._requiring.get(branch_id, {})
            if requiring.pop(waiter, waiter) is None and not requiring:
                del self._requiring[branch_id]
        if not condition.waiters and not condition.is_over:
            self._forget(condition, condition.held_by)
        if waiter.is_parked:
            waiter.is_parked = False
            self._count -= 1
            self._changed((query.request_id,))

    def _alarm_rang(self, waiter: Waiter) -> None:
        """Answers a wait even while the evaluations pause, because its caller gives up soon."""
        if not waiter.is_decided and _patience_end_s(waiter) < waiter.end_s:
            self._step(waiter, self._stop_awaiting_registration)
        else:
            self._step(waiter, self._answer_timed_out)

    def _stop_awaiting_registration(self, waiter: Waiter) -> None:
        self._unpark(waiter)
        wanted = self._new_condition(waiter.query, awaits_registration=False)
        self._park(waiter, wanted, is_evaluated=False)

    def _answer(self, waiter: Waiter) -> None:
        self._step(waiter, self._answer_woken)

    def _answer_woken(self, waiter: Waiter) -> WaitAnswer:
        waiter.was_blocked |= waiter.is_parked and waiter.condition.awaits_registration
        self._unpark(waiter)
        return waiter.condition.answer(self._blocked_for_s(waiter), waiter)

    def _answer_timed_out(self, waiter: Waiter) -> WaitAnswer:
        condition = waiter.condition
        # When the time and a change arrive together, the change wins.
        self._evaluate(condition, pays=False)
        if condition.is_over:
            return self._answer_woken(waiter)
        if waiter.deadline_s < waiter.started_s + waiter.query.timeout_s:
            raise errors.DeadlineExceeded(
                "the deadline of the call passed while the wait was blocked; to get an answer "
                "instead, use a deadline that is longer than the timeout of the wait",
                revision=condition.revision,
            )
        begun_s, blocked_for_s = self._clock.monotonic_s(), self._blocked_for_s(waiter)
        request = self._replicator.machine.state.requests.get(condition.request_id)
        if request is None or len(request.open_branches) <= SMALL_BRANCHES_MAX:
            return condition.answer_timed_out(blocked_for_s, self._clock.wall_ms())
        if self._pauses and self._alarms.overdue > LISTED_TIMEOUTS_MAX:
            known = queries.is_known(request, condition.scope)
            return WaitAnswer(WaitOutcome.TIMED_OUT, blocked_for_s, condition.revision, (), known)
        answer = condition.answer_timed_out(blocked_for_s, self._clock.wall_ms())
        self._pay(begun_s)
        return answer

    def _blocked_for_s(self, waiter: Waiter) -> float:
        return self._clock.monotonic_s() - waiter.since_s if waiter.since_s else 0.0

    def _make_due(self, conditions: Iterable[Condition]) -> None:
        for condition in conditions:
            self._due.setdefault(condition.request_id, OrderedDict())[condition] = None

    def _evaluate_all(self, conditions: Collection[Condition]) -> None:
        """Makes conditions due, and begins to evaluate them. For a crowd, even that takes long."""
        if len(conditions) <= STEPS_MAX:
            self._make_due(conditions)
            self._evaluate_due()
        else:
            rest, starts = copy_of(conditions), range(0, len(conditions), STEPS_MAX)
            self._slicer.run_soon(
                map(self._evaluate_all, ([*islice(rest, STEPS_MAX)] for _ in starts))
            )

    def _evaluate_due(self) -> None:
        """Evaluates the conditions that are due, one of each request in turn, until a pause."""
        while self._due and not self._pauses:
            request_id, conditions = self._due.popitem(last=False)
            condition, _ = conditions.popitem(last=False)
            if conditions:
                self._due[request_id] = conditions
            self._evaluate(condition)

    def _evaluate(self, condition: Condition, *, pays: bool = True) -> None:
        """Evaluates a condition, and wakes its waits if it is over."""
        if condition.is_over or not condition.waiters:
            return
        held_by, unconfirmed_since = condition.held_by, condition.unconfirmed_since
        begun_s = self._clock.monotonic_s()
        condition.evaluate(self._clock.wall_ms())
        self._follow(condition, held_by, unconfirmed_since)
        if pays:
            self._pay(begun_s)

    def _follow(
        self, condition: Condition, held_by: BranchId | None, unconfirmed_since: Revision | None
    ) -> None:
        """Acts on an evaluation. The arguments are those of the condition before it."""
        for branch_id in (*condition.missing, *condition.overlooked):
            self._look_ups.want(condition.request_id, branch_id, condition.scope)
        if condition.missing or condition.overlooked:
            self._missing[condition] = None
        if condition.is_over:
            self._forget(condition, held_by)
            self._slicer.run_soon(map(self._answer, copy_of(condition.waiters)))
            return
        self._urgency.judge(condition)
        if condition.held_by != held_by:
            conditions = self._parked[condition.request_id]
            conditions.remove(condition, held_by)
            conditions.add(condition)
        # A new lease also asks the other nodes to renew theirs.
        asks = condition.unconfirmed_since not in (None, unconfirmed_since)
        if queries.uses_mutual_waits(condition.scope) and (condition.lease is None or asks):
            previous = condition.lease
            condition.lease = self._leases.begin(condition.request_id, condition.scope)
            if previous is not None:
                previous.end()

    def _forget(self, condition: Condition, held_by: BranchId | None) -> None:
        self._missing.pop(condition, None)
        del condition.cohort.conditions[condition]
        self._urgency.unblock(condition)
        conditions = self._parked[condition.request_id]
        conditions.remove(condition, held_by)
        if not conditions.by_content:
            del self._parked[condition.request_id]
        if condition.lease is not None:
            condition.lease.end()

    def _pay(self, begun_s: float) -> None:
        """Counts the time since then. Lets the evaluations pause when they have had their share."""
        now_s = self._clock.monotonic_s()
        self._paid_s = max(self._paid_s, begun_s) + SHARE * (now_s - begun_s)
        if not self._pauses and self._paid_s > now_s + SHARE * SLICE_S:
            self._pauses = True
            asyncio.get_running_loop().call_later(self._paid_s - now_s, self._go_on)

    def _go_on(self) -> None:
        self._pauses = False
        self._evaluate_due()

    @contextmanager
    def released_early(
        self, closes: Sequence[Close], guard: CloseGuard | None = None
    ) -> Iterator[None]:
        """Lets the waits of this node ignore the branches of these closes until the block ends."""
        if self._early is None:
            yield
            return
        state = self._replicator.machine.state
        runs = [run for run in runs_of(closes) if run.region]
        unknown: list[Close] = []
        if guard is not None and not all(starmap(guard.allows, queries.samples(state, closes))):
            branches, regional = state.branches, [close for close in closes if close.region]
            unknown = [
                c for c in regional if c.branch_id not in branches and guard.monitors_by_id(c)
            ]
            runs = runs_of([c for c in regional if guard.allows(c, branches.get(c.branch_id))])
            self._early.add_guarded(unknown, guard)
        self._early.add(runs)
        try:
            self._wake_released(runs + runs_of(unknown))
            yield
        finally:
            self._early.remove(runs)
            if guard is not None:
                self._early.remove_guarded(unknown, guard)

    def release(self, closes: Iterable[Close], guard: CloseGuard | None) -> None:
        """Lets the waits of this node ignore the branches of these closes for a while (R6.5)."""
        if self._early is None:
            return
        branches, kept = self._replicator.machine.state.branches, []
        for close in closes:
            if (branch := branches.get(close.branch_id)) is None:
                is_allowed = guard is None or guard.monitors_by_id(close)
            else:
                is_allowed = guard is None or bool(guard.allows(close, branch))
            if is_allowed and close.region:
                self._early.keep(close, branch, guard)
                kept.append(close)
        self._look_ups.note_released(kept)
        self._wake_released(runs_of(kept))

    def age_releases(self, seconds: float) -> None:
        """Lets time pass for the releases, unless this node could not learn of their closes."""
        if self._early is not None and self._replicator.cut_off is None:
            self._early.grow_older(seconds)

    def _wake_released(self, runs: list[CloseRun]) -> None:
        state, wakes = self._replicator.machine.state, Wakes()
        for closes in runs:
            if self.groups.blocked:
                for branch in dict.fromkeys(map(state.branch_index.get, closes.branch_ids)):
                    if isinstance(branch, Branch):
                        wakes.closed.append((branch.request_ids, (closes.region,)))
            for branch_id in closes.branch_ids if self._parked else ():
                request_id = state.branches.request_of(branch_id)
                if request_id is not None and request_id in self._parked:
                    wakes.add(request_id, branch_id)
                if branch_id in self._requiring:
                    self.add_requiring(wakes, branch_id)
        self.wake(wakes)

    def add_requiring(self, wakes: Wakes, branch_id: BranchId) -> None:
        """Adds the waits that require a branch, whose request may be unknown."""
        for request_id in {
            one.query.request_id: None for one in self._requiring.get(branch_id, ())
        }:
            wakes.add(request_id, branch_id)

    def wake_missing(self) -> None:
        """Evaluates the waits that miss a branch: a look-up may be lost, and names change."""
        missing, self._missing = self._missing, {}
        self._evaluate_all(missing)

    def wake(self, wakes: Wakes) -> None:
        """Evaluates the parked waits that these changes can end, and wakes those that are over."""
        state, due = self._replicator.machine.state, list[Condition]()
        for request_id, branch_ids in wakes.branches.items():
            if request_id in self._parked:
                due += self._parked[request_id].affected_by_branches(branch_ids)
        for lease_id in wakes.leases:
            lease = state.leases.get(lease_id)
            if lease is not None and lease.hides is not None and lease.request_id in self._parked:
                due += self._parked[lease.request_id].affected_by_lease(state, lease.hides)
        for request_id in wakes.requests:
            if request_id in self._parked:
                due += self._parked[request_id].by_content.values()
        if due:
            self._evaluate_all(due)
        self.groups.wake(wakes.closed)

    def wake_all(self) -> None:
        """Evaluates every parked wait, after a snapshot has replaced the whole state."""
        self._evaluate_all(self._cohort.conditions)
        self.groups.dissolve_all()

    def review_if_cut_off(self) -> None:
        """Begins to send impatient waits back if this node is cut off."""
        if self._replicator.cut_off is not None:
            self._impatient.review()
            self.groups.dissolve_all()

    def fail_all(self, error: errors.RendezvousError) -> None:
        """Ends every parked wait with an error. No later change can give it another answer."""
        failed, self._cohort = self._cohort, Cohort()
        failed.error = error
        self.groups.dissolve_all()  # each of their waits then meets the cause of the error
        self._slicer.run_soon(map(partial(self._evaluate, pays=False), copy_of(failed.conditions)))

    def of_request(self, request_id: RequestId) -> Iterator[Waiter]:
        """Yields the parked waits of one request."""
        if request_id in self.groups.blocked:
            yield self.groups.waiter_for(request_id)
        conditions = self._parked.get(request_id)
        if conditions is not None:
            for condition in conditions.by_content.values():
                yield from condition.waiters

    def firsts(self) -> Iterator[Waiter]:
        """Yields the first wait of each condition, beginning with the request that blocked first.

        The waits in groups come last.
        """
        for conditions in self._parked.values():
            for condition in conditions.by_content.values():
                yield from islice(condition.waiters, 1)
        yield from map(self.groups.waiter_for, self.groups.blocked)

    def request_ids(self, count_max: int) -> tuple[RequestId, ...]:
        """Returns up to `count_max` requests that have parked waits."""
        return tuple(islice(chain(self._parked, self.groups.blocked), count_max))


def _patience_end_s(waiter: Waiter) -> float:
    """Returns until when a wait awaits a registration. Infinite if its condition awaits none."""
    if waiter.condition.awaits_registration:
        return waiter.started_s + waiter.query.await_registration_s
    return math.inf


@value
class _FirstBranch:
    """What a call waits for that needs any branch of a request."""

    request_id: RequestId


class AwaitedBranches:
    """Calls that wait until branches are registered on the local replica (`await_registration`).

    These calls count as waits, not as proposals, while they are parked.
    """

    def __init__(
        self, replicator: Replicator, clock: Clock, admission: Admission, urgency: Urgency
    ) -> None:
        self._urgency = urgency
        self._replicator = replicator
        self._admission = admission
        self._futures: dict[BranchId | _FirstBranch, dict[asyncio.Future[bool], None]] = {}
        self._sleepers = Sleepers(clock)
        self._awaiting_first = 0
        """The calls of `wait_first` in progress."""
        self._ended: errors.RendezvousError | None = None

    @property
    def has_calls(self) -> bool:
        """Whether a call is parked."""
        return bool(self._futures)

    async def wait_all(self, branch_ids: Iterable[BranchId], end_s: float) -> bool:
        """Blocks until every branch is registered. Returns False if `end_s` comes first."""
        with self._admission.wait():
            for branch_id in branch_ids:
                if not self._registered((branch_id,)) and not await self._park((branch_id,), end_s):
                    return False
        return True

    async def wait_any(
        self, branch_ids: Collection[BranchId], end_s: float, *, is_urgent: bool
    ) -> list[BranchId]:
        """Blocks until at least one branch is registered, and returns those that are.

        Returns an empty list if `end_s` comes first. `is_urgent`: somebody waits for the caller.
        """
        while True:
            registered = self._registered(branch_ids)
            if registered or not branch_ids:
                return registered
            with self._admission.wait():
                if not await self._park(branch_ids, end_s, is_urgent=is_urgent):
                    return []

    async def wait_first(self, request_id: RequestId, end_s: float) -> bool:
        """Blocks until the request has a branch. Returns False if `end_s` comes first."""
        with self._admission.wait():
            self._awaiting_first += 1
            try:
                first = _FirstBranch(request_id)
                return self._has_branch(request_id) or await self._park((first,), end_s)
            finally:
                self._awaiting_first -= 1

    def _has_branch(self, request_id: RequestId) -> bool:
        request = self._replicator.machine.state.requests.get(request_id)
        return bool(request and request.branches)

    def _registered(self, branch_ids: Iterable[BranchId]) -> list[BranchId]:
        branches = self._replicator.machine.state.branch_index
        return [branch_id for branch_id in branch_ids if branch_id in branches]

    async def _park(
        self,
        branch_ids: Collection[BranchId | _FirstBranch],
        end_s: float,
        *,
        is_urgent: bool = True,
    ) -> bool:
        """Blocks until one of these unknown branches is registered, or returns False at `end_s`."""
        if self._ended is not None:
            raise self._ended
        size_bytes = WAIT_BYTES + CALL_BYTES + NAME_BYTES * len(branch_ids)
        self._admission.reserve_memory(size_bytes, is_blocked=False)
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        for branch_id in branch_ids:
            self._futures.setdefault(branch_id, {})[future] = None
        if is_urgent:
            self._urgency.block(future)
        try:
            return await self._sleepers.sleep(future, end_s)
        finally:
            self._admission.free_memory(size_bytes)
            self._urgency.unblock(future)
            for branch_id in branch_ids:
                futures = self._futures.get(branch_id)
                if futures is not None and futures.pop(future, future) is None and not futures:
                    del self._futures[branch_id]

    def wake(self, branch_ids: Iterable[BranchId], request_ids: Iterable[RequestId]) -> None:
        """Wakes the calls that wait for these branches, which were just registered."""
        for branch_id in filter(self._futures.__contains__, branch_ids):
            self._wake(branch_id)
        for request_id in request_ids if self._awaiting_first else ():
            self._wake(_FirstBranch(request_id))

    def _wake(self, awaited: BranchId | _FirstBranch) -> None:
        # A batch of closes awaits many branches, and the first of them has woken it already.
        if sleeping := [one for one in self._futures.pop(awaited, ()) if not one.done()]:
            self._sleepers.wake(sleeping)

    def wake_all(self) -> None:
        """Wakes the calls whose branch is registered, after a snapshot replaced the whole state."""
        branches = self._replicator.machine.state.branches
        for awaited in tuple(self._futures):
            if isinstance(awaited, _FirstBranch):
                if self._has_branch(awaited.request_id):
                    self._wake(awaited)
            elif awaited in branches:
                self._wake(awaited)

    def end(self, error: errors.RendezvousError) -> None:
        """Fails the calls that wait now and those that would wait later: the node shuts down."""
        self._ended = error
        self.fail_all(error)

    def fail_all(self, error: errors.RendezvousError) -> None:
        """Fails the calls that wait now."""
        self._sleepers.wake([one for some in self._futures.values() for one in some], error)
