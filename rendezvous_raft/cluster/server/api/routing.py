"""Lets a node answer for all shards, for clients that have no map or a stale one.

A call for one shard goes to that shard, and the caller gets the owner's answer with the owner's
identity and revision. Closes without a request id, lists and subscriptions cover all shards.

Only the home shard forwards a call again, because the map of another shard may be stale. So a call
makes at most two hops. A single cluster forwards nothing.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client.relay import ANY, OneRound, Router, shard_named_by
from rendezvous_raft.cluster.node.names import nearest
from rendezvous_raft.cluster.server.api.authorization import SENDER_KEY
from rendezvous_raft.cluster.server.api.fields import check_batch
from rendezvous_raft.cluster.server.api.forwarding import (
    MAP_TIMEOUT_S,
    Forwarder,
    cancel_all,
    choose_ids,
    map_message,
    send_map,
)
from rendezvous_raft.cluster.server.api.polling import Polled
from rendezvous_raft.cluster.server.api.rpcs import Call
from rendezvous_raft.cluster.server.api.shard_closes import ShardCloses
from rendezvous_raft.errors import InvalidArgument, RendezvousError, Unavailable
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX
from rendezvous_raft.protocol.shard_map import HOME, ShardMap, is_generated

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.drain import DrainSignal
    from rendezvous_raft.cluster.server.api.rpcs import Context, Method, Rpc
    from rendezvous_raft.tls.client_files import ClientTlsFiles

BROKEN_S = 5.0
"""How long such a subscription continues with the other shards when one has failed."""
_SYNCED = pb.SUBSCRIPTION_EVENT_KIND_SYNCED


class Routing:
    """Stands in front of the methods of a node.

    Args:
        node: the node.
        credentials: the TLS files with which it calls other shards.
        caller_of: see `Forwarder`.
        wait_bytes_max: see `Forwarder`.
        drain: ends the forwarded calls that block.
        forwarded: counts a call to the shard with this name.
    """

    def __init__(
        self,
        node: Node,
        *,
        credentials: ClientTlsFiles | None,
        caller_of: Callable[[Context], bytes],
        drain: DrainSignal,
        forwarded: Callable[[str], None],
        wait_bytes_max: float,
    ) -> None:
        self.shards = node.shards
        self._region = node.region
        self._closes = ShardCloses(
            node, names=self._names, others=self._others, close_at=self._close_at
        )
        self._new_forwarder = partial(
            Forwarder,
            credentials=credentials,
            caller_of=caller_of,
            drain=drain,
            count=forwarded,
            wait_bytes_max=wait_bytes_max,
        )
        self._forwarder: Forwarder | None = None
        self._local: dict[str, Rpc] = {}
        self._polled_names = Polled(self._names)

    def limit_usage(self) -> dict[str, float]:
        """See `Forwarder`."""
        return self._forwarder.limit_usage() if self._forwarder else {}

    def wrap(self, rpcs: dict[str, Rpc], *, are_items: bool = False) -> dict[str, Rpc]:
        """Returns methods that route each call, and give those of this shard to `rpcs`."""
        self._local |= rpcs

        def routed(name: str, local: Method) -> Method:
            def method(request: Any, call: Call) -> Awaitable[Any]:
                if self.shards.map.version or name == "Subscribe":
                    return self._route(name, request, call, is_item=are_items)
                return local(request, call)

            return method

        return {
            name: replace(rpc, method=routed(name, rpc.method), steps=None)
            for name, rpc in rpcs.items()
        }

    def map_for_clients(self) -> types.ShardMap | None:
        """Returns the map. None: there is only one cluster."""
        found = self.shards.map
        return map_message(found) if found.version else None

    def is_own(self, request: Any) -> bool:
        """Returns whether an item of `Execute` needs no routing."""
        if len(getattr(request, "closes", ())) > BRANCHES_PER_CALL_MAX:
            return True  # every shard refuses it
        is_complete = getattr(request, "request_id", None) != ""
        return is_complete and self._serves(shard_named_by(request))

    async def close(self) -> None:
        """Closes the connections to other shards."""
        if self._forwarder is not None:
            await self._forwarder.close()

    async def _route(self, name: str, request: Any, call: Call, *, is_item: bool) -> Any:
        check_batch(request)
        if name.startswith("Register") and not request.request_id:
            choose_ids(name, request, call, self._others().router)
        shard = shard_named_by(request)
        if name in {"ListRequests", "Subscribe"} and shard not in {ANY, HOME}:
            self._check_known(shard)
        if shard == ANY and name.startswith("Close") and len(self._names()) == 1:
            closes = request.closes if name == "CloseBranches" else [request.close]
            chosen = (one.branch_id for one in closes if not is_generated(one.branch_id))
            shard = ANY if any(map(self.shards.is_duplicated, chosen)) else HOME
        if shard != ANY:
            response = await self._at(shard, name, request, call)
        elif name == "CloseBranch":
            response = await self._closes.close_one(request, call)
        elif name == "CloseBranches":
            response = await self._closes.close_several(request, call)
        elif name == "ListRequests":
            response = await self._list(request, call)
        else:
            await self._subscribe(request, call)
            return None
        if not is_item:
            send_map(name, call, self.shards.map, is_misrouted=not self._serves(shard))
        return response

    def _check_known(self, shard: str) -> None:
        """Keeps the home shard from answering under the name of a retired or a mistyped one."""
        if self.shards.name == HOME and self.shards.map.get(shard) is None:
            raise InvalidArgument.for_field("shard", f"no shard is named {shard!r:.100} at present")

    def _serves(self, shard: str) -> bool:
        own = self.shards
        if own.name == HOME:
            return shard == HOME or (shard != ANY and own.map.get(shard) is None)
        return shard == own.name and not own.is_sealed

    async def _at(self, shard: str, name: str, request: Any, call: Call) -> Any:
        """Calls a method of a shard. If that is this one, or no hop is left, the node answers."""
        if not self._serves(shard):
            sender = call.metadata(SENDER_KEY)
            if sender is None or (self.shards.name == HOME != sender):
                others = self._others()
                send = others.stream if name in {"Subscribe", "WatchRequest"} else others.unary
                # A sealed shard asks the home shard, which is about to answer for it.
                return await send(name, request, call, HOME if shard == self.shards.name else shard)
            if getattr(request, "shard", self.shards.name) != self.shards.name:
                raise Unavailable(f"this node does not belong to the shard {shard!r:.100}")
        return await self._local[name].method(request, call)

    def _others(self) -> Forwarder:
        own, found = self.shards.name, self.shards.map
        home = found.get(HOME)
        if home is None or not home.addresses:
            raise Unavailable("this node does not know where the home shard is")
        nearest_first = sorted(home.endpoints, key=lambda one: one.region != self._region)
        endpoints = tuple(one.address for one in nearest_first)
        if self._forwarder is None or self._forwarder.router.home.endpoints.names != endpoints:
            router = Router(endpoints, self._region, OneRound, falls_back=own != HOME)
            self._forwarder = self._new_forwarder(router, metadata=((SENDER_KEY, own),))
        self._forwarder.router.learn(found)
        return self._forwarder

    def _newest_map(self) -> ShardMap:
        """Returns the node's map, or a newer one from the answers of other shards."""
        own = self.shards.map
        learned = own if self._forwarder is None else self._forwarder.router.map
        return learned if learned.version > own.version else own

    def _names(self) -> list[str]:
        return [shard.name for shard in self._newest_map().shards] or [HOME]

    async def _ask_home_for_map(self, call: Call) -> None:
        if self.shards.name != HOME:
            others, soon_s = self._others(), min(call.deadline_s, time.monotonic() + MAP_TIMEOUT_S)
            with suppress(RendezvousError):  # while it is down, no shard can join
                request = admin.GetShardMapRequest()
                answer = await others.unary("GetShardMap", request, call.item(0, soon_s), HOME)
                others.router.learn(ShardMap.from_message(answer.shard_map))

    async def _close_at(
        self, shard: str, request: pb.CloseBranchesRequest, call: Call
    ) -> pb.CloseBranchesResponse:
        response: pb.CloseBranchesResponse
        if shard == self.shards.name:
            response = await self._local["CloseBranches"].method(request, call)
        else:
            response = await self._at(shard, "CloseBranches", request, call)
        return response

    # Lists

    async def _list(self, request: pb.ListRequestsRequest, call: Call) -> Message:
        """Returns a page of one shard after the other. A token is `SHARD:TOKEN`."""
        await self._ask_home_for_map(call)
        shards = self._newest_map().shards
        names = [shard.name for shard in shards]
        name, mark, token = request.page_token.partition(":")
        if not mark:
            name, token = HOME, request.page_token
        if name not in names:
            reason = "its shard has retired, or it is not from a list; start at the first page"
            raise InvalidArgument.for_field("page_token", reason)
        is_unknown, similar = not request.page_token, []
        while True:
            part = pb.ListRequestsRequest()
            part.CopyFrom(request)
            part.shard, part.page_token = name, token
            # A revision means something only in the shard that it is from.
            if len(names) > 1 and request.cluster_identity != shards[names.index(name)].identity:
                part.min_revision = part.cluster_identity = 0
            page: pb.ListRequestsResponse = await self._at(name, "ListRequests", part, call)
            token = page.next_page_token
            is_unknown = is_unknown and page.is_service_unknown
            similar.append(page.nearest_service)
            if not token:
                name = [*names, ""][names.index(name) + 1]
            if page.requests or token or not name:
                return pb.ListRequestsResponse(
                    requests=page.requests,
                    next_page_token=name and f"{name}:{token}",
                    understood_fields=page.understood_fields,
                    is_service_unknown=is_unknown,
                    nearest_service=nearest(request.service, similar) if is_unknown else "",
                )

    # Subscriptions

    async def _subscribe(self, request: pb.SubscribeRequest, call: Call) -> None:
        """Merges the subscriptions to all shards. Ends when a shard joins or retires."""
        await self._ask_home_for_map(call)
        names, timeout = self._names(), asyncio.timeout(None)

        def end_after_change() -> None:
            if timeout.when() is None and self._polled_names.value != names:
                timeout.reschedule(0)

        try:
            async with timeout:
                with self._polled_names.listening(end_after_change):
                    if len(names) == 1:
                        await self._local["Subscribe"].method(request, call)
                    else:
                        await self._merge(names, request, call)
        except TimeoutError:
            raise Unavailable("a shard has joined or retired; subscribe again") from None

    async def _merge(self, names: list[str], request: pb.SubscribeRequest, call: Call) -> None:
        if not request.cluster_identity:
            request.resume_revision = 0  # nobody knows of which shard it is
        merged, tasks = _MergedCall(call, len(names)), list[asyncio.Task[Any]]()
        for name in names:
            part = pb.SubscribeRequest()
            part.CopyFrom(request)
            part.shard = name
            tasks.append(asyncio.create_task(self._at(name, "Subscribe", part, merged)))
        try:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            first = ended.pop()
            if isinstance(first.exception(), Unavailable) and not merged.is_synced:
                # Otherwise a shard that is down would keep the lists of the others from arriving.
                await asyncio.wait(tasks, timeout=BROKEN_S)
            first.result()
        finally:
            await cancel_all(tasks)


class _MergedCall(Call):
    """Takes the messages of several subscriptions. Only the last `SYNCED` reaches the caller."""

    __slots__ = ("_lists", "_lock")

    def __init__(self, call: Call, lists: int) -> None:
        super().__init__(call.context, call.deadline_s, call.id_source, permit=call.permit)
        self._lists = lists
        self._lock = asyncio.Lock()

    @property
    def is_synced(self) -> bool:
        return not self._lists

    async def write(self, message: Any) -> None:
        async with self._lock:
            for index, event in enumerate(message.events if self._lists else ()):
                if event.kind == _SYNCED:
                    self._lists -= 1
                    if self._lists:
                        del message.events[index]
                    break
            if message.events:
                await super().write(message)
