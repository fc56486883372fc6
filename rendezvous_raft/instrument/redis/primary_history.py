"""Hands out the counters that serve as markers on a Redis primary, and deletes old ones.

A key for each write would fill the server's memory. So the marker of a write is a value of a
*counter*, a key that many writes reuse. Before a write or a checkpoint, the caller gets the
primary's `history_of`, takes a counter, and gives it back once the server has stored the new value.

The invariant: a server whose counter has reached a value has every write that used this counter
with that value or a lower one. Two rules ensure that:

- A counter belongs to one process and serves one write at a time, so its values arrive in order.
- A counter belongs to one *history*: one replication id of the primary. A failover can lose writes,
  but it also changes that id, so later writes use new counters.

For example, two writes set the counter A to 7 and then to 8. A replica with A = 8 has both writes.
If a replica with A = 7 is promoted, the second write is lost. The next write then sets a new
counter B, and not A = 9, so no reader takes the lost write for visible.

A counter is not tied to a connection, so an application that connects for each request needs no
more counters than one with a pool. Beside the counters, a server has three keys called *notes*:

- a random id of the data, which helps to tell a lagging replica from an unrelated server;
- the *horizon*, a time before which all writes count as visible, so old counters can be deleted;
- the *registry*, which lists the counters by age.

A context names each marker with its *origin*, a short text that says where the write went. The
origin is made from the replication id, the database number and the random id.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import redis

from rendezvous_raft.base.proofs.redis_role import Role
from rendezvous_raft.base.system import clock, process
from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.commands import Command, text
from rendezvous_raft.instrument.redis.markers import get_each, identity_of
from rendezvous_raft.instrument.redis.server_role import is_cross_slot, is_only_shard
from rendezvous_raft.instrument.rule_types.redis import MarkerPlace
from rendezvous_raft.instrument.server_clock import ServerClock
from rendezvous_raft.protocol import counters, horizon
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.database_identity import ID_LENGTH

NOTES_S = 60.0
"""How often a writer reads a primary's notes and deletes old counters. That takes two round trips,
too many for each write. It must recur, so that the writer notices a flush or a new shard."""
COUNTER_MS = 600_000
"""How long a counter is used. The limit lets any writer delete old counters without asking their
owners, which bounds the server's memory."""
SEQUENCE_BITS = 10
"""The low bits of a counter's value, which number its writes within one millisecond."""
_SEQUENCE_DIGITS = counters.VALUE_LENGTH - horizon.TIME_LENGTH
HISTORIES_MAX = 1_000
"""How many primaries a process remembers, which bounds its memory."""


@dataclass(slots=True)
class MarkerCounter:
    """This process's state of one counter. Only the write that has taken it may change it."""

    began_ms: int
    name: str = field(default_factory=lambda: _random_digits(counters.NAME_LENGTH))
    value: int = 0
    listed_in: set[MarkerPlace] = field(default_factory=set)
    """The places whose registry lists the counter. Further writes there save a ZADD."""

    def advance(self, now_ms: int) -> str:
        """Raises the value for a new write. Returns the end of that write's branch id."""
        self.value = max(now_ms << SEQUENCE_BITS, self.value + 1)
        time_ms, sequence = divmod(self.value, 1 << SEQUENCE_BITS)
        # Each part repeats often, so `as_digits` finds it in its cache.
        return (
            horizon.as_digits(time_ms) + horizon.as_digits(sequence, _SEQUENCE_DIGITS) + self.name
        )

    def commands(self, branch_id: str, place: MarkerPlace) -> list[Command]:
        """Returns the SET that is the marker. A new counter also gets a ZADD, which may fail."""
        key = counters.key_of(self.name, place.prefix)
        value = branch_id[-horizon.ULID_LENGTH : -counters.NAME_LENGTH]
        commands: list[Command] = [("SET", key, value, "EX", place.ttl_s)]
        if place not in self.listed_in:
            commands.append(("ZADD", place.prefix + counters.REGISTRY, self.began_ms, self.name))
        return commands


class PrimaryHistory:
    """This process's counters and notes for one primary, until its replication id changes."""

    def __init__(self) -> None:
        self.clock = ServerClock()
        self.is_sharded = False
        """Whether the primary runs in cluster mode, and has not shown that it is the only shard."""
        self._idle: list[MarkerCounter] = []
        self._backoff = Backoff()
        self._origins: dict[MarkerPlace, tuple[str, float]] = {}
        """For each place, the origin of its writes, and when to read its notes again."""

    def take(self, now_ms: int) -> MarkerCounter:
        """Returns a counter that no write uses. `now_ms` must come from `self.clock`."""
        while True:
            try:
                counter = self._idle.pop()
            except IndexError:
                return MarkerCounter(now_ms)
            # Drop a counter that is too old, or whose age is negative as the clock has gone back.
            if 0 <= now_ms - counter.began_ms < COUNTER_MS:
                return counter

    def give_back(self, counter: MarkerCounter) -> None:
        """Frees a counter whose new value was acknowledged or never sent.

        Any other counter must stay unused, because its write could still arrive after a later one.
        """
        self._idle.append(counter)

    def forget_notes(self) -> None:
        """Makes the next write read the notes again, because a flush deletes them."""
        self._origins = {}

    def known_origin(self, place: MarkerPlace) -> str:
        """Returns the last result of `origin`, or "" if that is outdated, or `is_sharded`."""
        origin, due_s = self._origins.get(place, ("", 0.0))
        return origin if clock.monotonic() < due_s and not self.is_sharded else ""

    async def origin(self, borrowed: BorrowedConnection, place: MarkerPlace, role: Role) -> str:
        """Returns the origin that a context names for a write. See `DatabaseIdentity.text`.

        Once in `NOTES_S`, it also reads the notes again and deletes old counters. A failure does
        not raise, because the write that follows reports a broken connection.
        """
        origin, due_s = self._origins.get(place, ("", 0.0))
        if clock.monotonic() < due_s:
            return origin
        server = borrowed.address, borrowed.database, place
        if not role.replication_ids:
            origin = _origins_without_info.get(server, origin)
        origin = origin or identity_of(borrowed, place, role, None).text
        due_s = clock.monotonic() + NOTES_S
        # Concurrent writes use this preliminary origin, and so do not read the notes too.
        self._origins[place] = origin, due_s
        try:
            stored_id = await self._read_notes(borrowed, place, role, origin)
        except redis.RedisError:
            due_s = clock.monotonic() + self._backoff.note_failure()
        else:
            self._backoff.note_success()
            origin = identity_of(borrowed, place, role, stored_id).text
            if stored_id and not role.replication_ids:
                if len(_origins_without_info) >= HISTORIES_MAX:
                    _origins_without_info.clear()
                _origins_without_info[server] = origin
        self._origins[place] = origin, due_s
        return origin

    async def _read_notes(
        self, borrowed: BorrowedConnection, place: MarkerPlace, role: Role, origin: str
    ) -> Any:
        """Returns the data's stored id. Updates `clock` and `is_sharded`, and deletes counters."""
        keys = [place.prefix + counters.ORIGIN, place.prefix + counters.HORIZON]
        has_id = bool(role.replication_ids)
        commands = [origin_command(place, "" if has_id else origin), ("MGET", *keys)]
        if role.has_info:
            commands.append(("INFO", "cluster"))
        if has_id:  # Proxies that know no INFO may hang up on TIME too.
            commands.append(("TIME",))
        # `facts` has the answers to INFO and TIME, as far as they were sent.
        _, notes, *facts = await borrowed.ask_all(commands, place.database)
        is_cluster = is_cross_slot(notes) or any("cluster_enabled:1" in str(one) for one in facts)
        self.is_sharded = is_cluster and not (has_id and await is_only_shard(borrowed))
        if is_cross_slot(notes) and not self.is_sharded:
            notes = await get_each(borrowed, place, keys)
        if isinstance(notes, Exception):
            return None
        has_time = has_id and not isinstance(facts[-1], Exception)
        now_ms = int(facts[-1][0]) * 1_000 if has_time else None
        stored_id, stored_horizon = notes[0], text(notes[1] or "")
        self.clock = ServerClock(now_ms)
        # A new write with a time before the horizon would count as visible at once.
        self.clock.stay_after(stored_horizon)
        if now_ms is not None:  # This machine's clock may be wrong, and must not raise the horizon.
            await _tidy(borrowed, place, stored_horizon, now_ms)
        return stored_id


def history_of(identity: str) -> PrimaryHistory:
    """Returns this process's state for a primary, given its replication id and database.

    Two threads may each create one, which is harmless because they share no counter.
    """
    return _histories()(identity)


_histories = process.per_process(lambda: lru_cache(HISTORIES_MAX)(lambda _: PrimaryHistory()))
_origins_without_info: dict[tuple[str, object, MarkerPlace], str] = {}
"""The last origin at each address, database and place. Without INFO, a `PrimaryHistory` ends with
its connection, and the next connection must still restore the same id after a flush."""


def origin_command(place: MarkerPlace, origin: str) -> Command:
    """Returns the command that stores the data's random id, unless the server has one.

    The id comes from `origin` if that has one, and is new otherwise. Without INFO, only this id
    tells a lagging replica from another shard, so the same id must be restored after a flush.
    """
    stored = origin.rpartition(".")[2] or _random_digits(ID_LENGTH)
    return "SET", place.prefix + counters.ORIGIN, stored, "NX"


async def _tidy(borrowed: BorrowedConnection, place: MarkerPlace, latest: str, now_ms: int) -> None:
    """Stores a horizon of at least `latest`, and deletes a batch of the counters that it covers."""
    registry, limit_ms = place.prefix + counters.REGISTRY, now_ms - horizon.AGE_MS
    # The margin allows for another writer that stores a slightly lower horizon afterwards.
    old_ms = limit_ms - COUNTER_MS - horizon.STEP_MS
    set_horizon = "SET", place.prefix + counters.HORIZON, max(horizon.as_digits(limit_ms), latest)
    find_old = "ZRANGEBYSCORE", registry, 0, old_ms, "LIMIT", 0, horizon.DELETED_AT_ONCE_MAX
    raised, names = await borrowed.ask_all([set_horizon, find_old], place.database)
    if isinstance(names, list) and names and not isinstance(raised, Exception):
        # A server in cluster mode refuses one DEL for the keys of several slots.
        deletes = [("DEL", counters.key_of(text(one), place.prefix)) for one in names]
        await borrowed.ask_all([*deletes, ("ZREM", registry, *map(text, names))], place.database)


def _random_digits(length: int) -> str:
    return horizon.as_digits(int.from_bytes(os.urandom(length)), length)
