"""What a cluster knows as one of several shards, and which changes of the map are allowed.

These functions read the state and change nothing. `machine.py` decides what happens.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rendezvous_raft.protocol.limits import SHARDS_MAX
from rendezvous_raft.protocol.shard_map import HOME, Endpoint, Shard, ShardMap, ShardState, shard_of

SHARD_TRANSITIONS: dict[ShardState | None, tuple[ShardState, ...]] = {
    None: (ShardState.JOINING,),
    ShardState.JOINING: (ShardState.JOINING, ShardState.ACTIVE, ShardState.DRAINING),
    ShardState.ACTIVE: (ShardState.ACTIVE, ShardState.DRAINING),
    ShardState.DRAINING: (ShardState.DRAINING, ShardState.JOINING, ShardState.RETIRING),
    ShardState.RETIRING: (ShardState.RETIRING, ShardState.RETIRED),
}
"""The states that `PutShard` may give a shard. The home shard is always active."""


class Refusal(enum.StrEnum):
    """Why a command for shards was rejected."""

    NOT_HOME = "not_home"
    HOME_FIRST = "home_first"
    NAME_RETIRED = "name_retired"
    IDENTITY_TAKEN = "identity_taken"
    TRANSITION = "transition"
    TOO_MANY = "too_many"
    USED = "used"
    OTHER_SHARD = "other_shard"
    NOT_RETIRING = "not_retiring"
    PART_DAMAGED = "part_damaged"
    PART_EARLY = "part_early"
    PART_FOREIGN = "part_foreign"


class Retired(NamedTuple):
    """What the home shard keeps of a retired shard."""

    identity: int
    adopter: int
    """`Sharding.sealed_for` of the shard. A home shard with another identity was restored and may
    lack later writes, so it must not answer under `identity`. 0: the shard was given up."""
    begun_ms: int = 0
    """`Past.begun_ms` of the shard."""

    @property
    def is_lost(self) -> bool:
        """Whether it was given up without a complete hand-over."""
        return not self.adopter


@dataclass(slots=True, eq=False)
class Sharding:
    """The part of the state that only shards have."""

    name: str = HOME
    map: ShardMap = field(default_factory=ShardMap)
    """The map in the home shard, and a copy that may be stale in the others."""
    sealed_at: int = 0
    """The revision of the seal, or 0."""
    sealed_for: int = 0
    """The identity of the home shard at the seal."""
    note: str = ""
    parts_adopted: dict[str, int] = field(default_factory=dict)
    """For each retiring shard whose hand-over has begun."""
    retired: dict[str, Retired] = field(default_factory=dict)


def owns(sharding: Sharding | None, request_id: str) -> bool:
    """Returns whether a cluster answers for a request. At most one shard does at any time."""
    name = shard_of(request_id)
    if sharding is None:
        return name == HOME
    return not sharding.sealed_at and (name == sharding.name or name in sharding.retired)


def retired_of(sharding: Sharding | None, request_id: str) -> Retired | None:
    """Returns the retired shard that a request id names."""
    return sharding.retired.get(shard_of(request_id)) if sharding and sharding.retired else None


def refusal_of_put(sharding: Sharding, new: Shard) -> Refusal | None:
    """Returns why the map cannot take this entry."""
    shards, old = sharding.map.shards, sharding.map.get(new.name)
    allowed = SHARD_TRANSITIONS.get(old.state if old else None, ())
    has_parts = old is not None and old.name in sharding.parts_adopted
    faults = {
        Refusal.HOME_FIRST: not shards and new.name != HOME,
        Refusal.NAME_RETIRED: new.name in sharding.retired,
        Refusal.IDENTITY_TAKEN: any(
            one.identity == new.identity and one.name != new.name for one in shards
        ),
        Refusal.TRANSITION: new.state
        not in ((ShardState.ACTIVE,) if new.name == HOME else allowed),
        Refusal.PART_FOREIGN: has_parts and old is not None and old.identity != new.identity,
        Refusal.TOO_MANY: old is None and len(shards) >= SHARDS_MAX,
    }
    return next((refusal for refusal, applies in faults.items() if applies), None)


def with_shard(shard_map: ShardMap, new: Shard, at_ms: int) -> ShardMap:
    """Returns the next map. Its version follows the clock, so it also rises after a restore."""
    shards = {one.name: one for one in (*shard_map.shards, new)}
    live = tuple(one for one in shards.values() if one.state is not ShardState.RETIRED)
    return ShardMap(max(shard_map.version + 1, at_ms), live)


def shard_fields(shard: Shard) -> list[object]:
    """Returns a shard as plain values, for the log and for snapshots."""
    return [shard.name, shard.state.value, shard.identity, [*map(list, shard.endpoints)]]


def shard_from(fields: Any) -> Shard:
    """Undoes `shard_fields`. Raises `ValueError` or `TypeError`."""
    match fields:
        case [str(name), str(state), int(identity), [*endpoints]]:
            found = tuple(Endpoint(str(address), str(region)) for address, region in endpoints)
            return Shard(name, ShardState(state), identity, found)
    raise ValueError(f"{fields!r} is not a shard")
