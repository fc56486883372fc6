"""Translates rejections by the state machine into errors for callers."""

from __future__ import annotations

from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import Close
from rendezvous_raft.cluster.core.results import CloseOutcome, Reason, Rejected
from rendezvous_raft.cluster.core.shards import Refusal
from rendezvous_raft.protocol.limits import SHARDS_MAX
from rendezvous_raft.protocol.shard_map import shard_of
from rendezvous_raft.types import Revision

_REFUSALS = {
    Refusal.NOT_HOME: "this cluster is not the home shard",
    Refusal.HOME_FIRST: "the first shard in the map must be `home`",
    Refusal.NAME_RETIRED: "a shard with this name has retired, and names are never used again",
    Refusal.IDENTITY_TAKEN: "this cluster is in the map under another name",
    Refusal.TRANSITION: "the shard cannot change from its present state to this one",
    Refusal.TOO_MANY: f"the map has {SHARDS_MAX} shards, which is the limit shards_max",
    Refusal.USED: "this cluster has held requests, and only an unused one can become a shard",
    Refusal.OTHER_SHARD: "this cluster is not the shard that the call names",
    Refusal.NOT_RETIRING: "the map does not say that this shard is retiring",
    Refusal.PART_DAMAGED: "this is not a part of a sealed shard",
    Refusal.PART_EARLY: "an earlier part of this shard is missing",
    Refusal.PART_FOREIGN: "another cluster with this name is being handed over",
}


def rejection_error(rejected: Rejected, revision: Revision) -> errors.RendezvousError:
    """Returns the error that says why a command was rejected. It is definite: nothing changed."""
    detail = rejected.detail
    match rejected.reason:
        case Reason.REQUEST_EXPIRED:
            return errors.RequestExpired(f"request {detail} has expired", revision=revision)
        case Reason.BRANCH_EXPIRED:
            return errors.RequestExpired(
                f"the request of branch {detail} has expired", revision=revision
            )
        case Reason.BRANCH_CONFLICT:
            return errors.AlreadyExists(
                f"branch {detail} is already registered with different content; nothing was "
                "changed. Choose another branch id",
                revision=revision,
                details={"field": "branch_id"},
            )
        case Reason.PARENT_UNKNOWN:
            return errors.BranchNotFound(
                f"parent_branch_id: branch {detail} is not registered; nothing was changed. "
                "Register it first, or set await_registration",
                revision=revision,
                details={"field": "parent_branch_id"},
            )
        case Reason.PARENT_OF_OTHER_REQUEST:
            return errors.InvalidArgument(
                f"parent_branch_id: branch {detail} belongs to another request; nothing was "
                "changed",
                revision=revision,
                details={"field": "parent_branch_id"},
            )
        case Reason.LIMIT:
            return errors.LimitExceeded(
                f"the limit {detail} is reached; nothing was changed",
                revision=revision,
                details={"limit": detail},
            )
        case Reason.WRONG_SHARD | Reason.SHARDS_CHANGED | Reason.SHARDS_REFUSED:
            return _shard_error(rejected)


def _shard_error(rejected: Rejected) -> errors.RendezvousError:
    if rejected.reason is Reason.WRONG_SHARD:
        return wrong_shard(rejected.detail)
    if rejected.reason is Reason.SHARDS_CHANGED:
        return errors.AlreadyExists(
            f"{rejected.detail}: another change came first; read the shards again",
            details={"field": rejected.detail},
        )
    return errors.InvalidArgument(f"{_REFUSALS[Refusal(rejected.detail)]}; nothing was changed")


def wrong_shard(request_id: str) -> errors.WrongShard:
    """Returns the error for a request of another shard, or with `""` for a call without one."""
    if not request_id:
        return errors.WrongShard(
            "this shard is sealed, or is not the home shard; nothing was changed. Use the home"
            " shard",
            revision=0,
        )
    shard = shard_of(request_id)
    return errors.WrongShard(
        f"request {request_id} belongs to the shard {shard}, and this node does not answer for it;"
        " nothing was changed. Retry: the shard may be retiring. See `rendezvous shard list`",
        revision=0,
        details={"shard": shard},
    )


def close_error(
    close: Close, outcome: CloseOutcome, revision: Revision
) -> errors.RendezvousError | None:
    """Returns the error of one close, or None if the branch is closed now or was before."""
    match outcome:
        case CloseOutcome.CLOSED | CloseOutcome.ALREADY_CLOSED:
            return None
        case CloseOutcome.BRANCH_UNKNOWN:
            return errors.BranchNotFound(
                f"branch {close.branch_id} is not registered", revision=revision
            )
        case CloseOutcome.REQUEST_EXPIRED:
            return errors.RequestExpired(
                f"the request of branch {close.branch_id} has expired", revision=revision
            )
        case CloseOutcome.REGION_NOT_OF_BRANCH:
            problem = (
                f"branch {close.branch_id} does not have the region {close.region!r}"
                if close.region
                else f"branch {close.branch_id} is not global; set a region, or all_regions"
            )
            return errors.InvalidArgument(
                f"region: {problem}", revision=revision, details={"field": "region"}
            )
