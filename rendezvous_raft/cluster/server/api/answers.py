"""Converts the answers of the node to messages of the API."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin_pb
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2
from rendezvous_raft.cluster.core.results import CloseOutcome
from rendezvous_raft.cluster.node.calls import BranchIsOpen, RunOfBranches, Synced
from rendezvous_raft.cluster.node.member import disk_warnings
from rendezvous_raft.cluster.node.rejections import close_error
from rendezvous_raft.cluster.server.api.failures import to_failure
from rendezvous_raft.protocol.limits import GRPC_MESSAGE_BYTES_MAX
from rendezvous_raft.types import BranchKind, Ending, Role, Standing, Status, Verdict, WaitOutcome

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from rendezvous_raft.cluster.core.commands import Close, Scope
    from rendezvous_raft.cluster.core.results import BranchesClosed, RequestRegistered
    from rendezvous_raft.cluster.node import calls
    from rendezvous_raft.cluster.node.node import NodeStatistics
    from rendezvous_raft.cluster.node.ports import ClusterStatus
    from rendezvous_raft.errors import RendezvousError
    from rendezvous_raft.tls.protection import SecurityStatus
    from rendezvous_raft.types import Revision

SERVICES_SHOWN_MAX = 100
"""How many services of a request a listing shows."""
RESPONSE_BYTES_MAX = GRPC_MESSAGE_BYTES_MAX * 3 // 4
"""Descriptions and pages are cut to this size, because they are for people, and the transport
refuses larger messages."""

_STATUSES = {
    Status.OPEN: types_pb2.STATUS_OPEN,
    Status.CLOSED: types_pb2.STATUS_CLOSED,
    Status.UNKNOWN: types_pb2.STATUS_UNKNOWN,
}
_OUTCOMES = {
    WaitOutcome.IMMEDIATE: types_pb2.WAIT_OUTCOME_IMMEDIATE,
    WaitOutcome.BLOCKED: types_pb2.WAIT_OUTCOME_BLOCKED,
    WaitOutcome.TIMED_OUT: types_pb2.WAIT_OUTCOME_TIMED_OUT,
}
_BLOCKED, _TIMED_OUT = types_pb2.WAIT_OUTCOME_BLOCKED, types_pb2.WAIT_OUTCOME_TIMED_OUT
_ONE_CLOSED = pb.CloseBranchesResponse(results=[pb.CloseResult(closed=True)]).SerializeToString()
"""Protobuf appends the repeated fields of messages that follow each other."""
_ROLES = {
    None: admin_pb.ROLE_UNSPECIFIED,
    Role.LEADER: admin_pb.ROLE_LEADER,
    Role.FOLLOWER: admin_pb.ROLE_FOLLOWER,
    Role.CANDIDATE: admin_pb.ROLE_CANDIDATE,
}
_STANDINGS = {
    Standing.VOTER: admin_pb.STANDING_VOTER,
    Standing.JOINING: admin_pb.STANDING_JOINING,
    Standing.NON_VOTER: admin_pb.STANDING_NON_VOTER,
}
_KINDS = {
    BranchKind.REGIONAL: types_pb2.BRANCH_KIND_REGIONAL,
    BranchKind.GLOBAL: types_pb2.BRANCH_KIND_GLOBAL,
    BranchKind.REGIONLESS: types_pb2.BRANCH_KIND_REGIONLESS,
}
_ENDINGS = {
    Ending.WITHDRAWN: types_pb2.ENDING_WITHDRAWN,
    Ending.BY_HAND: types_pb2.ENDING_BY_HAND,
    Ending.UNCONFIRMED: types_pb2.ENDING_UNCONFIRMED,
}
_VERDICTS = {
    None: types_pb2.VERDICT_UNSPECIFIED,
    Verdict.HOLDS: types_pb2.VERDICT_HOLDS,
    Verdict.CLOSED: types_pb2.VERDICT_CLOSED,
    Verdict.OTHER_SERVICE: types_pb2.VERDICT_OTHER_SERVICE,
    Verdict.OTHER_TAG: types_pb2.VERDICT_OTHER_TAG,
    Verdict.OTHER_REGION: types_pb2.VERDICT_OTHER_REGION,
    Verdict.OWN_ZONE: types_pb2.VERDICT_OWN_ZONE,
    Verdict.ZONE_WAITS: types_pb2.VERDICT_ZONE_WAITS,
    Verdict.SERVICE_WAITS: types_pb2.VERDICT_SERVICE_WAITS,
    Verdict.RELEASED_EARLY: types_pb2.VERDICT_RELEASED_EARLY,
}


def request_registered(result: RequestRegistered, at: Revision) -> pb.RegisterRequestResponse:
    """Converts the result of RegisterRequest (W1)."""
    return pb.RegisterRequestResponse(
        request_id=result.request_id, created=result.created, revision=at
    )


def branch_closed(outcome: CloseOutcome, at: Revision) -> pb.CloseBranchResponse:
    """Converts the outcome of a close that succeeded (W4)."""
    return pb.CloseBranchResponse(
        closed=outcome is CloseOutcome.CLOSED,
        already_closed=outcome is CloseOutcome.ALREADY_CLOSED,
        revision=at,
    )


def branches_closed(
    closes: Sequence[Close],
    closed: BranchesClosed,
    *,
    faults: Mapping[int, RendezvousError],
    refused: Mapping[int, RendezvousError],
    at: Revision,
) -> pb.CloseBranchesResponse:
    """Converts the results of CloseBranches (W5).

    Args:
        closes: the valid items, which the node was given.
        closed: their outcomes.
        faults: the errors of the invalid items, by their index in the call.
        refused: the errors of the items that the caller may not close, by their index in `closes`.
        at: the revision of the answer.
    """
    response = pb.CloseBranchesResponse(revision=at)
    if not (faults or refused) and closed.outcomes.count(CloseOutcome.CLOSED) == len(closes):
        response.MergeFromString(_ONE_CLOSED * len(closes))
        return response
    add, done = response.results.add, enumerate(zip(closes, closed.outcomes, strict=True))
    for index in range(len(closes) + len(faults)):
        if index in faults:
            add(failure=to_failure(faults[index]))
            continue
        place, (close, outcome) = next(done)
        if place in refused:
            add(failure=to_failure(refused[place]))
        elif outcome is CloseOutcome.CLOSED:
            add().closed = True
        elif (error := close_error(close, outcome, at)) is None:
            add().already_closed = True
        else:
            add(failure=to_failure(error))
    return response


def branches_released(
    count: int, *, faults: Mapping[int, RendezvousError], refused: Mapping[int, RendezvousError]
) -> pb.CloseBranchesResponse:
    """Returns the results of `count` closes with `release_only`. See `branches_closed`."""
    valid = [index for index in range(count) if index not in faults]
    failed = {**faults, **{valid[place]: error for place, error in refused.items()}}
    response = pb.CloseBranchesResponse()
    for index in range(count):
        response.results.add(failure=to_failure(failed[index]) if index in failed else None)
    return response


def fill_wait(response: pb.WaitRequestResponse, answer: calls.WaitAnswer) -> None:
    """Converts the answer to a wait (R1, R2), in place."""
    response.outcome = outcome = _OUTCOMES[answer.outcome]
    response.revision, response.known = answer.revision, answer.known
    if outcome == _TIMED_OUT:
        response.timed_out = True
    elif outcome == _BLOCKED:
        response.prevented_inconsistency = answer.prevented
    if answer.expired:
        response.expired = True
    blocked = response.blocked_for
    blocked.seconds, blocked.nanos = divmod(round(answer.blocked_for_s * 1e9), 1_000_000_000)
    if answer.unregistered:
        response.unregistered_branches.extend(answer.unregistered)
    if answer.open_branches:
        response.open_branches.extend(map(_open_branch, answer.open_branches))


def add_unannounced(
    response: pb.RegisterBranchResponse | pb.RegisterBranchesResponse | pb.WaitRequestResponse,
    names: Sequence[calls.UnannouncedName],
) -> None:
    """Adds the names that no monitor has announced (N2, N3)."""
    for name in names:
        response.unannounced.add(service=name.service, region=name.region, nearest=name.nearest)


def _open_branch(branch: calls.OpenBranch) -> types_pb2.OpenBranch:
    return types_pb2.OpenBranch(
        branch_id=branch.branch_id,
        service=branch.service,
        tag=branch.tag,
        zone=branch.zone,
        regions=branch.regions,
        age=_duration(branch.age_s),
        registered=branch.registered,
    )


def check(answer: calls.CheckAnswer) -> pb.CheckRequestResponse:
    """Converts the answer to CheckRequest (C1)."""
    return pb.CheckRequestResponse(
        status=_STATUSES[answer.status],
        tagged={tag: _STATUSES[status] for tag, status in (answer.tagged or {}).items()},
        regions={region: _STATUSES[status] for region, status in (answer.regions or {}).items()},
        revision=answer.revision,
    )


def check_by_regions(answer: calls.RegionsAnswer) -> pb.CheckRequestByRegionsResponse:
    """Converts the answer to CheckRequestByRegions (C2)."""
    return pb.CheckRequestByRegionsResponse(
        statuses={region: _STATUSES[status] for region, status in answer.statuses.items()},
        revision=answer.revision,
    )


def dependencies(answer: calls.DependenciesAnswer) -> pb.FetchDependenciesResponse:
    """Converts the answer to FetchDependencies (D1)."""
    return pb.FetchDependenciesResponse(
        direct=answer.direct, indirect=answer.indirect, revision=answer.revision
    )


def requests(page: calls.RequestPage) -> pb.ListRequestsResponse:
    """Converts one page of requests (Q1)."""
    return pb.ListRequestsResponse(
        requests=[
            types_pb2.RequestSummary(
                request_id=summary.request_id,
                status=_STATUSES[summary.status],
                branches=summary.branches,
                branches_open=summary.branches_open,
                services=summary.services[:SERVICES_SHOWN_MAX],
                registered_at=_timestamp(summary.registered_at_ms),
            )
            for summary in page.requests
        ],
        next_page_token="" if page.next_position is None else str(page.next_position),
        revision=page.revision,
        is_service_unknown=page.is_service_unknown,
        nearest_service=page.nearest_service,
    )


def description(answer: calls.RequestDescription) -> pb.DescribeRequestResponse:
    """Converts the description of a request (Q1).

    Leaves out the last waiters and branches where the message would be larger than
    `RESPONSE_BYTES_MAX`. Waiters get at most half of that size. The next page begins with the first
    branch that was left out.
    """
    # Each instrumented read causes one of these. So it is filled in place, without empty fields.
    response = pb.DescribeRequestResponse()
    response.request_id, response.status = answer.request_id, _STATUSES[answer.status]
    response.revision, response.node = answer.revision, answer.node
    response.node_region = answer.node_region
    response.branches_total, response.branches_open = answer.branches_total, answer.branches_open
    if answer.answered_at_ms:  # a lean description has no times
        _set_time(response.registered_at, answer.registered_at_ms)
        _set_time(response.answered_at, answer.answered_at_ms)
        _set_time(response.expires_in, round(answer.expires_in_s * 1000))
    if answer.cut_off:
        response.cut_off = answer.cut_off
    if answer.missing_branches:
        response.missing_branches.extend(answer.missing_branches)
    size = 0
    for waiter in answer.waiters:
        shown = _waiter(waiter)
        size += shown.ByteSize()
        if size > RESPONSE_BYTES_MAX // 2:
            break
        response.waiters.append(shown)
    next_position, may_be_large = answer.next_position, len(answer.branches) > 1
    for branch in answer.branches:
        described = response.branches.add()
        _fill_branch(described, branch)
        if may_be_large and (size := size + described.ByteSize()) > RESPONSE_BYTES_MAX:
            del response.branches[-1]
            next_position = branch.position
            break
    if next_position is not None:
        response.next_page_token = str(next_position)
    return response


def _fill_branch(message: types_pb2.BranchDescription, branch: calls.BranchDescription) -> None:
    message.branch_id, message.service = branch.branch_id, branch.service
    message.kind, message.status = _KINDS[branch.kind], _STATUSES[branch.status]
    message.monitored, message.locator = branch.monitored, branch.locator
    message.verdict = _VERDICTS[branch.verdict]
    if branch.tag or branch.zone or branch.parent_branch_id:
        message.tag, message.zone = branch.tag, branch.zone
        message.parent_branch_id = branch.parent_branch_id
    if branch.registered_at_ms:
        _set_time(message.registered_at, branch.registered_at_ms)
    if branch.writer:
        message.writer = branch.writer
    if branch.ended_by:
        message.ended_by.extend(branch.ended_by)
    add = message.regions.add
    for part in branch.regions:
        region = add()
        region.region, region.status = part.region, _STATUSES[part.status]
        if part.closed_at_ms is not None:
            _set_time(region.closed_at, part.closed_at_ms)
        if part.subscribers:
            region.subscribers = part.subscribers
        if part.ending is not None:
            region.ending = _ENDINGS[part.ending]


def _waiter(waiter: calls.WaiterDescription) -> types_pb2.WaiterDescription:
    blocked_for_s, lease_ends_in_s = waiter.blocked_for_s, waiter.lease_ends_in_s
    return types_pb2.WaiterDescription(
        node=waiter.node,
        scope=_scope(waiter.scope),
        blocked_for=None if blocked_for_s is None else _duration(blocked_for_s),
        leased=waiter.leased,
        held_by=waiter.held_by,
        held_by_more=waiter.held_by_more,
        missing_branches=waiter.missing_branches,
        awaits_registration=waiter.awaits_registration,
        lease_ends_in=None if lease_ends_in_s is None else _duration(lease_ends_in_s),
    )


def _scope(scope: Scope) -> types_pb2.Scope:
    return types_pb2.Scope(
        services=scope.services,
        region=scope.region,
        tag=scope.tag,
        zone=scope.zone,
        waiter_service=scope.waiter_service,
        wait_dependencies=scope.wait_dependencies,
    )


def subscription_events(events: Sequence[calls.SubscriptionEvent]) -> pb.SubscribeResponse:
    """Converts consecutive events of a subscription (U1)."""
    response = pb.SubscribeResponse()
    add = response.events.add
    for event in events:
        _fill_event(add(), event)
    return response


def _fill_event(message: pb.SubscriptionEvent, event: calls.SubscriptionEvent) -> None:
    # In place, and without empty fields: each post causes four of these.
    if isinstance(event, RunOfBranches):
        message.more_branch_ids.extend(event.branch_ids[1:])
        message.more_request_ids.extend(event.request_ids[1:])
        event = event.first
    message.revision = event.revision
    if isinstance(event, Synced):
        message.kind = pb.SUBSCRIPTION_EVENT_KIND_SYNCED
        return
    message.branch_id, message.request_id = event.branch_id, event.request_id
    if event.is_global:
        setattr(message, "global", True)  # `global` is a keyword of Python
    if not isinstance(event, BranchIsOpen):
        message.kind = pb.SUBSCRIPTION_EVENT_KIND_CLOSED
        return
    message.kind = pb.SUBSCRIPTION_EVENT_KIND_OPEN
    if event.tag:
        message.tag = event.tag
    if event.locator:
        message.locator = event.locator
    at, (seconds, ms) = message.registered_at, divmod(event.registered_at_ms, 1_000)
    at.seconds, at.nanos = seconds, ms * 1_000_000


def cluster_status(
    status: ClusterStatus,
    statistics: NodeStatistics,
    failed_checks: Sequence[str],
    *,
    version: str,
    pid: int,
    security: SecurityStatus | None = None,
) -> admin_pb.GetClusterStatusResponse:
    """Converts what a node knows of its cluster and of itself, and whether it is ready."""
    return admin_pb.GetClusterStatusResponse(
        name=status.name,
        region=status.region,
        role=_ROLES[status.role],
        term=status.term,
        leader=status.leader or "",
        revision=status.revision,
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        log_entries=status.log_entries,
        members=[
            admin_pb.Member(
                name=member.name,
                region=member.region,
                grpc_address=member.grpc_address,
                http_address=member.http_address,
                role=_ROLES[member.role],
                connected=member.connected,
                match_index=member.match_index,
                standing=_STANDINGS[member.standing],
                raft_address=member.raft_address,
                problem=member.problem or "",
            )
            for member in status.members
        ],
        version=version,
        durability=status.durability,
        requests=statistics.requests,
        branches_open=statistics.branches_open,
        waits_in_progress=statistics.waits_in_progress,
        pid=pid,
        not_member=status.not_member,
        unneeded_elections=status.unneeded_elections,
        cluster_identity=status.identity,
        waiting=status.waiting or "",
        halted=status.halted or "",
        read_only=status.read_only or "",
        ready=not failed_checks,
        failed_checks=failed_checks,
        preferred_leader_regions=status.preferred_leader_regions,
        preferred_leader_notes=status.preferred_leader_notes,
        security=_security(security) if security else None,
        diverged=status.diverged or "",
        disk_warnings=disk_warnings(status),
    )


def _security(status: SecurityStatus) -> admin_pb.Security:
    return admin_pb.Security(
        **asdict(status.protection),
        certificates=[
            admin_pb.CertificateExpiry(
                kind=one.kind,
                name=one.name,
                host=one.host,
                expires_at=_timestamp(round(one.expires_at_s * 1000)),
            )
            for one in status.certificates
        ],
        warnings=status.warnings,
    )


def _duration(seconds: float) -> Duration:
    """Converts a duration. A negative one, which the clocks of two nodes can yield, becomes 0."""
    duration = Duration()
    duration.FromNanoseconds(round(max(seconds, 0.0) * 1e9))
    return duration


def _timestamp(at_ms: int) -> Timestamp:
    return Timestamp(seconds=at_ms // 1000, nanos=at_ms % 1000 * 1_000_000)


def _set_time(message: Timestamp | Duration, time_ms: int) -> None:
    message.seconds, message.nanos = time_ms // 1000, time_ms % 1000 * 1_000_000
