"""Operations that concern every shard. `client/shard_admin.py` adds and retires shards."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.errors import RendezvousError, Unavailable
from rendezvous_raft.operations.admin.members import shards_at, target_for
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.protocol.shard_map import HOME, Endpoint, Shard, ShardState


@dataclass(frozen=True, slots=True)
class ShardSize:
    """What a shard holds. The counts are None if the shard is retired or has a problem."""

    shard: Shard
    requests: int | None = None
    branches_open: int | None = None
    problem: str = ""


async def list_shards(target: Target, *, with_retired: bool, timeout_s: float) -> list[ShardSize]:
    """Returns the shards with their sizes. A single cluster is the shard `home`."""
    admin = ShardAdmin(target.connect, target.endpoints, timeout_s=timeout_s)

    async def measured(one: Shard) -> ShardSize:
        if one.state is ShardState.RETIRED:
            return ShardSize(one)
        try:
            found = await admin.describe_shard(one)
        except RendezvousError as error:
            return ShardSize(one, problem=error.message)
        if found.identity != one.identity:
            return ShardSize(one, problem="it has another identity; after a restore, add it again")
        return ShardSize(one, found.requests, found.branches_open)

    try:
        home = await admin.describe()
    except Unavailable:
        if not (copied := await shards_at(target)):  # another shard has a copy of the map
            raise
        return await asyncio.gather(*map(measured, copied))
    endpoints = tuple(map(Endpoint, target.endpoint_list))
    shards = home.map.shards or (Shard(HOME, ShardState.ACTIVE, home.identity, endpoints),)
    return await asyncio.gather(*map(measured, shards + (home.retired if with_retired else ())))


async def forget_service(
    target: Target, name: str, region: str = "", timeout_s: float | None = None
) -> tuple[str, ...]:
    """Makes all shards forget an announced service. Returns the regions in which they knew it."""
    forgotten: dict[str, None] = {}
    for one in [target_for(target, shard) for shard in await shards_at(target)] or [target]:
        async with one.connect(one.endpoints) as client:
            found = await client.forget_service(name, region=region, timeout=timeout_s)
        forgotten |= dict.fromkeys(found)
    return tuple(forgotten)
