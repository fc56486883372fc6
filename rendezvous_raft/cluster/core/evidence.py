"""Read-only queries about requests and branches that are not in the state (T1 to T7).

`queries.py` answers from the branches that the state holds. These functions say what it can prove
about the others. Without `State.past`, it proves nothing.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence

from rendezvous_raft.cluster.core import backlogs
from rendezvous_raft.cluster.core.commands import Scope
from rendezvous_raft.cluster.core.model import Branch, Request, State
from rendezvous_raft.cluster.core.past import (
    Expiry,
    IdRange,
    Past,
    horizon_key,
    prefix_of,
    split_branch_id,
    time_in,
)
from rendezvous_raft.cluster.core.shards import Sharding, retired_of
from rendezvous_raft.types import ALL_REGIONS, BranchId, Region, RequestId, Service

CLOCK_LEAD_MS_MAX = 1_000
"""How far beyond the time of its registration a branch can move the horizon."""
EVERYTHING = Scope()


class Doubt(enum.StrEnum):
    """Why the cluster cannot know whether the writes of a request are visible."""

    EVICTED = "evicted"
    """The request was dropped while a branch was open, and nothing can prove its write."""
    CATCHING_UP = "catching_up"
    """The same, but the doubt ends when the region has caught up. No request stores this value."""
    FORGOTTEN = "forgotten"
    """It may be one of the requests whose outcome the cluster has not kept."""
    BEFORE_CLUSTER = "before_cluster"
    """It wrote before the cluster was created, restored or upgraded."""
    SHARD_LOST = "shard_lost"
    """Its shard was given up without a hand-over."""


def doubt_about(
    state: State, request_id: RequestId, scope: Scope = EVERYTHING, *, has_written: bool = False
) -> Doubt | None:
    """Returns why the state may lack an open branch of a request in a scope (T3, T8).

    `has_written` means that the caller knows of a write of the request.
    """
    doubt, past = _doubt_everywhere(state, request_id), state.past
    if doubt or past is None or not past.backlogs:
        return doubt
    request = state.requests.get(request_id)
    if request is not None and not request.is_revived:
        return None
    has_written = has_written or request is not None or request_id in state.expired_requests
    places = list(backlogs.blocking(state, request_id, scope, has_written=has_written))
    if not places:
        return None
    can_end = all(backlogs.can_end(past, place) for place in places)
    return Doubt.CATCHING_UP if can_end else Doubt.EVICTED


def _doubt_everywhere(state: State, request_id: RequestId) -> Doubt | None:
    doubt = state.requests.doubt_of(request_id)
    if doubt is None:
        return doubt_about_absent(state, request_id)
    if state.sharding and _is_lost(state.sharding, request_id):
        return Doubt.SHARD_LOST
    return Doubt(doubt) if doubt else None


def doubt_about_absent(state: State, request_id: RequestId) -> Doubt | None:
    """Returns why a request that is not in the state is in doubt in every scope."""
    if state.sharding and _is_lost(state.sharding, request_id):
        return Doubt.SHARD_LOST
    past = state.past
    if past is None:
        return None
    if past.lost.pages and request_id in past.lost:
        return Doubt.EVICTED
    if past.unjudged.pages and request_id in past.unjudged:
        return Doubt.FORGOTTEN
    # A range says nothing here about chosen ids: it would contain every new one, too.
    time_ms = past.lost_range.last_ms and time_in(request_id)
    if time_ms and past.lost_range.covers(time_ms) and request_id not in state.expired_requests:
        return Doubt.FORGOTTEN
    return None


def _is_lost(sharding: Sharding, request_id: RequestId) -> bool:
    retired = retired_of(sharding, request_id)
    return retired is not None and retired.is_lost


def may_be_forgotten(past: Past, request_id: RequestId) -> bool:
    """Returns whether an absent request may have had a tombstone that has ended."""
    time_ms = past.forgotten.last_ms and time_in(request_id)
    return bool(time_ms) and past.forgotten.covers(time_ms)


def are_unheard_of(state: State, request_ids: Sequence[RequestId]) -> bool:
    """Returns True only if nothing that the state remembers concerns any of these absent requests.

    None of them is then expired, in doubt or revived. The ids must be of one kind.
    """
    past, sharding = state.past, state.sharding
    if sharding and sharding.retired and any(_is_lost(sharding, one) for one in request_ids):
        return False
    if past is not None:
        first_ms, last_ms = time_in(min(request_ids)), time_in(max(request_ids))
        dropped = [backlog.requests for backlog in past.backlogs.values()]
        if first_ms:
            ranges = past.forgotten, past.lost_range, *dropped
            is_in_range = any(one.meets(first_ms, last_ms) for one in ranges)
        else:
            is_in_range = any(one.has_chosen for one in dropped)
        if is_in_range or not all(
            ids.isdisjoint(request_ids) for ids in (past.lost, past.unjudged)
        ):
            return False
    return state.expired_requests.isdisjoint(request_ids)


def may_revive(state: State, request_id: RequestId) -> bool:
    """Returns whether a new branch revives an expired request. Numbered ones stay expired (T5)."""
    prefix, _, number = request_id.rpartition("_")
    return state.past is not None and not (number.isdigit() and prefix in state.numbers)


def begun_ms(state: State, request_id: RequestId) -> int:
    """Returns up to when a request may have written where this state could not see it (T6)."""
    retired = retired_of(state.sharding, request_id)
    return max(state.past.begun_ms if state.past else 0, retired.begun_ms if retired else 0)


def is_behind_horizon(
    state: State, request_id: RequestId, branch_id: BranchId, region: Region = ALL_REGIONS
) -> bool:
    """Returns whether a branch of the service that is not older was closed long ago (T4, T8.2)."""
    prefix, time_ms = split_branch_id(branch_id)
    horizons = state.past.horizons if state.past else {}
    horizon_ms = horizons.get(horizon_key(prefix, region), 0)
    if not (state.past and backlogs.is_catching_up(state.past, prefix, region)):
        horizon_ms = max(horizon_ms, horizons.get(prefix, 0))
    return time_ms <= horizon_ms and begun_ms(state, request_id) < time_ms


def was_closed(
    state: State, request_id: RequestId, branch_id: BranchId, region: Region = ALL_REGIONS
) -> bool:
    """Returns whether a branch has left the state closed, if its request is not in doubt (T4)."""
    past = state.past
    if past is None or branch_id in state.branches:
        return False
    return (
        branch_id in state.expired_branches
        or branch_id in past.withdrawn
        or is_behind_horizon(state, request_id, branch_id, region)
    )


def was_closed_somewhere(state: State, request_id: RequestId, branch_id: BranchId) -> bool:
    """Returns `was_closed` for any announced region. That is enough for a parent (T5)."""
    services = state.services_by_prefix.get(split_branch_id(branch_id)[0], ())
    regions = (region for service in services for region in state.announced[service])
    return was_closed(state, request_id, branch_id) or any(
        is_behind_horizon(state, request_id, branch_id, region) for region in regions
    )


def service_to_ask(state: State, branch_id: BranchId, scope: Scope) -> Service | None:
    """Returns the service whose monitors can find an unregistered branch for a wait (T7).

    The id names it, or else the wait does. None if that is ambiguous, or if it has no monitor.
    """
    named = state.services_by_prefix.get(split_branch_id(branch_id)[0])
    services = named or scope.services or state.announced
    if len(services) != 1:
        return None
    (service,) = services
    return service if service in state.announced else None


def was_found(state: State, branch_id: BranchId, scope: Scope) -> bool:
    """Returns whether monitors have found an unregistered branch where a wait needs it (T7)."""
    look_up = state.look_ups.get(branch_id)
    if look_up is None or look_up.service != service_to_ask(state, branch_id, scope):
        return False
    regions = (scope.region,) if scope.region else state.announced[look_up.service]
    return all(region in look_up.found for region in regions)


def settlement_of(past: Past, requests: list[Request], time_ms: int, lead_ms_max: int) -> Expiry:
    """Returns what will remain of dropped requests that are not lost, apart from backlogs."""
    closed = (branch for one in requests for branch in one.branches if not branch.open_mask)
    horizons = _horizons_of(past, closed)
    return Expiry(time_ms, range_of(requests, lead_ms_max), tuple(horizons.items()))


def regional_horizons(past: Past, requests: list[Request]) -> dict[str, int]:
    """Returns the horizons that the open branches of dropped requests move (T8.2)."""
    return _horizons_of(past, (branch for one in requests for branch in one.open_branches.values()))


def _horizons_of(past: Past, branches: Iterable[Branch]) -> dict[str, int]:
    horizons: dict[str, int] = {}
    for branch in branches:
        latest_id = max(branch.branch_ids)
        prefix, written_ms = split_branch_id(latest_id)
        written_ms = min(written_ms, branch.at_ms + CLOCK_LEAD_MS_MAX)
        for key in _closed_keys(branch, prefix) if branch.open_mask else (prefix,):
            if (
                written_ms > horizons.get(key, 0)
                and prefix == prefix_of(branch.service)
                and latest_id not in past.withdrawn
            ):
                horizons[key] = written_ms
    return horizons


def _closed_keys(branch: Branch, prefix: str) -> list[str]:
    """Returns the keys of the horizons of the regions in which an open branch was closed."""
    closed = (one for slot, one in enumerate(branch.regions) if not branch.open_mask >> slot & 1)
    return [horizon_key(prefix, region) for region in closed]


def range_of(requests: list[Request], lead_ms_max: int) -> IdRange:
    """Returns the range of the ids of requests, up to so long after their registration.

    Without that bound, one fast clock would extend the range over requests that are yet to come.
    """
    return IdRange.of(
        [
            min(time_in(request_id), one.at_ms + lead_ms_max)
            for one in requests
            for request_id in dict.fromkeys((min(one.request_ids), max(one.request_ids)))
        ]
    )
