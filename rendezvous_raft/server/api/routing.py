"""Lets a node answer for all shards, for clients that have no map or a stale one.

A call for one shard goes to that shard, and the caller gets the owner's answer with the owner's
identity and revision. Closes without a request id, lists and subscriptions cover all shards.
Callers can choose the same branch id in two shards, so the close of such an id first asks them all.

Only the home shard forwards a call again, because the map of another shard may be stale. So a call
makes at most two hops. A single cluster forwards nothing.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client.relay import ANY, OneRound, Router, error_from_failure, shard_named_by
from rendezvous_raft.errors import BranchNotFound, InvalidArgument, RendezvousError, Unavailable
from rendezvous_raft.limits import BRANCHES_PER_CALL_MAX
from rendezvous_raft.server.api import convert
from rendezvous_raft.server.api.failures import to_failure
from rendezvous_raft.server.api.forwarding import (
    Forwarder,
    accept_batches,
    choose_ids,
    map_message,
    send_map,
)
from rendezvous_raft.server.api.rpcs import Call
from rendezvous_raft.server.api.shard_service import ShardService
from rendezvous_raft.shard_map import HOME, ShardMap, is_generated, shard_of

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
    from rendezvous_raft.node.node import Node
    from rendezvous_raft.server.api.drain import DrainSignal
    from rendezvous_raft.server.api.rpcs import Context, Method, Rpc
    from rendezvous_raft.tls.client_files import ClientTlsFiles

SENDER_KEY = "rendezvous-forwarded-by"
"""Metadata of a call that a node has forwarded: the name of that node's shard."""
MAP_CHECK_S = 0.5
"""How often a subscription to all shards looks whether there are others."""
MAP_TIMEOUT_S = 2.0
"""How long a node waits for the map of the home shard, or for the uses of branch ids."""
BROKEN_S = 5.0
"""How long such a subscription continues with the other shards when one has failed."""
REGISTRATION_PAUSE_S_MIN, REGISTRATION_PAUSE_S_MAX = 0.01, 0.25
"""The pauses of a close that asks all shards until one has its branch."""
_SYNCED = pb.SUBSCRIPTION_EVENT_KIND_SYNCED

_Part = tuple[list[int], pb.CloseBranchesResponse]
"""The indexes of some closes in a call, and their results."""


class Routing:
    """Stands in front of the methods of a node.

    Args:
        node: the node.
        credentials: the TLS files with which it calls other shards.
        caller_of: see `Forwarder`.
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
    ) -> None:
        self.shards = node.shards
        self._region = node.region
        self._limits = node.limits
        self._shard_service = ShardService(lambda: node)
        self._new_forwarder = partial(
            Forwarder, credentials=credentials, caller_of=caller_of, drain=drain, count=forwarded
        )
        self._forwarder: Forwarder | None = None
        self._local: dict[str, Rpc] = {}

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
        is_complete = getattr(request, "request_id", None) != ""
        return is_complete and self._serves(shard_named_by(request))

    async def close(self) -> None:
        """Closes the connections to other shards."""
        if self._forwarder is not None:
            await self._forwarder.close()

    async def _route(self, name: str, request: Any, call: Call, *, is_item: bool) -> Any:
        if name.startswith("Register") and not request.request_id:
            choose_ids(name, request, call, self._others().router)
        shard = shard_named_by(request)
        if name in {"ListRequests", "Subscribe"} and shard not in {ANY, HOME}:
            self._check_known(shard)
        if shard == ANY and name.startswith("Close") and len(self._names()) == 1:
            closes = request.closes if name == "CloseBranches" else [request.close]
            chosen = (one.branch_id for one in closes if not is_generated(one.branch_id))
            shard = ANY if any(map(self.shards.has_twins, chosen)) else HOME
        if shard != ANY:
            response = await self._at(shard, name, request, call)
        elif name == "CloseBranch":
            response = await self._close_one(request, call)
        elif name == "CloseBranches":
            response = await self._close_several(request, call)
        elif name == "ListRequests":
            response = await self._list(request, call)
        else:
            await self._subscribe(request, call)
            return None
        if not is_item:
            send_map(name, call, self.shards.map)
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

    # Closes

    async def _close_one(self, request: pb.CloseBranchRequest, call: Call) -> Message:
        several = pb.CloseBranchesRequest(closes=[request.close])
        if request.HasField("await_registration"):
            several.await_registration.CopyFrom(request.await_registration)
        answer = await self._close_several(several, call)
        (result,) = answer.results
        if result.HasField("failure"):
            raise error_from_failure(result.failure)
        return pb.CloseBranchResponse(
            closed=result.closed,
            already_closed=result.already_closed,
            revision=answer.revision,
            cluster_identity=answer.cluster_identity,
        )

    async def _close_several(
        self, request: pb.CloseBranchesRequest, call: Call
    ) -> pb.CloseBranchesResponse:
        """Sends each close to its shard, or to all. Returns when no answer can improve a result."""
        if not 0 < len(request.closes) <= BRANCHES_PER_CALL_MAX or call.metadata(SENDER_KEY):
            return await self._close_at(self.shards.name, request, call)
        closing, faults = convert.branches_closing(request, self._limits)
        names, indexes, chosen = self._names(), dict[str, list[int]](), list[int]()
        for index, close in enumerate(request.closes):
            if close.request_id or is_generated(close.branch_id) or index in faults:
                for name in [shard_of(close.request_id)] if close.request_id else names:
                    indexes.setdefault(name, []).append(index)
            else:
                chosen.append(index)

        async def close_at(name: str) -> list[_Part]:
            return [await self._close_part(name, indexes[name], request, call)]

        best: dict[int, pb.CloseResult] = {}
        owners: list[pb.CloseBranchesResponse] = []

        def take(parts: list[_Part]) -> None:
            for places, answer in parts:
                for index, result in zip(places, answer.results, strict=True):
                    best[index] = max(best.get(index, result), result, key=_weight)
                if not all(result.HasField("failure") for result in answer.results):
                    owners.append(answer)

        tasks = [asyncio.create_task(close_at(name)) for name in indexes]
        if chosen:
            patience_s = closing.await_registration_s
            tasks.append(
                asyncio.create_task(self._find_and_close(chosen, request, call, patience_s))
            )
        try:
            for ending in asyncio.as_completed(tasks):
                take(await ending)
                if sum(not one.HasField("failure") for one in best.values()) == len(request.closes):
                    break
        finally:
            await _cancel(tasks)
        unfound = [i for i in best if not (_weight(best[i]) or request.closes[i].request_id)]
        if unfound and self.shards.name != HOME:
            # This node falls back to the home shard, which may have answered for one that is down.
            take(await self._find_and_close(unfound, request, call, 0.0))
        if not set(self._names()) <= set(names):
            missed = pb.CloseResult(failure=to_failure(Unavailable("a shard has joined; retry")))
            best = {index: max(result, missed, key=_weight) for index, result in best.items()}
        response = pb.CloseBranchesResponse(results=[best[index] for index in sorted(best)])
        if len(owners) == 1 and owners[0].cluster_identity:  # no revision covers several shards
            response.revision = owners[0].revision
            response.cluster_identity = owners[0].cluster_identity
        return response

    async def _find_and_close(
        self, places: list[int], request: pb.CloseBranchesRequest, call: Call, patience_s: float
    ) -> list[_Part]:
        """Sends each close to the only shard that uses its id, as soon as one does."""
        now_s, pause_s, parts = time.monotonic(), REGISTRATION_PAUSE_S_MIN, list[_Part]()
        end_s = min(now_s + patience_s, max(now_s, call.deadline_s - MAP_TIMEOUT_S / 4))
        # A close that waited in a shard would close whichever branch gets this id there.
        at_once = pb.CloseBranchesRequest(closes=request.closes)
        while True:
            ids = {index: request.closes[index].branch_id for index in places}
            try:
                users = await self._users_of(list(ids.values()), call)
            except RendezvousError as error:
                return [*parts, _failed(places, error)]
            indexes, places = dict[str, list[int]](), []
            for (index, branch_id), shards in zip(ids.items(), users, strict=True):
                if len(shards) > 1:
                    parts.append(_failed([index], _ambiguous(branch_id, shards)))
                else:
                    (indexes.setdefault(shards[0], []) if shards else places).append(index)
            parts += await asyncio.gather(
                *(self._close_part(name, some, at_once, call) for name, some in indexes.items())
            )
            if not places or (left_s := end_s - time.monotonic()) <= 0:
                break
            await asyncio.sleep(min(pause_s, left_s))
            pause_s = min(2 * pause_s, REGISTRATION_PAUSE_S_MAX)
        return parts + [
            _failed([index], BranchNotFound(f"branch {ids[index]} is not registered"))
            for index in places
        ]

    async def _users_of(self, branch_ids: list[str], call: Call) -> list[list[str]]:
        """Returns for each id the shards of the requests that use it. All shards must answer."""

        async def ask(name: str) -> admin.CountBranchUsesResponse:
            request = admin.CountBranchUsesRequest(shard=name, branch_ids=branch_ids)
            soon = call.item(0, min(call.deadline_s, time.monotonic() + MAP_TIMEOUT_S))
            answer: admin.CountBranchUsesResponse
            try:
                if name == self.shards.name:
                    answer = await self._shard_service.count_branch_uses(request, soon)
                else:
                    answer = await self._others().unary("CountBranchUses", request, soon, name)
            except Unavailable as error:
                raise Unavailable(
                    f"the shard {name} cannot say whether it has a branch with the same id; nothing"
                    f" was changed. Retry, or name the request in the close. Cause: {error.message}"
                ) from None
            return answer

        # The home shard comes first: it knows all others, and may adopt the requests of one.
        answers = {HOME: await ask(HOME)}
        shard_map = ShardMap.from_message(answers[HOME].shard_map)
        if not shard_map.version:
            raise Unavailable("a cluster without shards has the address of the home shard")
        self._others().router.learn(shard_map)
        tasks = {one.name: asyncio.create_task(ask(one.name)) for one in shard_map.shards[1:]}
        try:
            answers |= {name: await task for name, task in tasks.items()}
        finally:
            await _cancel(list(tasks.values()))
        return [
            [name for name, answer in answers.items() for _ in range(answer.uses[index])]
            for index in range(len(branch_ids))
        ]

    async def _close_part(
        self, shard: str, places: list[int], request: pb.CloseBranchesRequest, call: Call
    ) -> _Part:
        part = pb.CloseBranchesRequest(closes=[request.closes[index] for index in places])
        if request.HasField("await_registration"):
            part.await_registration.CopyFrom(request.await_registration)
        try:
            return places, await self._close_at(shard, part, call)
        except RendezvousError as error:
            return _failed(places, error)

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
        while True:
            part = pb.ListRequestsRequest()
            part.CopyFrom(request)
            part.shard, part.page_token = name, token
            # A revision means something only in the shard that it is from.
            if len(names) > 1 and request.cluster_identity != shards[names.index(name)].identity:
                part.min_revision = part.cluster_identity = 0
            page: pb.ListRequestsResponse = await self._at(name, "ListRequests", part, call)
            token = page.next_page_token
            if not token:
                name = [*names, ""][names.index(name) + 1]
            if page.requests or token or not name:
                following = name and f"{name}:{token}"
                return pb.ListRequestsResponse(requests=page.requests, next_page_token=following)

    # Subscriptions

    async def _subscribe(self, request: pb.SubscribeRequest, call: Call) -> None:
        """Merges the subscriptions to all shards. Ends when a shard joins or retires."""
        await self._ask_home_for_map(call)
        names, timeout = self._names(), asyncio.timeout(None)
        watcher = asyncio.create_task(self._end_at_change(names, timeout))
        try:
            async with timeout:
                if len(names) == 1:
                    await self._local["Subscribe"].method(request, call)
                else:
                    await self._merge(names, request, call)
        except TimeoutError:
            raise Unavailable("a shard has joined or retired; subscribe again") from None
        finally:
            watcher.cancel()

    async def _end_at_change(self, names: list[str], limit: asyncio.Timeout) -> None:
        while self._names() == names:  # noqa: ASYNC110 - the map is part of the replicated state
            await asyncio.sleep(MAP_CHECK_S)
        limit.reschedule(0)

    async def _merge(self, names: list[str], request: pb.SubscribeRequest, call: Call) -> None:
        accept_batches(request, call)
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
            await _cancel(tasks)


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


def _failed(places: list[int], error: RendezvousError) -> _Part:
    results = [pb.CloseResult(failure=to_failure(error))] * len(places)
    return places, pb.CloseBranchesResponse(results=results)


def _ambiguous(branch_id: str, shards: list[str]) -> InvalidArgument:
    return InvalidArgument.for_field(
        "request_id",
        f"{len(shards)} requests use the branch id {branch_id} (in {', '.join(shards)}), so the"
        " close must name one, as `rendezvous request close` does. Give each write its own id",
    )


def _weight(result: pb.CloseResult) -> int:
    """Orders the answers to one close. "Not found" is true only if every shard says so."""
    if not result.HasField("failure"):
        return 3
    if result.failure.code == BranchNotFound.code:
        return 0
    return 1 if result.failure.retryable else 2


async def _cancel(tasks: Sequence[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
