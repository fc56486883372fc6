"""`rendezvous.v1.MetadataService`: the API of applications and monitors.

Each method converts the request, calls the node once, and converts the answer.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Protocol, TypeVar

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.core.results import BranchesClosed
from rendezvous_raft.cluster.node.endings import mark_by_hand
from rendezvous_raft.cluster.node.rejections import close_error
from rendezvous_raft.cluster.server.api import answers, convert
from rendezvous_raft.cluster.server.api.authorization import close_as_permitted
from rendezvous_raft.cluster.server.api.checkpoint_sources import CheckpointSources
from rendezvous_raft.cluster.server.api.checkpoint_waits import CheckpointWaits
from rendezvous_raft.cluster.server.api.context_waits import ContextWaits, asks_for_level
from rendezvous_raft.cluster.server.api.execute import ExecuteMethod
from rendezvous_raft.cluster.server.api.registrations import Registrations
from rendezvous_raft.cluster.server.api.rpcs import WAIT_MARGIN_S, Rpc, WaitSteps
from rendezvous_raft.cluster.server.api.screening import Screen
from rendezvous_raft.types import BranchId, Revision

if TYPE_CHECKING:
    from rendezvous_raft.base.observability.metrics import ServerMetrics
    from rendezvous_raft.cluster.node.calls import WaitAnswer, WaitQuery
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.authorization import Authorizer
    from rendezvous_raft.cluster.server.api.drain import DrainSignal
    from rendezvous_raft.cluster.server.api.failures import FailureReporter
    from rendezvous_raft.cluster.server.api.routing import Routing
    from rendezvous_raft.cluster.server.api.rpcs import Call
    from rendezvous_raft.errors import RendezvousError


class Answer(Protocol):
    """A response with a revision."""

    cluster_identity: int
    """Identity of the cluster to which the revision belongs; 0: not known yet."""


AnswerT = TypeVar("AnswerT", bound=Answer)
ClosedT = TypeVar("ClosedT", pb.CloseBranchResponse, pb.CloseBranchesResponse)

EVENTS_LEN_MAX = 500
"""Events in one message of a subscription. With the longest ids and locators they have 0.5 MB."""

DESCRIPTOR = pb.DESCRIPTOR.services_by_name["MetadataService"]


def rpcs(
    node: Node,
    *,
    reporter: FailureReporter,
    drain: DrainSignal,
    metrics: ServerMetrics | None = None,
    service: MetadataService | None = None,
    authorizer: Authorizer | None = None,
    routing: Routing | None = None,
    checkpoints: CheckpointWaits | None = None,
) -> dict[str, Rpc]:
    """Returns every method of the service by its name in the proto.

    Args:
        node: answers the calls.
        reporter: explains the failed items of `Execute`.
        drain: ends the streams of `Execute` when the node shuts down.
        metrics: counts the items of `Execute`. None: nothing does.
        service: the methods, of which each call then passes one. None: a new `MetadataService`.
        authorizer: checks each item of `Execute`. None: nothing does.
        routing: forwards the calls for other shards. None: the node refuses them.
        checkpoints: serves the waits that ask for one. None: a new one, without TLS.
    """
    pipelined = _pipelined(node, service)
    service = service or MetadataService(node)
    call_s = node.limits.call_timeout_ms_max / 1000
    methods = {
        **pipelined,
        "CheckRequestByRegions": Rpc(service.check_request_by_regions, call_s),
        "FetchDependencies": Rpc(service.fetch_dependencies, call_s),
        "DescribeRequest": Rpc(service.describe_request, call_s),
        "ListRequests": Rpc(service.list_requests, call_s),
        "WatchRequest": Rpc(service.watch_request, math.inf),
        "Subscribe": Rpc(service.subscribe, math.inf),
    }

    checkpoints = checkpoints or CheckpointWaits(CheckpointSources(node, drain), drain)
    contexts = ContextWaits(node, checkpoints, drain, metrics.wait_got_level if metrics else None)

    def guarded(items: dict[str, Rpc]) -> dict[str, Rpc]:
        return {
            name: authorizer.item(rpc, DESCRIPTOR.full_name, name) if authorizer else rpc
            for name, rpc in _with_levels(items, contexts).items()
        }

    execute = ExecuteMethod(
        guarded(pipelined),
        limits=node.limits,
        clock=node.clock,
        hurry=lambda: node.urgency.hurry(),
        delay_s=lambda: node.replicator.delay_s,
        reporter=reporter,
        drain=drain,
        metrics=metrics,
        shards=routing,
        routed=guarded(routing.wrap(pipelined, are_items=True)) if routing else None,
        screen=Screen(node),
    )
    methods = routing.wrap(methods) if routing else methods
    return {
        **_with_levels(methods, contexts),
        "Execute": Rpc(execute.execute, math.inf),
        "OfferCheckpoints": Rpc(checkpoints.sources.offer, math.inf),
        "ReportCheckpoints": Rpc(checkpoints.sources.report, call_s),
    }


def _pipelined(node: Node, service: MetadataService | None) -> dict[str, Rpc]:
    """Returns the methods that the items of `Execute` can call."""
    one, several = Registrations(node).steps() if service is None else (None, None)
    wait = MetadataService(node).wait_steps() if service is None else None
    service = service or MetadataService(node)
    call_s = node.limits.call_timeout_ms_max / 1000
    wait_s = node.limits.wait_timeout_ms_max / 1000 + WAIT_MARGIN_S
    return {
        "RegisterRequest": Rpc(service.register_request, call_s),
        "RegisterBranch": Rpc(service.register_branch, call_s, steps=one),
        "RegisterBranches": Rpc(service.register_branches, call_s, steps=several),
        "CloseBranch": Rpc(service.close_branch, call_s),
        "CloseBranches": Rpc(service.close_branches, call_s),
        "WaitRequest": Rpc(service.wait_request, wait_s, steps=wait),
        "CheckRequest": Rpc(service.check_request, call_s),
    }


def _with_levels(methods: dict[str, Rpc], contexts: ContextWaits) -> dict[str, Rpc]:
    """Puts `contexts` in front of `WaitRequest`. The node that gets a context interprets it."""
    plain = methods["WaitRequest"]
    return {**methods, "WaitRequest": replace(plain, method=partial(contexts.wait, plain.method))}


class MetadataService:
    """The methods that work on requests and their branches."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._registrations = Registrations(node)

    def _identified(self, response: AnswerT, request_id: str | None = None) -> AnswerT:
        """Adds the identity of the cluster to which the revision of a response belongs.

        For a request of a retired shard, that is the identity of this shard.
        """
        node = self._node
        response.cluster_identity = (
            node.cluster_identity if request_id is None else node.shards.identity_for(request_id)
        )
        return response

    def _identified_by_closes(self, response: ClosedT, closes: Iterable[pb.CloseSpec]) -> ClosedT:
        """Adds the identity for the requests of closes, unless they have several."""
        node = self._node
        if not node.shards.map.version:
            return self._identified(response)
        requests = (one.request_id or node.request_of(BranchId(one.branch_id)) for one in closes)
        identities = {node.shards.identity_for(one) for one in requests if one}
        if len(identities) == 1:
            response.cluster_identity = identities.pop()
        else:
            response.revision = 0  # a context would mistake it for its shard's revision
        return response

    async def register_request(
        self, request: pb.RegisterRequestRequest, call: Call
    ) -> pb.RegisterRequestResponse:
        """Registers a request (W1)."""
        request_id = convert.request_id(request.request_id, call.ids("RegisterRequest"))
        result, at = await self._node.register_request(request_id, deadline_s=call.deadline_s)
        return self._identified(answers.request_registered(result, at), request_id)

    async def register_branch(
        self, request: pb.RegisterBranchRequest, call: Call
    ) -> pb.RegisterBranchResponse:
        """Registers a branch, and its request if that is unknown (W2)."""
        registration = self._registrations.read_one(request, call)
        return await self._registrations.register(registration, call, pb.RegisterBranchResponse())

    async def register_branches(
        self, request: pb.RegisterBranchesRequest, call: Call
    ) -> pb.RegisterBranchesResponse:
        """Registers several branches of one request, all or none (W3)."""
        registration = self._registrations.read_several(request, call)
        return await self._registrations.register(registration, call, pb.RegisterBranchesResponse())

    async def close_branch(
        self, request: pb.CloseBranchRequest, call: Call
    ) -> pb.CloseBranchResponse:
        """Closes a branch in one region or in all (W4)."""
        closing = convert.branch_closing(request, self._node.limits)
        if request.close.by_hand:
            closing = replace(closing, caller=mark_by_hand(closing.closes))
        if request.close.request_id:
            self._node.shards.check_close(request.close.request_id, request.close.branch_id)
        result, at, refusals = await close_as_permitted(self._node, closing, call, call.deadline_s)
        error = refusals.get(0) or close_error(closing.closes[0], result.outcomes[0], at)
        if error is not None:
            raise error
        return self._identified_by_closes(
            answers.branch_closed(result.outcomes[0], at), [request.close]
        )

    async def close_branches(
        self, request: pb.CloseBranchesRequest, call: Call
    ) -> pb.CloseBranchesResponse:
        """Closes several branches. Every item has its own result (W5)."""
        closing, faults = convert.branches_closing(
            request,
            self._node.limits,
            may_delay=call.may_delay,
            check_closes=self._node.shards.check_closes,
        )
        # Without a command, there is no revision that covers the writes before this call.
        at, result = Revision(0), BranchesClosed(())
        refused: dict[int, RendezvousError] = {}
        if request.release_only:
            if call.permit is None:
                self._node.release(closing.closes)
            else:
                refused = call.permit.release(self._node, closing.closes)
            return answers.branches_released(len(request.closes), faults=faults, refused=refused)
        if closing.closes:
            if any(map(attrgetter("by_hand"), request.closes)):
                closing = replace(closing, caller=mark_by_hand(closing.closes))
            result, at, refused = await close_as_permitted(
                self._node, closing, call, call.deadline_s
            )
        response = answers.branches_closed(
            closing.closes, result, faults=faults, refused=refused, at=at
        )
        return self._identified_by_closes(response, request.closes)

    async def wait_request(
        self, request: pb.WaitRequestRequest, call: Call
    ) -> pb.WaitRequestResponse:
        """Blocks until no branch of the scope is open, or the timeout expires (R1 to R7)."""
        query, response = self._read_wait(request, call), pb.WaitRequestResponse()
        self._fill_wait(response, query, await self._node.wait(query, deadline_s=call.deadline_s))
        return response

    def wait_steps(self) -> WaitSteps:
        """Returns the steps of `wait_request`."""
        node = self._node
        return WaitSteps(
            self._read_wait, node.begin_wait, self._fill_wait, asks_for_level, node.begin_waits
        )

    def _read_wait(self, request: pb.WaitRequestRequest, call: Call) -> WaitQuery:
        return convert.wait_query(request, self._node.limits, is_item=call.sequence is not None)

    def _fill_wait(
        self, response: pb.WaitRequestResponse, query: WaitQuery, answer: WaitAnswer
    ) -> None:
        node = self._node
        answers.fill_wait(response, answer)
        if unannounced := node.names.of_wait(query.request_id, query.scope):
            answers.add_unannounced(response, unannounced)
        response.cluster_identity = node.shards.identity_for(query.request_id)

    async def check_request(
        self, request: pb.CheckRequestRequest, call: Call
    ) -> pb.CheckRequestResponse:
        """Returns whether a branch of the scope is open, without waiting for it (C1)."""
        answer = await self._node.check(
            convert.known_request_id(request.request_id),
            convert.scope(request.scope),
            detailed=request.detailed,
            freshness=convert.freshness(request),
            deadline_s=call.deadline_s,
        )
        return self._identified(answers.check(answer), request.request_id)

    async def check_request_by_regions(
        self, request: pb.CheckRequestByRegionsRequest, call: Call
    ) -> pb.CheckRequestByRegionsResponse:
        """Returns the status in each region that the request ever used (C2)."""
        answer = await self._node.check_by_regions(
            convert.known_request_id(request.request_id),
            convert.services(request.services),
            freshness=convert.freshness(request),
            deadline_s=call.deadline_s,
        )
        return self._identified(answers.check_by_regions(answer), request.request_id)

    async def fetch_dependencies(
        self, request: pb.FetchDependenciesRequest, call: Call
    ) -> pb.FetchDependenciesResponse:
        """Returns the services that depend on a service and have open branches (D1)."""
        service, zone = convert.dependencies_of(request)
        answer = await self._node.fetch_dependencies(
            convert.known_request_id(request.request_id),
            service,
            zone,
            freshness=convert.freshness(request),
            deadline_s=call.deadline_s,
        )
        return self._identified(answers.dependencies(answer), request.request_id)

    async def describe_request(
        self, request: pb.DescribeRequestRequest, call: Call
    ) -> pb.DescribeRequestResponse:
        """Returns a request with its branches and the waits blocked on it (Q1)."""
        query = convert.description_query(request)
        answer = await self._node.describe(
            query, deadline_s=call.deadline_s, refuse_if_cut_off=request.refuse_if_cut_off
        )
        return self._identified(answers.description(answer), query.request_id)

    async def watch_request(self, request: pb.WatchRequestRequest, call: Call) -> None:
        """Sends a description of a request, and a new one whenever it changes (Q1).

        Ends with an error when the request expires, when it stays unknown, or when the node drains.
        """
        query = convert.watch_query(request, self._node.limits)
        found = self._node.watch(query, deadline_s=call.deadline_s)
        try:
            async for answer in found:
                description = self._identified(answers.description(answer), request.request_id)
                response = pb.WatchRequestResponse(
                    description=description, revision=answer.revision
                )
                await call.write(self._identified(response, request.request_id))
        finally:
            await found.aclose()

    async def list_requests(
        self, request: pb.ListRequestsRequest, call: Call
    ) -> pb.ListRequestsResponse:
        """Returns one page of requests (Q1)."""
        query = convert.list_query(request)
        while True:
            page = await self._node.list_requests(query, deadline_s=call.deadline_s)
            response = self._identified(answers.requests(page))
            # Upgrade from 0.11.0: its proto tells clients to refuse a list that lacks a name here.
            response.understood_fields.extend(field.name for field, _ in request.ListFields())
            if response.ByteSize() <= answers.RESPONSE_BYTES_MAX or query.page_size == 1:
                return response
            # Ask for a smaller page instead of cutting this one: its token continues at its end.
            query = replace(query, page_size=query.page_size // 2)

    async def subscribe(self, request: pb.SubscribeRequest, call: Call) -> None:
        """Sends the open branches of a service in a region, then every change (U1 to U5).

        Ends when the client goes away, the node drains, or the client reads too slowly.
        """
        batches = self._node.subscribe(convert.subscription_key(request))
        try:
            async for batch in batches:
                if request.batches:
                    for start in range(0, len(batch), EVENTS_LEN_MAX):
                        events = batch[start : start + EVENTS_LEN_MAX]
                        await call.write(self._identified(answers.subscription_events(events)))
                else:
                    for event in batch:
                        await self._node.turn_for_message()
                        await call.write(self._identified(answers.subscription_events([event])))
        finally:
            await batches.aclose()
