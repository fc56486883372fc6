"""The work that every node does once per second, and the leader's pulse (semantics L1, L2).

Every node renews its group memberships, announces the names of its monitors, and ends leases that
no wait needs any more. A follower tells the leader which requests have parked waits. The leader
sends a pulse, which advances the cluster time, and then lets requests expire (`expiry.py`). It also
removes the group members of nodes that it has lost, and activates a newer version of commands once
every member can apply it.

A node that is cut off from its cluster sends waits and subscribers to other nodes (`cut_off.py`).

The cluster time is the sum of what the leaders' monotonic clocks measured between their pulses,
with a limit per pulse. A new leader starts from zero. So the cluster time may lag behind real time
and never runs ahead of it. A cluster without data and without writes gets no pulses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import (
    ActivateVersion,
    BeginPast,
    Pulse,
)
from rendezvous_raft.cluster.core.queries import remembers_from
from rendezvous_raft.cluster.node.expiry import Expiry
from rendezvous_raft.cluster.node.groups import GroupKeeper
from rendezvous_raft.cluster.node.leases import LeaseKeeper
from rendezvous_raft.cluster.node.names import Names
from rendezvous_raft.cluster.node.parked_waits import ParkedWaits
from rendezvous_raft.cluster.node.ports import (
    PARKED_REPORTED_MAX,
    Clock,
    ClusterStatus,
    IdSource,
    Replicator,
)
from rendezvous_raft.cluster.node.request_stream import RequestStreams
from rendezvous_raft.cluster.node.subscriptions import Subscriptions
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import NodeName, Revision, Role, identity_text


class Housekeeping:
    """Runs once per `pulse_interval_ms`.

    Each run calls `set_stalled` with the reason why this replica receives no more changes, or with
    None while it does.
    """

    def __init__(
        self,
        *,
        replicator: Replicator,
        limits: NodeLimits,
        clock: Clock,
        ids: IdSource,
        waits: ParkedWaits,
        leases: LeaseKeeper,
        groups: GroupKeeper,
        names: Names,
        subscriptions: Subscriptions,
        request_streams: RequestStreams,
        set_stalled: Callable[[str | None], None],
    ) -> None:
        self._replicator = replicator
        self._limits = limits
        self._clock = clock
        self._ids = ids
        self._waits = waits
        self._leases = leases
        self._groups = groups
        self._names = names
        self._subscriptions = subscriptions
        self._request_streams = request_streams
        self._expiry = Expiry(replicator, limits, clock, ids, waits)
        self._started_ms = clock.wall_ms() - 1
        self._set_stalled = set_stalled
        self._last_pulse_s: float | None = None
        self._missed: tuple[NodeName, ...] = ()
        """The nodes that were not connected during the last run."""
        self._revision = Revision(0)
        """The revision after the last run."""

    async def run(self) -> None:
        """Repeats the housekeeping until it is cancelled."""
        self._set_stalled(_stall_reason(self._replicator.status()))
        while True:
            await asyncio.sleep(self._limits.pulse_interval_ms / 1000)
            try:
                await self.run_once()
            except Exception as error:  # noqa: BLE001 (report it, and keep the cluster time going)
                report = {"message": "a pulse failed", "exception": error}
                asyncio.get_running_loop().call_exception_handler(report)

    async def run_once(self) -> None:
        """Does the work of one run, as described in the module."""
        status = self._replicator.status()
        self._set_stalled(_stall_reason(status))
        if status.halted is not None:
            return
        self._waits.review_if_cut_off()
        self._subscriptions.end_if_cut_off()
        self._request_streams.end_if_cut_off()
        self._leases.end_strays()
        self._groups.keep()
        self._names.keep()
        self._waits.wake_missing()
        self._waits.age_releases(self._limits.pulse_interval_ms / 1000)
        if status.role is not Role.LEADER:
            self._last_pulse_s = None
            self._missed = ()
            self._replicator.report_parked(self._waits.request_ids(PARKED_REPORTED_MAX))
            return
        self._end_members_of_lost_nodes(status)
        now_s = self._clock.monotonic_s()
        # Never propose a pulse again when its outcome is unknown: time may lag, but not run ahead.
        elapsed_ms = 0
        if self._last_pulse_s is not None:
            elapsed_ms = round((now_s - self._last_pulse_s) * 1000)
        self._last_pulse_s = now_s
        deadline_s = now_s + 2 * self._limits.pulse_interval_ms / 1000
        try:
            await self._upgrade(status, deadline_s)
            if not elapsed_ms or not self._has_anything_to_expire():
                return
            elapsed_ms = min(elapsed_ms, status.limits_in_force(self._limits).pulse_elapsed_ms_max)
            pulse = Pulse(self._ids.command_id(), elapsed_ms)
            await self._pulse_and_expire(pulse, deadline_s)
            self._revision = self._replicator.machine.revision
        except errors.RendezvousError:
            # Without a quorum, time stops and nothing expires. The next run tries again.
            return

    async def _pulse_and_expire(self, pulse: Pulse, deadline_s: float) -> None:
        """Commits a pulse. The first command of expiry shares its log entry."""
        pulsed = self._replicator.submit(pulse, deadline_s=deadline_s).answer
        try:
            await self._expiry.expire(deadline_s, ahead_ms=pulse.elapsed_ms)
            await pulsed
        finally:
            pulsed.cancel()
        await self._expiry.evict(deadline_s)

    def _end_members_of_lost_nodes(self, status: ClusterStatus) -> None:
        """Ends the group members of nodes that are removed, or were missed in two runs."""
        missed = tuple(member.name for member in status.members if not member.connected)
        named = {one.node for one in self._replicator.machine.state.group_members.values()}
        removed = named.difference(one.name for one in status.members) if status.members else ()
        self._groups.end_members_of({*removed, *(name for name in missed if name in self._missed)})
        self._missed = missed

    def _has_anything_to_expire(self) -> bool:
        state = self._replicator.machine.state
        return bool(
            state.requests
            or state.leases
            or state.look_ups
            or state.group_members
            or remembers_from(state, state.time_ms)
            or state.revision > self._revision  # even a rejected write leaves an answer
        )

    async def _upgrade(self, status: ClusterStatus, deadline_s: float) -> None:
        """Activates the newest version of commands that all members know, and its memory (T6)."""
        if status.command_version > self._replicator.machine.state.version:
            activate = ActivateVersion(self._ids.command_id(), status.command_version)
            await self._replicator.propose(activate, deadline_s=deadline_s)
        state, identity = self._replicator.machine.state, identity_text(status.identity)
        if not state.past or state.past.identity != identity:
            lifetime_ms = min(self._limits.settled_ttl_ms, self._limits.open_ttl_ms)
            begin = BeginPast(
                self._ids.command_id(),
                identity,
                self._clock.wall_ms(),
                self._started_ms,
                lifetime_ms,
            )
            await self._replicator.propose(begin, deadline_s=deadline_s)


def _stall_reason(status: ClusterStatus) -> str | None:
    if status.halted is not None:
        return f"this node has halted: {status.halted}"
    if status.not_member:
        return "this node is not a member of the cluster"
    return None
