"""Validates the branches of a registration, and numbers those that come without an id.

These functions read the state and change nothing. `machine.py` decides what happens.

The state machine numbers ids for the clients of the original systems (semantics 5.4). The number of
a request comes from a counter per prefix, which is part of the state and never goes back. The
number of a branch is the number of branches that its request already has. Numbers whose id is taken
are skipped.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Any

from rendezvous_raft.cluster.core.batches import Stretch
from rendezvous_raft.cluster.core.commands import NewBranch
from rendezvous_raft.cluster.core.evidence import are_unheard_of, was_closed_somewhere
from rendezvous_raft.cluster.core.model import State
from rendezvous_raft.cluster.core.past import are_of_one_kind
from rendezvous_raft.cluster.core.results import Reason, Rejected
from rendezvous_raft.cluster.core.runs import RUN_BRANCHES_MAX, end_of_stretch
from rendezvous_raft.cluster.core.shards import owns
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.types import BranchId, RequestId

_id_of = attrgetter("branch_id")


def fresh_branches(
    state: State, request_id: RequestId, ids: Sequence[BranchId], shapes: Sequence[NewBranch]
) -> dict[BranchId, NewBranch] | Rejected:
    """Returns the branches that are not registered yet, or why none can be registered (W3).

    Each id has the content of the shape at its position, so that branches can share a shape.
    """
    fresh: dict[BranchId, NewBranch] = {}
    index, expired = state.branch_index, state.expired_branches
    for position, branch_id in enumerate(ids):
        new = shapes[position]
        if branch_id in index:
            existing = state.branches[branch_id]
            if existing.request_id != request_id or not existing.has_content_of(new):
                return Rejected(Reason.BRANCH_CONFLICT, branch_id)
            continue
        if expired.pages and branch_id in expired:
            return Rejected(Reason.BRANCH_EXPIRED, branch_id)
        if branch_id in fresh:
            if fresh[branch_id] != new:
                return Rejected(Reason.BRANCH_CONFLICT, branch_id)
            continue
        parent_id = new.parent_branch_id
        if parent_id and parent_id not in fresh:
            parent = state.branches.get(parent_id)
            if parent is None and not was_closed_somewhere(state, request_id, parent_id):
                is_expired = parent_id in expired
                reason = Reason.BRANCH_EXPIRED if is_expired else Reason.PARENT_UNKNOWN
                return Rejected(reason, parent_id)
            if parent is not None and parent.request_id != request_id:
                return Rejected(Reason.PARENT_OF_OTHER_REQUEST, parent_id)
        fresh[branch_id] = new
    return fresh


def limit_exceeded(
    state: State, limits: StateLimits, held: int | None, fresh: dict[BranchId, NewBranch]
) -> str:
    """Returns the name of the limit that these new branches would exceed, or `""`.

    `held` is the number of branches that their request has, or None for a new request.
    """
    if held is None and state.request_count >= limits.requests_open_max:
        return "requests_open_max"
    if (held or 0) + len(fresh) > limits.branches_per_request_max:
        return "branches_per_request_max"
    for new in fresh.values():
        if len(new.regions) > limits.regions_per_branch_max:
            return "regions_per_branch_max"
    return ""


def are_judged_alike(state: State, limits: StateLimits, stretch: Stretch) -> bool:
    """Returns True only if registrations can form a run, and the first one's verdict holds for all.

    Their requests must all be absent, or members of the same run. A rule can then treat two
    registrations differently only because of their ids, so the state may know none of the new ids.
    """
    request_ids, branch_ids, sharding = stretch.request_ids, stretch.branch_ids, state.sharding
    requests = state.requests
    is_new = request_ids[0] not in requests
    if is_new:
        are_held_alike = requests.lacks_all(request_ids)
    else:
        are_held_alike = end_of_stretch(requests.stored, request_ids, 0) == len(request_ids)
    if (
        not are_held_alike
        or requests.count_branches(request_ids[0]) + len(stretch.shapes) > RUN_BRANCHES_MAX
        or any(shape.parent_branch_id for shape in stretch.shapes)
        or len(set(request_ids)) < len(request_ids)
        or len(set(branch_ids)) < len(branch_ids)
        or not state.branch_index.keys().isdisjoint(branch_ids)
        or not state.look_ups.keys().isdisjoint(branch_ids)
        or not all(are_of_one_kind(ids, of_branches=True) for ids in stretch.columns())
        or (sharding is not None and not all(owns(sharding, one) for one in request_ids))
    ):
        return False
    if is_new and not (
        state.request_count + len(request_ids) <= limits.requests_open_max
        and are_of_one_kind(request_ids, of_branches=False)
        and are_unheard_of(state, request_ids)
    ):
        return False
    return state.expired_branches.isdisjoint(branch_ids)


def next_request_id(state: State, prefix: str) -> tuple[RequestId, int]:
    """Returns a request id that was never used, and the new value of the counter."""
    number = state.numbers.get(prefix, 0)
    while True:
        request_id = RequestId(f"{prefix}_{number}")
        number += 1
        if request_id not in state.requests and request_id not in state.expired_requests:
            return request_id, number


def name_branches(
    state: State, request_id: RequestId, prefix: str, branches: tuple[NewBranch, ...]
) -> tuple[BranchId, ...]:
    """Returns the full id of each branch: its own part, a colon, and the request id.

    An empty own part becomes the next free number.
    """
    request = state.requests.get(request_id)
    number = 0 if request is None else len(request.branches)
    is_revived = request is not None and request.is_revived
    head, tail, index = f"{prefix}_", f":{request_id}", state.branch_index
    # A fast path for the usual case: all branches get the next numbers.
    named: list[Any] = [f"{head}{one}{tail}" for one in range(number, number + len(branches))]
    if not (is_revived or any(map(_id_of, branches))) and index.keys().isdisjoint(named):
        return tuple(named)
    chosen = {new.branch_id + tail: None for new in branches if new.branch_id}
    named.clear()
    for new in branches:
        if new.branch_id:
            named.append(new.branch_id + tail)
            continue
        while True:
            branch_id = f"{head}{number}{tail}"
            number += 1
            is_expired = is_revived and branch_id in state.expired_branches
            if not (branch_id in index or branch_id in chosen or is_expired):
                break
        named.append(branch_id)
    return tuple(named)
