"""`rendezvous.v1.AdminService`: the API of operators."""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as pb
from rendezvous_raft.cluster.node.calls import Freshness
from rendezvous_raft.cluster.node.member import memory_problem
from rendezvous_raft.cluster.node.overview import lag_problems
from rendezvous_raft.cluster.server.api import answers, shard_service
from rendezvous_raft.cluster.server.api.checkpoint_sources import NO_MONITOR
from rendezvous_raft.cluster.server.api.fields import (
    check_address,
    check_count,
    check_given_name,
    check_name,
    check_node_name,
)
from rendezvous_raft.cluster.server.api.rpcs import Rpc
from rendezvous_raft.errors import DeadlineExceeded, InvalidArgument, PermissionDenied
from rendezvous_raft.protocol.limits import PAGE_SIZE_MAX
from rendezvous_raft.protocol.membership import AddMember, MemberConfig, RemoveMember
from rendezvous_raft.types import NodeName, Region, Revision, Service, Standing

if TYPE_CHECKING:
    from rendezvous_raft.cluster.node.member import AnyMember
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.checkpoint_sources import CheckpointSources
    from rendezvous_raft.cluster.server.api.health import HealthChecks
    from rendezvous_raft.cluster.server.api.rpcs import Call
    from rendezvous_raft.cluster.server.console.views import OwnViews

DESCRIPTOR = pb.DESCRIPTOR.services_by_name["AdminService"]
LEADER_TIMEOUT_S = 10.0
"""How long a backup waits for the leader to confirm how much is committed."""
BOOTSTRAP_TIMEOUT_S = 5.0
"""How long `InitCluster` waits until the members agree."""
ABSENT_MAX = 1_000
"""Names in `InitCluster`. Far more than a cluster has members."""
BACKUP_MESSAGE_BYTES = 256 * 1024
UNREAD_S_MAX = 60.0
"""How long a backup waits for a client that does not read. In the meantime, the node keeps the old
version of everything that changes."""


def rpcs(
    node: AnyMember,
    store: Node | None,
    checks: HealthChecks,
    *,
    version: str,
    views: OwnViews | None = None,
    sources: CheckpointSources | None = None,
) -> dict[str, Rpc]:
    """Returns every method of the service by its name in the proto.

    Args:
        node: answers the calls.
        store: the same node if it is a metadata store, else None.
        checks: the health checks of the node, for `GetClusterStatus`.
        version: version of the installed package, for `GetClusterStatus`.
        views: what the node gives to the consoles of others. None: it has no console.
        sources: the monitors that give this node checkpoints. None: it has none.
    """
    service = AdminService(node, store, checks, version=version)
    call_s = node.limits.call_timeout_ms_max / 1000
    shards = shard_service.rpcs(service.metadata_store, call_s)
    if store is None:
        shards["GetShardMap"] = Rpc(_no_shards, call_s)
    return {
        "GetClusterStatus": Rpc(service.get_cluster_status, call_s),
        "GetDigest": Rpc(service.get_digest, math.inf),
        "TakeSnapshot": Rpc(service.take_snapshot, call_s),
        "SaveSnapshot": Rpc(service.save_snapshot, math.inf),
        "TransferLeadership": Rpc(service.transfer_leadership, call_s),
        "InitCluster": Rpc(service.init_cluster, call_s),
        "AddMember": Rpc(service.add_member, call_s),
        "RemoveMember": Rpc(service.remove_member, call_s),
        "ListServices": Rpc(service.list_services, call_s),
        "ForgetService": Rpc(service.forget_service, call_s),
        "GetConsoleView": Rpc(partial(_console_view, views), call_s),
        "TakeCheckpoint": Rpc(sources.take_for_node if sources else _no_checkpoints, math.inf),
        **shards,
    }


async def _no_checkpoints(_request: object, _call: Call) -> pb.TakeCheckpointResponse:
    return pb.TakeCheckpointResponse(report=NO_MONITOR)


class AdminService:
    """The methods that show and change the cluster."""

    def __init__(
        self, node: AnyMember, store: Node | None, checks: HealthChecks, *, version: str
    ) -> None:
        self._node = node
        self._checks = checks
        self._version = version
        self._store = store

    def metadata_store(self) -> Node:
        """Returns the node. Raises `InvalidArgument` if it has another state machine."""
        if self._store is None:
            raise InvalidArgument("this cluster is not a metadata store; nothing was changed")
        return self._store

    async def get_cluster_status(
        self, request: pb.GetClusterStatusRequest, call: Call
    ) -> pb.GetClusterStatusResponse:
        """Returns the cluster as this node sees it. Never blocks."""
        del request, call
        security = self._checks.security
        status, statistics = self._node.status(), self._node.statistics()
        answer = answers.cluster_status(
            status,
            statistics,
            self._checks.ready().failed,
            version=self._version,
            pid=os.getpid(),
            security=security.status() if security else None,
        )
        answer.memory_problem = memory_problem(status, statistics, self._node.limits)
        answer.command_version = statistics.command_version
        answer.shed_services.update(statistics.shed_services)
        answer.call_warnings.extend(self._checks.failing_calls())
        for one in self._store.overview.services().places if self._store else ():
            answer.lag_warnings.extend(
                lag_problems(
                    service=one.service, region=one.region, monitors=one.monitors, lag_s=one.lag_s
                )
            )
        return answer

    async def get_digest(self, request: pb.GetDigestRequest, call: Call) -> pb.GetDigestResponse:
        """Returns the digest of the state, at the requested revision or a later one.

        A large state takes minutes, so only the wait for the revision has the usual time limit.
        """
        node, wanted = self._node, Revision(request.min_revision)
        revision, digest = await node.digest(
            wanted, deadline_s=call.deadline_s, cluster_identity=request.cluster_identity
        )
        return pb.GetDigestResponse(
            revision=revision, digest=digest, cluster_identity=self._node.cluster_identity
        )

    async def take_snapshot(
        self, request: pb.TakeSnapshotRequest, call: Call
    ) -> pb.TakeSnapshotResponse:
        """Writes a snapshot of this node's state to disk."""
        del request, call
        info = await self._node.take_snapshot()
        return pb.TakeSnapshotResponse(
            revision=info.revision,
            index=info.index,
            size_bytes=info.size_bytes,
            cluster_identity=self._node.cluster_identity,
        )

    async def save_snapshot(self, request: pb.SaveSnapshotRequest, call: Call) -> None:
        """Sends a snapshot file of the state, then its digest."""
        confirmed_s = min(call.deadline_s, self._node.clock.monotonic_s() + LEADER_TIMEOUT_S)
        digest, answer = hashlib.sha256(), pb.SaveSnapshotResponse()
        parts = self._node.save_snapshot(local=request.local, deadline_s=confirmed_s)
        async with aclosing(parts):
            async for part in parts:
                digest.update(part.data)
                answer.revision = part.revision
                answer.cluster_identity = part.identity
                # A request with many branches makes a part that no message can hold.
                for start in range(0, len(part.data), BACKUP_MESSAGE_BYTES):
                    answer.data = part.data[start : start + BACKUP_MESSAGE_BYTES]
                    await _write_in_time(call, answer)
        answer.data, answer.sha256 = b"", digest.hexdigest()
        await _write_in_time(call, answer)

    async def transfer_leadership(
        self, request: pb.TransferLeadershipRequest, call: Call
    ) -> pb.TransferLeadershipResponse:
        """Hands leadership to the named member, or to the follower with the most entries."""
        target = NodeName(check_name(request.target, "target")) or None
        successor = await self._node.transfer_leadership(target, deadline_s=call.deadline_s)
        return pb.TransferLeadershipResponse(target=successor)

    async def init_cluster(
        self, request: pb.InitClusterRequest, call: Call
    ) -> pb.InitClusterResponse:
        """Bootstraps a cluster without the named members, or returns the silent ones."""
        check_count(len(request.without), "without", count_max=ABSENT_MAX)
        absent = [NodeName(check_node_name(name, "without")) for name in request.without]
        if not absent:
            return pb.InitClusterResponse(silent=self._node.silent_members())
        deadline_s = min(call.deadline_s, self._node.clock.monotonic_s() + BOOTSTRAP_TIMEOUT_S)
        await self._node.bootstrap_without(absent, deadline_s=deadline_s)
        return pb.InitClusterResponse(silent=absent, cluster_identity=self._node.cluster_identity)

    async def add_member(self, request: pb.AddMemberRequest, call: Call) -> pb.AddMemberResponse:
        """Adds a member to the cluster. Blocks until the change is committed."""
        member = MemberConfig(
            name=NodeName(check_node_name(request.name, "name")),
            region=Region(check_given_name(request.region, "region")),
            raft_address=check_address(request.raft_address, "raft_address"),
            grpc_address=check_address(request.grpc_address, "grpc_address"),
            http_address=check_address(request.http_address, "http_address"),
            standing=Standing.NON_VOTER if request.non_voter else Standing.JOINING,
        )
        await self._node.change_membership(AddMember(member), deadline_s=call.deadline_s)
        return pb.AddMemberResponse()

    async def remove_member(
        self, request: pb.RemoveMemberRequest, call: Call
    ) -> pb.RemoveMemberResponse:
        """Removes a member from the cluster. Blocks until the change is committed."""
        change = RemoveMember(NodeName(check_node_name(request.name, "name")))
        await self._node.change_membership(change, deadline_s=call.deadline_s)
        return pb.RemoveMemberResponse()

    async def list_services(
        self, request: pb.ListServicesRequest, call: Call
    ) -> pb.ListServicesResponse:
        """Returns one page of the announced names (N1)."""
        names = await self.metadata_store().list_names(
            freshness=Freshness(), deadline_s=call.deadline_s
        )
        rest = [name for name in names if name > (request.after.service, request.after.region)]
        page = [
            pb.AnnouncedName(service=one, region=region) for one, region in rest[:PAGE_SIZE_MAX]
        ]
        return pb.ListServicesResponse(names=page, more=len(rest) > len(page))

    async def forget_service(
        self, request: pb.ForgetServiceRequest, call: Call
    ) -> pb.ForgetServiceResponse:
        """Removes the announcement of a service in one region, or in all (N1.1)."""
        regions = await self.metadata_store().forget_names(
            Service(check_given_name(request.service, "service")),
            Region(check_name(request.region, "region")),
            deadline_s=call.deadline_s,
        )
        return pb.ForgetServiceResponse(regions=regions)


async def _console_view(
    views: OwnViews | None, request: pb.GetConsoleViewRequest, call: Call
) -> pb.GetConsoleViewResponse:
    """Returns this node's part of the console. Requests go only to a node that guards them too."""
    del call
    if views is None:
        raise InvalidArgument("this node has no console")
    with_requests = request.enforces_roles or not views.enforces_roles
    is_list = request.HasField("listing")
    if not request.request_id and not is_list:
        return pb.GetConsoleViewResponse(json=views.overview(with_requests=with_requests))
    if not with_requests:
        raise PermissionDenied("the node enforces roles; open its console to see its requests")
    if is_list:
        return pb.GetConsoleViewResponse(json=await views.requests(request.listing))
    found = await views.request(request.request_id, request.page_token)
    return pb.GetConsoleViewResponse(json=found)


async def _no_shards(request: pb.GetShardMapRequest, call: Call) -> pb.GetShardMapResponse:
    """Returns the map of a single cluster. Status, health and backups begin with this call."""
    del request, call
    return pb.GetShardMapResponse()


async def _write_in_time(call: Call, answer: pb.SaveSnapshotResponse) -> None:
    """Sends a message, and ends the transfer if the client has stopped reading."""
    try:
        async with asyncio.timeout(UNREAD_S_MAX):
            await call.write(answer)
    except TimeoutError:
        raise DeadlineExceeded(
            f"the client has read nothing for {UNREAD_S_MAX:.0f} s, so the transfer was ended;"
            " the backup is incomplete",
        ) from None
