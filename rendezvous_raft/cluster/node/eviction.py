"""Chooses the requests that leave the state although a branch is still open (semantics L2, T2).

Requests with an open monitored branch stay for days, because their data may still arrive. They must
never keep new requests out, so the leader evicts the oldest of them when the state fills up. It
spares the last writes that a region lacks, because their arrival proves the evicted ones (T9.3).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from rendezvous_raft.cluster.core import backlogs, queries
from rendezvous_raft.cluster.core.commands import EvictRequests
from rendezvous_raft.cluster.core.model import State
from rendezvous_raft.cluster.core.past import Past
from rendezvous_raft.cluster.core.request import Request
from rendezvous_raft.cluster.node.fullness import NEARLY_FULL, excess, shortest_stay_ms
from rendezvous_raft.cluster.node.ports import IdSource, Replicator
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import RequestId

CROWDED = 0.75
"""The share of the state's limits above which overdue requests are evicted. Settled requests do not
count, because a steady load fills the state with them, and they can leave without harm."""
LOST_SHARE = 0.05
LOST_BYTES_MAX = 32 * 1024 * 1024
"""The share of the state, and the most memory, for the ids of lost requests: up to a million."""


@dataclass(frozen=True, slots=True)
class Eviction:
    """The policies of eviction, for the present state."""

    replicator: Replicator
    limits: NodeLimits
    ids: IdSource
    keep: dict[RequestId, None]
    """The requests that stay because somebody waits for them."""

    def next_command(self) -> EvictRequests | None:
        """Returns the command of the first policy that has something to do."""
        state = self.replicator.machine.state
        if (past := state.past) is None:
            return None
        limits, settled = self.limits, len(state.settled_order)
        return (
            self._too_old(state)
            or self._oldest(past, limits.open_ttl_ms, CROWDED, spare=settled)
            or self._oldest(past, limits.settled_ttl_ms, NEARLY_FULL)
            or self._of_heaviest_service(past)
            or self._only_tidying(state, past)
        )

    def _too_old(self, state: State) -> EvictRequests | None:
        """Evicts the requests that have stayed for the longest time allowed."""
        overdue_ms = max(self.limits.overdue_ttl_ms, self.limits.open_ttl_ms)
        if has_idle(state, queries.open_requests(state), overdue_ms, self.keep):
            return self._command(overdue_ms, self.limits.expire_requests_max)
        return None

    def _oldest(
        self, past: Past, idle_ms: int, share: float, *, spare: int = 0
    ) -> EvictRequests | None:
        """Evicts the oldest idle requests, while the state exceeds a share of its limits."""
        count = min(excess(self.replicator, share, spare=spare), self.limits.expire_requests_max)
        if count <= 0:
            return None
        idle = self._oldest_open(idle_ms, count)
        return self._unless_spared(idle_ms, count, idle, backlogs.last_writes(past, idle))

    def _of_heaviest_service(self, past: Past) -> EvictRequests | None:
        """Evicts young requests of the service that has the most, if the state is nearly full."""
        idle_ms = shortest_stay_ms(self.replicator, self.limits)
        if idle_ms >= self.limits.settled_ttl_ms:
            return None
        idle = self._oldest_open(idle_ms, self.limits.expire_requests_max)
        spared = sorted({*_of_light_services(idle), *backlogs.last_writes(past, idle)})
        return self._unless_spared(idle_ms, excess(self.replicator, NEARLY_FULL), idle, spared)

    def _only_tidying(self, state: State, past: Past) -> EvictRequests | None:
        """Evicts nothing, but lets the state shrink or prove what it knows of earlier evictions."""
        can_shrink = past.can_shrink(self._lost_bytes_max(), state.expired_requests)
        return self._command(0, 0) if can_shrink or backlogs.can_prove(state) else None

    def _oldest_open(self, idle_ms: int, count: int) -> list[Request]:
        """Returns so many idle open requests, and a few more in case some must be spared."""
        machine = self.replicator.machine
        return queries.inactive_requests(
            machine.state,
            queries.open_requests(machine.state),
            machine.state.time_ms - idle_ms,
            self.keep,
            count + backlogs.SPARED_MAX,
            machine.limits.expire_branches_max,
        )

    def _unless_spared(
        self, idle_ms: int, count: int, idle: list[Request], spared: Collection[RequestId]
    ) -> EvictRequests | None:
        left = len(idle) - len(spared)
        return self._command(idle_ms, min(count, left), spared) if left > 0 else None

    def _command(self, idle_ms: int, count: int, spared: Iterable[RequestId] = ()) -> EvictRequests:
        return EvictRequests(
            command_id=self.ids.command_id(),
            idle_ms=idle_ms,
            keep=(*self.keep, *spared),
            requests_max=min(count, self.limits.expire_requests_max),
            tombstone_ttl_ms=self.limits.tombstone_ttl_ms,
            lost_bytes_max=self._lost_bytes_max(),
        )

    def _lost_bytes_max(self) -> int:
        return min(LOST_BYTES_MAX, int(LOST_SHARE * self.replicator.state_bytes_max))


def has_idle(
    state: State, order: Iterable[RequestId], idle_ms: int, keep: dict[RequestId, None]
) -> bool:
    """Returns whether a request outside `keep` has had no activity for `idle_ms`."""
    return bool(queries.inactive_requests(state, order, state.time_ms - idle_ms, keep, 1, 1))


def _of_light_services(requests: list[Request]) -> list[RequestId]:
    """Returns the requests with an open branch of any service but the one that has the most."""
    counts = Counter(branch.service for one in requests for branch in one.open_branches.values())
    heaviest = max(counts, key=counts.__getitem__, default=None)
    return [
        one.request_id
        for one in requests
        if any(branch.service != heaviest for branch in one.open_branches.values())
    ]
