"""Determines which member of a subscription group owns a branch (semantics U5).

This is rendezvous hashing (Thaler and Ravishankar, "Using name-based mappings to increase hit
rates", 1998). The owner is the member with the highest hash of member id and branch id. A member
that joins takes branches evenly from all others. The branches of a member that leaves are spread
over the rest. No other branch changes its owner. Nodes with the same state agree without any
messages.

The hash function is part of the replicated format. If two versions used different functions, some
branches would have no owner. A test pins its results.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from rendezvous_raft.cluster.core.model import GroupKey, GroupMember, State
from rendezvous_raft.types import BranchId, SubscriberId, Tag

_WEIGHT_BYTES = 8


def members_of(state: State, key: GroupKey) -> Iterable[GroupMember]:
    """Returns the members of a group in the order in which they joined."""
    return state.groups.get(key, {}).values()


def owner_of(members: Iterable[GroupMember], branch_id: BranchId, tag: Tag) -> SubscriberId | None:
    """Returns the member that owns a branch, or None if no member selects its tag.

    Only members that select the tag take part. Otherwise the owner could be a member whose filter
    drops the branch. Costs one hash per member.
    """
    branch = branch_id.encode()
    candidates = [
        (_weight(member.subscriber_id, branch), member.subscriber_id)
        for member in members
        if not member.tags or tag in member.tags
    ]
    return max(candidates)[1] if candidates else None


def _weight(subscriber_id: SubscriberId, branch: bytes) -> bytes:
    # Ids contain no zero byte (semantics G1), so different pairs never give the same bytes.
    seed = subscriber_id.encode() + b"\x00"
    return hashlib.blake2b(seed + branch, digest_size=_WEIGHT_BYTES).digest()
