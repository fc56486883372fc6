"""`GET /v1/wait`: tells a proxy whether the writes in the context of a request are visible.

The hook turns the context into calls of `WaitRequest`, so roles, limits and routing apply. Markers
become required branches. The monitors then look for those that nobody has registered (T7), which
covers standalone writers. An unknown request has no writes only if its context shows none.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from aiohttp import web

from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.context import CONTEXT_HEADER, FIRST_REVISION, LOST, RendezvousContext
from rendezvous_raft.context.lineage import (
    ANY_SERVICE,
    CUT_OFF,
    IN_FLIGHT,
    UNREPORTED,
    Lineage,
    Marker,
)
from rendezvous_raft.context.value import UNCONFIRMED
from rendezvous_raft.core.past import prefix_of
from rendezvous_raft.protocol.hooks import HookQuery
from rendezvous_raft.protocol.horizon import ULID_LENGTH
from rendezvous_raft.protocol.limits import REQUIRED_BRANCHES_MAX, SCOPE_SERVICES_MAX
from rendezvous_raft.protocol.shard_map import is_generated, request_id_in
from rendezvous_raft.server.api.fields import check_name, check_names
from rendezvous_raft.server.api.http_port import HEADERS
from rendezvous_raft.types import BranchId, Service

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from rendezvous_raft.node.node import Node
    from rendezvous_raft.server.api.json_api import HttpContext, JsonApi

PATH = "/v1/wait"
MARGIN_S = 0.5
"""How much longer than its wait a call may take, so that a timeout arrives as a result."""
_DAMAGED = Lineage(unnamed=(ANY_SERVICE,))
"""What a list of markers becomes that cannot be read."""


class WaitHook:
    """The hook of one node. `count` gets the result of each call."""

    def __init__(self, node: Node, api: JsonApi, count: Callable[[str], None]) -> None:
        self._node = node
        self._api = api
        self._count = count

    async def serve(self, request: web.Request) -> web.Response:
        """Answers with the statuses of `protocol/hooks.py`. The method of the call is ignored."""
        status = 503
        try:
            with self._api.admitted(request, "WaitRequest") as caller:
                status = 400
                query = HookQuery.parse(request.rel_url.raw_query_string, more=["on_missing"])
                check_names(query.services, "service", count_max=SCOPE_SERVICES_MAX)
                check_name(query.region, "region")
                status = 503
                result = await self._decide(request, query, caller)
        except errors.RendezvousError as error:
            self._count(error.details.get("evidence", error.code))
            response = self._api.failure(error, status)
            if isinstance(error, errors.Unauthenticated):
                response.force_close()  # the proxy may have a new certificate
            return response
        self._count(result)
        return web.Response(text=f"{result}\n", headers=HEADERS)

    async def _decide(self, request: web.Request, query: HookQuery, caller: HttpContext) -> str:
        faults: list[str] = []
        context = RendezvousContext.from_headers(request.headers.items(), on_dropped=faults.append)
        if faults or (context is not None and LOST in context.unacknowledged):
            cause = faults[0] if faults else "lost on its way"
            raise _cannot_know(f"its {CONTEXT_HEADER} cannot be read ({cause})", "context_lost")
        if context is None:
            if query.allows_missing:
                return "no_context"
            raise _cannot_know(f"the call has no header {CONTEXT_HEADER}", "no_context")
        wait = _Wait(self._node, self._api, caller, query)
        await wait.for_request(context)
        lineage = context.lineage or Lineage()
        # Among an unverified caller's claims, `for_request` has covered those without an id.
        claimed = [(one.removeprefix(IN_FLIGHT), "") for one in lineage.claims if one[-1] != "-"]
        await wait.for_earlier(
            [*lineage.earlier, *(one for one in claimed if one[0] != ANY_SERVICE)]
        )
        if CUT_OFF in lineage.earlier_requests or ANY_SERVICE in lineage.claims:
            raise _cannot_know("its context lacks writes of the user's earlier requests")
        return "visible"


class _Wait:
    """The waits of one call. They share its timeout, and raise unless the writes are visible."""

    def __init__(self, node: Node, api: JsonApi, caller: HttpContext, query: HookQuery) -> None:
        self._node, self._api, self._caller, self._query = node, api, caller, query
        self._prefixes = tuple(prefix_of(Service(service)) for service in query.services)
        self._now_s = asyncio.get_running_loop().time
        self._deadline_s = self._now_s() + query.timeout_s

    async def for_request(self, context: RendezvousContext) -> None:
        """Waits for the writes of the request itself."""
        lineage, has_revision = context.lineage, context.min_revision > FIRST_REVISION
        if lineage is None:
            lineage = Lineage(unnamed=(ANY_SERVICE,) if has_revision else ())
        elif lineage == _DAMAGED or CUT_OFF in lineage.unnamed:
            raise _cannot_know("the markers in its context are damaged or incomplete")
        markers = self._selected(lineage.markers)
        is_vague = not {ANY_SERVICE, UNREPORTED}.isdisjoint(lineage.unnamed)
        has_unnamed = is_vague or any(map(self._selects, lineage.unnamed))
        covered = {branch_id for branch_id, _ in lineage.markers}
        if covered and not has_unnamed:
            covered.add(UNCONFIRMED)  # it stands for the markers, if a standalone writer has many
        required = [*markers, *(one for one in context.unacknowledged if one not in covered)]
        try:
            unregistered = await self._wait(context, required)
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

    async def for_earlier(self, markers: Iterable[Marker]) -> None:
        """Waits for the markers of a browser's earlier requests, whose ids the context lacks."""
        node, by_request = self._node, dict[str, list[str]]()
        # A wait can require only the branches of its own request, and those that its shard lacks.
        unknown = request_id_in(node.shards.name, node.ids.request_id())
        for branch_id in self._selected(markers):
            request_id = node.request_of(BranchId(branch_id)) or unknown
            by_request.setdefault(request_id, []).append(branch_id)
        for request_id, required in by_request.items():
            await self._wait(RendezvousContext(request_id, min_revision=FIRST_REVISION), required)

    async def _wait(self, context: RendezvousContext, required: Sequence[str]) -> set[str]:
        """Returns the required branches that are visible without being registered."""
        unregistered: set[str] = set()
        for start in range(0, len(required) or 1, REQUIRED_BRANCHES_MAX):
            left_ms = max(0, round((self._deadline_s - self._now_s()) * 1_000))
            request = pb.WaitRequestRequest(
                request_id=context.request_id,
                scope=types.Scope(services=self._query.services, region=self._query.region),
                required_branches=required[start : start + REQUIRED_BRANCHES_MAX],
                min_revision=context.min_revision,
                cluster_identity=int(context.cluster_identity or "0", 16),
                look_once=not left_ms,
            )
            request.timeout.FromMilliseconds(left_ms)
            self._caller.timeout_s = left_ms / 1_000 + MARGIN_S
            answer = await self._api.call("WaitRequest", request, self._caller)
            for name in answer.unannounced:
                raise _unknown_name(name.service, name.region)
            if answer.timed_out:
                open_ids = ", ".join(one.branch_id for one in answer.open_branches)
                raise errors.DeadlineExceeded(
                    f"the writes were not visible within {self._query.timeout_s:g} s: {open_ids}",
                    details={"evidence": "timeout"},
                )
            unregistered.update(answer.unregistered_branches)
        return unregistered

    def _check_services(self) -> None:
        """A mistyped service selects no marker, and no wait for an unknown request reports it."""
        for service in self._query.services:
            if service not in self._node.replicator.machine.state.announced:
                raise _unknown_name(service, "")

    def _selected(self, markers: Iterable[Marker]) -> list[str]:
        ids = dict.fromkeys(branch_id for branch_id, _ in markers)
        # A marker that is not `<service>-<ULID>` may belong to any service.
        return [one for one in ids if not is_generated(one) or self._selects(one[:-ULID_LENGTH])]

    def _selects(self, prefix: str) -> bool:
        return not self._prefixes or prefix in self._prefixes


def _cannot_know(cause: str, evidence: str = "cannot_know") -> errors.VisibilityUnknown:
    message = f"Rendezvous cannot know whether the writes of this request are visible: {cause}"
    return errors.VisibilityUnknown(message, details={"evidence": evidence})


def _unknown_name(service: str, region: str) -> errors.UnknownName:
    parts = (("service", service), ("region", region))
    place = " in ".join(f"the {kind} {name!r}" for kind, name in parts if name)
    return errors.UnknownName(
        f"no monitor has announced {place}, so the wait may overlook a write. Correct the name, or"
        " start its monitor; see `rendezvous service list`"
    )
