"""The engine of a single node that keeps its data in memory, for development and tests.

Nothing is replicated, and everything is lost when the process ends. A single node that keeps its
data on disk is a Raft cluster with one member.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Generic

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.backup import back_up
from rendezvous_raft.cluster.replication.entries import encode_entry
from rendezvous_raft.cluster.replication.group_commit import Batch, GroupCommit
from rendezvous_raft.cluster.replication.machines import (
    CodecError,
    CommandT,
    MachineKind,
    MachineT,
    ResultT,
)
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFrame
from rendezvous_raft.cluster.replication.replica import Replica
from rendezvous_raft.protocol.consensus import (
    Clock,
    ClusterStatus,
    Load,
    MemberStatus,
    SnapshotInfo,
    SnapshotPart,
    Submitted,
)
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import MemberConfig, Membership, MembershipChange
from rendezvous_raft.types import NodeName, RequestId, Revision, Role


class LocalReplicator(Generic[MachineT, CommandT, ResultT]):
    """Implements `Replicator` for one node. It applies proposals at the end of a loop iteration.

    `cluster_id` is the name of the cluster in backups.
    """

    cut_off: str | None = None
    """See `Replicator.cut_off`."""
    _halt_listener: Callable[[str], None] | None = None

    def __init__(
        self,
        member: MemberConfig,
        *,
        machine: MachineKind[MachineT, CommandT, ResultT],
        limits: NodeLimits,
        clock: Clock,
        cluster_id: str = "",
    ) -> None:
        self._member = member
        self.state_bytes_max = limits.state_bytes_max
        """See `Replicator.state_bytes_max`."""
        self._identity = secrets.randbits(64) or 1
        self._cluster_id = cluster_id
        self._origin = secrets.token_bytes(8)
        self._kind = machine
        self._replica = Replica(machine=machine, origin=self._origin, clock=clock)
        self._commits = GroupCommit(
            self._submit,
            limits=limits,
            clock=clock,
            why_waiting=lambda: errors.NotReady("the node has not started; nothing was proposed"),
        )
        self._open = False
        self._halted: str | None = None
        self._entries = 0

    @property
    def machine(self) -> MachineT:
        """See `Replicator.machine`."""
        return self._replica.machine

    @property
    def state_bytes(self) -> int:
        """See `Replicator.state_bytes`."""
        return self._kind.size_bytes(self.machine)

    @property
    def identity(self) -> int:
        """See `Replicator.identity`. Each start creates a cluster, because nothing is stored."""
        return self._identity

    def set_halt_listener(self, halted: Callable[[str], None]) -> None:
        """See `Replicator.set_halt_listener`."""
        self._halt_listener = halted

    def set_listener(
        self, listener: Callable[[Sequence[ResultT]], None], state_replaced: Callable[[], None]
    ) -> None:
        """See `Replicator.set_listener`."""
        self._replica.set_listener(listener, state_replaced)

    async def open(self) -> None:
        """See `Replicator.open`."""
        self._open = True
        self._commits.wake()

    async def close(self) -> None:
        """See `Replicator.close`."""
        self._open = False
        self._commits.fail_all(
            errors.Draining("the node has stopped; nothing was proposed"),
            errors.OutcomeUnknown(
                "the node stopped while the command was in flight; it may have been applied"
            ),
        )

    async def propose(
        self, command: CommandT, *, deadline_s: float, may_delay: bool = False
    ) -> ResultT:
        """See `Replicator.propose`."""
        return await self.submit(command, deadline_s=deadline_s, may_delay=may_delay).answer

    def submit(
        self, command: CommandT, *, deadline_s: float, may_delay: bool = False, parts: int = 1
    ) -> Submitted[ResultT]:
        """See `Replicator.submit`."""
        if self._halted:
            raise errors.NotReady(f"the node has halted: {self._halted}")
        return self._commits.submit(
            command, deadline_s, encode=self._kind.encode_command, may_delay=may_delay, parts=parts
        )

    async def read_barrier(self, *, deadline_s: float) -> None:
        """Returns at once: this node has applied everything that it acknowledged."""
        if not self._open or self._halted:
            raise errors.NotReady(self._halted or "the node is not running")

    async def wait_applied(self, revision: Revision, *, deadline_s: float) -> None:
        """See `Replicator.wait_applied`."""
        await self._replica.wait_applied(revision, deadline_s)

    def status(self) -> ClusterStatus:
        """See `Replicator.status`."""
        member = self._member
        return ClusterStatus(
            name=member.name,
            region=member.region,
            role=Role.LEADER,
            term=1,
            leader=member.name if self._open else None,
            revision=self.machine.revision,
            commit_index=self._entries,
            applied_index=self._entries,
            log_entries=0,
            durability="memory",
            members=(
                MemberStatus(
                    name=member.name,
                    region=member.region,
                    grpc_address=member.grpc_address,
                    http_address=member.http_address,
                    role=Role.LEADER,
                    connected=True,
                    match_index=self._entries,
                ),
            ),
            proposal_bytes=self._commits.size_bytes,
            halted=self._halted,
            cut_off=self.cut_off,
            command_version=self._kind.command_version,
            identity=self._identity,
        )

    async def take_snapshot(self) -> SnapshotInfo:
        """Raises `Unavailable`: there is no log that a snapshot could replace."""
        raise errors.Unavailable(
            "this node keeps its data only in memory; set data_dir to store it"
        )

    def save_snapshot(self) -> AsyncGenerator[SnapshotPart]:
        """See `Replicator.save_snapshot`."""
        if not self._open or self._halted:
            raise errors.NotReady(self._halted or "the node is not running")
        # A log begins with entry 2, after the base that all members share.
        frame = SnapshotFrame(
            self._cluster_id,
            self._identity,
            index=self._entries + 1,
            term=1,
            machine=self._kind.name,
        )
        return back_up(self._kind, self.machine, Membership((self._member,)), frame)

    def silent_members(self) -> tuple[NodeName, ...]:
        """Raises `AlreadyExists`: a node in memory bootstraps its cluster when it starts."""
        raise errors.AlreadyExists(
            "this node is already a cluster with one member; nothing was changed"
        )

    async def bootstrap_without(self, absent: Sequence[NodeName], *, deadline_s: float) -> None:
        """Raises `AlreadyExists`: a node in memory bootstraps its cluster when it starts."""
        self.silent_members()

    async def transfer_leadership(self, target: NodeName | None, *, deadline_s: float) -> NodeName:
        """Raises `Unavailable`: there is no other member."""
        raise errors.Unavailable("this node is the only member")

    async def change_membership(self, change: MembershipChange, *, deadline_s: float) -> None:
        """Raises `Unavailable`: a node without a log cannot get a second member."""
        raise errors.Unavailable(
            "this node keeps its data only in memory, so it cannot get other members; set data_dir"
        )

    @property
    def delay_s(self) -> float:
        """See `Replicator.delay_s`."""
        return self._commits.delay_s

    def hurry(self) -> None:
        """See `Replicator.hurry`."""
        self._commits.hurry()

    def report_parked(self, request_ids: Sequence[RequestId]) -> None:
        """Does nothing: there is no other node."""

    def parked_elsewhere(self) -> tuple[RequestId, ...]:
        """See `Replicator.parked_elsewhere`."""
        return ()

    @property
    def apply_delay_s(self) -> float:
        """Always 0: entries are applied when they commit."""
        return 0.0

    def space_entries(self, interval_s: float) -> None:
        """See `Replicator.space_entries`."""
        self._commits.interval_s = interval_s

    def report_load(self, load: Load) -> None:
        """Does nothing: there is no other node."""

    def loads_elsewhere(self) -> dict[NodeName, Load]:
        """See `Replicator.loads_elsewhere`."""
        return {}

    def _submit(self, batch: Batch) -> bool:
        if not self._open or self._halted:
            return False
        commands = batch.commands()
        entry = encode_entry(self._origin, batch.sequence, commands)
        asyncio.get_running_loop().call_soon(self._apply, entry)
        return True

    def _apply(self, entry: bytes) -> None:
        if not self._open:
            return
        self._entries += 1
        try:
            self._replica.apply_entry(entry, self._commits)
        except CodecError as error:
            self._halted = str(error)
            self._commits.fail_all(
                errors.NotReady(f"the node has halted: {error}"),
                errors.InternalError(f"the node has halted: {error}"),
            )
            self.cut_off = f"this node has halted: {error}"
            if self._halt_listener is not None:
                self._halt_listener(self._halted)
