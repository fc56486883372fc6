"""Serves clients of the original Rendezvous, branch `words23`, on its own port.

The response to a registration carries a context with its revision. A client that sends the context
back with a read gets a session read, which sees that registration (5.1).
"""

from __future__ import annotations

import math
from functools import lru_cache
from itertools import zip_longest
from typing import TYPE_CHECKING, cast

from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from rendezvous_raft import errors
from rendezvous_raft._proto.compat import words23_pb2 as pb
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
from rendezvous_raft.cluster.server.api.rpcs import MALFORMED, WAIT_MARGIN_S, Rpc
from rendezvous_raft.cluster.server.compat import bids, refusals
from rendezvous_raft.cluster.server.compat.bids import has_bid, has_rid
from rendezvous_raft.cluster.server.compat.refusals import repeatable
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX, StateLimits
from rendezvous_raft.protocol.markers import bid_of
from rendezvous_raft.types import (
    BranchId,
    BranchKind,
    Consistency,
    Region,
    RequestId,
    Revision,
    Service,
    Status,
    Tag,
    WaitOutcome,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

    import grpc

    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.rpcs import Call, RpcHandlers

DESCRIPTOR = pb.DESCRIPTOR.services_by_name["ClientService"]
BID_WITHOUT_REQUEST = "Unexpected error parsing full bid"
NEGATIVE_TIMEOUT = "Invalid timeout. Value needs to be greater than 0"
NO_DATASTORES = "Invalid datastores arguments"
TAG_FIELD = pb.WaitRequestMessage.TAG_FIELD_NUMBER
VARINT = 0
"""The wire type of numbers."""
_OLDER_WAIT_BYTES_MAX = 16_384
"""Far more than a wait of an older client has. Each unknown field becomes a Python object."""
_REGIONS_MAX = StateLimits().regions_per_branch_max
HIGH_KEY = "rendezvous-revision-high"
LOW_KEY = "rendezvous-revision-low"
"""The two halves of the revision in a context, whose values are int32: 31 bits each."""
_REVISION_BITS = 31
_LOW_MASK = (1 << _REVISION_BITS) - 1
_STATUSES = {Status.CLOSED: pb.CLOSED, Status.OPEN: pb.OPENED, Status.UNKNOWN: pb.UNKNOWN}


def handler(handlers: RpcHandlers, node: Node) -> grpc.GenericRpcHandler:
    """Returns the handler of the service, to be added to a gRPC server before it starts."""
    service = Words23Service(node)
    register_datastores = repeatable(service.register_branches_datastores, has_bid)
    call_s = node.limits.call_timeout_ms_max / 1000
    wait_s = node.limits.wait_timeout_ms_max / 1000 + WAIT_MARGIN_S
    rpcs = {
        "SubscribeBranches": Rpc(repeatable(service.subscribe_branches), math.inf),
        "Subscribe": Rpc(repeatable(service.subscribe_branches), math.inf),
        "RegisterRequest": Rpc(repeatable(service.register_request, has_rid), call_s),
        "RegisterBranch": Rpc(repeatable(service.register_branch, has_bid), call_s),
        "RegisterBranches": Rpc(repeatable(service.register_branches, has_bid), call_s),
        "RegisterBranchesDatastores": Rpc(register_datastores, call_s, parse_datastores),
        "RegisterBranches2": Rpc(register_datastores, call_s, parse_datastores),
        "CloseBranch": Rpc(repeatable(service.close_branch), call_s),
        "CloseBranches": Rpc(repeatable(service.close_branches), math.inf),
        "WaitRequest": Rpc(repeatable(service.wait_request), wait_s),
        "CheckRequest": Rpc(repeatable(service.check_request), call_s),
        "CheckRequestByRegions": Rpc(repeatable(service.check_request_by_regions), call_s),
        "GetNumPreventedInconsistencies": Rpc(service.count_prevented, call_s),
    }
    # The path has the name that the original gives its service, not that of our proto package.
    return handlers.for_service(
        DESCRIPTOR,
        rpcs,
        path="rendezvous.ClientService",
        wire="words23",
        surround=refusals.repeatable_if_definite,
    )


class Words23Service:
    """Converts each call to calls of the node, and the answer back.

    It decides nothing else. docs/compat-reference.md lists its answers.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._prefix: str = node.name

    async def register_request(
        self, request: pb.RegisterRequestMessage, call: Call
    ) -> pb.RegisterRequestResponse:
        """Registers a request (W1)."""
        registration = NumberedRegistration(
            bids.check_request_id(request.rid, self._prefix),
            self._prefix,
            command_id=bids.command_id_of(call, "words23 RegisterRequest"),
        )
        with refusals.unknown_request_is_invalid():
            result, at = await self._node.register_numbered(
                registration, deadline_s=call.deadline_s
            )
        return pb.RegisterRequestResponse(rid=result.request_id, context=context_of(at))

    async def register_branch(
        self, request: pb.RegisterBranchMessage, call: Call
    ) -> pb.RegisterBranchResponse:
        """Registers a branch in one region (W2).

        Without a region the branch counts for its request and service, but for no region.
        """
        regions = _regions([request.region]) if request.region else ()
        branch = _new_branch(request.service, request.tag, regions)
        place = "words23 RegisterBranch"
        result, at = await self._register(request.rid, [branch], call, place)
        return pb.RegisterBranchResponse(
            rid=result.request_id, bid=result.branch_ids[0], context=context_of(at)
        )

    async def register_branches(
        self, request: pb.RegisterBranchesMessage, call: Call
    ) -> pb.RegisterBranchesResponse:
        """Registers one branch in several regions (W2)."""
        branch = _new_branch(request.service, request.tag, _regions(request.regions))
        place = "words23 RegisterBranches"
        result, at = await self._register(request.rid, [branch], call, place)
        return pb.RegisterBranchesResponse(
            rid=result.request_id, bid=result.branch_ids[0], context=context_of(at)
        )

    async def register_branches_datastores(
        self, request: pb.RegisterBranchesDatastoresMessage, call: Call
    ) -> pb.RegisterBranchesDatastoresResponse:
        """Registers one branch per datastore, all or none (W3).

        The branches of `datastores` share the same regions; each item of `branches` names its own.
        """
        count = len(request.datastores) + len(request.branches)
        check_count(count, "datastores", count_max=BRANCHES_PER_CALL_MAX)
        has_regions = all(branching.regions for branching in request.branches)
        if not count or not has_regions or (request.datastores and not request.regions):
            raise refusals.invalid(NO_DATASTORES)
        branches: list[NewBranch] = []
        if request.datastores:
            names = tuple(request.datastores[:]), tuple(request.tags[: len(request.datastores)])
            branches += _datastore_branches(*names, _regions(request.regions))
        for branching in request.branches:
            regions = _regions(branching.regions)
            branches.append(_new_branch(branching.datastore, branching.tag, regions))
        place = "words23 RegisterBranchesDatastores"
        result, at = await self._register(request.rid, branches, call, place)
        return pb.RegisterBranchesDatastoresResponse(
            rid=result.request_id, bids=result.branch_ids, context=context_of(at)
        )

    async def _register(
        self, rid: str, branches: list[NewBranch], call: Call, place: str
    ) -> tuple[BranchesRegistered, Revision]:
        registration = NumberedRegistration(
            bids.check_request_id(rid, self._prefix),
            self._prefix,
            tuple(branches),
            bids.command_id_of(call, place),
            writer_of(call),
        )
        with refusals.unknown_request_is_invalid():
            result, at = await self._node.register_numbered(
                registration, deadline_s=call.deadline_s
            )
        return cast("BranchesRegistered", result), at

    async def close_branch(self, request: pb.CloseBranchMessage, call: Call) -> pb.Empty:
        """Closes a branch in a region (W4). A second close succeeds, too."""
        await self._close(request, call, "words23 CloseBranch", call.deadline_s)
        return pb.Empty()

    async def close_branches(
        self, requests: AsyncIterator[pb.CloseBranchMessage], call: Call
    ) -> pb.Empty:
        """Closes a stream of branches (5.9).

        A faulty item does not stop the others. The call ends with the error of the first one. Only
        an error that a retry can mend ends the stream at once. Earlier closes stay valid.
        """
        node, number = self._node, 0
        each_s = node.limits.call_timeout_ms_max / 1000
        first: errors.RendezvousError | None = None
        async for request in requests:
            try:
                if request is MALFORMED:
                    raise errors.InvalidArgument("a request message cannot be parsed")
                if call.permit is not None:
                    call.permit.spend(1, call.permit.action)
                deadline_s = min(call.deadline_s, node.clock.monotonic_s() + each_s)
                await self._close(request, call, f"words23 CloseBranches {number}", deadline_s)
            except errors.RendezvousError as error:
                if error.retryable:
                    raise
                first = first or error
            number += 1
        if first is not None:
            raise first
        return pb.Empty()

    async def _close(
        self, request: pb.CloseBranchMessage, call: Call, place: str, deadline_s: float
    ) -> None:
        if not request.region:
            raise refusals.invalid(refusals.EMPTY_REGION)
        rid = bids.request_of(request.bid, BID_WITHOUT_REQUEST)
        bid = BranchId(bids.check_bid(request.bid, "bid"))
        close = Close(bid, Region(check_name(request.region, "region")))
        closing = BranchClosing((close,), command_id=bids.command_id_of(call, place))
        outcome, at = await bids.close_one(self._node, closing, call, deadline_s=deadline_s)
        match outcome:
            case CloseOutcome.REQUEST_EXPIRED:
                raise refusals.invalid(refusals.UNKNOWN_REQUEST)
            case CloseOutcome.BRANCH_UNKNOWN:
                await refusals.refuse_unknown_request(self._node, rid, at, deadline_s=deadline_s)
                raise refusals.not_found(refusals.UNKNOWN_BID)
            case CloseOutcome.REGION_NOT_OF_BRANCH:
                raise refusals.invalid(refusals.NOT_IN_REGION)

    async def wait_request(
        self, request: pb.WaitRequestMessage, call: Call
    ) -> pb.WaitRequestResponse:
        """Blocks until no branch of the scope is open, or the timeout expires (R1 to R4).

        With `async` it also waits until the service and region of the scope are used. The original
        ignores the tag of a wait.
        """
        limits, now_s = self._node.limits, self._node.clock.monotonic_s
        seconds = request.timeout or timeout_of_older_stub(request)
        timeout_s = refusals.wait_timeout_s(seconds, limits, negative=NEGATIVE_TIMEOUT)
        ends_s = now_s() + timeout_s
        scope = _scope(request.service, request.region)
        rid = RequestId(request.rid)
        freshness = freshness_of(request.context)
        with refusals.unknown_request_is_invalid():
            known = await self._node.recognise(
                rid, scope, freshness=freshness, deadline_s=min(ends_s, call.deadline_s)
            )
            left_s = max(0.0, ends_s - now_s())
            query = WaitQuery(
                rid,
                scope,
                left_s,
                await_registration_s=left_s if getattr(request, "async") else 0.0,
                await_place=True,
                is_literal=True,
                freshness=Freshness(Consistency.SESSION, known.revision),
            )
            answer = await self._node.wait(query, deadline_s=call.deadline_s)
        return pb.WaitRequestResponse(
            prevented_inconsistency=answer.was_released,
            timed_out=answer.outcome is WaitOutcome.TIMED_OUT,
        )

    async def check_request(
        self, request: pb.CheckRequestMessage, call: Call
    ) -> pb.CheckRequestResponse:
        """Returns whether a branch of the scope is open, without waiting for it (C1).

        A service and a region that were never used together are unknown.
        """
        rid, scope = RequestId(request.rid), _scope(request.service, request.region)
        with refusals.unknown_request_is_invalid():
            answer = await self._node.check(
                rid,
                scope,
                detailed=False,
                freshness=freshness_of(request.context),
                deadline_s=call.deadline_s,
                is_literal=True,
            )
            known = await self._node.recognise(
                rid, scope, freshness=Freshness(Consistency.LOCAL), deadline_s=call.deadline_s
            )
        status = answer.status if known.place else Status.UNKNOWN
        return pb.CheckRequestResponse(status=_STATUSES[status])

    async def check_request_by_regions(
        self, request: pb.CheckRequestByRegionsMessage, call: Call
    ) -> pb.CheckRequestByRegionsResponse:
        """Returns the status in each region that the request ever used (C2)."""
        with refusals.unknown_request_is_invalid():
            answer = await self._node.check_by_regions(
                RequestId(request.rid),
                _scope(request.service, "").services,
                freshness=freshness_of(request.context),
                deadline_s=call.deadline_s,
                is_literal=True,
            )
        response = pb.CheckRequestByRegionsResponse()
        for region, status in answer.statuses.items():
            response.statuses[region] = _STATUSES[status]
        return response

    async def count_prevented(
        self, _request: pb.Empty, _call: Call
    ) -> pb.GetNumPreventedInconsistenciesResponse:
        """Returns how many waits this node has blocked and then released, since it started."""
        count = self._node.waits_released
        return pb.GetNumPreventedInconsistenciesResponse(inconsistencies=count)

    async def subscribe_branches(self, request: pb.SubscribeBranchesMessage, call: Call) -> None:
        """Sends the open branches of a service and tag in a region, then new ones (U1 to U4).

        An empty tag selects the branches without a tag.
        """
        key = SubscriptionKey(
            Service(check_name(request.service, "service")),
            Region(check_name(request.region, "region")),
            (Tag(check_name(request.tag, "tag")),),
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
                        await call.write(pb.SubscribeBranchesResponse(bid=bid))
        finally:
            await batches.aclose()


@lru_cache(maxsize=16)  # an application writes to the same datastores again and again
def _datastore_branches(
    datastores: tuple[str, ...], tags: tuple[str, ...], regions: tuple[Region, ...]
) -> tuple[NewBranch, ...]:
    """Returns a branch for each datastore. Missing tags are empty."""
    named = zip_longest(datastores, tags, fillvalue="")
    return tuple(_new_branch(datastore, tag, regions) for datastore, tag in named)


def _new_branch(service: str, tag: str, regions: tuple[Region, ...]) -> NewBranch:
    return NewBranch(
        BranchId(""),  # the state will choose the id
        Service(check_name(service, "service")),
        Tag(check_name(tag, "tag")),
        BranchKind.REGIONAL if regions else BranchKind.REGIONLESS,
        regions,
    )


def _regions(names: Iterable[str]) -> tuple[Region, ...]:
    distinct = sorted(dict.fromkeys(names))
    if not distinct or not distinct[0]:
        raise refusals.invalid(refusals.EMPTY_REGION)
    return tuple(Region(name) for name in check_names(distinct, "regions", count_max=_REGIONS_MAX))


def _scope(service: str, region: str) -> Scope:
    """Returns the scope of a wait or check."""
    services = (Service(check_name(service, "service")),) if service else ()
    return Scope(services=services, region=Region(check_name(region, "region")))


def parse_datastores(raw: bytes) -> pb.RegisterBranchesDatastoresMessage:
    """Reads a registration in the layout with tags, or in the older one without them.

    Field 4 has tags in one layout and branches in the other. A branch begins with a control
    character, which no valid tag contains.

    Raises:
        DecodeError: the bytes fit neither layout.
    """
    try:
        older = pb.UntaggedDatastoresMessage.FromString(raw)
    except DecodeError:
        return pb.RegisterBranchesDatastoresMessage.FromString(raw)
    if len(older.branches) > BRANCHES_PER_CALL_MAX:
        del older.branches[BRANCHES_PER_CALL_MAX + 1 :]  # enough for the method to refuse the call
    # Tags and tagged branches can parse by chance, but then as nothing or as unknown fields.
    size_bytes = older.ByteSize()
    for part in (older.context, *older.branches):
        part.DiscardUnknownFields()
    if older.ByteSize() < size_bytes or not all(branch.ByteSize() for branch in older.branches):
        return pb.RegisterBranchesDatastoresMessage.FromString(raw)
    return pb.RegisterBranchesDatastoresMessage(
        rid=older.rid,
        datastores=older.datastores,
        regions=older.regions,
        branches=[
            pb.DatastoreBranching(datastore=branch.datastore, regions=branch.regions)
            for branch in older.branches
        ],
    )


def timeout_of_older_stub(request: pb.WaitRequestMessage) -> int:
    """Returns the timeout that an older client has sent in the field of the tag, or 0.

    That field was a number, so the parser does not know what to do with it, and keeps it.
    """
    if request.ByteSize() > _OLDER_WAIT_BYTES_MAX:
        return 0
    unknown = UnknownFieldSet(request)
    for field in (unknown[position] for position in range(len(unknown))):
        if field.field_number == TAG_FIELD and field.wire_type == VARINT:
            value = int(field.data)
            return value - (1 << 64) if value >> 63 else value
    return 0


def context_of(revision: Revision) -> pb.RequestContext:
    """Returns the context that a client sends back to read at least this revision."""
    versions = {HIGH_KEY: revision >> _REVISION_BITS, LOW_KEY: revision & _LOW_MASK}
    return pb.RequestContext(versions=versions)


def freshness_of(context: pb.RequestContext) -> Freshness:
    """Returns how fresh the answer to a client with this context must be.

    With a revision this is a session read. Without one the read is linearizable: it sees every
    write that was acknowledged before it.
    """
    high, low = context.versions.get(HIGH_KEY), context.versions.get(LOW_KEY)
    if high is None or low is None or high < 0 or low < 0:
        return Freshness(Consistency.LINEARIZABLE)
    revision = Revision(high << _REVISION_BITS | low)
    # Revision 0 is older than the first write, so a session read of it could miss every write.
    return Freshness(Consistency.SESSION if revision else Consistency.LINEARIZABLE, revision)
