"""Answers for requests and branches that the state does not hold (semantics G5, T1 to T9).

| the request | a wait |
|---|---|
| may have been dropped with an open branch in the scope | `VisibilityUnknown` |
| expired with everything closed | depends only on its required branches |
| is unknown, but the wait requires branches | the same |
| is unknown, and the caller has seen none of its writes | `RequestNotFound` |
"""

from __future__ import annotations

from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import Scope
from rendezvous_raft.cluster.core.evidence import (
    EVERYTHING,
    Doubt,
    begun_ms,
    doubt_about,
    is_behind_horizon,
)
from rendezvous_raft.cluster.core.model import Request, State
from rendezvous_raft.cluster.core.past import split_branch_id, time_in
from rendezvous_raft.cluster.node import oversights
from rendezvous_raft.cluster.node.calls import Freshness
from rendezvous_raft.context import FIRST_REVISION
from rendezvous_raft.types import BranchId, RequestId, value

IN_FLIGHT_MS = 5_000
"""The registration of a younger branch is probably on its way, even to a newer cluster."""

_CAUSES = {
    Doubt.EVICTED: "it was dropped while a branch was still open (open_ttl_ms, overdue_ttl_ms, or"
    " lack of memory), and no monitor can prove that write through a later one",
    Doubt.CATCHING_UP: "it was dropped for lack of memory, or after overdue_ttl_ms, before its"
    " writes had replicated, and no monitor has reported since that the replicas have caught up",
    Doubt.FORGOTTEN: "the cluster has not kept how requests of its age ended, because of an upgrade"
    " or for lack of memory",
    Doubt.BEFORE_CLUSTER: "it wrote before this cluster was created, restored or upgraded, and no"
    " monitor has found the write so far",
    Doubt.SHARD_LOST: "its shard was removed by force, without a hand-over",
}
_REMEDY = "Read from the primary, or check the replication and continue in a new request"
_REMEDIES = {
    Doubt.EVICTED: f"A retry cannot help. {_REMEDY}",
    Doubt.CATCHING_UP: "Retry later, or read from the primary",
}


@value
class Caller:
    """What the context of a caller says about the writes of its request."""

    has_written: bool
    has_acknowledged: bool
    """Whether some writes may be known only by the revision."""
    names_cluster: bool

    @classmethod
    def of(cls, freshness: Freshness, state: State) -> Caller:
        """Returns what a read says. A revision that the state has not reached says nothing."""
        revision = freshness.min_revision if freshness.min_revision <= state.revision else 0
        return cls(revision > 0, revision > FIRST_REVISION, bool(freshness.cluster_identity))


def find_request(state: State, request_id: RequestId) -> Request:
    """Returns a request. Raises `RequestNotFound` or `RequestExpired` (G5)."""
    request = state.requests.get(request_id)
    if request is None:
        raise absence_error(state, request_id)
    return request


def find_whole_request(state: State, request_id: RequestId, scope: Scope = EVERYTHING) -> Request:
    """Returns a request with all its open branches. Also raises `VisibilityUnknown` (T3)."""
    request = find_request(state, request_id)
    # `EVERYTHING` leaves out the regions whose monitors are gone, which the scope may name.
    if doubt := doubt_about(state, request_id) or doubt_about(state, request_id, scope):
        raise doubt_error(request_id, doubt)
    return request


def absence_error(
    state: State, request_id: RequestId, scope: Scope = EVERYTHING
) -> errors.RendezvousError:
    """Returns the error for a request that the state does not hold.

    The detail `settled` tells the SDK that no registered branch in the scope is open.
    """
    if state.past is None:
        is_settled = state.request_sequence == len(state.requests)  # none was ever dropped
    else:
        is_settled = doubt_about(state, request_id, scope) is None
    details = {"settled": "true"} if is_settled else None
    if request_id in state.expired_requests:
        message = f"request {request_id} has expired"
        return errors.RequestExpired(message, revision=state.revision, details=details)
    message = f"request {request_id} is not registered"
    return errors.RequestNotFound(message, revision=state.revision, details=details)


def doubt_error(request_id: RequestId, doubt: Doubt) -> errors.VisibilityUnknown:
    """Returns the error that says why the cluster cannot know."""
    error = errors.VisibilityUnknown(
        f"Rendezvous cannot know whether the writes of request {request_id} are visible:"
        f" {_CAUSES[doubt]}. {_REMEDIES.get(doubt, _REMEDY)}",
        revision=0,  # the context would take a revision for proof that this cluster has its writes
        details={"cause": doubt.value},
    )
    error.retryable = doubt is not Doubt.EVICTED
    return error


def doubt_of_caller(
    state: State,
    request_id: RequestId,
    caller: Caller,
    required: tuple[BranchId, ...],
    scope: Scope = EVERYTHING,
) -> Doubt | None:
    """Returns why the state may lack an open branch that this caller has seen."""
    past = state.past
    if past is not None and past.backlogs:
        request = state.requests.get(request_id)
        if request is None or request.is_revived:
            scope = oversights.for_backlogs(state, scope)
    if past is None or request_id in state.requests:
        return doubt_about(state, request_id, scope)
    has_written = caller.has_written or any(
        is_behind_horizon(state, request_id, one, scope.region) for one in required
    )
    doubt = doubt_about(state, request_id, scope, has_written=has_written)
    if doubt or not has_written or request_id in state.expired_requests:
        return doubt
    may_be_foreign = caller.has_acknowledged and not caller.names_cluster
    if not (may_be_foreign or past.lost_range.has_chosen):
        return None
    time_ms = time_in(request_id)
    if not time_ms:
        return Doubt.FORGOTTEN if past.lost_range.has_chosen else None
    is_older = time_ms <= begun_ms(state, request_id)
    return Doubt.BEFORE_CLUSTER if is_older and may_be_foreign else None


def has_settled(state: State, request_id: RequestId, caller: Caller) -> bool:
    """Returns whether an absent request without a doubt has expired, and is no mistake (T1)."""
    if state.past is None:
        return False
    if request_id in state.expired_requests:
        return True
    time_ms = time_in(request_id)
    # Only a context names the cluster. With a bare revision, a chosen id may be mistyped.
    is_genuine = caller.has_written and (bool(time_ms) or caller.names_cluster)
    return is_genuine and state.past.forgotten.covers(time_ms)


def predates_cluster(
    state: State, request_id: RequestId, branch_id: BranchId, wall_ms: int
) -> bool:
    """Returns whether another cluster may hold the registration of a missing branch (T6)."""
    if state.past is None:
        return False
    latest_ms = min(begun_ms(state, request_id), wall_ms - IN_FLIGHT_MS)
    return 0 < split_branch_id(branch_id)[1] <= latest_ms
