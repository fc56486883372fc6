"""`GET /v1/wait`: tells a proxy or a service what a read of the replicas sees.

The hook hands the call's context to `WaitRequest`, so roles, limits and routing apply, and
`context_waits.py` decides. A proxy reads only the status, so the hook turns the level into one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.cluster.server.api.context_waits import LEVELS
from rendezvous_raft.cluster.server.api.fields import check_name, check_names
from rendezvous_raft.cluster.server.api.http_port import HEADERS
from rendezvous_raft.context import RendezvousContext
from rendezvous_raft.context.value import context_texts
from rendezvous_raft.protocol.hooks import LEVEL_HEADER, REASON_HEADER, HookQuery
from rendezvous_raft.protocol.limits import SCOPE_SERVICES_MAX
from rendezvous_raft.types import NoCheckpoint, NoOwnWrites

if TYPE_CHECKING:
    from collections.abc import Callable

    from rendezvous_raft.cluster.server.api.json_api import JsonApi

PATH = "/v1/wait"
MARGIN_S = 0.5
"""How much longer than its wait a call may take, so that a timeout arrives as a result."""
_FRESHNESS = {
    "": pb.FRESHNESS_UNSPECIFIED,
    "false": pb.FRESHNESS_OFF,
    "firm": pb.FRESHNESS_FIRM,
    "true": pb.FRESHNESS_REQUIRED,
}
_UNREADABLE = "unreadable"
"""Stands for headers that do not make one context."""
_SLOW = (NoCheckpoint.LAGGING, NoCheckpoint.GAVE_WAY)


class WaitHook:
    """The hook of one node or gateway. `count` gets the result of each call."""

    def __init__(self, api: JsonApi, count: Callable[[str], None]) -> None:
        self._api = api
        self._count = count

    async def serve(self, request: web.Request) -> web.Response:
        """Answers with the statuses of `protocol/hooks.py`. The method of the call is ignored."""
        status = 503
        try:
            with self._api.admitted(request, "WaitRequest") as caller:
                status = 400
                query = HookQuery.parse(
                    request.rel_url.raw_query_string, more=["on_missing", "fresh"]
                )
                check_names(query.services, "service", count_max=SCOPE_SERVICES_MAX)
                check_name(query.region, "region")
                status, caller.timeout_s = 503, query.timeout_s + MARGIN_S
                answer = await self._api.call("WaitRequest", _wait_of(request, query), caller)
        except errors.RendezvousError as error:
            return self._fail(error, status)
        if refusal := _refusal(answer, query):
            response = self._fail(refusal, status)
        else:
            result = "visible" if answer.level != pb.READ_LEVEL_NONE else "unproven"
            if answer.writes_reason == NoOwnWrites.NO_CONTEXT:
                result = "no_context"
            self._count(result)
            response = web.Response(text=f"{result}\n", headers=HEADERS)
        response.headers[LEVEL_HEADER] = LEVELS.get(answer.level, "none")
        if answer.checkpoint_reason:
            response.headers[REASON_HEADER] = answer.checkpoint_reason
        return response

    def _fail(self, error: errors.RendezvousError, status: int) -> web.Response:
        self._count(error.details.get("evidence", error.code))
        response = self._api.failure(error, status)
        if isinstance(error, errors.Unauthenticated):
            response.force_close()  # the proxy may have a new certificate
        return response


def _wait_of(request: web.Request, query: HookQuery) -> pb.WaitRequestRequest:
    texts = context_texts(request.headers.items())
    text = str(texts[0]) if texts else ""
    if len(texts) > 1:
        merged = RendezvousContext.from_headers(request.headers.items())
        text = merged.encode() if merged else ""
    timeout_ms = round(query.timeout_s * 1_000)
    wait = pb.WaitRequestRequest(
        context=text if not texts or (text and text.isascii()) else _UNREADABLE,
        scope=types.Scope(services=query.services, region=query.region),
        freshness=_FRESHNESS[query.fresh],
        look_once=not timeout_ms,
    )
    wait.timeout.FromMilliseconds(timeout_ms)
    return wait


def _refusal(answer: pb.WaitRequestResponse, query: HookQuery) -> errors.RendezvousError | None:
    """Returns the error for an answer that is no 200."""
    reason, message = answer.writes_reason, answer.explanation
    if reason == NoOwnWrites.UNKNOWN_NAME:
        return errors.UnknownName(message)
    # The replica is known to be behind, and the context says that it may lack the caller's writes.
    is_late = reason == NoOwnWrites.UNNAMED and answer.checkpoint_reason in _SLOW
    if is_late or reason == NoOwnWrites.TIMEOUT:
        return errors.DeadlineExceeded(message, details={"evidence": NoOwnWrites.TIMEOUT.value})
    if answer.timed_out:
        return errors.Unavailable(message, details={"evidence": "no_checkpoint"})
    is_allowed = reason == NoOwnWrites.NO_CONTEXT and query.allows_missing
    if is_allowed or reason in {"", NoOwnWrites.UNNAMED, NoOwnWrites.OTHER_SERVICE}:
        return None
    return errors.VisibilityUnknown(message, details={"evidence": reason})
