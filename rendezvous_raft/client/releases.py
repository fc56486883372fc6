"""Sends releases: closes that only tell the nearest node that some writes are visible (R6.5).

Monitors and relays use this module. A release needs no leader, so it shares nothing with the writes
of its client. It travels as a unary call, because a node stops reading a stream that is full of
uncommitted writes. And it has its own record of failed endpoints, because all other calls leave a
node that has no leader.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.base.system import clock
from rendezvous_raft.client import _messages
from rendezvous_raft.client._calls import Call, Routes
from rendezvous_raft.client._policy import CallKind, Retries

if TYPE_CHECKING:
    from rendezvous_raft.client._async_client import AsyncClient
    from rendezvous_raft.client.arguments import CloseSpec
    from rendezvous_raft.client.results import CloseResult

BUSY_S = 2.0
"""An overloaded node answers at least so often."""
# A write, because a call without an answer may have ended waits.
_RELEASE: _messages.Method[pb.CloseBranchesResponse, pb.CloseBranchesResponse] = _messages.Method(
    "MetadataService", "CloseBranches", pb.CloseBranchesResponse, lambda same: same, CallKind.WRITE
)


class ReleaseSender:
    """Sends releases over the connections of a client.

    `new_retries` returns the retry state for the endpoints of one shard.
    """

    def __init__(
        self, client: AsyncClient, new_retries: Callable[[Sequence[str]], Retries]
    ) -> None:
        self._client = client
        self._routes = client._routes  # noqa: SLF001 - this is a part of the client
        self._new_retries = new_retries
        self._own: WeakKeyDictionary[Retries, Retries] = WeakKeyDictionary()
        """Maps the client's retry state of each shard to the separate state of the releases."""

    async def send(self, closes: Sequence[CloseSpec], *, timeout_s: float) -> Sequence[CloseResult]:
        """Sends closes of one shard as a release. Raises the errors of `close_branches`."""
        request = pb.CloseBranchesRequest(release_only=True)
        for one in closes:
            request.closes.add(
                branch_id=one.branch_id, region=one.region, request_id=one.request_id
            )
        usual = self._routes.retries_of_request(closes[0].request_id)
        return _messages.closed_branches(await self.pass_on(request, usual, timeout_s)).results

    async def pass_on(
        self, request: pb.CloseBranchesRequest, usual: Retries, timeout_s: float
    ) -> pb.CloseBranchesResponse:
        """Sends a release to the first endpoint of `usual` that answers."""
        call = _ReleaseCall(_RELEASE, request, timeout_s)
        call.own_routes = Routes(self._own_retries(usual), "")
        return await self._client._call(call)  # noqa: SLF001

    def are_closes_diverted(self, request_id: str) -> bool:
        """Returns whether the closes of a request may avoid the nearest node that answers."""
        usual, now = self._routes.retries_of_request(request_id), clock.monotonic()
        nearest = self._own_retries(usual).write_endpoints.in_service(now)[0]
        endpoints, rerouting = usual.write_endpoints, usual.rerouting
        # Closes go elsewhere if writes have failed on that node, or if the node is cut off.
        if endpoints.in_service(now)[0] != nearest or endpoints.have_all_failed(now):
            return True
        return rerouting is not None and rerouting.around(nearest, now) != nearest

    def is_cluster_busy(self) -> bool:
        """Returns whether a node has lately said that calls wait for its CPU."""
        return clock.monotonic() - self._client._transport.cluster_busy_at < BUSY_S  # noqa: SLF001

    def _own_retries(self, usual: Retries) -> Retries:
        """Returns the record of failed endpoints that releases use in place of `usual`."""
        if (own := self._own.get(usual)) is None:
            own = self._own[usual] = self._new_retries(usual.endpoints.names)
        return own


class _ReleaseCall(Call[pb.CloseBranchesResponse, pb.CloseBranchesResponse]):
    """A call that ignores what its client knows about the endpoints."""

    own_routes: Routes

    def start(self, routes: Routes) -> None:
        del routes
        super().start(self.own_routes)
