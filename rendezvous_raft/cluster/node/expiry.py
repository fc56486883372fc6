"""Decides, on the leader, when requests leave the state (semantics L2, T2).

Requests expire after a time without activity, which is shorter while the state is nearly full
(`fullness.py`). Those with an open monitored branch leave only by eviction (`eviction.py`). Both
use the limits on which the voters agree, and not the leader's own.

Every member applies a command without a pause, so the leader expires requests in small commands,
and yields to its callers between them. The commands grow when small ones cannot keep up.
"""

from __future__ import annotations

from rendezvous_raft.cluster.core import queries
from rendezvous_raft.cluster.core.commands import Command, ExpireRequests
from rendezvous_raft.cluster.core.model import State
from rendezvous_raft.cluster.core.results import RequestsExpired
from rendezvous_raft.cluster.core.runs import Run
from rendezvous_raft.cluster.node.eviction import Eviction, has_idle
from rendezvous_raft.cluster.node.fullness import NEARLY_FULL, excess, shortest_stay_ms
from rendezvous_raft.cluster.node.parked_waits import ParkedWaits
from rendezvous_raft.cluster.node.ports import PARKED_REPORTED_MAX, Clock, IdSource, Replicator
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.maintenance import Pacer
from rendezvous_raft.types import RequestId

STEP_REQUESTS = 100
"""Requests in a small command. Applying it takes about 2 ms."""
RUN_MEMBERS_PER_REQUEST = 8
"""So many members of a run expire in the time of one other request."""
SMALL_STEPS_S = 0.3
REQUESTS_PER_S = 10_000
"""After `SMALL_STEPS_S` of a run, commands grow to reach this rate despite slow commits."""
URGENT = 0.92
"""Above this share, expiry uses full commands and does not yield. A steady load stays below it."""


class Expiry:
    """Proposes the commands that drop requests, and only if they have something to do."""

    def __init__(
        self,
        replicator: Replicator,
        limits: NodeLimits,
        clock: Clock,
        ids: IdSource,
        waits: ParkedWaits,
    ) -> None:
        self._replicator = replicator
        self._own_limits = self._limits = limits
        self._clock = clock
        self._ids = ids
        self._waits = waits
        self._step = STEP_REQUESTS
        """Requests in the next command. A run that leaves work behind passes this size on."""

    async def expire(self, deadline_s: float, *, ahead_ms: int = 0) -> None:
        """Drops what is due, and leaves the rest to the next run once the deadline has passed.

        `ahead_ms` is the time of a pulse that has been proposed, and not yet applied.
        Raises the errors of `Replicator.propose`.
        """
        self._limits = self._replicator.status().limits_in_force(self._own_limits)
        now_s, pacer = self._clock.monotonic_s, Pacer()
        small_until_s = now_s() + SMALL_STEPS_S
        while command := self._expiry(self._replicator.machine.state, self._step, ahead_ms):
            proposed_s, ahead_ms = now_s(), 0
            if not await self._leaves_more(command):
                break
            if now_s() >= small_until_s:
                self._step = max(STEP_REQUESTS, round((now_s() - proposed_s) * REQUESTS_PER_S))
            if now_s() >= deadline_s:
                return
            if not self._is_urgent():
                await pacer.pause()
        self._step = STEP_REQUESTS

    async def evict(self, deadline_s: float) -> None:
        """Evicts what `expire` has left beyond the limits. Ends and raises like `expire`."""
        while command := self._eviction():
            if not await self._leaves_more(command) or self._clock.monotonic_s() >= deadline_s:
                break

    async def _leaves_more(self, command: Command) -> bool:
        """Commits a command, and returns whether it has left work for another one."""
        # The last command of a run gets as much time as a pulse, or it would count as a failure.
        deadline_s = self._clock.monotonic_s() + 2 * self._limits.pulse_interval_ms / 1000
        applied = await self._replicator.propose(command, deadline_s=deadline_s)
        return isinstance(applied.result, RequestsExpired) and applied.result.more

    def _is_urgent(self) -> bool:
        return excess(self._replicator, URGENT) > 0

    def _expiry(self, state: State, count: int, ahead_ms: int) -> Command | None:
        limits, keep = self._limits, self._waited_for(state, ahead_ms)
        settled_ttl_ms = shortest_stay_ms(self._replicator, limits)
        if not (
            has_idle(state, state.settled_order, settled_ttl_ms - ahead_ms, keep)
            or has_idle(state, state.open_order, limits.open_ttl_ms - ahead_ms, keep)
            or queries.remembers_from(state, state.time_ms + ahead_ms - limits.tombstone_ttl_ms)
        ):
            return None
        if self._is_urgent():
            count = limits.expire_requests_max
        most = min(count, limits.expire_requests_max)
        due = _due_in_time_of(state, most, settled_ttl_ms - ahead_ms)
        if settled_ttl_ms < limits.settled_ttl_ms:  # no more leave early than the room requires
            due = min(due, excess(self._replicator, NEARLY_FULL))
        return ExpireRequests(
            command_id=self._ids.command_id(),
            settled_ttl_ms=settled_ttl_ms,
            open_ttl_ms=limits.open_ttl_ms,
            tombstone_ttl_ms=limits.tombstone_ttl_ms,
            keep=tuple(keep),
            # Every command repeats `keep`, so a long list is worth a larger step.
            requests_max=min(max(count, due, len(keep)), limits.expire_requests_max),
        )

    def _eviction(self) -> Command | None:
        keep = self._waited_for(self._replicator.machine.state)
        return Eviction(self._replicator, self._limits, self._ids, keep).next_command()

    def _waited_for(self, state: State, ahead_ms: int = 0) -> dict[RequestId, None]:
        """Returns the requests that are old enough to expire but have parked waits on some node.

        Younger requests are left out to keep the command below the maximum size.
        """
        limits = self._limits
        ttl_ms = min(shortest_stay_ms(self._replicator, limits), limits.open_ttl_ms)
        # The pulse of another leader may be applied before this command.
        old_ms = state.time_ms + ahead_ms + limits.pulse_elapsed_ms_max - ttl_ms
        here = self._waits.request_ids(PARKED_REPORTED_MAX)
        found: dict[RequestId, None] = {}
        for request_id in (*here, *self._replicator.parked_elsewhere()):
            request = state.requests.get(request_id)
            if request is not None and request.last_activity_ms <= old_ms:
                found[request_id] = None
        return found


def _due_in_time_of(state: State, count: int, ttl_ms: int) -> int:
    """Returns how many of the oldest settled requests expire in the time of so many lone ones."""
    left, taken = count * RUN_MEMBERS_PER_REQUEST, 0
    for stored in state.settled_order.values():
        if type(stored) is not Run:
            left -= RUN_MEMBERS_PER_REQUEST
        elif stored.last_activity_ms <= state.time_ms - ttl_ms:
            left -= 1
        else:
            break
        if left < 0:
            break
        taken += 1
    return taken
