"""Decides whether a wait asks its node for a checkpoint, and counts the waits that get none.

The node interprets the context. This module only knows what the context cannot say: how the request
has reached this process, and what the caller of `wait_request` wants.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client import evidence
from rendezvous_raft.client.results import WaitResult
from rendezvous_raft.context import LOST, Session
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.types import NoCheckpoint, ReadLevel, WaitOutcome

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rendezvous_raft.protocol.policies import Fresh

UNANSWERED = WaitResult(
    outcome=WaitOutcome.IMMEDIATE,
    prevented_inconsistency=False,
    timed_out=False,
    blocked_for=0.0,
    revision=0,
    open_branches=(),
    known=False,
)
"""Stands for the answer of a node that cannot wait without a request."""
_FRESHNESS: dict[Fresh, pb.Freshness.ValueType] = {
    "cheap": pb.FRESHNESS_UNSPECIFIED,
    "firm": pb.FRESHNESS_FIRM,
    True: pb.FRESHNESS_REQUIRED,
}


def choose(fresh: Fresh | None, session: Session | None, services: Sequence[str]) -> Fresh:
    """Returns the value of `fresh` that applies to a wait.

    Raises:
        InvalidArgument: `fresh` is not one of its values.
    """
    if fresh is not None:
        if fresh not in (False, *_FRESHNESS):
            raise InvalidArgument.for_field("fresh", 'must be True, False, "firm" or "cheap"')
        return fresh
    if session is None:
        return False
    needs = session.needs
    if session.fresh_block is not None:
        return "firm"
    if needs.since_s is not None or needs.news_s is not None or needs.earlier is not None:
        return "firm" if session.priority is Priority.FIRM else "cheap"
    if services and (markers := session.writes.markers):
        # The writer may have called the same database by another name.
        prefixes = set(map(branch_prefix, services))
        if any(one[: one.rfind("-") + 1] not in prefixes for one in list(markers)):
            return "cheap"
    return False


def ask(request: pb.WaitRequestRequest, fresh: Fresh, session: Session | None) -> None:
    """Makes a wait ask for a checkpoint."""
    request.freshness, request.context = _FRESHNESS[fresh], ""
    if session is not None:  # The wait itself requires the unconfirmed branches.
        context = session.context_for_cookie()
        lost = (LOST,) if LOST in context.unacknowledged else ()
        request.context = replace(context, unacknowledged=lost).encode()


def with_level(result: WaitResult, fresh: Fresh) -> WaitResult:
    """Returns the result of a wait that has asked for a checkpoint, whatever its node's version."""
    if result.level is not None:
        return result
    # Upgrade from 0.11.0: its nodes ignore the question.
    if fresh is True:
        result = replace(result, timed_out=True, outcome=WaitOutcome.TIMED_OUT)
    return replace(result, level=ReadLevel.NONE, checkpoint_reason=NoCheckpoint.OLD_NODE.value)


def is_from_old_node(error: RendezvousError, request: Any) -> bool:
    """Returns whether a node has refused a wait only because that wait names no request."""
    is_invalid = isinstance(error, InvalidArgument) and error.details.get("field") == "request_id"
    # Upgrade from 0.11.0: its nodes do that.
    return is_invalid and not request.request_id


def count_missing(reason: str, session: Session | None, level: ReadLevel | None) -> None:
    """Counts a read without a checkpoint, unless none is possible and no context asks for one."""
    is_asked = session is not None and (session.needs.since_s or session.fresh_block)
    if reason in {NoCheckpoint.UNSUPPORTED, NoCheckpoint.OLD_NODE} and not is_asked:
        return
    if level is not ReadLevel.OWN_WRITES:
        evidence.count(evidence.Reason.NO_CHECKPOINT)
    elif reason == NoCheckpoint.DISTANT_PRIMARY:
        evidence.count(evidence.Reason.DISTANT_PRIMARY)
    else:
        evidence.count(evidence.Reason.OWN_WRITES)
