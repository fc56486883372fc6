"""The gRPC methods: how to build their requests, and how to convert their answers.

An enum value that this version does not know is an error wherever it could pass for "nothing is
open". Where it is only shown to people, it becomes None.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Iterable, Mapping
from dataclasses import astuple, dataclass
from functools import lru_cache
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, TypeVar, cast

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.client import results
from rendezvous_raft.client._errors import error_from_failure
from rendezvous_raft.client._policy import CallKind
from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.client.checks import check_names, check_revision, checked_id
from rendezvous_raft.context import Session
from rendezvous_raft.errors import InternalError, LimitExceeded
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.limits import GRPC_MESSAGE_BYTES_MAX, LOCATOR_BYTES_MAX
from rendezvous_raft.types import (
    BranchKind,
    Consistency,
    Role,
    Standing,
    Status,
    Verdict,
    WaitOutcome,
    identity_text,
    value,
)

if TYPE_CHECKING:
    from rendezvous_raft.tls.protection import SecurityStatus

REQUEST_BYTES_MAX = GRPC_MESSAGE_BYTES_MAX - 128
"""Largest request message. The difference leaves room for the timeouts, which are set later, and
for the `ExecuteRequest` that may wrap the message. gRPC would answer a larger message by breaking
the stream, and with it every other write on that stream."""

CONSISTENCIES = {
    None: types.CONSISTENCY_UNSPECIFIED,
    Consistency.SESSION: types.CONSISTENCY_SESSION,
    Consistency.LINEARIZABLE: types.CONSISTENCY_LINEARIZABLE,
    Consistency.LOCAL: types.CONSISTENCY_LOCAL,
}
LISTED_STATUSES = {
    None: types.STATUS_UNSPECIFIED,
    Status.OPEN: types.STATUS_OPEN,
    Status.CLOSED: types.STATUS_CLOSED,
}

_STATUSES = {
    int(types.STATUS_OPEN): Status.OPEN,
    int(types.STATUS_CLOSED): Status.CLOSED,
    int(types.STATUS_UNKNOWN): Status.UNKNOWN,
}
_OUTCOMES = {
    int(types.WAIT_OUTCOME_IMMEDIATE): WaitOutcome.IMMEDIATE,
    int(types.WAIT_OUTCOME_BLOCKED): WaitOutcome.BLOCKED,
    int(types.WAIT_OUTCOME_TIMED_OUT): WaitOutcome.TIMED_OUT,
}
_APPLY_LAG_MAX = 10_000
"""Committed entries that a healthy node of release 294f089 may still have to apply."""

_ROLES = {
    int(admin.ROLE_LEADER): Role.LEADER,
    int(admin.ROLE_FOLLOWER): Role.FOLLOWER,
    int(admin.ROLE_CANDIDATE): Role.CANDIDATE,
}
_STANDINGS = {
    int(admin.STANDING_VOTER): Standing.VOTER,
    int(admin.STANDING_JOINING): Standing.JOINING,
    int(admin.STANDING_NON_VOTER): Standing.NON_VOTER,
}
_EVENT_KINDS = {
    int(pb.SUBSCRIPTION_EVENT_KIND_OPEN): results.SubscriptionEventKind.OPEN,
    int(pb.SUBSCRIPTION_EVENT_KIND_CLOSED): results.SubscriptionEventKind.CLOSED,
    int(pb.SUBSCRIPTION_EVENT_KIND_SYNCED): results.SubscriptionEventKind.SYNCED,
}
_BRANCH_KINDS = {
    int(types.BRANCH_KIND_REGIONAL): BranchKind.REGIONAL,
    int(types.BRANCH_KIND_GLOBAL): BranchKind.GLOBAL,
    int(types.BRANCH_KIND_REGIONLESS): BranchKind.REGIONLESS,
}
_VERDICTS = {
    int(types.VERDICT_UNSPECIFIED): None,
    int(types.VERDICT_HOLDS): Verdict.HOLDS,
    int(types.VERDICT_CLOSED): Verdict.CLOSED,
    int(types.VERDICT_OTHER_SERVICE): Verdict.OTHER_SERVICE,
    int(types.VERDICT_OTHER_TAG): Verdict.OTHER_TAG,
    int(types.VERDICT_OTHER_REGION): Verdict.OTHER_REGION,
    int(types.VERDICT_OWN_ZONE): Verdict.OWN_ZONE,
    int(types.VERDICT_ZONE_WAITS): Verdict.ZONE_WAITS,
    int(types.VERDICT_SERVICE_WAITS): Verdict.SERVICE_WAITS,
    int(types.VERDICT_RELEASED_EARLY): Verdict.RELEASED_EARLY,
}

_EPOCH = dt.datetime.fromtimestamp(0, dt.UTC)

AnswerT = TypeVar("AnswerT", bound=Message)
ResultT = TypeVar("ResultT")
EnumT = TypeVar("EnumT")
Registered: TypeAlias = results.RegisterBranchResult | results.RegisterBranchesResult

_SPEC_FIELDS = BranchSpec.__match_args__
fields_of = attrgetter(*_SPEC_FIELDS)


# Requests


@value
class Draft:
    """A registration of branches before it is a message. In a series, it never becomes one."""

    request_id: str
    branch_ids: tuple[str, ...]
    shapes: tuple[bytes, ...]
    """The serialized message of each branch, without its id."""
    is_single: bool
    """Whether the method is `RegisterBranch`."""

    def message(self) -> Message:
        """Builds the request."""
        kind = pb.RegisterBranchRequest if self.is_single else pb.RegisterBranchesRequest
        request: Any = kind(request_id=self.request_id)
        for branch_id, shape in zip(self.branch_ids, self.shapes, strict=True):
            branch = request.branch if self.is_single else request.branches.add()
            branch.MergeFromString(shape)
            branch.branch_id = branch_id
        return cast("Message", request)

    def result(self, first: Registered, place: int) -> Registered:
        """Returns the result of this call from that of the first one in its series."""
        ids: Any = self.branch_ids[0] if self.is_single else self.branch_ids
        revision, cluster = first.revision + place, first.cluster_identity
        return type(first)(
            self.request_id, ids, first.already_existed, revision, cluster, first.unannounced
        )


def draft_of(
    request_id: str,
    specs: Iterable[tuple[Any, ...]],
    session: Session | None,
    ids: IdFactory,
    *,
    is_single: bool,
) -> Draft:
    """Drafts a registration from the `fields_of` its branches. Chooses missing ids and zones."""
    branch_ids, shapes = [], []
    for service, regions, given, tag, zone, parent, monitored, locator in specs:
        branch_id = ids.branch_id(service) if given is None else checked_id("branch_id", given)
        branch_ids.append(branch_id if type(branch_id) is str else _as_text(branch_id))
        names = () if regions is None else tuple(check_names("regions", regions))
        in_zone = ((session and session.zone) if zone is None else zone) or ""
        fields = service or "", names, None, tag or "", in_zone, parent or "", monitored
        may_cache = type(locator) is bytes and len(locator) <= LOCATOR_BYTES_MAX
        shapes.append((_shape if may_cache else _shape.__wrapped__)(*fields, locator or b""))
    request_id = request_id if type(request_id) is str else _as_text(request_id)
    return Draft(request_id, tuple(branch_ids), tuple(shapes), is_single)


def _as_text(given_id: str) -> str:
    """Converts an id as protobuf does, which also accepts bytes and subclasses of `str`."""
    return pb.BranchSpec(branch_id=given_id).branch_id


@lru_cache(maxsize=128, typed=True)
def _shape(*fields: Any) -> bytes:
    return pb.BranchSpec(**dict(zip(_SPEC_FIELDS, fields, strict=True))).SerializeToString()


def freshness(
    session: Session | None, min_revision: int | None, consistency: Consistency | None
) -> dict[str, Any]:
    """Returns the fields of a read that say how fresh its answer must be.

    Args:
        session: The context if the read belongs to its request. Then only the cluster of the
            context answers, as of the revision that the request has seen.
        min_revision: Replaces the revision of the context.
        consistency: None: the node decides. It answers from its own state if it has a revision to
            reach, and else asks the leader.

    Raises:
        InvalidArgument: `min_revision` is not a revision.
    """
    if min_revision is None:
        min_revision = 0 if session is None else session.min_revision
    return {
        "min_revision": check_revision("min_revision", min_revision),
        "cluster_identity": 0 if session is None else int(session.cluster_identity or "0", 16),
        "consistency": CONSISTENCIES[consistency],
    }


@lru_cache(maxsize=128)
def scope_of(*fields: Any) -> types.Scope:
    """Returns the message with the fields of a `ScopeDescription`. Callers must not change it."""
    return types.Scope(**dict(zip(results.ScopeDescription.__match_args__, fields, strict=True)))


def described_scope(scope: results.ScopeDescription | None) -> types.Scope | None:
    """Builds the message of a scope."""
    if scope is None:
        return None
    return scope_of(tuple(check_names("services", scope.services)), *astuple(scope)[1:])


def set_duration(request: Message, name: str, value_s: float) -> None:
    field_value: Duration = getattr(request, name)
    field_value.seconds = whole = int(value_s)
    field_value.nanos = int((value_s - whole) * 1e9)


def check_size(request: Message | Draft) -> int:
    """Returns the size of a message that gRPC can send. Its own error looks like a lost connection.

    Raises:
        LimitExceeded: The message is too large. The error names its largest field.
    """
    if isinstance(request, Draft):
        ids = (request.request_id + "".join(request.branch_ids)).encode()
        size_bytes = len(ids) + sum(map(len, request.shapes)) + 16 * len(request.shapes)  # at most
        return size_bytes if size_bytes < REQUEST_BYTES_MAX else check_size(request.message())
    size_bytes = request.ByteSize()
    if size_bytes <= REQUEST_BYTES_MAX:
        return size_bytes
    field_name = _largest_field(request)
    raise LimitExceeded(
        f"{field_name}: this field makes the request {size_bytes} bytes large;"
        f" at most {REQUEST_BYTES_MAX} bytes are allowed (grpc_message_bytes_max)",
        details={
            "field": field_name,
            "limit": "grpc_message_bytes_max",
            "value": str(size_bytes),
        },
    )


def _largest_field(request: Message) -> str:
    sizes_without: dict[str, int] = {}
    for descriptor, _ in request.ListFields():
        rest = type(request)()
        rest.CopyFrom(request)
        rest.ClearField(descriptor.name)
        sizes_without[descriptor.name] = rest.ByteSize()
    return min(sizes_without, key=sizes_without.__getitem__)


# Answers


def registered_request(answer: pb.RegisterRequestResponse) -> results.RegisterRequestResult:
    """Converts the answer of RegisterRequest."""
    return results.RegisterRequestResult(
        answer.request_id, answer.created, answer.revision, _cluster(answer)
    )


def registered_branch(answer: pb.RegisterBranchResponse) -> results.RegisterBranchResult:
    """Converts the answer of RegisterBranch."""
    return results.RegisterBranchResult(
        answer.request_id,
        answer.branch_id,
        answer.already_existed,
        answer.revision,
        _cluster(answer),
        unannounced(answer),
        answer.node_time.ToDatetime(dt.UTC) if answer.HasField("node_time") else None,
    )


def registered_branches(answer: pb.RegisterBranchesResponse) -> results.RegisterBranchesResult:
    """Converts the answer of RegisterBranches."""
    return results.RegisterBranchesResult(
        answer.request_id,
        tuple(answer.branch_ids),
        answer.already_existed,
        answer.revision,
        _cluster(answer),
        unannounced(answer),
        answer.node_time.ToDatetime(dt.UTC) if answer.HasField("node_time") else None,
    )


def unannounced(
    answer: pb.RegisterBranchResponse | pb.RegisterBranchesResponse | pb.WaitRequestResponse,
) -> tuple[results.UnannouncedName, ...]:
    """Converts the names that an answer reports."""
    names = answer.unannounced
    if not names:
        return ()
    return tuple([_unannounced_name(n.service, n.region, n.nearest) for n in names[:]])


_unannounced_name = lru_cache(maxsize=64)(results.UnannouncedName)


def closed_branch(answer: pb.CloseBranchResponse) -> results.CloseBranchResult:
    """Converts the answer of CloseBranch."""
    return results.CloseBranchResult(
        answer.closed, answer.already_closed, answer.revision, _cluster(answer)
    )


def closed_branches(answer: pb.CloseBranchesResponse) -> results.CloseBranchesResult:
    """Converts the answer of CloseBranches."""
    closes = [
        results.CloseResult(
            result.closed,
            result.already_closed,
            error_from_failure(result.failure, revision=answer.revision),
        )
        if result.HasField("failure")
        else _close_result(result.closed, result.already_closed, None)
        for result in answer.results[:]
    ]
    return results.CloseBranchesResult(tuple(closes), answer.revision, _cluster(answer))


_close_result = lru_cache(maxsize=4)(results.CloseResult)


def waited(answer: pb.WaitRequestResponse) -> results.WaitResult:
    """Converts the answer of WaitRequest."""
    # By position, and without copies of empty lists: most waits of an application pass here.
    still_open, unregistered = answer.open_branches, answer.unregistered_branches
    return results.WaitResult(
        known(_OUTCOMES, answer.outcome, "wait outcome"),
        answer.prevented_inconsistency,
        answer.timed_out,
        seconds_of(answer.blocked_for),
        answer.revision,
        tuple(map(_open_branch, still_open[:])) if still_open else (),
        answer.known,
        _cluster(answer),
        tuple(unregistered[:]) if unregistered else (),
        unannounced(answer),
        answer.expired,
    )


def checked(answer: pb.CheckRequestResponse) -> results.CheckResult:
    """Converts the answer of CheckRequest."""
    return results.CheckResult(
        status=status_of(answer.status),
        tagged={name: status_of(status) for name, status in answer.tagged.items()},
        regions={name: status_of(status) for name, status in answer.regions.items()},
        revision=answer.revision,
        cluster_identity=_cluster(answer),
    )


def checked_by_regions(answer: pb.CheckRequestByRegionsResponse) -> results.RegionStatuses:
    """Converts the answer of CheckRequestByRegions."""
    return results.RegionStatuses(
        {name: status_of(status) for name, status in answer.statuses.items()},
        answer.revision,
        _cluster(answer),
    )


def dependencies(answer: pb.FetchDependenciesResponse) -> results.Dependencies:
    """Converts the answer of FetchDependencies."""
    return results.Dependencies(
        tuple(answer.direct), tuple(answer.indirect), answer.revision, _cluster(answer)
    )


def described(answer: pb.DescribeRequestResponse) -> results.RequestDescription:
    """Converts the answer of DescribeRequest."""
    return results.RequestDescription(
        request_id=answer.request_id,
        status=status_of(answer.status),
        registered_at=time_of(answer.registered_at),
        branches=tuple(_branch(branch) for branch in answer.branches),
        branches_total=answer.branches_total,
        waiters=tuple(_waiter(waiter) for waiter in answer.waiters),
        revision=answer.revision,
        node=answer.node,
        node_region=answer.node_region,
        answered_at=time_of(answer.answered_at) if answer.HasField("answered_at") else None,
        branches_open=answer.branches_open,
        expires_in=seconds_of(answer.expires_in),
        missing_branches=tuple(answer.missing_branches),
        cluster_identity=_cluster(answer),
        next_page_token=answer.next_page_token,
    )


def watched(answer: pb.WatchRequestResponse) -> results.RequestDescription:
    """Converts one message of WatchRequest."""
    return described(answer.description)


def listed(answer: pb.ListRequestsResponse) -> results.RequestPage:
    """Converts the answer of ListRequests."""
    return results.RequestPage(
        requests=tuple(
            results.RequestSummary(
                request_id=summary.request_id,
                status=status_of(summary.status),
                branches=summary.branches,
                branches_open=summary.branches_open,
                services=tuple(summary.services),
                registered_at=time_of(summary.registered_at),
            )
            for summary in answer.requests
        ),
        next_page_token=answer.next_page_token,
        revision=answer.revision,
        cluster_identity=_cluster(answer),
    )


def subscription_events(answer: pb.SubscribeResponse) -> list[results.SubscriptionEvent]:
    """Converts one message of Subscribe."""
    # A node of release 294f089 sends a bare event, which protobuf has kept as unknown fields.
    events = answer.events[:] or [pb.SubscriptionEvent.FromString(answer.SerializeToString())]
    cluster_identity = _cluster(answer)
    return [
        results.SubscriptionEvent(
            _EVENT_KINDS.get(event.kind) or known(_EVENT_KINDS, event.kind, "subscription event"),
            event.branch_id,
            event.request_id,
            event.tag,
            event.locator,
            time_of(event.registered_at) if event.HasField("registered_at") else None,
            event.revision,
            getattr(event, "global"),  # a keyword of Python, so `event.global` would not parse
            cluster_identity,
        )
        for event in events
    ]


def cluster(answer: admin.GetClusterStatusResponse) -> results.ClusterDescription:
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
        cluster_identity=_cluster(answer),
        waiting=answer.waiting,
        halted=answer.halted,
        read_only=answer.read_only,
        ready=not failed_checks,
        failed_checks=failed_checks,
        preferred_leader_regions=tuple(answer.preferred_leader_regions),
        preferred_leader_notes=tuple(answer.preferred_leader_notes),
        security=_security(answer.security) if answer.HasField("security") else None,
    )


def _security(security: admin.Security) -> SecurityStatus:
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


def _failed_checks(answer: admin.GetClusterStatusResponse) -> tuple[str, ...]:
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


def digest(answer: admin.GetDigestResponse) -> results.DigestResult:
    """Converts the answer of GetDigest."""
    return results.DigestResult(answer.revision, answer.digest, _cluster(answer))


def snapshot(answer: admin.TakeSnapshotResponse) -> results.SnapshotResult:
    """Converts the answer of TakeSnapshot."""
    return results.SnapshotResult(
        answer.revision, answer.index, answer.size_bytes, _cluster(answer)
    )


def snapshot_part(answer: admin.SaveSnapshotResponse) -> results.SnapshotPart:
    """Converts one message of SaveSnapshot."""
    return results.SnapshotPart(answer.data, answer.revision, _cluster(answer), answer.sha256)


def successor(answer: admin.TransferLeadershipResponse) -> str:
    """Converts the answer of TransferLeadership to the name of the new leader."""
    return answer.target


def founded(answer: admin.InitClusterResponse) -> results.InitClusterResult:
    """Converts the answer of InitCluster."""
    return results.InitClusterResult(tuple(answer.silent), _cluster(answer))


def _cluster(answer: Any) -> str:
    return identity_text(answer.cluster_identity)


def _branch(branch: types.BranchDescription) -> results.BranchDescription:
    return results.BranchDescription(
        branch_id=branch.branch_id,
        service=branch.service,
        tag=branch.tag,
        zone=branch.zone,
        parent_branch_id=branch.parent_branch_id,
        kind=known(_BRANCH_KINDS, branch.kind, "branch kind"),
        regions=tuple(
            results.RegionStatus(
                region.region,
                status_of(region.status),
                time_of(region.closed_at) if region.HasField("closed_at") else None,
                region.subscribers,
            )
            for region in branch.regions
        ),
        monitored=branch.monitored,
        locator=branch.locator,
        registered_at=time_of(branch.registered_at),
        status=status_of(branch.status),
        verdict=_VERDICTS.get(branch.verdict),
        writer=branch.writer,
        ended_by=tuple(branch.ended_by),
    )


def _waiter(waiter: types.WaiterDescription) -> results.WaiterDescription:
    scope = waiter.scope
    return results.WaiterDescription(
        node=waiter.node,
        scope=results.ScopeDescription(
            services=tuple(scope.services),
            region=scope.region,
            tag=scope.tag,
            zone=scope.zone if scope.HasField("zone") else None,
            waiter_service=scope.waiter_service,
            wait_dependencies=scope.wait_dependencies,
        ),
        blocked_for=seconds_of(waiter.blocked_for) if waiter.HasField("blocked_for") else None,
        leased=waiter.leased,
        held_by=tuple(waiter.held_by),
        held_by_more=waiter.held_by_more,
        missing_branches=tuple(waiter.missing_branches),
        awaits_registration=waiter.awaits_registration,
        lease_ends_in=seconds_of(waiter.lease_ends_in)
        if waiter.HasField("lease_ends_in")
        else None,
    )


def _open_branch(branch: types.OpenBranch) -> results.OpenBranch:
    return results.OpenBranch(
        branch_id=branch.branch_id,
        service=branch.service,
        tag=branch.tag,
        zone=branch.zone,
        regions=tuple(branch.regions),
        age=seconds_of(branch.age),
        registered=branch.registered,
    )


def status_of(number: int) -> Status:
    """Converts a status.

    Raises:
        InternalError: This version does not know the status.
    """
    return known(_STATUSES, number, "status")


def known(values: Mapping[int, EnumT], number: int, what: str) -> EnumT:
    """Converts an enum value.

    Raises:
        InternalError: This version does not know the value.
    """
    if (found := values.get(number)) is None:
        raise InternalError(
            f"the node answered with an unknown {what}: {number}. If the node runs a newer version"
            " than this client, upgrade the client"
        )
    return found


def seconds_of(duration: Duration) -> float:
    """Converts a duration to seconds."""
    return duration.seconds + duration.nanos / 1e9


def time_of(timestamp: Timestamp) -> dt.datetime:
    """Converts a timestamp to an aware `datetime` in UTC."""
    return _EPOCH + dt.timedelta(0, timestamp.seconds, timestamp.nanos // 1_000)


# Methods


@dataclass(frozen=True, slots=True)
class Method(Generic[AnswerT, ResultT]):
    """A gRPC method: where to send the request, and how to read the answer."""

    service: str
    name: str
    answer: type[AnswerT]
    convert: Callable[[AnswerT], ResultT]
    """Turns the answer into the value that the client returns."""
    kind: CallKind
    execute_field: str = ""
    """Name of the call in `ExecuteItem` and `ExecuteResult`. Empty: it cannot share a stream."""
    is_write: bool = False
    """Whether `kind` is `WRITE`. Reading a member from its enum is slow in Python 3.11."""

    @property
    def path(self) -> str:
        """The HTTP/2 path of the method."""
        return f"/rendezvous.v1.{self.service}/{self.name}"


def _read(
    name: str, answer: type[AnswerT], convert: Callable[[AnswerT], ResultT], execute_field: str = ""
) -> Method[AnswerT, ResultT]:
    return Method("MetadataService", name, answer, convert, CallKind.READ, execute_field)


def _write(
    name: str, answer: type[AnswerT], convert: Callable[[AnswerT], ResultT], execute_field: str
) -> Method[AnswerT, ResultT]:
    return Method(
        "MetadataService", name, answer, convert, CallKind.WRITE, execute_field, is_write=True
    )


def _admin(
    name: str,
    answer: type[AnswerT],
    convert: Callable[[AnswerT], ResultT],
    kind: CallKind = CallKind.NON_IDEMPOTENT,
) -> Method[AnswerT, ResultT]:
    return Method("AdminService", name, answer, convert, kind)


REGISTER_REQUEST = _write(
    "RegisterRequest", pb.RegisterRequestResponse, registered_request, "register_request"
)
REGISTER_BRANCH = _write(
    "RegisterBranch", pb.RegisterBranchResponse, registered_branch, "register_branch"
)
REGISTER_BRANCHES = _write(
    "RegisterBranches",
    pb.RegisterBranchesResponse,
    registered_branches,
    "register_branches",
)
CLOSE_BRANCH = _write("CloseBranch", pb.CloseBranchResponse, closed_branch, "close_branch")
CLOSE_BRANCHES = _write(
    "CloseBranches", pb.CloseBranchesResponse, closed_branches, "close_branches"
)
EXECUTE_PATH = "/rendezvous.v1.MetadataService/Execute"
"""The stream on which writes, waits and checks travel together."""

WAIT_REQUEST = _read("WaitRequest", pb.WaitRequestResponse, waited, "wait_request")
CHECK_REQUEST = _read("CheckRequest", pb.CheckRequestResponse, checked, "check_request")
CHECK_BY_REGIONS = _read(
    "CheckRequestByRegions", pb.CheckRequestByRegionsResponse, checked_by_regions
)
FETCH_DEPENDENCIES = _read("FetchDependencies", pb.FetchDependenciesResponse, dependencies)
DESCRIBE_REQUEST = _read("DescribeRequest", pb.DescribeRequestResponse, described)
LIST_REQUESTS = _read("ListRequests", pb.ListRequestsResponse, listed)
SUBSCRIBE = _read("Subscribe", pb.SubscribeResponse, subscription_events)
WATCH_REQUEST = _read("WatchRequest", pb.WatchRequestResponse, watched)

CLUSTER_STATUS = _admin("GetClusterStatus", admin.GetClusterStatusResponse, cluster, CallKind.READ)
DIGEST = _admin("GetDigest", admin.GetDigestResponse, digest, CallKind.READ)
TAKE_SNAPSHOT = _admin("TakeSnapshot", admin.TakeSnapshotResponse, snapshot)
SAVE_SNAPSHOT = _admin("SaveSnapshot", admin.SaveSnapshotResponse, snapshot_part, CallKind.READ)
TRANSFER_LEADERSHIP = _admin("TransferLeadership", admin.TransferLeadershipResponse, successor)
INIT_CLUSTER = _admin("InitCluster", admin.InitClusterResponse, founded)
LIST_SERVICES = _admin("ListServices", admin.ListServicesResponse, lambda page: page, CallKind.READ)
SHARD_MAP = _admin("GetShardMap", admin.GetShardMapResponse, lambda answer: answer, CallKind.READ)
BRANCH_USES = _admin(
    "CountBranchUses", admin.CountBranchUsesResponse, lambda answer: answer, CallKind.READ
)
CONSOLE_VIEW = _admin(
    "GetConsoleView", admin.GetConsoleViewResponse, lambda answer: answer, CallKind.READ
)
FORGET_SERVICE = _admin(
    "ForgetService", admin.ForgetServiceResponse, lambda answer: tuple(answer.regions)
)
ADD_MEMBER = _admin("AddMember", admin.AddMemberResponse, lambda _: None)
REMOVE_MEMBER = _admin("RemoveMember", admin.RemoveMemberResponse, lambda _: None)
