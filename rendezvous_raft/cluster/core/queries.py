"""Read-only queries: which branches block a wait, and what checks, lists and subscribers need.

Some functions return objects of the state itself. Callers must read them before their next `await`,
and never keep or change them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, filterfalse, groupby, islice
from typing import TypeAlias

from rendezvous_raft.cluster.core.commands import Close, Scope, runs_of
from rendezvous_raft.cluster.core.events import ExpiredBranch
from rendezvous_raft.cluster.core.evidence import was_closed
from rendezvous_raft.cluster.core.model import BLOCK_LEN, HiddenBranches, State, WaitLease
from rendezvous_raft.cluster.core.request import Branch, Request, Template, UsedNames
from rendezvous_raft.cluster.core.runs import (
    RUN_MIN,
    Run,
    RunBranch,
    end_of_stretch,
    place_in,
    places_in,
)
from rendezvous_raft.types import (
    ALL_REGIONS,
    BranchId,
    BranchKind,
    Region,
    RequestId,
    Service,
    Status,
    Tag,
    Verdict,
    Zone,
)

ANY_SERVICE = Service("")
LISTED_BRANCHES_MAX = 10_000
"""Branches that one page of requests looks at: 1 to 2 ms. Each request counts as one more."""
LISTED_BLOCKS_MAX = 10_000
"""Blocks of the index that one page of requests looks at: five million requests, in 10 to 20 ms."""
BRANCHES_READ = 100
"""How many branches a query reads at once to learn which names a request uses."""

_Hidden: TypeAlias = Callable[[Branch], Verdict | None]


def open_in_scope(
    state: State,
    request: Request,
    scope: Scope,
    *,
    mutual_waits: bool = True,
    since: int = 0,
    examined_max: int | None = None,
) -> Iterator[Branch]:
    """Yields the branches that block a wait with this scope, in registration order (S1 to S5).

    `mutual_waits=False` ignores rule S5, as checks do (semantics 5.5). With `since`, the rule
    ignores leases that were last renewed before this revision. With `examined_max`, only the oldest
    open branches are examined.
    """
    is_long = len(request.open_branches) > BRANCHES_READ
    if request.open_branches and (not is_long or may_block(request, scope)):
        holds = _holding(state, request, scope, mutual_waits=mutual_waits, since=since)
        yield from filter(holds, islice(request.open_branches.values(), examined_max))


def is_held_by(state: State, request: Request, scope: Scope, branch_id: BranchId) -> bool:
    """Returns whether one branch blocks a wait with this scope. Looks at no other branch."""
    branch = request.open_branches.get(branch_id)
    return branch is not None and _holding(state, request, scope)(branch)


def _holding(
    state: State, request: Request, scope: Scope, *, mutual_waits: bool = True, since: int = 0
) -> Callable[[Branch], bool]:
    """Returns a function that tells whether an open branch blocks a wait with this scope."""
    services = scope.services and scope_services(request, scope)
    may_hide = mutual_waits and gives_way(scope)
    hidden = _hidden_by_waits(state, request, scope, since) if may_hide else None

    def holds(branch: Branch) -> bool:
        return (
            (not services or branch.service in services)
            and (not scope.tag or branch.template.tag == scope.tag)
            and branch.is_open_in(scope.region)
            and (scope.zone is None or branch.template.zone != scope.zone)
            and (hidden is None or hidden(branch) is None)
        )

    return holds


def is_blocked(state: State, request: Request, scope: Scope) -> bool:
    """Returns whether any branch blocks a wait with this scope."""
    return next(open_in_scope(state, request, scope), None) is not None


def verdicts(
    state: State, request: Request, scope: Scope, branches: Iterable[Branch]
) -> list[Verdict]:
    """Returns for each of these branches whether it blocks a wait with this scope, or why not.

    If several rules exclude a branch, the verdict names the first of them, from S1 to S5. A
    property test checks that the verdict is HOLDS exactly for the branches that `open_in_scope`
    returns.
    """
    services = scope_services(request, scope)
    hidden = _hidden_by_waits(state, request, scope)
    return [_verdict(branch, scope, services, hidden) for branch in branches]


def _verdict(
    branch: Branch, scope: Scope, services: dict[Service, None], hidden: _Hidden | None
) -> Verdict:
    if not branch.open_mask:
        return Verdict.CLOSED
    if services and branch.service not in services:
        return Verdict.OTHER_SERVICE
    if scope.tag and branch.tag != scope.tag:
        return Verdict.OTHER_TAG
    if not branch.is_open_in(scope.region):
        return Verdict.OTHER_REGION
    if scope.zone is not None and branch.zone == scope.zone:
        return Verdict.OWN_ZONE
    return (hidden and hidden(branch)) or Verdict.HOLDS


def scope_services(request: Request, scope: Scope) -> dict[Service, None]:
    """Returns the services that a scope selects (S1). Empty selects all of them."""
    services = dict.fromkeys(scope.services)
    if services and scope.wait_dependencies:
        if request.is_revived:  # any service may depend on them through an expired branch
            return {}
        services.update(dict.fromkeys(dependencies(request, scope.services)))
    return services


def dependencies(request: Request, services: Iterable[Service]) -> tuple[Service, ...]:
    """Returns all transitive dependants of these services (deps(S) in semantics 3.3).

    Each service appears once, in the order of discovery.
    """
    found: dict[Service, None] = {}
    pending = list(services)
    for parent in pending:  # which grows meanwhile
        for child in request.dependants.get(parent, ()):
            if child not in found:
                found[child] = None
                pending.append(child)
    return tuple(found)


def _hidden_by_waits(
    state: State, request: Request, scope: Scope, since: int = 0
) -> _Hidden | None:
    """Returns a function that tells whether, and why, a branch must not block this wait (S5).

    Its zone or service is itself blocked in a wait on this request, possibly because of the
    branches of this waiter. Returns None if the rule does not apply to this scope.
    """
    zone, waiter = scope.zone, scope.waiter_service
    if not gives_way(scope):
        return None
    known: dict[HiddenBranches, bool] = {}

    def is_waiting(branches: HiddenBranches) -> bool:
        if branches not in known:
            known[branches] = any(
                lease.renewed >= since
                and (not lease.scope.services or waiter in scope_services(request, lease.scope))
                and _still_blocked(state, request, lease)
                for lease in state.leases_hiding.get((request.request_id, branches), {}).values()
            )
        return known[branches]

    def hidden(branch: Branch) -> Verdict | None:
        own = branch.template.zone
        if zone is not None and own > zone and is_waiting((ANY_SERVICE, own)):
            return Verdict.ZONE_WAITS
        if waiter and is_waiting((branch.service, None)):
            return Verdict.SERVICE_WAITS
        return None

    return hidden


def _still_blocked(state: State, request: Request, lease: WaitLease) -> bool:
    """Returns whether the wait of a lease is still blocked (R7).

    A lease may outlive its wait for a moment, and must have no effect then. This ignores rule S5.
    Otherwise the answers for two waits that block each other would depend on each other.
    """
    blocking = open_in_scope(state, request, lease.scope, mutual_waits=False)
    return next(blocking, None) is not None


def gives_way(scope: Scope) -> bool:
    """Returns whether rule S5 can hide branches from a wait with this scope (S5.2)."""
    return not scope.services and (scope.zone is not None or bool(scope.waiter_service))


def may_release(blocked: Scope, waiting: Scope) -> bool:
    """Returns whether a blocked wait may hide branches from one that gives way (S5)."""
    if blocked.services:
        is_named = waiting.waiter_service in blocked.services or blocked.wait_dependencies
        return bool(waiting.waiter_service and blocked.waiter_service) and is_named
    return None not in (blocked.zone, waiting.zone) and (blocked.zone or "") > (waiting.zone or "")


def uses_mutual_waits(scope: Scope) -> bool:
    """Returns whether rule S5 can apply to a wait, so that other nodes must know of it (R7)."""
    return (not scope.services and scope.zone is not None) or bool(scope.waiter_service)


def is_known(request: Request, scope: Scope) -> bool:
    """Returns whether the request has ever used all services, the region and the tag (R4)."""
    if len(request.branches) <= BRANCHES_READ:
        return _is_known_among(request.branches, scope)

    def includes(used: UsedNames) -> bool:
        return (
            all(service in used.services for service in scope.services)
            and (not scope.region or scope.region in used.regions)
            and _uses_tag(used, scope)
        )

    return _is_used(request, includes)


def _is_known_among(branches: list[Branch], scope: Scope) -> bool:
    """Answers `is_known` for a short request, at a cost that does not depend on its regions."""
    services, region = scope.services, scope.region
    unseen = dict.fromkeys(services) if services else None
    has_region, has_tag = not region, not scope.tag
    for branch in branches:
        if unseen:
            unseen.pop(branch.service, None)
        has_region = has_region or branch.slot_of(region) is not None
        if not has_tag and branch.template.tag == scope.tag:
            has_tag = not services or branch.service in services or ANY_SERVICE in services
        if has_region and has_tag and not unseen:
            break
    return has_region and has_tag and not unseen


def may_block(request: Request, scope: Scope) -> bool:
    """Returns False if no branch can be in the scope, because none ever used a name of it.

    This saves checking each branch, for each of many waits.
    """
    if request.is_revived and scope.wait_dependencies:
        return True

    def includes(used: UsedNames) -> bool:
        return (
            (not scope.services or any(service in used.services for service in scope.services))
            and (not scope.region or scope.region in used.regions or ALL_REGIONS in used.regions)
            and (scope.wait_dependencies or _uses_tag(used, scope))
        )

    return _is_used(request, includes)


def templates_of(request: Request) -> dict[Template, None]:
    """Returns the templates of a request. Reads each branch of a long request only once."""
    if len(request.branches) > BRANCHES_READ:
        _is_used(request, lambda _: False)
    if request.used is not None:
        return request.used.templates
    return {branch.template: None for branch in request.branches}


def _uses_tag(used: UsedNames, scope: Scope) -> bool:
    services = scope.services or (ANY_SERVICE,)
    return not scope.tag or any((service, scope.tag) in used.tags for service in services)


def _is_used(request: Request, includes: Callable[[UsedNames], bool]) -> bool:
    """Returns whether the names of a request include some. Reads each branch at most once."""
    used = request.used or UsedNames()
    if len(request.branches) > BRANCHES_READ:
        request.used = used
    while not includes(used):
        branches = request.branches[used.branches_read : used.branches_read + BRANCHES_READ]
        if not branches:
            return False
        for branch in branches:
            used.services[branch.service] = used.templates[branch.template] = None
            used.regions.update(dict.fromkeys(branch.template.regions))
            if branch.template.kind is BranchKind.GLOBAL:
                used.regions[ALL_REGIONS] = None
            used.tags[branch.service, branch.template.tag] = None
            used.tags[ANY_SERVICE, branch.template.tag] = None
        used.branches_read += len(branches)
    return True


def status(state: State, request: Request, scope: Scope) -> Status:
    """Returns OPEN, CLOSED, or UNKNOWN if the request never used a part of the scope (C1)."""
    if next(open_in_scope(state, request, scope, mutual_waits=False), None) is not None:
        return Status.OPEN
    return Status.CLOSED if is_known(request, scope) else Status.UNKNOWN


@dataclass(frozen=True, slots=True)
class Recognition:
    """Which parts of a scope the request has ever used. Parts that it does not name are True."""

    place: bool
    """Each service in the region, or the region if the scope names no service. A global branch
    counts for every region."""
    tag: bool
    waiter_service: bool


def recognise(request: Request, scope: Scope) -> Recognition:
    """Returns which parts of a scope the request has ever used.

    Unlike `is_known`, this judges each part separately, and each service together with the region.
    """
    region = scope.region
    places = dict.fromkeys(scope.services or ((ANY_SERVICE,) if region else ()))
    tag, waiter_service = not scope.tag, not scope.waiter_service
    for branch in request.branches:
        is_global = branch.template.kind is BranchKind.GLOBAL
        if not region or is_global or branch.slot_of(region) is not None:
            places.pop(branch.service, None)
            places.pop(ANY_SERVICE, None)
        if branch.template.tag == scope.tag:
            tag = tag or not scope.services or branch.service in scope.services
        if branch.service == scope.waiter_service:
            waiter_service = True
    return Recognition(not places, tag, waiter_service)


def regional_status(state: State, request: Request, scope: Scope) -> Status:
    """Returns the status of a scope as clients of the original `main` expect it.

    If the scope names a service and a region, open global branches do not count here. They do block
    a wait with the same scope.
    """
    regional_only = bool(scope.services and scope.region)
    for branch in open_in_scope(state, request, scope, mutual_waits=False):
        if not (regional_only and branch.kind is BranchKind.GLOBAL):
            return Status.OPEN
    return Status.CLOSED if recognise(request, scope).place else Status.UNKNOWN


def status_by_tag(request: Request, scope: Scope) -> dict[Tag, Status]:
    """Returns the status of each tag of the selected services in the region (C1).

    The zone of the scope does not matter.
    """
    services = scope_services(request, scope)
    statuses: dict[Tag, Status] = {}
    for branch in request.branches:
        tag = branch.template.tag
        if tag and (not services or branch.service in services):
            if branch.is_open_in(scope.region):
                statuses[tag] = Status.OPEN
            else:
                statuses.setdefault(tag, Status.CLOSED)
    return statuses


def status_by_region(request: Request, services: dict[Service, None]) -> dict[Region, Status]:
    """Returns the status of each region that these services used; empty means all services (C2).

    An open global branch makes every region open.
    """
    open_everywhere = False
    # Most branches have the same regions. So look at each region once, and not once per branch.
    masks: dict[tuple[Region, ...], int] = {}
    for branch in request.branches:
        if services and branch.service not in services:
            continue
        if branch.template.kind is BranchKind.GLOBAL:
            open_everywhere = open_everywhere or bool(branch.open_mask)
        else:
            regions = branch.template.regions
            masks[regions] = masks.get(regions, 0) | branch.open_mask
    statuses: dict[Region, Status] = {}
    for regions, mask in masks.items():
        for slot, region in enumerate(regions):
            if mask >> slot & 1:
                statuses[region] = Status.OPEN
            else:
                statuses.setdefault(region, Status.CLOSED)
    return dict.fromkeys(statuses, Status.OPEN) if open_everywhere else statuses


def uses_service(request: Request, service: Service) -> bool:
    """Returns whether the request has ever used the service."""
    return any(branch.service == service for branch in request.branches)


def open_services(request: Request, zone: Zone | None) -> dict[Service, None]:
    """Returns the services with an open branch outside `zone`."""
    return dict.fromkeys(
        branch.service
        for branch in request.open_branches.values()
        if zone is None or branch.template.zone != zone
    )


def fetch_dependencies(
    request: Request, service: Service, zone: Zone | None
) -> tuple[tuple[Service, ...], tuple[Service, ...]]:
    """Returns the direct and the indirect dependants of a service that have open branches (D1).

    For an empty service, returns all services with an open branch as direct.
    """
    still_open = open_services(request, zone)
    if not service:
        return tuple(still_open), ()
    direct = request.dependants.get(service, {})
    wanted = [s for s in dependencies(request, (service,)) if s in still_open and s != service]
    return (
        tuple(s for s in wanted if s in direct),
        tuple(s for s in wanted if s not in direct),
    )


def branches_for_subscriber(
    state: State,
    service: Service,
    region: Region,
    since: int = 0,
    *,
    after: int = 0,
    examined_max: int | None = None,
    newest_first: bool = False,
) -> tuple[list[Branch], int | None]:
    """Returns monitored branches that are open in a region or globally, oldest first (U1).

    Args:
        state: the replicated state.
        service: the service of the branches.
        region: the region of the subscriber.
        since: the revision from which on branches were registered.
        after: the position to continue from. 0: the beginning.
        examined_max: how many open branches of the service to look at. None: all.
        newest_first: reverses the order.

    Returns:
        The branches, and the position to continue from, or None at the end.
    """
    queue = state.queues.get(service)
    if not queue:
        return [], None
    examined = list(islice((queue.before if newest_first else queue.after)(after), examined_max))
    found = [b for b in examined if b.revision >= since and b.is_open_in(region)]
    return found, examined[-1].sequence if len(examined) == examined_max else None


@dataclass(frozen=True, slots=True)
class RequestFilter:
    """Which requests a list has, and in which order."""

    status: Status | None = None
    """None: open and settled ones."""
    service: Service = ANY_SERVICE
    newest_first: bool = False


def list_requests(
    state: State, wanted: RequestFilter, *, position: int, page_size: int
) -> tuple[list[Request], int | None]:
    """Returns a page of requests by their registration, and the position of the next page (Q1).

    A position is the sequence number at which the previous page ended, or 0 for the first page.
    The page reads only requests that match. It ends early after `LISTED_BRANCHES_MAX` branches. So
    it can have fewer requests than `page_size`, or none, although more follow.
    """
    room, newest_first = max(1, page_size), wanted.newest_first
    page: list[Request] = []
    examined = 0
    for count, block in enumerate(state.request_order.blocks(position, newest_first=newest_first)):
        if count == LISTED_BLOCKS_MAX:
            return page, block.first + BLOCK_LEN if newest_first else block.first - 1
        if mask := block.matching(wanted.status, wanted.service):
            for request_id in block.read(mask, position, newest_first=newest_first):
                if len(page) == room or examined >= LISTED_BRANCHES_MAX:
                    return page, page[-1].sequence
                page.append(state.requests[request_id])
                examined += 1 + len(page[-1].branches)
    return page, None


def is_service_known(state: State, service: Service) -> bool:
    """Returns False if no monitor has announced a service, and certainly no request uses it."""
    return service in state.announced or any(
        count == LISTED_BLOCKS_MAX or service in block.services
        for count, block in enumerate(state.request_order.blocks(newest_first=True))
    )


def known_services(state: State) -> dict[Service, None]:
    """Returns the announced services and those of requests, as far as they are cheap to find."""
    blocks = islice(state.request_order.blocks(newest_first=True), LISTED_BLOCKS_MAX)
    used = chain.from_iterable(block.services for block in blocks)
    return dict.fromkeys(islice(chain(state.announced, used), LISTED_BRANCHES_MAX))


def request_status(request: Request) -> Status:
    """Returns OPEN, or CLOSED if the request is settled."""
    return Status.OPEN if request.open_branches else Status.CLOSED


def branch_status(branch: Branch, slot: int) -> Status:
    """Returns the status of one region, or of the whole branch if it is global or regionless."""
    return Status.OPEN if branch.open_mask >> slot & 1 else Status.CLOSED


def missing_branches(
    state: State, request_id: RequestId, branch_ids: Iterable[BranchId]
) -> list[BranchId]:
    """Returns the required branches that this request neither has nor has closed (R1, T4)."""
    missing = []
    for branch_id in branch_ids:
        branch = state.branches.get(branch_id)
        is_own = branch is not None and branch.request_id == request_id
        if not (is_own or was_closed(state, request_id, branch_id)):
            missing.append(branch_id)
    return missing


def samples(state: State, closes: Sequence[Close]) -> Iterator[tuple[Close, Branch | None]]:
    """Yields closes with their branches, but only one for the members of a run.

    Their branches have the same names and writer, so the same callers may close them. The right to
    withdraw a branch can depend on its id.
    """
    index, branches = state.branch_index, state.branches
    for run in runs_of(closes):
        end = 0
        while (start := end) < len(run):
            close = run[start]
            is_shared = type(index.get(close.branch_id)) is RunBranch and not run.all_regions
            end = end_of_stretch(index.get, run.branch_ids, start) if is_shared else start + 1
            yield close, branches.get(close.branch_id)


def inactive_requests(
    state: State,
    order: Iterable[RequestId],
    before_ms: int,
    keep: dict[RequestId, None],
    room: int,
    branches_room: int,
) -> list[Request]:
    """Returns up to `room` requests that have not changed since `before_ms`, oldest first (L2).

    Ends with the one that brings the number of their branches to `branches_room`. Leaves out those
    in `keep`, which have parked waits. Enough settled members of a run come as one run.
    """
    expired: list[Request] = []
    for stored, neighbours in groupby(order, state.requests.stored):
        if room <= 0 or branches_room <= 0:
            break
        if isinstance(stored, Run):
            if stored.last_activity_ms > before_ms:
                break
            most = min(room, -(-branches_room // len(stored.branches)))
            found = _members(
                stored, tuple(islice(filterfalse(keep.__contains__, neighbours), most))
            )
        else:
            request = state.requests[request_id := next(neighbours)]
            if request.last_activity_ms > before_ms:
                break
            found = [] if request_id in keep else [request]
        for request in found:
            room -= len(request.request_ids)
            branches_room -= len(request.request_ids) * len(request.branches)
        expired += found
    return expired


def _members(run: Run, request_ids: tuple[RequestId, ...]) -> list[Request]:
    """Returns some members of a run, as one run if that can expire as a whole."""
    if run.open_branches or len(request_ids) < RUN_MIN:
        return [run.member(place_in(run.request_ids, one)) for one in request_ids]
    return [run.part(places_in(run.request_ids, request_ids))]


def open_requests(state: State) -> Iterator[RequestId]:
    """Yields the requests with open branches, least recently changed first."""
    return chain(state.overdue_order, state.open_order)


def remembers_from(state: State, before_ms: int) -> bool:
    """Returns whether the state remembers an id or a keyed answer from `before_ms` or earlier."""
    memories = (state.expired_requests, state.expired_branches, state.keyed_answers)
    return any(memory.has_from(before_ms) for memory in memories)


def lost_branches(request: Request) -> tuple[ExpiredBranch, ...]:
    """Returns the monitored open branches of an expiring request, for its subscribers."""
    return tuple(
        ExpiredBranch(
            branch.branch_id,
            branch.service,
            branch.tag,
            branch.open_regions(),
            branch.kind is BranchKind.GLOBAL,
            branch.sequence,
        )
        for branch in request.open_branches.values()
        if branch.monitored and branch.kind is not BranchKind.REGIONLESS
    )
