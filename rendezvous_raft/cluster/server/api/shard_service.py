"""The methods of `rendezvous.v1.AdminService` that show and change the shards."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from contextlib import aclosing
from itertools import islice
from typing import TYPE_CHECKING

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2
from rendezvous_raft.cluster.core.shards import Sharding
from rendezvous_raft.cluster.server.api.fields import (
    check_address,
    check_bytes,
    check_count,
    check_name,
)
from rendezvous_raft.cluster.server.api.rpcs import Rpc
from rendezvous_raft.errors import InvalidArgument, Unavailable
from rendezvous_raft.protocol.limits import (
    BRANCHES_PER_CALL_MAX,
    PAGE_SIZE_MAX,
    SHARD_ENDPOINTS_MAX,
    SHARD_NOTE_BYTES_MAX,
    SHARDS_MAX,
)
from rendezvous_raft.protocol.shard_map import SHARD_NAME_PATTERN, Shard, ShardMap, ShardState
from rendezvous_raft.types import BranchId

if TYPE_CHECKING:
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.rpcs import Call

VERSION_MAX = 2**47
"""A version is about a time in milliseconds. The log has no room for much larger numbers."""


def rpcs(store: Callable[[], Node], call_s: float) -> dict[str, Rpc]:
    """Returns the methods by their names in the proto. `store` returns the node, or raises."""
    service = ShardService(store)
    return {
        "GetShardMap": Rpc(service.get_shard_map, call_s),
        "DescribeShard": Rpc(service.describe_shard, call_s),
        "CountBranchUses": Rpc(service.count_branch_uses, call_s),
        "PutShard": Rpc(service.put_shard, call_s),
        "SetShardNote": Rpc(service.set_shard_note, call_s),
        "CopyShardMap": Rpc(service.copy_shard_map, call_s),
        "HandOverShard": Rpc(service.hand_over_shard, math.inf),
        "AdoptShard": Rpc(service.adopt_shard, call_s),
    }


class ShardService:
    """Validates the requests and passes them to `Node.shards`."""

    def __init__(self, store: Callable[[], Node]) -> None:
        self._store = store

    @property
    def _node(self) -> Node:
        return self._store()

    async def get_shard_map(
        self, request: pb.GetShardMapRequest, call: Call
    ) -> pb.GetShardMapResponse:
        """Returns this node's map. Never blocks."""
        del request, call
        shard_map = types_pb2.ShardMap(**self._node.shards.map.message_fields())
        return pb.GetShardMapResponse(
            shard_map=shard_map, shard=self._node.shards.name, region=self._node.region
        )

    async def describe_shard(
        self, request: pb.DescribeShardRequest, call: Call
    ) -> pb.DescribeShardResponse:
        """Returns what this cluster knows as a shard."""
        del request
        state = await self._node.shards.read(deadline_s=call.deadline_s)
        sharding = state.sharding or Sharding()
        retired = [
            types_pb2.Shard(name=name, state=ShardState.RETIRED.value, identity=one.identity)
            for name, one in islice(reversed(sharding.retired.items()), PAGE_SIZE_MAX)
        ]
        return pb.DescribeShardResponse(
            shard=sharding.name,
            cluster_identity=self._node.cluster_identity,
            shard_map=types_pb2.ShardMap(**sharding.map.message_fields()),
            retired=reversed(retired),
            note=sharding.note,
            parts_adopted=sharding.parts_adopted,
            sealed=bool(sharding.sealed_at),
            used=bool(state.request_sequence or state.sharding),
            requests=len(state.requests),
            branches_open=state.branches_open,
            state_bytes=self._node.replicator.state_bytes,
            state_bytes_max=self._node.replicator.state_bytes_max,
        )

    async def count_branch_uses(
        self, request: pb.CountBranchUsesRequest, call: Call
    ) -> pb.CountBranchUsesResponse:
        """Counts the requests that use each id. Never answers in the name of another shard."""
        shards, ids = self._node.shards, request.branch_ids
        check_count(len(ids), "branch_ids", count_min=1, count_max=BRANCHES_PER_CALL_MAX)
        uses = await shards.count_uses(map(BranchId, ids), deadline_s=call.deadline_s)
        if request.shard != shards.name:
            raise Unavailable(f"this node does not belong to the shard {request.shard!r:.100}")
        shard_map = types_pb2.ShardMap(**shards.map.message_fields())
        return pb.CountBranchUsesResponse(uses=uses, shard_map=shard_map)

    async def put_shard(self, request: pb.PutShardRequest, call: Call) -> pb.PutShardResponse:
        """Adds a shard to the map, or changes one."""
        await self._node.shards.put(
            _shard(request.shard, "shard"),
            _version(request.expected_version, "expected_version"),
            deadline_s=call.deadline_s,
        )
        return pb.PutShardResponse()

    async def set_shard_note(
        self, request: pb.SetShardNoteRequest, call: Call
    ) -> pb.SetShardNoteResponse:
        """Replaces the note."""
        for field, text in (("note", request.note), ("expected", request.expected)):
            check_bytes(text.encode(), field, "", bytes_max=SHARD_NOTE_BYTES_MAX)
        await self._node.shards.set_note(request.note, request.expected, deadline_s=call.deadline_s)
        return pb.SetShardNoteResponse()

    async def copy_shard_map(
        self, request: pb.CopyShardMapRequest, call: Call
    ) -> pb.CopyShardMapResponse:
        """Stores a copy of the map."""
        sent = request.shard_map
        check_count(len(sent.shards), "shard_map.shards", count_min=1, count_max=SHARDS_MAX)
        shards = tuple(_shard(one, f"shard_map.shards[{at}]") for at, one in enumerate(sent.shards))
        shard_map = ShardMap(_version(sent.version, "shard_map.version"), shards)
        await self._node.shards.copy_map(shard_map, deadline_s=call.deadline_s)
        return pb.CopyShardMapResponse()

    async def hand_over_shard(self, request: pb.HandOverShardRequest, call: Call) -> None:
        """Seals this shard and sends its parts."""
        call_s = self._node.limits.call_timeout_ms_max / 1000
        deadline_s = min(call.deadline_s, self._node.clock.monotonic_s() + call_s)
        name = _name(request.shard, "shard")
        parts = self._node.shards.hand_over(name, request.first_part, deadline_s=deadline_s)
        async with aclosing(parts):
            async for part in parts:
                await call.write(pb.HandOverShardResponse(part=part))

    async def adopt_shard(self, request: pb.AdoptShardRequest, call: Call) -> pb.AdoptShardResponse:
        """Takes over one part of a sealed shard."""
        await self._node.shards.adopt(request.part, deadline_s=call.deadline_s)
        return pb.AdoptShardResponse()


def _name(text: str, field: str) -> str:
    if not re.fullmatch(SHARD_NAME_PATTERN, text):
        raise InvalidArgument.for_field(
            field, f"the name of a shard must match {SHARD_NAME_PATTERN}, unlike {text!r:.100}"
        )
    return text


def _version(version: int, field: str) -> int:
    if version > VERSION_MAX:
        raise InvalidArgument.for_field(field, f"must be at most {VERSION_MAX}")
    return version


def _shard(message: types_pb2.Shard, field: str) -> Shard:
    _name(message.name, f"{field}.name")
    if message.state not in tuple(ShardState):
        raise InvalidArgument.for_field(f"{field}.state", f"must be one of {', '.join(ShardState)}")
    if not message.identity:
        raise InvalidArgument.for_field(f"{field}.identity", "must be given")
    endpoints = f"{field}.endpoints"
    check_count(len(message.endpoints), endpoints, count_min=1, count_max=SHARD_ENDPOINTS_MAX)
    for endpoint in message.endpoints:
        check_address(endpoint.address, f"{endpoints}.address")
        check_name(endpoint.region, "region", endpoints)
    return Shard.from_message(message)
