"""Checks what must hold in every state, and between an earlier and a later state.

The tests, the simulator and nodes with `--paranoid` use it. Each check returns one sentence for
each violation, and an empty list if there is none. The checks go through the whole state.
"""

from __future__ import annotations

from collections import Counter
from itertools import starmap

from rendezvous_raft.cluster.core.model import (
    TEMPLATE_BYTES,
    Branch,
    State,
    bytes_of_branch,
    bytes_of_names,
    bytes_of_regions,
)
from rendezvous_raft.cluster.core.packing import bytes_saved
from rendezvous_raft.cluster.core.request import REQUEST_BYTES, Request
from rendezvous_raft.cluster.core.runs import RUN_MIN, Run
from rendezvous_raft.types import ALL_REGIONS, BranchId, Region, RequestId, Service


def check_basic(state: State) -> list[str]:
    """Returns the violations in a single state."""
    if broken := _check_tables(state):
        return broken  # the other checks could not read every request and branch
    checks = _check_requests, _check_indexes, _check_lists, _check_sharing, _check_lifetime
    return [sentence for check in checks for sentence in check(state)]


def _check_tables(state: State) -> list[str]:
    orders = (state.settled_order, state.open_order, state.overdue_order)
    broken = [
        f"{request_id} is not in exactly one order"
        for request_id in state.requests
        if sum(request_id in order for order in orders) != 1
    ]
    if broken:
        return broken
    requests = list(state.requests.values())
    sequences = [request.sequence for request in requests]
    if not len(requests) == len(state.requests) == state.request_count or sequences != sorted(
        sequences
    ):
        broken.append("the order of requests differs from the requests")
    index: dict[BranchId, Branch | RequestId] = {}
    for request_id, request in zip(state.requests, requests, strict=True):
        stored = state.requests.stored(request_id)
        held = (
            stored.branches if isinstance(stored, Request) else [request_id] * len(request.branches)
        )
        index.update(zip((branch.branch_id for branch in request.branches), held, strict=True))
        if isinstance(stored, Run) and request_id == stored.request_id:
            broken += _check_run(state, stored)
    if index != state.branch_index:
        broken.append("the index of branches differs from the requests")
    return broken


def _check_run(state: State, run: Run) -> list[str]:
    broken: list[str] = []
    if len(run.request_ids) < RUN_MIN or run.request_id in state.overdue_order:
        broken.append(f"the run of {run.request_id} is too short, or overdue")
    if any(state.requests.stored(request_id) is not run for request_id in run.request_ids):
        broken.append(f"the run of {run.request_id} keeps a request that has left it")
    if [*run.open_branches] != [*run.member(0).open_branches]:
        broken.append(f"the run of {run.request_id} differs from its first member")
    return broken


def _check_requests(state: State) -> list[str]:
    broken: list[str] = []
    for request_id, request in state.requests.items():
        if bool(request.open_branches) == (request_id in state.settled_order):
            broken.append(f"{request_id} is in the order of the other state")
        if request.last_activity_ms > state.time_ms:
            broken.append(f"{request_id} was active in the future")
        still_open = [b.branch_id for b in request.branches if b.open_mask]
        if still_open != list(request.open_branches):
            broken.append(f"{request_id}: open branches differ from the masks")
        for branch in request.branches:
            if branch.request_id != request_id:
                broken.append(f"{branch.branch_id} is in the wrong request")
            if branch.open_mask >> branch.slots:
                broken.append(f"{branch.branch_id} is open in a region that it does not have")
            if list(branch.regions) != sorted(dict.fromkeys(branch.regions)):
                broken.append(f"{branch.branch_id}: regions are not a sorted set")
    return broken


def _check_indexes(state: State) -> list[str]:
    broken: list[str] = []
    queues: dict[Service, list[tuple[BranchId, int]]] = {}
    counts: dict[Region, int] = {}
    open_branches = [b for b in state.branches.values() if b.open_mask]
    # A snapshot loads them request by request.
    for branch in sorted(open_branches, key=lambda branch: branch.sequence):
        for region in branch.open_regions() or (ALL_REGIONS,):
            counts[region] = counts.get(region, 0) + 1
        if branch.is_listed:
            queues.setdefault(branch.service, []).append((branch.branch_id, branch.open_mask))
    if queues != {
        service: [(branch.branch_id, branch.open_mask) for branch in queue.after(0)]
        for service, queue in state.queues.items()
    }:
        broken.append("the queues differ from the open branches")
    if counts != state.open_by_region:
        broken.append("the counts per region differ from the open branches")
    if state.branches_open != len(open_branches):
        broken.append("the count of open branches is wrong")
    by_request = [lease_id for leases in state.leases_by_request.values() for lease_id in leases]
    hiding = [lease_id for leases in state.leases_hiding.values() for lease_id in leases]
    able_to_hide = [lease_id for lease_id, lease in state.leases.items() if lease.hides is not None]
    if sorted(by_request) != sorted(state.leases) or sorted(hiding) != sorted(able_to_hide):
        broken.append("the indexes of leases differ")
    by_group = {
        subscriber_id: key for key, group in state.groups.items() for subscriber_id in group
    }
    members = state.group_members.values()
    if sorted(by_group.items()) != sorted((m.subscriber_id, m.key) for m in members):
        broken.append("the indexes of group members differ")
    if not all(state.groups.values()):
        broken.append("a group without members is kept")
    regions = Counter(region for regions in state.announced.values() for region in regions)
    if (regions, regions.total()) != (state.announced_regions, state.announced_count):
        broken.append("the counts of announced names are wrong")
    covered = [(one, region) for one, keys in state.coverages.items() for region, _ in keys]
    if len(covered) != state.coverage_count or not all(starmap(state.is_announced, covered)):
        broken.append("the coverages differ from their count, or from the announced names")
    return broken


def _check_lists(state: State) -> list[str]:
    for block in state.request_order.blocks():
        present = settled = 0
        services: dict[Service, int] = {}
        for request in map(state.requests.__getitem__, block.ids):
            bit = 1 << request.sequence - block.first
            present |= bit
            settled |= bit if request.request_id in state.settled_order else 0
            for branch in request.branches:
                services[branch.service] = services.get(branch.service, 0) | bit
        if (present, settled, services) != (block.present, block.settled, block.services):
            return ["the index for lists differs from the requests"]
    return []


def _check_sharing(state: State) -> list[str]:
    broken: list[str] = []
    branches = list(state.branches.values())
    templates = Counter(branch.template for branch in branches)
    if templates != {template: template.branches for template in state.templates.values()}:
        broken.append("the templates differ from the branches")
    region_sets = Counter(template.region_set for template in templates)
    if region_sets != {shared: shared.templates for shared in state.region_sets.values()}:
        broken.append("the combinations of regions differ from the branches")
    size = REQUEST_BYTES * len(state.requests) + sum(map(bytes_of_branch, branches))
    size += TEMPLATE_BYTES * len(templates) + sum(map(bytes_of_regions, state.region_sets))
    saved = sum(bytes_saved(one) for one in state.requests.values() if not one.open_branches)
    saved -= sum(bytes_of_names(one.service, one.tag, one.zone) for one in templates)
    if (size, saved) != (state.bytes_of_requests, state.bytes_saved):
        broken.append("the estimated memory differs from the requests")
    return broken


def _check_lifetime(state: State) -> list[str]:
    broken: list[str] = []
    for order in (state.settled_order, state.open_order):
        stamps = [state.requests[request_id].last_activity_ms for request_id in order]
        if stamps != sorted(stamps):
            broken.append("an order is not by activity")
    broken += [
        f"{key} is both alive and expired"
        for key in state.requests
        if key in state.expired_requests and not state.requests[key].is_revived
    ]
    broken += [
        f"{key} is both alive and expired"
        for key in state.branches
        if key in state.expired_branches
    ]
    return broken


class History:
    """The parts of an earlier state that `check_delta` needs."""

    def __init__(self, state: State) -> None:
        self.revision = state.revision
        self.time_ms = state.time_ms
        self.version = state.version
        self.places = {branch_id: _open_places(b) for branch_id, b in state.branches.items()}
        self.numbers = dict(state.numbers)


def check_delta(before: History, state: State) -> list[str]:
    """Returns the violations between an earlier and a later state of the same state machine."""
    broken: list[str] = []
    if state.revision < before.revision:
        broken.append("the revision went back")
    if state.time_ms < before.time_ms:
        broken.append("cluster time went back")
    if state.version < before.version:
        broken.append("the version went back")
    if any(state.numbers.get(prefix, 0) < number for prefix, number in before.numbers.items()):
        broken.append("a counter of request ids went back")
    for branch_id, places in before.places.items():
        branch = state.branches.get(branch_id)
        if branch is not None and any(one not in places for one in _open_places(branch)):
            broken.append(f"{branch_id} was opened again")
    return broken


def _open_places(branch: Branch) -> tuple[Region, ...]:
    regions = enumerate(branch.regions or (ALL_REGIONS,))
    return tuple(region for slot, region in regions if branch.open_mask >> slot & 1)
