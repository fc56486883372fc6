"""Routes calls to shards, and chooses the shard of a new request. Does no I/O.

The *map* lists the shards and their endpoints. The *home shard* is the one that the client's
configured endpoints serve.

Nodes send their map with their answers, so a client never asks for it. A client without a map, or
with a stale one, is only slower: its configured endpoints forward each call to the right shard.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import Any

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.base.system import clock
from rendezvous_raft.client._policy import ANY, Retries
from rendezvous_raft.protocol.shard_map import HOME, Shard, ShardMap, request_id_in, shard_of

AVOID_S = 30.0
"""How long a shard gets no new requests after all its endpoints have failed a write."""

_WITH_SHARD_FIELD = (pb.SubscribeRequest, pb.ListRequestsRequest)


class Router:
    """Knows the last map, and the endpoints of each shard.

    Threads share it without a lock: a lost update leaves a stale map until the next stream opens.

    Args:
        endpoints: The configured endpoints, which serve the home shard.
        region: Nodes in this region come first.
        new_retries: Returns the retry state for some endpoints.
        falls_back: Whether a call goes to the configured endpoints if those of its shard fail.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        region: str,
        new_retries: Callable[[Sequence[str]], Retries],
        *,
        falls_back: bool = True,
    ) -> None:
        self.map = ShardMap()
        self.home = new_retries(endpoints)
        self._region = region
        self._new_retries = new_retries
        self._fallback = tuple(endpoints) if falls_back else ()
        self._retries: dict[str, Retries] = {}
        self._active: tuple[str, ...] = ()
        self._reported: bytes | None = b""
        """The last map from an answer, so that an unchanged one is not parsed again."""

    def reported(self, endpoint: str, message: bytes) -> None:
        """Takes the serialized map from an answer. Empty: the node knows no shards."""
        # Only the home shard can say that there are no shards. At the address of another shard, an
        # unrelated cluster may have started after that shard was retired.
        is_credible = message or endpoint in self.home.endpoints.names
        if is_credible and message != self._reported:
            self.learn(ShardMap.from_message(types.ShardMap.FromString(message)))
            self._reported = message

    def learn(self, found: ShardMap) -> None:
        """Keeps a map if it is newer. An empty map always counts, as the cluster may be new."""
        is_older = 0 < found.version < self.map.version
        if is_older or found.version == self.map.version:
            return
        endpoints = {
            shard.name: (*self._nearest_first(shard), *self._fallback)
            for shard in found.shards
            if shard.name != HOME
        }
        others = [address for some in endpoints.values() for address in some]
        # `ANY` is for calls that concern several shards. Every node forwards those.
        endpoints[ANY] = (*self.home.endpoints.names, *others)
        retries = {}
        for name, addresses in endpoints.items():
            known, names = self._retries.get(name), tuple(dict.fromkeys(addresses))
            if known and known.endpoints.names == names:  # Keep what is known about failures.
                retries[name] = known
            else:
                retries[name] = self._new_retries(names)
        self._retries, self._active = retries, tuple(shard.name for shard in found.active)
        self.map, self._reported = found, None

    def _nearest_first(self, shard: Shard) -> list[str]:
        endpoints = sorted(shard.endpoints, key=lambda one: one.region != self._region)
        return [one.address for one in endpoints]

    def retries_of(self, shard: str) -> Retries:
        """Returns the endpoints of a shard. The home shard answers for unknown ones."""
        return self._retries.get(shard, self.home)

    def owner_of(self, request_id: str) -> str:
        """Returns the shard that answers for a request, as far as the map says."""
        name = shard_of(request_id)
        return name if name in self._retries else HOME

    def shard_for(self, request: Any) -> str:
        """Returns the shard that answers a request message, or `ANY`."""
        return shard_named_by(request, self.owner_of)

    def place(self, ulid: str, *others: Router) -> str:
        """Returns the id of a new request in an active shard that no router knows to be down."""
        active = self._active
        if not active:
            return ulid
        id_hash, since = zlib.crc32(ulid.encode()), clock.monotonic() - AVOID_S
        candidates = list(active)
        while True:
            name = candidates.pop(id_hash % len(candidates))
            is_down = any(
                router.retries_of(name).write_endpoints.have_all_failed(since)
                for router in (self, *others)
            )
            if not is_down or not candidates:  # If all shards are down, the last one serves.
                return request_id_in(name, ulid)


def shard_named_by(request: Any, owner_of: Callable[[str], str] = shard_of) -> str:
    """Returns the one shard that a request message concerns, or `ANY`."""
    if (request_id := getattr(request, "request_id", None)) is not None:
        return owner_of(request_id)
    closes = [request.close] if hasattr(request, "close") else getattr(request, "closes", None)
    if closes is not None:
        names = {owner_of(one.request_id) if one.request_id else ANY for one in closes}
        return names.pop() if len(names) == 1 else ANY
    return request.shard if isinstance(request, _WITH_SHARD_FIELD) else HOME
