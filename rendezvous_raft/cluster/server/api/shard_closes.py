"""Sends closes to the shards of their branches, and merges the answers.

A close that names its request goes to that shard, and one with a generated id to all. Callers can
choose the same branch id in two shards, so the close of any other id first asks them all.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client.relay import error_from_failure
from rendezvous_raft.cluster.server.api import convert
from rendezvous_raft.cluster.server.api.authorization import SENDER_KEY
from rendezvous_raft.cluster.server.api.failures import to_failure
from rendezvous_raft.cluster.server.api.forwarding import (
    MAP_TIMEOUT_S,
    Forwarder,
    cancel_all,
)
from rendezvous_raft.cluster.server.api.rpcs import Call
from rendezvous_raft.cluster.server.api.shard_service import ShardService
from rendezvous_raft.errors import BranchNotFound, InvalidArgument, RendezvousError, Unavailable
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX
from rendezvous_raft.protocol.shard_map import HOME, ShardMap, is_generated, shard_of

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from rendezvous_raft.cluster.node.node import Node

REGISTRATION_PAUSE_S_MIN, REGISTRATION_PAUSE_S_MAX = 0.01, 0.25
"""The pauses of a close that asks all shards until one has its branch."""

_Part = tuple[list[int], pb.CloseBranchesResponse]
"""The indexes of some closes in a call, and their results."""


class ShardCloses:
    """Serves the closes that `Routing` cannot give to a single shard.

    Args:
        node: the node.
        names: returns the names of the shards in the newest map.
        others: returns the way to the other shards.
        close_at: sends closes to the shard with this name.
    """

    def __init__(
        self,
        node: Node,
        *,
        names: Callable[[], list[str]],
        others: Callable[[], Forwarder],
        close_at: Callable[
            [str, pb.CloseBranchesRequest, Call], Awaitable[pb.CloseBranchesResponse]
        ],
    ) -> None:
        self._shards, self._limits = node.shards, node.limits
        self._shard_service = ShardService(lambda: node)
        self._names, self._others, self._close_at = names, others, close_at

    async def close_one(self, request: pb.CloseBranchRequest, call: Call) -> Message:
        """Serves `CloseBranch` as a batch of one."""
        several = pb.CloseBranchesRequest(closes=[request.close])
        if request.HasField("await_registration"):
            several.await_registration.CopyFrom(request.await_registration)
        answer = await self.close_several(several, call)
        (result,) = answer.results
        if result.HasField("failure"):
            raise error_from_failure(result.failure)
        return pb.CloseBranchResponse(
            closed=result.closed,
            already_closed=result.already_closed,
            revision=answer.revision,
            cluster_identity=answer.cluster_identity,
        )

    async def close_several(
        self, request: pb.CloseBranchesRequest, call: Call
    ) -> pb.CloseBranchesResponse:
        """Sends each close to its shard, or to all. Returns when no answer can improve a result."""
        if not 0 < len(request.closes) <= BRANCHES_PER_CALL_MAX or call.metadata(SENDER_KEY):
            return await self._close_at(self._shards.name, request, call)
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
                if request.release_only:
                    continue  # every shard accepts a release, and not only the one with its branch
                if sum(not one.HasField("failure") for one in best.values()) == len(request.closes):
                    break
        finally:
            await cancel_all(tasks)
        unfound = [i for i in best if not (_weight(best[i]) or request.closes[i].request_id)]
        if unfound and self._shards.name != HOME:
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
        at_once = pb.CloseBranchesRequest(closes=request.closes, release_only=request.release_only)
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
                if name == self._shards.name:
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
            await cancel_all(list(tasks.values()))
        return [
            [name for name, answer in answers.items() for _ in range(answer.uses[index])]
            for index in range(len(branch_ids))
        ]

    async def _close_part(
        self, shard: str, places: list[int], request: pb.CloseBranchesRequest, call: Call
    ) -> _Part:
        part = pb.CloseBranchesRequest(closes=[request.closes[index] for index in places])
        part.release_only = request.release_only
        if request.HasField("await_registration"):
            part.await_registration.CopyFrom(request.await_registration)
        try:
            return places, await self._close_at(shard, part, call)
        except RendezvousError as error:
            return _failed(places, error)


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
