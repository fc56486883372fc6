"""Serves clients of the original Rendezvous, branch `main`, on its own port."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, cast

from rendezvous_raft import errors
from rendezvous_raft._proto.compat import main_pb2 as pb
from rendezvous_raft.cluster.core.commands import Close, NewBranch, Scope
from rendezvous_raft.cluster.core.results import BranchesRegistered, CloseOutcome
from rendezvous_raft.cluster.node.calls import (
    BranchClosing,
    BranchIsOpen,
    Freshness,
    NumberedRegistration,
    SubscriptionKey,
    WaitQuery,
)
from rendezvous_raft.cluster.server.api.authorization import writer_of
from rendezvous_raft.cluster.server.api.fields import check_count, check_name, check_names
from rendezvous_raft.cluster.server.api.rpcs import WAIT_MARGIN_S, Rpc
from rendezvous_raft.cluster.server.compat import bids, refusals
from rendezvous_raft.cluster.server.compat.bids import has_bid, has_rid
from rendezvous_raft.cluster.server.compat.refusals import repeatable
from rendezvous_raft.protocol.limits import (
    BRANCHES_PER_CALL_MAX,
    REQUIRED_BRANCHES_MAX,
    SCOPE_SERVICES_MAX,
    StateLimits,
)
from rendezvous_raft.protocol.markers import bid_of
from rendezvous_raft.types import (
    BranchId,
    BranchKind,
    Consistency,
    Region,
    RequestId,
    Service,
    Status,
    Tag,
    WaitOutcome,
    Zone,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    import grpc

    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.rpcs import Call, RpcHandlers

DESCRIPTOR = pb.DESCRIPTOR.services_by_name["ClientService"]
BIDS_VISIBLE_S = 30.0
"""How long a close waits until its `visible_bids` are registered."""
NUMBERED = BranchId("")
"""The id of a branch for which the state will choose one."""
BID_WITHOUT_REQUEST = "Unexpected error parsing bid"
NEGATIVE_TIMEOUT = "Invalid timeout. Value must to be greater than 0"
_REGIONS_MAX = StateLimits().regions_per_branch_max
_LINEARIZABLE = Freshness(Consistency.LINEARIZABLE)
_STATUSES = {Status.CLOSED: pb.CLOSED, Status.OPEN: pb.OPENED, Status.UNKNOWN: pb.UNKNOWN}


def handler(handlers: RpcHandlers, node: Node) -> grpc.GenericRpcHandler:
    """Returns the handler of the service, to be added to a gRPC server before it starts."""
    service = MainService(node)
    call_s = node.limits.call_timeout_ms_max / 1000
    wait_s = node.limits.wait_timeout_ms_max / 1000 + WAIT_MARGIN_S
    rpcs = {
        "Subscribe": Rpc(repeatable(service.subscribe), math.inf),
        "RegisterRequest": Rpc(repeatable(service.register_request, has_rid), call_s),
        "RegisterBranch": Rpc(repeatable(service.register_branch, has_bid), call_s),
        "RegisterBranches": Rpc(repeatable(service.register_branches, has_bid), call_s),
        "CloseBranch": Rpc(repeatable(service.close_branch), BIDS_VISIBLE_S + call_s),
        "WaitRequest": Rpc(repeatable(service.wait_request), wait_s),
        "Wait": Rpc(repeatable(service.wait_request), wait_s),
        "CheckStatus": Rpc(repeatable(service.check_status), call_s),
        "FetchDependencies": Rpc(repeatable(service.fetch_dependencies), call_s),
    }
    # The path has the name that the original gives its service, not that of our proto package.
    return handlers.for_service(
        DESCRIPTOR,
        rpcs,
        path="rendezvous.ClientService",
        wire="main",
        surround=refusals.repeatable_if_definite,
    )


class MainService:
    """Converts each call to calls of the node, and the answer back.

    It decides nothing else. docs/compat-reference.md lists its answers.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._prefix = f"rv_{node.name}"

    async def register_request(
        self, request: pb.RegisterRequestMessage, call: Call
    ) -> pb.RegisterRequestResponse:
        """Registers a request (W1)."""
        registration = NumberedRegistration(
            bids.check_request_id(request.rid, self._prefix),
            self._prefix,
            command_id=bids.command_id_of(call, "main RegisterRequest"),
        )
        with refusals.unknown_request_is_invalid():
            result, _ = await self._node.register_numbered(registration, deadline_s=call.deadline_s)
        return pb.RegisterRequestResponse(rid=result.request_id)

    async def register_branch(
        self, request: pb.RegisterBranchMessage, call: Call
    ) -> pb.RegisterBranchResponse:
        """Registers a branch, and its request if that is unknown (W2)."""
        rid = bids.check_request_id(request.rid, self._prefix)
        own = bids.own_part(request.bid, rid, self._prefix)
        parent = _parent(request.current_service_bid, rid)
        branch = _new_branch(request, own=own, parent=parent)
        result = await self._register(rid, (branch,), call, "main RegisterBranch")
        return pb.RegisterBranchResponse(rid=result.request_id, bid=result.branch_ids[0])

    async def register_branches(
        self, request: pb.RegisterBranchesMessage, call: Call
    ) -> pb.RegisterBranchesResponse:
        """Registers several branches of one request, all or none (W3)."""
        check_count(len(request.branches), "branches", count_min=1, count_max=BRANCHES_PER_CALL_MAX)
        rid = bids.check_request_id(request.rid, self._prefix)
        parent = _parent(request.current_service_bid, rid)
        branches = tuple(_new_branch(branch, parent=parent) for branch in request.branches)
        result = await self._register(rid, branches, call, "main RegisterBranches")
        return pb.RegisterBranchesResponse(rid=result.request_id, bids=result.branch_ids)

    async def _register(
        self, rid: RequestId, branches: tuple[NewBranch, ...], call: Call, place: str
    ) -> BranchesRegistered:
        registration = NumberedRegistration(
            rid, self._prefix, branches, bids.command_id_of(call, place), writer_of(call)
        )
        await self._await_parent(branches[0].parent_branch_id, call)
        try:
            with refusals.unknown_request_is_invalid():
                answer = await bids.register_below_parent(
                    self._node, registration, deadline_s=call.deadline_s
                )
        except (errors.AlreadyExists, errors.BranchNotFound) as error:
            raise errors.InvalidArgument(
                refusals.NOT_REGISTERED, revision=error.revision, details=error.details
            ) from None
        result = cast("BranchesRegistered", answer)
        if result.already_existed:
            raise refusals.invalid(refusals.NOT_REGISTERED)
        return result

    async def _await_parent(self, parent: BranchId, call: Call) -> None:
        """Waits a moment for a parent that is on its way. The state decides whether it exists."""
        if parent:
            end_s = self._patience_end_s(call.deadline_s)
            await bids.await_known(self._node, parent, deadline_s=end_s)

    def _patience_end_s(self, end_s: float) -> float:
        """Returns until when a call that ends at `end_s` waits for a registration."""
        patience_s = self._node.limits.compat_patience_ms / 1000
        return min(end_s, self._node.clock.monotonic_s() + patience_s)

    async def close_branch(self, request: pb.CloseBranchMessage, call: Call) -> pb.Empty:
        """Closes a branch in a region (W4). A second close is an error in this format."""
        rid = bids.request_of(request.bid, BID_WITHOUT_REQUEST)
        bid = BranchId(bids.check_bid(request.bid, "bid"))
        close = Close(bid, Region(check_name(request.region, "region")))
        await self._await_visible(_visible_bids(request, rid), call)
        command_id = bids.command_id_of(call, "main CloseBranch")
        closing = BranchClosing((close,), command_id=command_id)
        outcome, at = await bids.close_one(self._node, closing, call, deadline_s=call.deadline_s)
        match outcome:
            case CloseOutcome.ALREADY_CLOSED:
                raise refusals.not_found(refusals.UNKNOWN_BID)
            case CloseOutcome.REQUEST_EXPIRED:
                raise refusals.invalid(refusals.UNKNOWN_REQUEST)
            case CloseOutcome.BRANCH_UNKNOWN:
                await refusals.refuse_unknown_request(
                    self._node, rid, at, deadline_s=call.deadline_s
                )
                raise refusals.invalid(refusals.NOT_IN_REGION)
            case CloseOutcome.REGION_NOT_OF_BRANCH:
                raise refusals.invalid(refusals.NOT_IN_REGION)
        return pb.Empty()

    async def _await_visible(self, visible: tuple[BranchId, ...], call: Call) -> None:
        """Blocks until all of these branches are registered, or fails with DEADLINE_EXCEEDED."""
        end_s = min(call.deadline_s, self._node.clock.monotonic_s() + BIDS_VISIBLE_S)
        for bid in visible:
            if not await bids.await_known(self._node, bid, deadline_s=end_s):
                late = errors.DeadlineExceeded(refusals.BIDS_NOT_VISIBLE)
                late.retryable = False  # the answer of the original, and not a fault of this node
                raise late

    async def wait_request(
        self, request: pb.WaitRequestMessage, call: Call
    ) -> pb.WaitRequestResponse:
        """Blocks until no branch of the scope is open, or the timeout expires (R1 to R7).

        Refuses a service, tag or waiter that the request never used. An unused region is accepted
        if the call names no service. A client may register branches without waiting for the answer,
        so the wait can come first. It then waits a moment for the first branch.
        """
        limits, now_s = self._node.limits, self._node.clock.monotonic_s
        timeout_s = refusals.wait_timeout_s(request.timeout, limits, negative=NEGATIVE_TIMEOUT)
        ends_s = now_s() + timeout_s
        scope = _wait_scope(request)
        rid = RequestId(request.rid)
        patience_end_s = self._patience_end_s(min(ends_s, call.deadline_s))
        await self._node.await_first_branch(rid, deadline_s=patience_end_s)
        with refusals.unknown_request_is_invalid():
            known = await self._node.recognise(
                rid, scope, freshness=_LINEARIZABLE, deadline_s=min(ends_s, call.deadline_s)
            )
            if scope.services:
                if not known.place:
                    raise refusals.invalid(refusals.UNKNOWN_PLACE)
                if not known.tag:
                    raise refusals.invalid(
                        refusals.UNKNOWN_TAG if scope.region else refusals.UNKNOWN_PLACE
                    )
                if not known.waiter_service:
                    raise refusals.invalid(refusals.UNKNOWN_WAITER)
            freshness = Freshness(Consistency.SESSION, known.revision)
            left_s = max(0.0, ends_s - now_s())
            query = WaitQuery(rid, scope, left_s, freshness=freshness, is_literal=True)
            answer = await self._node.wait(query, deadline_s=call.deadline_s)
        return pb.WaitRequestResponse(
            prevented_inconsistency=answer.was_released,
            timed_out=answer.outcome is WaitOutcome.TIMED_OUT,
        )

    async def check_status(
        self, request: pb.CheckStatusMessage, call: Call
    ) -> pb.CheckStatusResponse:
        """Returns whether a branch of the request is open, without waiting for it (C1)."""
        service = check_name(request.service, "service")
        scope = Scope(
            services=(Service(service),) if service else (),
            region=Region(check_name(request.region, "region")),
            zone=Zone(check_name(request.acsl, "acsl")),
        )
        with refusals.unknown_request_is_invalid():
            answer = await self._node.regional_status(
                RequestId(request.rid), scope, freshness=_LINEARIZABLE, deadline_s=call.deadline_s
            )
        response = pb.CheckStatusResponse(status=_STATUSES[answer.status])
        if request.detailed:
            for tag, status in (answer.tagged or {}).items():
                response.tagged[tag] = _STATUSES[status]
            for region, status in (answer.regions or {}).items():
                response.regions[region] = _STATUSES[status]
        return response

    async def fetch_dependencies(
        self, request: pb.FetchDependenciesMessage, call: Call
    ) -> pb.FetchDependenciesResponse:
        """Returns the services that depend on a service and have open branches (D1)."""
        acsl = check_name(request.acsl, "acsl")
        try:
            with refusals.unknown_request_is_invalid():
                answer = await self._node.fetch_dependencies(
                    RequestId(request.rid),
                    Service(check_name(request.service, "service")),
                    Zone(acsl) if acsl else None,
                    freshness=_LINEARIZABLE,
                    deadline_s=call.deadline_s,
                )
        except errors.ServiceNotFound as error:
            raise errors.InvalidArgument(
                refusals.UNKNOWN_SERVICE, revision=error.revision
            ) from None
        return pb.FetchDependenciesResponse(deps=answer.direct, indirect_deps=answer.indirect)

    async def subscribe(self, request: pb.SubscribeMessage, call: Call) -> None:
        """Sends the monitored branches that are open in a region, then new ones (U1 to U4).

        Without a region, these are the branches of all regions.
        """
        key = SubscriptionKey(
            Service(check_name(request.service, "service")),
            Region(check_name(request.region, "region")),
            covers=False,
            looks_up=False,
        )
        batches = self._node.subscribe(key)
        try:
            async for batch in batches:
                for event in batch:
                    if isinstance(event, BranchIsOpen):
                        await self._node.turn_for_message()
                        bid = bid_of(event.branch_id, event.request_id)
                        await call.write(pb.SubscribeResponse(bid=bid, tag=event.tag))
        finally:
            await batches.aclose()


def _parent(bid: str, rid: RequestId) -> BranchId:
    return bids.full_bid(bid, rid, "current_service_bid") if bid else BranchId("")


def _visible_bids(request: pb.CloseBranchMessage, rid: str) -> tuple[BranchId, ...]:
    check_count(len(request.visible_bids), "visible_bids", count_max=REQUIRED_BRANCHES_MAX)
    named = enumerate(request.visible_bids)
    return tuple(bids.full_bid(bid, rid, f"visible_bids[{index}]") for index, bid in named)


def _new_branch(
    branch: pb.RegisterBranchMessage | pb.RegisterBranchesMessage.Branch,
    *,
    own: BranchId = NUMBERED,
    parent: BranchId,
) -> NewBranch:
    if not branch.service:
        raise refusals.invalid(refusals.EMPTY_SERVICE)
    regions = _regions(branch.regions)
    return NewBranch(
        own,
        Service(check_name(branch.service, "service")),
        Tag(check_name(branch.tag, "tag")),
        BranchKind.REGIONAL if regions else BranchKind.GLOBAL,
        regions,
        Zone(check_name(branch.acsl, "acsl")),
        parent,
        monitored=branch.monitor,
    )


def _regions(names: Iterable[str]) -> tuple[Region, ...]:
    """Returns the regions of a new branch. None, or only an empty one, makes a global branch."""
    distinct = sorted(dict.fromkeys(names))
    if distinct in ([], [""]):
        return ()
    if not distinct[0]:
        raise refusals.invalid(refusals.NOT_REGISTERED)
    return tuple(Region(name) for name in check_names(distinct, "regions", count_max=_REGIONS_MAX))


def _wait_scope(request: pb.WaitRequestMessage) -> Scope:
    """Returns the scope of a wait.

    An unset `acsl` is the root zone, so a wait always leaves out its own zone. A tag is the
    exception: a wait for one ignores the zone and the dependencies.
    """
    if request.service and request.services:
        raise refusals.invalid(refusals.SERVICE_TWICE)
    if request.tag and not request.service:
        raise refusals.invalid(refusals.TAG_ALONE)
    named = [request.service] if request.service else request.services
    services = check_names(named, "services", count_max=SCOPE_SERVICES_MAX)
    tag, zone = Tag(check_name(request.tag, "tag")), Zone(check_name(request.acsl, "acsl"))
    return Scope(
        services=tuple(Service(name) for name in services),
        region=Region(check_name(request.region, "region")),
        tag=tag,
        zone=None if tag else zone,
        waiter_service=Service(check_name(request.current_service, "current_service")),
        wait_dependencies=request.wait_deps and not tag,
    )
