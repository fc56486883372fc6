"""The methods of AdminService, and how to convert their answers.

The clients load this module at their first such call, because applications make none.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as pb
from rendezvous_raft.client import results
from rendezvous_raft.client._messages import AnswerT, Method, ResultT
from rendezvous_raft.client._policy import CallKind
from rendezvous_raft.types import Role, Standing, identity_text

if TYPE_CHECKING:
    from rendezvous_raft.tls.protection import SecurityStatus

__all__ = ["pb"]

_APPLY_LAG_MAX = 10_000
"""Committed entries that a healthy node of release 294f089 may still have to apply."""

_ROLES = {
    int(pb.ROLE_LEADER): Role.LEADER,
    int(pb.ROLE_FOLLOWER): Role.FOLLOWER,
    int(pb.ROLE_CANDIDATE): Role.CANDIDATE,
}
_STANDINGS = {
    int(pb.STANDING_VOTER): Standing.VOTER,
    int(pb.STANDING_JOINING): Standing.JOINING,
    int(pb.STANDING_NON_VOTER): Standing.NON_VOTER,
}


def cluster(answer: pb.GetClusterStatusResponse) -> results.ClusterDescription:
    """Converts the answer of GetClusterStatus."""
    failed_checks = _failed_checks(answer)
    return results.ClusterDescription(
        name=answer.name,
        region=answer.region,
        role=_ROLES.get(answer.role),
        term=answer.term,
        leader=answer.leader,
        revision=answer.revision,
        commit_index=answer.commit_index,
        applied_index=answer.applied_index,
        log_entries=answer.log_entries,
        members=tuple(
            results.MemberDescription(
                name=member.name,
                region=member.region,
                grpc_address=member.grpc_address,
                http_address=member.http_address,
                role=_ROLES.get(member.role),
                connected=member.connected,
                match_index=member.match_index,
                standing=_STANDINGS.get(member.standing),
                raft_address=member.raft_address,
                problem=member.problem,
            )
            for member in answer.members
        ),
        version=answer.version,
        durability=answer.durability,
        requests=answer.requests,
        branches_open=answer.branches_open,
        waits_in_progress=answer.waits_in_progress,
        pid=answer.pid,
        not_member=answer.not_member,
        unneeded_elections=answer.unneeded_elections,
        cluster_identity=identity_text(answer.cluster_identity),
        waiting=answer.waiting,
        halted=answer.halted,
        read_only=answer.read_only,
        ready=not failed_checks,
        failed_checks=failed_checks,
        preferred_leader_regions=tuple(answer.preferred_leader_regions),
        preferred_leader_notes=tuple(answer.preferred_leader_notes),
        security=_security(answer.security) if answer.HasField("security") else None,
    )


def _security(security: pb.Security) -> SecurityStatus:
    from rendezvous_raft.tls.expiry import CertificateExpiry  # noqa: PLC0415 - only for operators
    from rendezvous_raft.tls.protection import Protection, SecurityStatus  # noqa: PLC0415

    protection = Protection(
        cluster_id=security.cluster_id,
        grpc_tls=security.grpc_tls,
        raft_tls=security.raft_tls,
        http_tls=security.http_tls,
        authorization=security.authorization,
        has_revocation_list=security.has_revocation_list,
        revoked_count=security.revoked_count,
        revoked_digest=security.revoked_digest,
        plain_compat_roles=tuple(security.plain_compat_roles),
    )
    certificates = tuple(
        CertificateExpiry(one.kind, one.expires_at.seconds, one.name, one.host)
        for one in security.certificates
    )
    return SecurityStatus(protection, certificates, tuple(security.warnings))


def _failed_checks(answer: pb.GetClusterStatusResponse) -> tuple[str, ...]:
    """Returns why a node is not ready.

    A node of release 294f089 reports neither readiness nor failed checks, so its status decides.
    """
    if answer.ready or answer.failed_checks:
        return tuple(answer.failed_checks)
    if answer.not_member:
        return ("raft: not a member of the cluster",)
    if not answer.leader:
        return ("raft: no leader",)
    lag = answer.commit_index - answer.applied_index
    return (f"raft: {lag} committed entries behind",) if lag > _APPLY_LAG_MAX else ()


def digest(answer: pb.GetDigestResponse) -> results.DigestResult:
    """Converts the answer of GetDigest."""
    return results.DigestResult(
        answer.revision, answer.digest, identity_text(answer.cluster_identity)
    )


def snapshot(answer: pb.TakeSnapshotResponse) -> results.SnapshotResult:
    """Converts the answer of TakeSnapshot."""
    return results.SnapshotResult(
        answer.revision, answer.index, answer.size_bytes, identity_text(answer.cluster_identity)
    )


def snapshot_part(answer: pb.SaveSnapshotResponse) -> results.SnapshotPart:
    """Converts one message of SaveSnapshot."""
    return results.SnapshotPart(
        answer.data, answer.revision, identity_text(answer.cluster_identity), answer.sha256
    )


def successor(answer: pb.TransferLeadershipResponse) -> str:
    """Converts the answer of TransferLeadership to the name of the new leader."""
    return answer.target


def founded(answer: pb.InitClusterResponse) -> results.InitClusterResult:
    """Converts the answer of InitCluster."""
    return results.InitClusterResult(tuple(answer.silent), identity_text(answer.cluster_identity))


def nothing(answer: Message) -> None:
    """Drops an answer without fields."""
    del answer


def _method(
    name: str,
    answer: type[AnswerT],
    convert: Callable[[AnswerT], ResultT],
    kind: CallKind = CallKind.NON_IDEMPOTENT,
) -> Method[AnswerT, ResultT]:
    return Method("AdminService", name, answer, convert, kind)


CLUSTER_STATUS = _method("GetClusterStatus", pb.GetClusterStatusResponse, cluster, CallKind.READ)
DIGEST = _method("GetDigest", pb.GetDigestResponse, digest, CallKind.READ)
TAKE_SNAPSHOT = _method("TakeSnapshot", pb.TakeSnapshotResponse, snapshot)
SAVE_SNAPSHOT = _method("SaveSnapshot", pb.SaveSnapshotResponse, snapshot_part, CallKind.READ)
TRANSFER_LEADERSHIP = _method("TransferLeadership", pb.TransferLeadershipResponse, successor)
INIT_CLUSTER = _method("InitCluster", pb.InitClusterResponse, founded)
LIST_SERVICES = _method("ListServices", pb.ListServicesResponse, lambda page: page, CallKind.READ)
SHARD_MAP = _method("GetShardMap", pb.GetShardMapResponse, lambda answer: answer, CallKind.READ)
BRANCH_USES = _method(
    "CountBranchUses", pb.CountBranchUsesResponse, lambda answer: answer, CallKind.READ
)
CONSOLE_VIEW = _method(
    "GetConsoleView", pb.GetConsoleViewResponse, lambda answer: answer, CallKind.READ
)
FORGET_SERVICE = _method(
    "ForgetService", pb.ForgetServiceResponse, lambda answer: tuple(answer.regions)
)
ADD_MEMBER = _method("AddMember", pb.AddMemberResponse, nothing)
REMOVE_MEMBER = _method("RemoveMember", pb.RemoveMemberResponse, nothing)
