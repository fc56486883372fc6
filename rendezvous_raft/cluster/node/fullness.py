"""Measures how full the state is, and how early requests may therefore leave (semantics L2.4).

A state that is nearly full would soon refuse registrations. So it keeps settled requests only for
`SHORTEST_STAY_MS`, as long as it has room for their tombstones.
"""

from __future__ import annotations

from rendezvous_raft.cluster.core.memory import ID_BYTES
from rendezvous_raft.cluster.core.packing import PACKED_BRANCH_BYTES, PACKED_REQUEST_BYTES
from rendezvous_raft.cluster.core.request import BRANCH_BYTES, REQUEST_BYTES
from rendezvous_raft.cluster.node.ports import Replicator
from rendezvous_raft.protocol.limits import NodeLimits

NEARLY_FULL = 0.9
"""Above this share, an open request stays no longer than a settled one."""
SHORTEST_STAY_MS = 30_000
"""For so long, a request stays in any case. Its calls and their retries are over by then."""
TOMBSTONES_SHARE = 0.8
"""No request leaves early while tombstones take this share. They cannot leave early themselves, so
an endless flood would otherwise fill the state with them."""
BURST_SHARE = 0.25
"""While tombstones take less, requests leave early at any rate. Beyond it, they leave only at a
rate that `TOMBSTONES_SHARE` can hold for good, so a flood does not use up the room of an hour."""


def excess(replicator: Replicator, share: float, *, spare: int = 0) -> int:
    """Returns by how many small requests the state exceeds a share of its limits.

    `spare` is a number of settled requests that do not count.
    """
    machine = replicator.machine
    used_bytes = replicator.state_bytes - spare * (PACKED_REQUEST_BYTES + PACKED_BRANCH_BYTES)
    excess_bytes = used_bytes - share * replicator.state_bytes_max
    by_number = len(machine.state.requests) - spare - share * machine.limits.requests_open_max
    return round(max(by_number, excess_bytes / (REQUEST_BYTES + BRANCH_BYTES)))


def shortest_stay_ms(replicator: Replicator, limits: NodeLimits) -> int:
    """Returns the time without activity after which a request may leave, at present."""
    is_early = excess(replicator, NEARLY_FULL) > 0 and _has_room_for_ids(replicator, limits)
    return min(limits.settled_ttl_ms, SHORTEST_STAY_MS) if is_early else limits.settled_ttl_ms


def _has_room_for_ids(replicator: Replicator, limits: NodeLimits) -> bool:
    """Returns whether the state can take the tombstones of requests that leave early."""
    state, bytes_max = replicator.machine.state, replicator.state_bytes_max
    sets = state.expired_requests, state.expired_branches
    if sum(ids.size_bytes for ids in sets) < BURST_SHARE * bytes_max:
        return True
    held_bytes = sum(ids.size_with_buckets_bytes for ids in sets)
    recent = sum(ids.count_after(state.time_ms - SHORTEST_STAY_MS) for ids in sets)
    lasting_bytes = recent * ID_BYTES * limits.tombstone_ttl_ms / SHORTEST_STAY_MS
    return max(held_bytes, lasting_bytes) < TOMBSTONES_SHARE * bytes_max
