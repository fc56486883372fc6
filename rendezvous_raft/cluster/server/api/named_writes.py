"""Waits for the writes that a context and the cluster name, for `context_waits.py`.

It turns the context into plain waits, so limits and routing apply. Markers become required
branches. The monitors then look for those that nobody has registered (T7), which covers standalone
writers. An unknown request has no writes only if its context shows none.

A call with a `request_id` has *given* its own plain wait, as the SDK does. That wait keeps its
errors, and the context only adds the markers of a user's earlier requests.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.cluster.core.past import prefix_of
from rendezvous_raft.cluster.server.api import convert
from rendezvous_raft.context import CONTEXT_HEADER, FIRST_REVISION, LOST, RendezvousContext
from rendezvous_raft.context.lineage import (
    ANY_SERVICE,
    CUT_OFF,
    DAMAGED,
    IN_FLIGHT,
    UNREPORTED,
    Lineage,
    Marker,
)
from rendezvous_raft.context.session import EARLIER_PATIENCE_S
from rendezvous_raft.context.value import UNCONFIRMED
from rendezvous_raft.protocol.horizon import ULID_LENGTH
from rendezvous_raft.protocol.limits import REQUIRED_BRANCHES_MAX
from rendezvous_raft.protocol.shard_map import is_generated, request_id_in
from rendezvous_raft.types import BranchId, NoOwnWrites

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.rpcs import Call, Method

_ABSENCES = (errors.NotFound, errors.RequestExpired)


@dataclass(slots=True, eq=False)
class Gap(Exception):
    """Why a reader may miss its caller's own writes."""

    reason: NoOwnWrites
    explanation: str
    error: errors.RendezvousError | None = None
    """The error that the caller gets, unless a checkpoint covers it."""


class NamedWrites:
    """The plain waits of one call. They share its timeout.

    Raises:
        InvalidArgument: The call is invalid. Its context never is.
    """

    def __init__(
        self, node: Node, plain: Method, request: pb.WaitRequestRequest, call: Call
    ) -> None:
        self._node, self._plain, self._call = node, plain, call
        self.is_given = bool(request.request_id) or not request.HasField("context")
        self._request = pb.WaitRequestRequest()
        self._request.CopyFrom(request)
        self._request.ClearField("context")
        self._request.ClearField("freshness")
        text = request.context.strip(" \t\r\n")
        self.context = RendezvousContext.decode(text or None)
        self.is_damaged = bool(text) and self.context is None
        if not self.is_given:
            self._request.request_id = self.context.request_id if self.context else "none"
        query = convert.wait_query(self._request, node.limits)
        self.timeout_s = query.timeout_s
        self.response = pb.WaitRequestResponse(outcome=types.WAIT_OUTCOME_IMMEDIATE)
        """The answer for the request itself, with the timeout of any other plain wait."""
        self._lineage = (self.context and self.context.lineage) or Lineage()
        self._prefixes = tuple(map(prefix_of, query.scope.services))
        self._deadline_s = node.clock.monotonic_s() + query.timeout_s

    @property
    def has_other_markers(self) -> bool:
        """Whether the context has markers that the scope does not select."""
        markers = dict.fromkeys(one for one, _ in (*self._lineage.markers, *self._lineage.earlier))
        return not all(map(self._is_selected, markers))

    @property
    def has_marker_of_each_service(self) -> bool:
        """Whether the request itself has a marker for each service that the scope names."""
        found = {one[:-ULID_LENGTH] for one, _ in self._lineage.markers}
        return bool(self._prefixes) and found.issuperset(self._prefixes)

    @property
    def awaits_committed_markers(self) -> bool:
        """Whether `wait` requires markers that a checkpoint would prove too."""
        lineage = self._lineage
        own = () if self.is_given else lineage.markers
        return lineage.uncommitted is None and bool(own or lineage.earlier or lineage.claims)

    def is_covered_by_checkpoint(self, gap: Gap) -> bool:
        """Returns whether the writes of a gap are taken to be committed before the call."""
        expects_more = self._request.HasField("await_registration") or self._lineage.uncommitted
        if gap.reason is NoOwnWrites.TIMEOUT:  # Only that of a given wait's earlier requests.
            return not self.response.timed_out and self._lineage.uncommitted is None
        return not (gap.error and expects_more)

    async def wait(self, *, is_after_checkpoint: bool = False) -> Gap | None:
        """Blocks until the writes are visible. Returns why they may not be."""
        try:
            if self.is_given:
                await self._for_given()
            if self.is_damaged:
                why = f"its {CONTEXT_HEADER} cannot be read"
                return _cannot_know(why, NoOwnWrites.CONTEXT_LOST)
            if self.context is not None:
                await self._for_context(self.context, is_after_checkpoint=is_after_checkpoint)
            elif not self.is_given:
                return _cannot_know(f"the call has no {CONTEXT_HEADER}", NoOwnWrites.NO_CONTEXT)
        except Gap as gap:
            return gap.with_traceback(None)
        except errors.WrongCluster as error:
            return Gap(NoOwnWrites.CANNOT_KNOW, error.message, error.with_traceback(None))
        except _ABSENCES as error:
            return _cannot_know(error.message)
        return None

    async def _for_given(self) -> None:
        if self.response.revision:  # The first run of `wait` has passed this step.
            return
        self._set_timeout(request := self._request)
        try:
            self.response = await self._send(request)
        except _ABSENCES as error:
            self.response.unregistered_branches.extend(request.required_branches)
            raise Gap(NoOwnWrites.CANNOT_KNOW, error.message, error) from None
        if self.response.timed_out:
            raise self._timeout(self.response)
        if self.response.unannounced and not self.response.known:
            raise _unknown_name(self.response.unannounced[0])

    async def _for_context(self, context: RendezvousContext, *, is_after_checkpoint: bool) -> None:
        lineage = self._lineage
        if LOST in context.unacknowledged:
            why = f"its {CONTEXT_HEADER} cannot be read (lost on its way)"
            raise _cannot_know(why, NoOwnWrites.CONTEXT_LOST)
        if self.is_given:
            patient_s = self._node.clock.monotonic_s() + EARLIER_PATIENCE_S
            self._deadline_s = min(self._deadline_s, patient_s)
        else:
            await self._for_request(context, skips_markers=is_after_checkpoint)
        if is_after_checkpoint:
            return
        # Among an unverified caller's claims, `_for_request` has covered those without an id.
        claims = () if self.is_given else lineage.claims
        claimed = [(one.removeprefix(IN_FLIGHT), "") for one in claims if one[-1] != "-"]
        await self._for_earlier(
            [*lineage.earlier, *(one for one in claimed if one[0] != ANY_SERVICE)]
        )
        if CUT_OFF in lineage.earlier_requests or ANY_SERVICE in lineage.claims:
            raise _cannot_know("its context lacks writes of the user's earlier requests")

    async def _for_request(self, context: RendezvousContext, *, skips_markers: bool) -> None:
        """Waits for the writes of the request itself."""
        lineage, has_revision = context.lineage, context.min_revision > FIRST_REVISION
        if lineage is None:
            lineage = Lineage(unnamed=(ANY_SERVICE,) if has_revision else ())
        elif lineage == DAMAGED or CUT_OFF in lineage.unnamed:
            raise _cannot_know("the markers in its context are damaged or incomplete")
        markers = [] if skips_markers else self._selected(lineage.markers)
        is_vague = not {ANY_SERVICE, UNREPORTED}.isdisjoint(lineage.unnamed)
        has_unnamed = is_vague or any(map(self._selects, lineage.unnamed))
        covered = {branch_id for branch_id, _ in lineage.markers}
        if covered and not has_unnamed:
            covered.add(UNCONFIRMED)  # it stands for the markers, if a standalone writer has many
        required = [*markers, *(one for one in context.unacknowledged if one not in covered)]
        try:
            unregistered = await self._wait(
                context, [*required, *self._request.required_branches], is_own=True
            )
        except (errors.RequestNotFound, errors.RequestExpired) as error:
            has_expired = isinstance(error, errors.RequestExpired)
            is_unused = not (has_expired or context.min_revision)
            is_settled = is_unused or error.details.get("settled") == "true"
            if required or not is_settled or (has_unnamed and not has_expired):
                raise _cannot_know(
                    f"{error.message}, but its context may stand for writes"
                ) from None
            if covered:
                self._check_services()
            return
        # Only a cluster knows the unnamed writes, and nothing shows that their writer has used one.
        if is_vague and not has_revision and not unregistered.isdisjoint(markers):
            raise _cannot_know("it may have writes that neither its context nor the cluster has")

    async def _for_earlier(self, markers: Iterable[Marker]) -> None:
        """Waits for the markers of a browser's earlier requests, whose ids the context lacks."""
        node, by_request = self._node, dict[str, list[str]]()
        # A wait can require only the branches of its own request, and those that its shard lacks.
        unknown = request_id_in(node.shards.name, node.ids.request_id())
        for branch_id in self._selected(markers):
            request_id = node.request_of(BranchId(branch_id)) or unknown
            by_request.setdefault(request_id, []).append(branch_id)
        for request_id, required in by_request.items():
            context = RendezvousContext(request_id, min_revision=FIRST_REVISION)
            await self._wait(context, required, is_own=False)

    async def _wait(
        self, context: RendezvousContext, required: Sequence[str], *, is_own: bool
    ) -> set[str]:
        """Returns the required branches that are visible without being registered."""
        unregistered, scope = set[str](), self._request.scope
        for start in range(0, len(required) or 1, REQUIRED_BRANCHES_MAX):
            request = pb.WaitRequestRequest(
                scope=types.Scope(services=scope.services, region=scope.region),
                continues=self._request.continues,
            )
            if is_own:
                request.CopyFrom(self._request)
            request.request_id, request.min_revision = context.request_id, context.min_revision
            request.cluster_identity = int(context.cluster_identity or "0", 16)
            request.required_branches[:] = required[start : start + REQUIRED_BRANCHES_MAX]
            self._set_timeout(request)
            answer = await self._send(request)
            # Earlier requests do not fail a given wait. They only lower its level.
            if is_own or ((answer.timed_out or answer.unannounced) and not self.is_given):
                self.response = answer
            for name in answer.unannounced:
                raise _unknown_name(name)
            if answer.timed_out:
                raise self._timeout(answer)
            unregistered.update(answer.unregistered_branches)
        return unregistered

    async def _send(self, request: pb.WaitRequestRequest) -> pb.WaitRequestResponse:
        try:
            answer: pb.WaitRequestResponse = await self._plain(request, self._call)
        except errors.RendezvousError as error:
            error.__traceback__ = None  # Its frames hold the error, and a node rarely collects.
            raise
        return answer

    def _set_timeout(self, request: pb.WaitRequestRequest) -> None:
        left_ms = max(0, round((self._deadline_s - self._node.clock.monotonic_s()) * 1_000))
        request.look_once = not left_ms
        request.timeout.FromMilliseconds(left_ms)

    def _timeout(self, answer: pb.WaitRequestResponse) -> Gap:
        open_ids = ", ".join(one.branch_id for one in answer.open_branches)
        why = f"the writes were not visible within {self.timeout_s:g} s: {open_ids}"
        return Gap(NoOwnWrites.TIMEOUT, why)

    def _check_services(self) -> None:
        """A mistyped service selects no marker, and no wait for an unknown request reports it."""
        for service in self._request.scope.services:
            if service not in self._node.replicator.machine.state.announced:
                raise _unknown_name(self.response.unannounced.add(service=service))

    def _selected(self, markers: Iterable[Marker]) -> list[str]:
        return list(filter(self._is_selected, dict.fromkeys(one for one, _ in markers)))

    def _is_selected(self, branch_id: str) -> bool:
        # A marker that is not `<service>-<ULID>` may belong to any service.
        return not is_generated(branch_id) or self._selects(branch_id[:-ULID_LENGTH])

    def _selects(self, prefix: str) -> bool:
        return not self._prefixes or prefix in self._prefixes


def _cannot_know(cause: str, reason: NoOwnWrites = NoOwnWrites.CANNOT_KNOW) -> Gap:
    message = f"Rendezvous cannot know whether the writes of this request are visible: {cause}"
    return Gap(reason, message)


def _unknown_name(name: pb.UnannouncedName) -> Gap:
    parts = (("service", name.service), ("region", name.region))
    place = " in ".join(f"the {kind} {text!r}" for kind, text in parts if text)
    return Gap(
        NoOwnWrites.UNKNOWN_NAME,
        f"no monitor has announced {place}, so the wait may overlook a write. Correct the name, or"
        " start its monitor; see `rendezvous service list`",
    )
