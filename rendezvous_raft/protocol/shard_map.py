"""The map of the shards, and the ids that name a shard. Nodes and clients share both.

A request with the id `<ULID>@shard.<name>` lives in that shard. All others live in the home shard.
A retired shard leaves the map, and the home shard answers for its requests.

The id of a branch outside the home shard ends with a checksum of the shard's name. A monitor then
knows from a marker alone where to send its close. This is a hint, and no answer depends on it.
"""

from __future__ import annotations

import enum
import re
import zlib
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

from rendezvous_raft.protocol.call_limits import ULID_LENGTH, ULID_PATTERN, as_digits

HOME = "home"
"""The name of the first shard, which holds the map and never retires."""
SHARD_MARK = "@shard."
SHARD_NAME_PATTERN = "[a-z][a-z0-9-]{0,31}"
ANY_REQUEST = "01000000000000000000000000"
"""A ULID that no client generates. In a close, `request_id_in` of it names only the shard."""
HINT_LENGTH = 3
_SHARDED_ID = re.compile(f"{ULID_PATTERN}{re.escape(SHARD_MARK)}({SHARD_NAME_PATTERN})")
_REMEMBERED_LENGTH_MAX = 256
"""Longer than any id with a shard. Invalid input must not fill the cache with large texts."""
_GENERATED_END = re.compile(f"-{ULID_PATTERN}")


def shard_of(request_id: str) -> str:
    """Returns the name of the shard that a request id names."""
    is_candidate = SHARD_MARK in request_id and len(request_id) <= _REMEMBERED_LENGTH_MAX
    return _shard_named_in(request_id) if is_candidate else HOME


@lru_cache(maxsize=1_024)
def _shard_named_in(request_id: str) -> str:
    """Remembers its answers, because a node asks about a dozen times for each request."""
    found = _SHARDED_ID.fullmatch(request_id)
    return found[1] if found else HOME


def request_id_in(shard: str, ulid: str) -> str:
    """Returns the id of a new request in a shard."""
    return ulid if shard == HOME else f"{ulid}{SHARD_MARK}{shard}"


@lru_cache(maxsize=256)
def hint_of(shard: str) -> str:
    """Returns what the ids of new branches in a shard end with. Not used for the home shard."""
    return as_digits(zlib.crc32(shard.encode()), HINT_LENGTH)[::-1]


def with_hint(branch_id: str, request_id: str) -> str:
    """Returns a new branch id whose last random digits name the shard of its request."""
    shard = shard_of(request_id)
    return branch_id if shard == HOME else branch_id[:-HINT_LENGTH] + hint_of(shard)


def is_generated(branch_id: str) -> bool:
    """Returns whether a branch id is `<name>-<ULID>`. Any other may be in use in two shards."""
    return _GENERATED_END.fullmatch(branch_id[-ULID_LENGTH - 1 :]) is not None


class ShardState(enum.StrEnum):
    """Where a shard is in its life."""

    JOINING = "joining"
    """Monitors subscribe to it. It gets no new requests yet."""
    ACTIVE = "active"
    DRAINING = "draining"
    """It serves its requests, and gets no new ones. It may become active again."""
    RETIRING = "retiring"
    """It is being sealed and handed over to the home shard. There is no way back."""
    RETIRED = "retired"
    """The home shard answers for it. Only listings have this state; the map omits the shard."""


class Endpoint(NamedTuple):
    """Where gRPC clients reach a node of a shard."""

    address: str
    region: str = ""


@dataclass(frozen=True, slots=True)
class Shard:
    """One Raft group."""

    name: str
    state: ShardState
    identity: int
    """The identity of its cluster."""
    endpoints: tuple[Endpoint, ...] = ()

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of its endpoints."""
        return tuple(endpoint.address for endpoint in self.endpoints)

    @classmethod
    def from_message(cls, message: Any) -> Shard:
        """Reads a `rendezvous.v1.Shard`. A state of a later version counts as draining."""
        state = message.state if message.state in tuple(ShardState) else ShardState.DRAINING
        endpoints = tuple(Endpoint(one.address, one.region) for one in message.endpoints)
        return cls(message.name, ShardState(state), message.identity, endpoints)

    def message_fields(self) -> dict[str, Any]:
        """Returns the fields of a `rendezvous.v1.Shard`."""
        return {
            "name": self.name,
            "state": self.state.value,
            "identity": self.identity,
            "endpoints": [endpoint._asdict() for endpoint in self.endpoints],
        }


@dataclass(frozen=True, slots=True)
class ShardMap:
    """The shards that have not retired, the home shard first. Empty for a single cluster."""

    version: int = 0
    """Rises with each change, by any amount. Of two maps, keep that with the higher version."""
    shards: tuple[Shard, ...] = ()

    def get(self, name: str) -> Shard | None:
        """Returns a shard, or None if it has retired or is newer than this map."""
        return next((shard for shard in self.shards if shard.name == name), None)

    @property
    def active(self) -> tuple[Shard, ...]:
        """The shards that get new requests."""
        return tuple(shard for shard in self.shards if shard.state is ShardState.ACTIVE)

    @classmethod
    def from_message(cls, message: Any) -> ShardMap:
        """Reads a `rendezvous.v1.ShardMap`."""
        return cls(message.version, tuple(map(Shard.from_message, message.shards)))

    def message_fields(self) -> dict[str, Any]:
        """Returns the fields of a `rendezvous.v1.ShardMap`."""
        return {"version": self.version, "shards": [one.message_fields() for one in self.shards]}
