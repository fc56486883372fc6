"""Checks whether a Redis server has a request's markers, and says where markers are stored.

The marker of a write is normally a value of a *counter*, a key that many writes reuse. A server
whose counter has reached that value has the write. `primary_history.py` sets the counters, and
`protocol/counters.py` has their format.

Before a read, `instrumentor.py` calls `find_markers` on the application's connection. If a marker
is missing, `describe` and `are_evicted` help to tell whether waiting can bring it. For example, a
write has set the counter A to 8, and a replica has A = 7. `describe` shows that the replica holds
the writer's data, so the replica only lags, and the read waits.

A *place* is the prefix and the database in which a rule stores its markers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import redis

from rendezvous_raft.base.proofs.redis_role import Role
from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.commands import Command, text
from rendezvous_raft.instrument.redis.server_role import is_cross_slot, is_only_shard
from rendezvous_raft.instrument.rule_types.redis import MarkerPlace
from rendezvous_raft.protocol import counters
from rendezvous_raft.protocol.markers import marker_key, stream_key
from rendezvous_raft.tracking.checkpoints import positions
from rendezvous_raft.tracking.database_identity import DatabaseIdentity

STREAM_ENTRIES_MAX = 1_000
"""Bounds the stream that announces markers to monitors. Monitors find trimmed ones by polling."""


def lone_marker(branch_id: str, place: MarkerPlace) -> Command:
    """Returns the SET of a marker with its own key. Unlike a counter, it is safe on any primary."""
    return "SET", marker_key(branch_id, place.prefix), clock.time_ns() // 10**6, "EX", place.ttl_s


def announcement(branch_id: str, service: str, place: MarkerPlace) -> Command:
    """Returns the command that lets monitors learn of a marker at once."""
    stream = stream_key(service, place.prefix)
    return "XADD", stream, "MAXLEN", "~", STREAM_ENTRIES_MAX, "*", "branch", branch_id


async def find_markers(
    borrowed: BorrowedConnection, rule: Any, branch_ids: Sequence[str], *, is_primary: bool = False
) -> list[str]:
    """Returns the branches whose writes the connection's server has. This is the marker check."""
    wanted, markers = positions.split(branch_ids)
    found = await _find_counters(borrowed, rule, markers) if markers else []
    if wanted:
        role = Role.of(await borrowed.ask(("INFO", "replication")))
        # A proxy may send INFO to the primary, and the application's read to a replica.
        if role.is_replica or is_primary:
            found += (one for one in wanted if role.has_reached(wanted[one]))
    return found


async def _find_counters(
    borrowed: BorrowedConnection, rule: Any, branch_ids: Sequence[str]
) -> list[str]:
    place = MarkerPlace.of(rule)
    keys = counters.keys_to_read(branch_ids, place.prefix)
    try:
        values = await borrowed.ask(borrowed.addressed(("MGET", *keys), place.database))
    except redis.ResponseError as error:
        if not (is_cross_slot(error) and await is_only_shard(borrowed)):
            raise
        values = await get_each(borrowed, place, keys)
    return counters.visible(branch_ids, place.prefix, dict(zip(keys, values, strict=True)))


async def are_evicted(borrowed: BorrowedConnection, rule: Any, branch_ids: Sequence[str]) -> bool:
    """Returns whether the server has evicted the counters of all these writes.

    A counter was evicted if the registry, which never expires, lists it and its key is missing.
    Without this check, each read of such a write would wait for its whole timeout. True does not
    prove that the server has the writes: they may have set the counter again on the primary after
    the eviction, and not have replicated yet.
    """
    place = MarkerPlace.of(rule)
    names = {one[-counters.NAME_LENGTH :] for one in branch_ids}
    keys = [counters.key_of(one, place.prefix) for one in names]
    listings = [("ZSCORE", place.prefix + counters.REGISTRY, one) for one in names]
    # In this order, a counter that arrives in between does not look evicted.
    *scores, count = await borrowed.ask_all([*listings, ("EXISTS", *keys)], place.database)
    return count == 0 and not any(one is None or isinstance(one, Exception) for one in scores)


async def describe(borrowed: BorrowedConnection, rule: Any, role: Role) -> DatabaseIdentity:
    """Asks which data the server holds, to tell a lagging replica from an unrelated server."""
    place = MarkerPlace.of(rule)
    command = borrowed.addressed(("MGET", place.prefix + counters.ORIGIN), place.database)
    return identity_of(borrowed, place, role, (await borrowed.ask(command))[0])


def identity_of(
    borrowed: BorrowedConnection, place: MarkerPlace, role: Role, stored: bytes | None
) -> DatabaseIdentity:
    """Returns what identifies the data of a Redis server (kind "r"). `stored` is the random id.

    `is_copy` says that the server's primary may have another replication id, and `may_lose_ids`
    that a flush may have changed the random id.
    """
    return DatabaseIdentity(
        kind="r",
        servers=role.replication_ids,
        database=str(borrowed.database if place.database is None else place.database),
        ids=[text(stored)] if stored else [],
        is_copy=role.is_cut_off,
        may_lose_ids=role.is_replica or not role.replication_ids,
    )


async def get_each(
    borrowed: BorrowedConnection, place: MarkerPlace, keys: Sequence[str]
) -> list[Any]:
    """Returns what one MGET would, which a server in cluster mode refuses for several slots."""
    answers = await borrowed.ask_all([("MGET", key) for key in keys], place.database)
    for answer in answers:
        if isinstance(answer, Exception):
            raise answer
    return [value for (value,) in answers]
