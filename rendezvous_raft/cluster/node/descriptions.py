"""Describes a request for people: its branches, who waits for it and why, and who watches (Q1).

A description combines the local replica with what only this node knows: its parked waits and its
subscriptions. Each one is made without an `await`, so it shows a single point in time.

Instrumented reads ask for a description too, so this code runs as often as that of a wait. They ask
for a *lean* one, which has only what the replica says about the branches of their scope.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from itertools import islice, repeat
from typing import TypeAlias

from rendezvous_raft.cluster.core import queries
from rendezvous_raft.cluster.core.commands import Scope
from rendezvous_raft.cluster.core.model import Branch, Request, State, WaitLease
from rendezvous_raft.cluster.node import endings, oversights
from rendezvous_raft.cluster.node.absence import Caller, doubt_error, doubt_of_caller, find_request
from rendezvous_raft.cluster.node.calls import (
    BlockedWait,
    BranchDescription,
    DescriptionQuery,
    RegionDescription,
    RequestDescription,
    WaiterDescription,
)
from rendezvous_raft.cluster.node.conditions import Waiter
from rendezvous_raft.cluster.node.early_releases import EarlyReleases
from rendezvous_raft.cluster.node.parked_waits import ParkedWaits
from rendezvous_raft.cluster.node.ports import Clock, Replicator
from rendezvous_raft.cluster.node.subscriptions import Subscriptions
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import (
    ALL_REGIONS,
    BranchId,
    Region,
    Service,
    Status,
    Tag,
    Verdict,
)

REGIONS_DESCRIBED_MAX = 1_000
"""Regions of all branches together. A description ends with the branch that reaches this number.
Describing so many, and converting them to a message or to JSON, takes some milliseconds."""
WAITERS_DESCRIBED_MAX = 100
HOLDERS_DESCRIBED_MAX = 10
"""Branches listed per wait that they block."""
HOLDERS_EXPLAINED_MAX = 3
"""Of these, the branches that `describe_wait` describes, and the regions of each."""
OPEN_BRANCHES_EXAMINED_MAX = 1_000
"""For a request with more open branches, a description does not list which of them block each wait:
finding them for every wait would block the event loop."""
LIMITS_FRESH_S = 1.0
"""For how long descriptions reuse the limits in force. Finding them costs more than the rest."""

_OPEN, _CLOSED, _HOLDS = Status.OPEN, Status.CLOSED, Verdict.HOLDS  # enums are slow in Python 3.11
_NO_REGION = (ALL_REGIONS,)
_Count: TypeAlias = Callable[[Service, Region, Tag], int]
"""Returns how many subscriptions on this node cover a branch in a region."""


class Descriptions:
    """Describes requests as this node sees them."""

    def __init__(
        self,
        *,
        name: str,
        region: Region,
        replicator: Replicator,
        clock: Clock,
        limits: NodeLimits,
        waits: ParkedWaits,
        subscriptions: Subscriptions,
        early: EarlyReleases | None,
    ) -> None:
        self._name = name
        self._region = region
        self._replicator = replicator
        self._clock = clock
        self._own_limits = self._limits = limits
        self._limits_until_s = -math.inf
        self._waits = waits
        self._subscriptions = subscriptions
        self._early = early

    def describe(self, query: DescriptionQuery) -> RequestDescription:
        """Describes a request of the local replica: a page of its branches, and up to 100 waits.

        Raises:
            RequestNotFound, RequestExpired: there is nothing to describe (G5).
            VisibilityUnknown: the query has a scope, and a wait would fail like this (T3).
        """
        state, scope, required = (
            self._replicator.machine.state,
            query.scope,
            query.required_branches,
        )
        request_id, is_lean = query.request_id, query.is_lean
        if scope is not None:
            caller = Caller.of(query.freshness, state)
            if doubt := doubt_of_caller(state, request_id, caller, required, scope):
                raise doubt_error(request_id, doubt)
        request = find_request(state, request_id)
        services = queries.scope_services(request, scope) if is_lean and scope else ()
        shown, next_position = _page(request, query.position, services, open_only=query.open_only)
        count = None if is_lean else self._subscriber_counter()
        verdicts = self._verdicts(state, request, shown, scope)
        return RequestDescription(
            request_id,
            queries.request_status(request),
            0 if is_lean else request.at_ms,
            tuple(map(_describe_branch, shown, shown.values(), verdicts, repeat(count))),
            len(request.branches),
            () if is_lean else self._describe_waiters(state, request),
            state.revision,
            self._name,
            self._region,
            0 if is_lean else self._clock.wall_ms(),
            len(request.open_branches),
            0.0 if is_lean else self._expires_in_s(state, request),
            tuple(queries.missing_branches(state, request_id, required)) if required else (),
            next_position,
            "" if is_lean else self._replicator.cut_off or "",
        )

    def describe_wait(self, waiter: Waiter) -> BlockedWait:
        """Describes a parked wait, whose request may not be registered, and what blocks it."""
        state, condition = self._replicator.machine.state, waiter.condition
        request_id, region = condition.request_id, condition.scope.region
        request = state.requests.get(request_id) or Request(request_id, 0, 0, 0)
        first = self._describe_parked(state, request, waiter, self._clock.monotonic_s())
        held_by = first.held_by or (condition.held_by or BranchId(""),)
        holders, has_more = [], False
        for branch in filter(None, map(request.open_branches.get, held_by[:HOLDERS_EXPLAINED_MAX])):
            regions = (region,) if region in branch.regions else branch.open_regions()
            has_more |= len(regions) > HOLDERS_EXPLAINED_MAX
            template = replace(branch.template, regions=regions[:HOLDERS_EXPLAINED_MAX])
            part = replace(branch, template=template, open_mask=-1, closed_at_ms=None, ended_by=())
            holders.append(
                _describe_branch(0, part, Verdict.HOLDS, self._subscriptions.count_covering)
            )
        return BlockedWait(request_id, len(condition.waiters) or 1, first, tuple(holders), has_more)

    def _verdicts(
        self, state: State, request: Request, shown: dict[int, Branch], scope: Scope | None
    ) -> Iterable[Verdict | None]:
        """Returns for each branch whether it blocks a wait with this scope, or why not."""
        if scope is None:
            return repeat(None)
        branches, early = shown.values(), self._early
        held = set(oversights.overlooked(state, request, scope, branches))
        verdicts = queries.verdicts(state, request, scope, branches)
        for i, branch in enumerate(branches):
            if verdicts[i] is _HOLDS or branch in held:
                is_released = early is not None and early.covers(branch, scope.region)
                verdicts[i] = Verdict.RELEASED_EARLY if is_released else _HOLDS
        return verdicts

    def _subscriber_counter(self) -> _Count:
        """Returns a function that counts once for each place. Many branches have the same."""
        counts: dict[tuple[Service, Region, Tag], int] = {}

        def count(service: Service, region: Region, tag: Tag) -> int:
            if (place := (service, region, tag)) not in counts:
                counts[place] = self._subscriptions.count_covering(service, region, tag)
            return counts[place]

        return count

    def _expires_in_s(self, state: State, request: Request) -> float:
        if (now_s := self._clock.monotonic_s()) >= self._limits_until_s:
            self._limits = self._replicator.status().limits_in_force(self._own_limits)
            self._limits_until_s = now_s + LIMITS_FRESH_S
        limits = self._limits
        ttl_ms = limits.open_ttl_ms if request.open_branches else limits.settled_ttl_ms
        for branch in request.open_branches.values():
            if branch.is_listed:
                ttl_ms = max(ttl_ms, limits.overdue_ttl_ms)
                break
        return max(0, request.last_activity_ms + ttl_ms - state.time_ms) / 1000

    def _describe_waiters(self, state: State, request: Request) -> tuple[WaiterDescription, ...]:
        """Describes the waits parked on this node, then the leased waits of other nodes."""
        shown = [
            self._describe_parked(state, request, waiter, self._clock.monotonic_s())
            for waiter in islice(self._waits.of_request(request.request_id), WAITERS_DESCRIBED_MAX)
        ]
        if leases := state.leases_by_request.get(request.request_id):
            elsewhere = (lease for lease in leases.values() if lease.node != self._name)
            shown += [
                self._describe_lease(state, request, lease)
                for lease in islice(elsewhere, WAITERS_DESCRIBED_MAX - len(shown))
            ]
        return tuple(shown)

    def _describe_parked(
        self, state: State, request: Request, waiter: Waiter, now_s: float
    ) -> WaiterDescription:
        scope, required = waiter.query.scope, waiter.query.required_branches
        condition = waiter.condition
        held_by, more = _holders(state, request, scope)
        held_by = held_by or tuple(condition.overlooked[:HOLDERS_DESCRIBED_MAX])
        missing = tuple(queries.missing_branches(state, request.request_id, required))
        # The wait awaits a registration only until the request has used its names. A missing branch
        # may be the first to use them, and is then the real cause.
        is_held = held_by or more or condition.unconfirmed_since is not None
        awaits_registration = condition.awaits_registration and not (
            missing or (is_held and queries.is_known(request, scope))
        )
        return WaiterDescription(
            node=self._name,
            scope=scope,
            blocked_for_s=now_s - waiter.since_s,
            leased=condition.lease is not None,
            held_by=held_by,
            held_by_more=more,
            missing_branches=missing,
            awaits_registration=awaits_registration,
        )

    @staticmethod
    def _describe_lease(state: State, request: Request, lease: WaitLease) -> WaiterDescription:
        held_by, more = _holders(state, request, lease.scope)
        return WaiterDescription(
            node=lease.node,
            scope=lease.scope,
            blocked_for_s=None,
            leased=True,
            held_by=held_by,
            held_by_more=more,
            lease_ends_in_s=max(0, lease.expires_ms - state.time_ms) / 1000,
        )


def _page(
    request: Request, position: int, services: Collection[Service], *, open_only: bool
) -> tuple[dict[int, Branch], int | None]:
    """Returns the branches of one page by their position, and where the next page begins.

    Without `services`, the page has the branches of all services.
    """
    page: dict[int, Branch] = {}
    regions = 0
    for i in range(position, len(request.branches)):
        branch = request.branches[i]
        if (open_only and not branch.open_mask) or (services and branch.service not in services):
            continue
        if regions >= REGIONS_DESCRIBED_MAX:
            return page, i
        page[i] = branch
        regions += branch.slots
    return page, None


def _describe_branch(
    position: int, branch: Branch, verdict: Verdict | None, count: _Count | None
) -> BranchDescription:
    """Describes a branch. Without `count`, the description is lean."""
    template, open_mask = branch.template, branch.open_mask
    closed_at_ms = branch.closed_at_ms if count else None
    ended = endings.endings_of(branch) if count and branch.ended_by else None
    regions = []
    for slot, name in enumerate(template.regions or _NO_REGION):
        if open_mask >> slot & 1:
            subscribers = 0
            if count and template.is_listed:
                subscribers = count(branch.service, name, template.tag)
            regions.append(RegionDescription(name, _OPEN, None, subscribers))
        else:
            at_ms = closed_at_ms[slot] if closed_at_ms else None
            regions.append(
                RegionDescription(name, _CLOSED, at_ms, 0, ended[slot] if ended else None)
            )
    return BranchDescription(
        branch.branch_id,
        branch.service,
        template.tag,
        template.zone,
        branch.parent_branch_id,
        template.kind,
        tuple(regions),
        template.monitored,
        branch.locator,
        branch.at_ms if count else 0,
        _OPEN if open_mask else _CLOSED,
        verdict,
        position,
        template.writer,
        endings.closers_of(branch) if ended else (),
    )


def _holders(state: State, request: Request, scope: Scope) -> tuple[tuple[BranchId, ...], bool]:
    """Returns the first branches that block a wait, and whether there may be more."""
    if len(request.open_branches) > OPEN_BRANCHES_EXAMINED_MAX:
        return (), True
    holding = queries.open_in_scope(state, request, scope)
    found = [branch.branch_id for branch in islice(holding, HOLDERS_DESCRIBED_MAX + 1)]
    return tuple(found[:HOLDERS_DESCRIBED_MAX]), len(found) > HOLDERS_DESCRIBED_MAX
