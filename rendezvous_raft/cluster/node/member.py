"""What every member of a cluster does, whichever state machine the cluster replicates."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, Generic, TypeAlias, TypeVar

from rendezvous_raft import errors
from rendezvous_raft.cluster.core.model import GroupKey
from rendezvous_raft.cluster.node.ports import IdSource
from rendezvous_raft.protocol.consensus import (
    Clock,
    ClusterStatus,
    Replicator,
    SnapshotInfo,
    SnapshotPart,
)
from rendezvous_raft.protocol.limits import TOO_SMALL, NodeLimits, StateLimits
from rendezvous_raft.protocol.membership import MembershipChange
from rendezvous_raft.types import NodeName, Region, Revision, Service

_MachineT = TypeVar("_MachineT")
_CommandT = TypeVar("_CommandT")
_ResultT = TypeVar("_ResultT")


@dataclass(frozen=True, slots=True)
class NodeStatistics:
    """What a node holds at one moment."""

    revision: Revision
    requests: int
    state_bytes: int
    """The estimated memory of the replicated state."""
    state_bytes_max: int
    """Registrations fail from this size on."""
    branches_open: int
    branches_open_by_region: dict[Region, int]
    """Global and regionless branches are counted under `""`. At most `NAMES_COUNTED_MAX` names."""
    waits_in_progress: int
    subscribers: dict[tuple[Service, Region], int]
    group_members: dict[GroupKey, int]
    """Members of each subscription group, on all nodes. At most `NAMES_COUNTED_MAX` groups."""
    command_version: int
    """The highest version of commands that may be proposed."""
    subscription_queue_len_longest: int
    proposals_in_flight: int
    draining: bool
    shed_services: Mapping[str, str] = field(default_factory=dict)
    """The cause for each service that was refused in the last seconds. See `Shedding.shed`."""


SYNC_WARNING_S = 1.0
"""A good disk stores a change a hundred times faster."""


class ClusterMember(Generic[_MachineT, _CommandT, _ResultT]):
    """A member, as the admin service, the health checks and the life of the process use it.

    `Node` extends it for the metadata store. Other services override the first group of methods.
    """

    def __init__(
        self,
        *,
        name: NodeName,
        region: Region,
        replicator: Replicator[_MachineT, _CommandT, _ResultT],
        clock: Clock,
        ids: IdSource,
        limits: NodeLimits,
    ) -> None:
        self.name = name
        self.region = region
        self.replicator = replicator
        self.clock = clock
        self.ids = ids
        self.limits = limits
        self.draining = False

    # What a service adds

    async def open(self) -> None:
        """Starts the engine. `close` follows even if this fails."""
        await self.replicator.open()

    def begin_drain(self) -> None:
        """Refuses new calls."""
        self.draining = True

    async def finish_calls(self, timeout_s: float) -> None:
        """Lets the calls on the service's own ports finish, while the engine still runs."""

    async def close(self) -> None:
        """Stops the engine."""
        await self.replicator.close()

    def problems(self) -> dict[str, str | None]:
        """Returns further checks of readiness by name: what is wrong, or None."""
        return {}

    def details(self) -> dict[str, object]:
        """Returns further fields of `/statusz`."""
        return {}

    async def digest(
        self, min_revision: Revision, *, deadline_s: float, cluster_identity: int = 0
    ) -> tuple[Revision, str]:
        """Returns the revision of the local state, at least `min_revision`, and its digest."""
        del min_revision, deadline_s, cluster_identity
        raise errors.InvalidArgument("the state machine of this cluster has no digest")

    def statistics(self) -> NodeStatistics:
        """Returns the statistics of a member that holds no requests, waits or subscriptions."""
        status = self.status()
        return NodeStatistics(
            revision=status.revision,
            requests=0,
            state_bytes=0,
            state_bytes_max=self.replicator.state_bytes_max,
            branches_open=0,
            branches_open_by_region={},
            waits_in_progress=0,
            subscribers={},
            group_members={},
            command_version=status.command_version,
            subscription_queue_len_longest=0,
            proposals_in_flight=0,
            draining=self.draining,
        )

    def limit_usage(self) -> dict[str, float]:
        """Returns the used share of each limit at which this member refuses clients."""
        bytes_max = self.limits.proposal_bytes_in_flight_max
        return {"proposal_bytes_in_flight_max": self.status().proposal_bytes / bytes_max}

    # Operating the cluster

    @property
    def cluster_identity(self) -> int:
        """The identity of the cluster to which the revisions of this node belong. 0: not known."""
        return self.replicator.identity

    async def take_snapshot(self) -> SnapshotInfo:
        """Writes a snapshot of this node now. See `Replicator.take_snapshot`."""
        return await self.replicator.take_snapshot()

    async def save_snapshot(
        self, *, local: bool, deadline_s: float
    ) -> AsyncGenerator[SnapshotPart]:
        """Yields a backup: a snapshot file with every write that was acknowledged before the call.

        Args:
            local: return what this node has, which may be older. This works without a leader.
            deadline_s: until when the leader may confirm how much is committed.
        """
        if not local:
            await self.replicator.read_barrier(deadline_s=deadline_s)
        async with aclosing(self.replicator.save_snapshot()) as parts:
            async for part in parts:
                yield part

    def silent_members(self) -> tuple[NodeName, ...]:
        """Returns the members that a new node waits for. See `Replicator.silent_members`."""
        return self.replicator.silent_members()

    async def bootstrap_without(self, absent: Sequence[NodeName], *, deadline_s: float) -> None:
        """Bootstraps a cluster without some members. See `Replicator.bootstrap_without`."""
        await self.replicator.bootstrap_without(absent, deadline_s=deadline_s)

    async def transfer_leadership(self, target: NodeName | None, *, deadline_s: float) -> NodeName:
        """Hands over the leadership, as `Replicator.transfer_leadership` describes."""
        return await self.replicator.transfer_leadership(target, deadline_s=deadline_s)

    async def change_membership(self, change: MembershipChange, *, deadline_s: float) -> None:
        """Adds or removes a member of the cluster. See `Replicator.change_membership`."""
        await self.replicator.change_membership(change, deadline_s=deadline_s)

    def status(self) -> ClusterStatus:
        """Returns what this node knows about itself and its cluster."""
        return self.replicator.status()


AnyMember: TypeAlias = ClusterMember[Any, Any, Any]


def memory_problem(status: ClusterStatus, statistics: NodeStatistics, own: NodeLimits) -> str:
    """Returns why the state is too large for the cluster or for this member. Empty: it fits.

    The member stays ready, because it must still take the closes that make room.
    """
    used, most = statistics.state_bytes, statistics.state_bytes_max
    full = "the state is full, so registrations fail"
    if used >= most:
        member = status.member_with("state_bytes_max")
        return f"{full}: it takes {used} bytes, and state_bytes_max of {member} is {most}"
    if statistics.requests >= StateLimits().requests_open_max:
        return f"{full}: its {statistics.requests} requests have reached requests_open_max"
    if used >= own.state_bytes_max:
        return (
            f"{status.name} {TOO_SMALL}, and may run out of memory: its state_bytes_max is"
            f" {own.state_bytes_max}, and the state takes {used} bytes"
        )
    return ""


def disk_warnings(status: ClusterStatus) -> list[str]:
    """Returns the signs of a failing disk. Those of past events stay until the node restarts."""
    warnings = []
    if status.pending_sync_s >= SYNC_WARNING_S:
        warnings.append(f"a change has waited {status.pending_sync_s:.0f} s for its disk")
    if status.damaged_snapshot:
        warnings.append(f"its snapshot is damaged: {status.damaged_snapshot}")
    elif status.damaged_snapshots:
        warnings.append("it has replaced a damaged snapshot since its start; check its disk")
    if status.slow_disk_handovers:
        warnings.append("its slow disk has cost it the leadership since its start; check its disk")
    return warnings
