"""Replicates leases that tell the other nodes which waits are blocked here (semantics R7).

Rule S5 needs them. A lease can only shorten other waits, so losing one makes a wait longer, never
wrong. A renewal proves that the wait still lives (S5.3). A lease that cannot be proposed now is
proposed again when it would be renewed. Leases are bound to this node. When the node dies, nobody
renews them, and they expire. If the replicated state has a lease in this node's name that belongs
to none of its waits, the node ends it: the command that should have ended it was lost, or the node
has restarted.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import queries
from rendezvous_raft.cluster.core.commands import BeginWait, EndWait, Scope
from rendezvous_raft.cluster.node.ports import Clock, IdSource, Replicator
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import LeaseId, RequestId

RENEWALS_PER_TTL = 3
CONFIRM_PAUSE_S = 0.01
STRAYS_MAX = 1_000
"""The most leases without a wait that are ended at the same time."""


class Lease:
    """The lease of blocked waits. Call `end` when they end, for whatever reason."""

    def __init__(self, lease_id: LeaseId, request_id: RequestId, scope: Scope) -> None:
        self.lease_id = lease_id
        self.request_id = request_id
        self.scope = scope
        self.has_ended = False
        self.due = asyncio.Event()
        """Set when the lease must be renewed or ended."""

    def renew(self) -> None:
        """Lets `LeaseKeeper` renew the lease now."""
        self.due.set()

    def end(self) -> None:
        """Lets `LeaseKeeper` end the lease in the background."""
        self.has_ended = True
        self.due.set()


class LeaseKeeper:
    """Begins, renews and ends the leases of this node. Each lease has a task."""

    def __init__(
        self, name: str, replicator: Replicator, limits: NodeLimits, clock: Clock, ids: IdSource
    ) -> None:
        self._name = name
        self._replicator = replicator
        self._ttl_ms = limits.lease_ttl_ms
        self._clock = clock
        self._ids = ids
        self._tasks: dict[asyncio.Task[None], Lease] = {}
        self._by_request: dict[RequestId, dict[Lease, None]] = {}
        self._confirmed: dict[RequestId, bool] = {}
        """The requests whose leases were just renewed, and whether to do it again."""
        self._ending: dict[asyncio.Task[None], LeaseId] = {}

    def begin(self, request_id: RequestId, scope: Scope) -> Lease:
        """Begins a lease in the background and returns at once."""
        lease = Lease(self._ids.lease_id(), request_id, scope)
        task = asyncio.get_running_loop().create_task(self._keep(lease))
        self._tasks[task] = lease
        self._by_request.setdefault(request_id, {})[lease] = None
        task.add_done_callback(self._forget)
        return lease

    def _forget(self, task: asyncio.Task[None]) -> None:
        lease = self._tasks.pop(task)
        leases = self._by_request[lease.request_id]
        del leases[lease]
        if not leases:
            del self._by_request[lease.request_id]

    def confirm(self, request_id: RequestId, waiting: Scope | None = None) -> None:
        """Renews the leases of a request that may release a wait with this scope (S5.3).

        Pauses after that for `CONFIRM_PAUSE_S` per lease. Then it renews all leases of the request
        if others were asked for in the meantime.
        """
        if waiting is not None and not queries.gives_way(waiting):
            return
        if request_id in self._confirmed:
            self._confirmed[request_id] = True
            return
        leases = [
            lease
            for lease in self._by_request.get(request_id, ())
            if waiting is None or queries.may_release(lease.scope, waiting)
        ]
        if not leases:
            return
        for lease in leases:
            lease.renew()
        self._confirmed[request_id] = False
        pause_s = CONFIRM_PAUSE_S * len(leases)
        asyncio.get_running_loop().call_later(pause_s, self._confirm_again, request_id)

    def _confirm_again(self, request_id: RequestId) -> None:
        if self._confirmed.pop(request_id):
            self.confirm(request_id)

    def end_strays(self) -> None:
        """Ends, in the background, the leases that no wait holds. Call it about once per second."""
        if self._ending:
            return
        # The task of an ended wait may still be waiting for the answer to a renewal. That answer
        # never comes if an installed snapshot contains the renewal. So such a lease is not held.
        held = {lease.lease_id for lease in self._tasks.values() if not lease.has_ended}
        for lease in self._replicator.machine.state.leases.values():
            if lease.node == self._name and lease.lease_id not in held:
                command = EndWait(self._ids.command_id(), lease.lease_id)
                ending = self._propose(command, self._ttl_ms / 1000)
                task = asyncio.get_running_loop().create_task(ending)
                self._ending[task] = lease.lease_id
                task.add_done_callback(lambda done: self._ending.pop(done))
            if len(self._ending) >= STRAYS_MAX:
                break

    async def close(self) -> None:
        """Ends every lease, and blocks until that has succeeded or failed."""
        for lease in self._tasks.values():
            lease.end()
        await asyncio.gather(*self._tasks, *self._ending, return_exceptions=True)

    async def _keep(self, lease: Lease) -> None:
        ttl_s = self._ttl_ms / 1000
        while not lease.has_ended:
            lease.due.clear()
            await self._propose(
                BeginWait(
                    self._ids.command_id(),
                    lease.lease_id,
                    lease.request_id,
                    self._name,
                    lease.scope,
                    self._ttl_ms,
                ),
                ttl_s,
            )
            try:
                async with asyncio.timeout(ttl_s / RENEWALS_PER_TTL):
                    await lease.due.wait()
            except TimeoutError:
                continue
        await self._propose(EndWait(self._ids.command_id(), lease.lease_id), ttl_s)

    async def _propose(self, command: BeginWait | EndWait, timeout_s: float) -> None:
        with suppress(errors.RendezvousError):  # the next renewal, or `end_strays`, repeats it
            await self._replicator.propose(
                command, deadline_s=self._clock.monotonic_s() + timeout_s
            )
