"""`WaitRequest` with `context` or `freshness`: the one place where a node interprets a context.

Such a wait has two parts, which run at the same time:

- `named_writes.py` waits for the writes that the context and the cluster name. It also covers those
  that are not committed yet.
- `checkpoint_waits.py` waits for a checkpoint, which covers all earlier commits, whoever made them.

The level of the answer follows from both:

| named writes | checkpoint | level |
|---|---|---|
| timed out | any | none |
| visible, or not known | arrived | fresh |
| visible, and the context names all the caller's writes | missing | own writes |
| anything else | missing | none |
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.cluster.server.api import convert
from rendezvous_raft.cluster.server.api.checkpoint_sources import without
from rendezvous_raft.cluster.server.api.forwarding import cancel_all
from rendezvous_raft.cluster.server.api.named_writes import Gap, NamedWrites
from rendezvous_raft.context import LOST, RendezvousContext
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.context.lineage import CUT_OFF, DAMAGED, UNREPORTED, Lineage
from rendezvous_raft.types import NoCheckpoint, NoOwnWrites, Region, Service

if TYPE_CHECKING:
    from collections.abc import Callable

    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.checkpoint_waits import CheckpointWaits
    from rendezvous_raft.cluster.server.api.drain import DrainSignal
    from rendezvous_raft.cluster.server.api.rpcs import Call, Method

ANSWER_S = 0.1
"""How long before the caller's deadline a wait gives up its checkpoint, so that it can answer."""
LEVELS = {
    pb.READ_LEVEL_NONE: "none",
    pb.READ_LEVEL_OWN_WRITES: "own_writes",
    pb.READ_LEVEL_FRESH: "fresh",
}


def asks_for_level(request: pb.WaitRequestRequest) -> bool:
    """Returns whether a wait needs `ContextWaits`. Any other is a *plain* wait."""
    return bool(request.freshness) or request.HasField("context")


@dataclass(frozen=True, slots=True)
class _Need:
    """What a context says about the writes that it does not name."""

    priority: Priority
    gap: Gap | None = None
    """Why the caller may miss its own writes without a checkpoint."""


class ContextWaits:
    """Serves the waits that ask for a level. `count` gets each level and `checkpoint_reason`."""

    def __init__(
        self,
        node: Node,
        checkpoints: CheckpointWaits,
        drain: DrainSignal,
        count: Callable[[str, str], None] | None,
    ) -> None:
        self._node, self._checkpoints, self._drain, self._count = node, checkpoints, drain, count

    async def wait(
        self, plain: Method, request: pb.WaitRequestRequest, call: Call
    ) -> pb.WaitRequestResponse:
        """Serves `WaitRequest`. `plain` serves a plain wait, at whichever shard has its request."""
        response: pb.WaitRequestResponse
        if not asks_for_level(request):
            response = await plain(request, call)
            return response
        if request.freshness not in pb.Freshness.values():
            raise errors.InvalidArgument.for_field("freshness", "is not known to this node")
        began_s = self._node.clock.monotonic_s()
        named = NamedWrites(self._node, plain, request, call)
        need = _need_of(named)
        waiting = asyncio.create_task(named.wait())
        try:
            report = await self._checkpoint(request, need, named.timeout_s, call)
            if not (report.reason or waiting.done()) and named.awaits_committed_markers:
                # The checkpoint has proven those. Looking them up would cost entries in the log.
                await cancel_all([waiting])
                waiting = asyncio.create_task(named.wait(is_after_checkpoint=True))
            gap = await waiting
        finally:
            if not waiting.done() or waiting.cancelled() or waiting.exception():
                await cancel_all([waiting])
        if report.reason and self._drain.given:
            raise errors.Draining("this node is shutting down; repeat the call at another one")
        response = named.response
        response.blocked_for.FromNanoseconds(
            round((self._node.clock.monotonic_s() - began_s) * 1e9)
        )
        self._judge(request, named, report, gap or _gap_without(report, need))
        return response

    async def _checkpoint(
        self, request: pb.WaitRequestRequest, need: _Need, timeout_s: float, call: Call
    ) -> pb.CheckpointReport:
        is_required = request.freshness == pb.FRESHNESS_REQUIRED
        if request.freshness == pb.FRESHNESS_OFF or request.look_once:
            return without(NoCheckpoint.NOT_ASKED, "the wait has not asked for one, or has no time")
        announced, scope = (
            self._node.replicator.machine.state.announced,
            convert.scope(request.scope),
        )
        # Nobody knows in advance which services depend on the named ones.
        services = (*scope.services, *announced) if scope.wait_dependencies else scope.services
        watches, unknown = list[tuple[Service, Region]](), ""
        for service in dict.fromkeys(services or announced):
            regions = [one for one in announced.get(service, ()) if scope.region in {"", one}]
            watches += ((service, region) for region in regions)
            if not regions and service in scope.services:
                unknown = service
        absent = without(
            NoCheckpoint.UNSUPPORTED,
            f"no monitor has announced {unknown or 'a service'} in {scope.region or 'any region'}",
        )
        if not watches:
            return absent
        priority = Priority.FIRM if request.freshness == pb.FRESHNESS_FIRM else need.priority
        left_s = min(timeout_s, call.deadline_s - self._node.clock.monotonic_s() - ANSWER_S)
        report = await self._checkpoints.wait(watches, None if is_required else priority, left_s)
        return absent if unknown and not report.reason else report

    def _judge(
        self,
        request: pb.WaitRequestRequest,
        named: NamedWrites,
        report: pb.CheckpointReport,
        gap: Gap | None,
    ) -> None:
        """Adds the level to the response. Raises the error of a plain wait that nothing covers."""
        response, is_required = named.response, request.freshness == pb.FRESHNESS_REQUIRED
        if gap and not report.reason and named.is_covered_by_checkpoint(gap):
            gap, response.timed_out, response.outcome = None, False, types.WAIT_OUTCOME_IMMEDIATE
            response.ClearField("open_branches")
        level = pb.READ_LEVEL_OWN_WRITES if report.reason else pb.READ_LEVEL_FRESH
        response.level = pb.READ_LEVEL_NONE if gap else level
        response.checkpoint_reason = report.reason
        response.writes_reason = gap.reason if gap else ""
        missing = report.reason and f"there is no checkpoint: {report.explanation}"
        # A caller that requires a checkpoint and sends no context knows that it has sent none.
        is_plain = gap and gap.reason is NoOwnWrites.NO_CONTEXT and is_required
        own = "" if gap is None or is_plain else gap.explanation
        response.explanation = "; ".join(filter(None, (own, missing)))
        if report.reason and is_required:
            response.timed_out, response.outcome = True, types.WAIT_OUTCOME_TIMED_OUT
            response.prevented_inconsistency = False
        if self._count is not None:
            self._count(LEVELS[response.level], report.reason)
        if gap and gap.error:
            gap.error.details["checkpoint_reason"] = report.reason
            raise gap.error


def _need_of(named: NamedWrites) -> _Need:
    """Returns when a wait gives way, in the order of `Priority` that applications follow."""
    context: RendezvousContext | None = named.context
    if context is None:
        return _Need(Priority.FIRM if named.is_damaged else Priority.READ)
    lineage = context.lineage or Lineage()
    is_incomplete = (
        lineage is DAMAGED
        or LOST in context.unacknowledged
        or not {CUT_OFF, UNREPORTED}.isdisjoint(lineage.unnamed)
        or CUT_OFF in lineage.earlier_requests
        or bool(lineage.claims)
    )
    priority, gap = Priority.FIRM if is_incomplete else Priority.PAGE, None
    if named.has_other_markers:
        priority = max(priority, Priority.WRITE)
        why = "the context has writes of another service, which may be the same database"
        gap = Gap(NoOwnWrites.OTHER_SERVICE, why)
    if lineage.needs_checkpoint:
        priority = max(priority, Priority.FIRM if lineage.priority is None else lineage.priority)
        # An API client's earlier writes are only in its records, which a node cannot read.
        may_be_own = lineage.priority is None or bool(lineage.caller)
        if may_be_own and not (lineage.are_markers_later and named.has_marker_of_each_service):
            gap = Gap(NoOwnWrites.UNNAMED, "the caller may have writes that its context lacks")
    if is_incomplete and named.is_given:  # Otherwise `NamedWrites` finds what is missing.
        gap = Gap(NoOwnWrites.CANNOT_KNOW, "the context lacks writes")
    return _Need(priority, gap)


def _gap_without(report: pb.CheckpointReport, need: _Need) -> Gap | None:
    """Returns why the caller may miss its own writes if the wait got no checkpoint."""
    if need.gap is None or not report.reason:
        return None
    # Only datastores with checkpoints have markers, so those of others are unrelated.
    is_unrelated = report.reason == NoCheckpoint.UNSUPPORTED
    return None if is_unrelated and need.gap.reason is NoOwnWrites.OTHER_SERVICE else need.gap
