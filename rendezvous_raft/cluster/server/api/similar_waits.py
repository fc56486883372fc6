"""Finds the waits of an `Execute` message that differ only in their request (`wait_groups.py`).

Clients need not know of groups: each wait is a separate item, and gets a separate result.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.core.runs import RUN_BRANCHES_MAX, RUN_MIN
from rendezvous_raft.cluster.server.api.fields import are_ids
from rendezvous_raft.protocol.shard_map import SHARD_MARK, shard_of

if TYPE_CHECKING:
    from rendezvous_raft.cluster.node.wait_groups import Members
    from rendezvous_raft.types import RequestId

TIMEOUT_STEP_NS = 100_000_000
"""Waits share a group if their timeouts are in the same tenth of a second. A gateway, for example,
sends the time that each wait has left."""


@dataclass(slots=True, eq=False)
class SimilarWaits:
    """Items whose waits are equal apart from their ids, their revision and their exact times."""

    items: dict[RequestId, pb.ExecuteItem] = field(default_factory=dict)
    members: Members = field(default_factory=dict)

    def shared(self) -> pb.ExecuteItem:
        """Returns the first item, without required branches and with the shortest times of all."""
        shared = pb.ExecuteItem()
        shared.CopyFrom(next(iter(self.items.values())))
        limited = filter(None, [item.timeout_ms for item in self.items.values()])
        shared.timeout_ms = min(limited, default=0)
        _round_timeout(shared.wait_request)
        shared.wait_request.ClearField("required_branches")
        return shared


def group_waits(items: list[pb.ExecuteItem]) -> Iterator[SimilarWaits | pb.ExecuteItem]:
    """Yields the groups among items with waits, and each item that belongs to none."""
    if len(items) < RUN_MIN:
        yield from items
        return
    groups: dict[tuple[bytes, str, bool], SimilarWaits] = {}
    rest: Any = pb.WaitRequestRequest()
    for item in items:
        rest.CopyFrom(item.wait_request)
        request_id, min_revision, required = rest.request_id, rest.min_revision, ()
        if rest.required_branches:
            required = tuple(rest.required_branches[: RUN_BRANCHES_MAX + 1])
            rest.ClearField("required_branches")
        rest.request_id, rest.min_revision, rest.cut_off_patience_ms = "", 0, 0
        has_time = _round_timeout(rest)
        shard = shard_of(request_id) if SHARD_MARK in request_id else ""
        # Without a revision, a wait asks the leader.
        key = rest.SerializeToString(), shard, not min_revision
        group = groups.get(key) or groups.setdefault(key, SimilarWaits())
        if has_time and request_id not in group.items and len(required) <= RUN_BRANCHES_MAX:
            group.items[request_id], group.members[request_id] = item, (min_revision, required)
        else:
            yield item
    for group in groups.values():
        ids = [*group.items, *(one for _, required in group.members.values() for one in required)]
        if len(group.items) >= RUN_MIN and are_ids(ids):
            yield group
        else:
            yield from group.items.values()


def _round_timeout(request: pb.WaitRequestRequest) -> bool:
    """Rounds a timeout down. Returns False if nothing is left of it, which would mean none."""
    timeout = request.timeout
    if not (nanos := timeout.nanos):
        return True
    timeout.nanos = rounded = max(nanos, 0) // TIMEOUT_STEP_NS * TIMEOUT_STEP_NS
    return nanos > 0 and bool(rounded or timeout.seconds)
