"""Writes, finds and deletes the markers of instrumented calls in Redis.

A key for each write would fill the server's memory. So the marker of a write is a value of a
*counter*, a key that many writes reuse. A branch id contains the counter's name and that value.
`protocol/counters.py` has the format. `instrumentor.py` and `checkpoint_writer.py` call this
module, and pass the connection to use as a `BorrowedConnection`.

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
import re
from collections.abc import Sequence
from contextlib import suppress as ignore
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

import redis

from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.commands import Command, text
from rendezvous_raft.protocol import counters, horizon
from rendezvous_raft.protocol.markers import MARKER_PREFIX, MARKER_TTL_S, marker_key, stream_key
from rendezvous_raft.system import clock, process
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.database_identity import ID_LENGTH, DatabaseIdentity
from rendezvous_raft.tracking.writes import ServerClock

NOTES_S = 60.0
"""How often a writer reads a primary's notes and deletes old counters. That takes two round trips,
too many for each write. It must recur, so that the writer notices a flush or a new shard."""
COUNTER_MS = 600_000
"""How long a counter is used. The limit lets any writer delete old counters without asking their
owners, which bounds the server's memory."""
SEQUENCE_BITS = 10
"""The low bits of a counter's value, which number its writes within one millisecond."""
STREAM_ENTRIES_MAX = 1_000
"""Bounds the stream that announces markers to monitors. Monitors find trimmed ones by polling."""
HISTORIES_MAX = 1_000
"""How many primaries a process remembers, which bounds its memory."""


class MarkerPlace(NamedTuple):
    """Where a rule stores its markers, and for how long."""

    prefix: str
    database: int | None
    """None stands for the database that the connection uses."""
    ttl_s: int

    @classmethod
    def of(cls, rule: Any) -> MarkerPlace:
        """Returns the place of a `RedisRule`, or the default for another rule."""
        return getattr(rule, "_place", _DEFAULT_PLACE)


_DEFAULT_PLACE = MarkerPlace(MARKER_PREFIX, None, int(MARKER_TTL_S))


class Role(NamedTuple):
    """What a server has said about its replication."""

    histories: tuple[str, ...] = ()
    """The server's replication id, and its id before a failover. Empty if it names none."""
    is_replica: bool = False
    is_cut_off: bool = False
    """Whether the server is a replica whose link is down. Its primary may have a newer history."""
    primary: str = ""
    """`host:port` of the server that a replica follows."""
    has_info: bool = False
    """Whether the server answers INFO. A proxy may do that without naming a history."""

    @classmethod
    async def ask(cls, borrowed: BorrowedConnection) -> Role:
        """Sends `INFO replication`. Returns an empty role if that fails."""
        try:
            return cls.of(await borrowed.ask(("INFO", "replication")))
        except redis.RedisError:
            return cls()

    @classmethod
    def of(cls, answer: Any) -> Role:
        """Reads the answer to `INFO replication`."""
        facts = text(answer)
        primary = ":".join(re.findall(r"master_(?:host|port):(\S+)", facts))
        histories = [one for one in re.findall(r"master_replid2?:(\w+)", facts) if one.strip("0")]
        is_cut_off = "master_link_status:down" in facts
        return cls(tuple(histories), "role:slave" in facts, is_cut_off, primary, "role:" in facts)


class RoleQuery:
    """Asks one address for its `Role`, unless a proxy there refuses INFO by hanging up.

    A failover or a restart ends connections too. So a lost connection counts as a refusal only if
    the address has never answered INFO, and a second connection answers PING but not INFO.
    """

    def __init__(self) -> None:
        self._backoff, self._has_answered = Backoff(), False

    async def ask(self, borrowed: BorrowedConnection) -> Role:
        """Returns the server's role, or an empty role if INFO fails. May reconnect."""
        if self._backoff.is_active:
            return Role()
        # `borrowed.loss` is the error that last broke the connection. If it changes, the latest
        # command has broken the connection.
        loss, role = borrowed.loss, await Role.ask(borrowed)
        # After a timeout of a server that supports INFO, a second attempt would only wait again.
        is_frozen = self._has_answered and isinstance(borrowed.loss, redis.TimeoutError)
        has_info_broken_connection = borrowed.loss is not loss
        if has_info_broken_connection and not is_frozen:
            loss = borrowed.loss
            with ignore(redis.RedisError):
                await borrowed.ask(("PING",))
            if borrowed.loss is loss:  # The new connection has survived the PING.
                role = await Role.ask(borrowed)
                if borrowed.loss is not loss and not self._has_answered:
                    self._backoff.note_refusal()
        if role.has_info:
            self._has_answered = True
            self._backoff.note_success()
        return role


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
        return horizon.as_digits(self.value, counters.VALUE_LENGTH) + self.name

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
        self._notes: dict[MarkerPlace, tuple[str, float]] = {}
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
        self._notes = {}

    async def origin(self, borrowed: BorrowedConnection, place: MarkerPlace, role: Role) -> str:
        """Returns the origin that a context names for a write. See `DatabaseIdentity.text`.

        Once in `NOTES_S`, it also reads the notes again and deletes old counters. A failure does
        not raise, because the write that follows reports a broken connection.
        """
        origin, due_s = self._notes.get(place, ("", 0.0))
        if clock.monotonic() < due_s:
            return origin
        server = borrowed.address, borrowed.database, place
        if not role.histories:
            origin = _origins_without_info.get(server, origin)
        origin = origin or _identity(borrowed, place, role, None).text
        due_s = clock.monotonic() + NOTES_S
        # Store the origin now, so that concurrent writes do not read the notes too.
        self._notes[place] = origin, due_s
        try:
            stored = await self._read_notes(borrowed, place, role, origin)
        except redis.RedisError:
            self._notes[place] = origin, clock.monotonic() + self._backoff.note_failure()
            return origin
        self._backoff.note_success()
        origin = _identity(borrowed, place, role, stored).text
        self._notes[place] = origin, due_s
        if stored and not role.histories:
            if len(_origins_without_info) >= HISTORIES_MAX:
                _origins_without_info.clear()
            _origins_without_info[server] = origin
        return origin

    async def _read_notes(
        self, borrowed: BorrowedConnection, place: MarkerPlace, role: Role, origin: str
    ) -> Any:
        """Returns the data's stored id. Updates `clock` and `is_sharded`, and deletes counters."""
        keys = [place.prefix + counters.ORIGIN, place.prefix + counters.HORIZON]
        commands = [origin_command(place, "" if role.histories else origin), ("MGET", *keys)]
        if role.has_info:
            commands.append(("INFO", "cluster"))
        if role.histories:  # Proxies that know no INFO may hang up on TIME too.
            commands.append(("TIME",))
        _, notes, *facts = await _ask(borrowed, place, commands)
        is_cluster = is_cross_slot(notes) or any("cluster_enabled:1" in str(one) for one in facts)
        self.is_sharded = is_cluster and not (role.histories and await _is_only_shard(borrowed))
        if is_cross_slot(notes) and not self.is_sharded:
            notes = await _get_each(borrowed, place, keys)
        if isinstance(notes, Exception):
            return None
        has_time = role.histories and not isinstance(facts[-1], Exception)
        now_ms = int(facts[-1][0]) * 1_000 if has_time else None
        stored_id, stored_horizon = notes[0], text(notes[1] or "")
        self.clock = ServerClock(now_ms)
        # A new write with a time before the horizon would count as visible at once.
        self.clock.stay_after(stored_horizon)
        if now_ms is not None:  # This machine's clock may be wrong, and must not raise the horizon.
            await _tidy(borrowed, place, stored_horizon, now_ms)
        return stored_id


@lru_cache(HISTORIES_MAX)
def history_of(_identity: str) -> PrimaryHistory:
    """Returns this process's state for a primary, given its replication id and database.

    Two threads may each create one, which is harmless because they share no counter.
    """
    return PrimaryHistory()


process.after_fork(history_of.cache_clear)  # Processes must not share a counter.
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


def lone_marker(branch_id: str, place: MarkerPlace) -> Command:
    """Returns the SET of a marker with its own key. Unlike a counter, it is safe on any primary."""
    return "SET", marker_key(branch_id, place.prefix), clock.time_ns() // 10**6, "EX", place.ttl_s


def announcement(branch_id: str, service: str, place: MarkerPlace) -> Command:
    """Returns the command that lets monitors learn of a marker at once."""
    stream = stream_key(service, place.prefix)
    return "XADD", stream, "MAXLEN", "~", STREAM_ENTRIES_MAX, "*", "branch", branch_id


async def find_markers(
    borrowed: BorrowedConnection, rule: Any, branch_ids: Sequence[str]
) -> list[str]:
    """Returns the branches whose writes the connection's server has. This is the marker check."""
    place = MarkerPlace.of(rule)
    keys = counters.keys_to_read(branch_ids, place.prefix)
    try:
        values = await borrowed.ask(borrowed.addressed(("MGET", *keys), place.database))
    except redis.ResponseError as error:
        if not (is_cross_slot(error) and await _is_only_shard(borrowed)):
            raise
        values = await _get_each(borrowed, place, keys)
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
    *scores, count = await _ask(borrowed, place, [*listings, ("EXISTS", *keys)])
    return count == 0 and not any(one is None or isinstance(one, Exception) for one in scores)


async def describe(borrowed: BorrowedConnection, rule: Any, role: Role) -> DatabaseIdentity:
    """Asks which data the server holds, to tell a lagging replica from an unrelated server."""
    place = MarkerPlace.of(rule)
    command = borrowed.addressed(("MGET", place.prefix + counters.ORIGIN), place.database)
    return _identity(borrowed, place, role, (await borrowed.ask(command))[0])


def is_cross_slot(answer: object) -> bool:
    """Returns whether an answer is a cluster's refusal of keys that may be on several servers."""
    return isinstance(answer, redis.ResponseError) and "same slot" in str(answer)


def _identity(
    borrowed: BorrowedConnection, place: MarkerPlace, role: Role, stored: bytes | None
) -> DatabaseIdentity:
    """Returns what identifies the data of a Redis server (kind "r"). `stored` is the random id.

    `is_copy` says that the server's primary may have another replication id, and `may_lose_ids`
    that a flush may have changed the random id.
    """
    return DatabaseIdentity(
        kind="r",
        servers=role.histories,
        database=str(borrowed.database if place.database is None else place.database),
        ids=[text(stored)] if stored else [],
        is_copy=role.is_cut_off,
        may_lose_ids=role.is_replica or not role.histories,
    )


async def _tidy(borrowed: BorrowedConnection, place: MarkerPlace, latest: str, now_ms: int) -> None:
    """Stores a horizon of at least `latest`, and deletes a batch of the counters that it covers."""
    registry, limit_ms = place.prefix + counters.REGISTRY, now_ms - horizon.AGE_MS
    # The margin allows for another writer that stores a slightly lower horizon afterwards.
    old_ms = limit_ms - COUNTER_MS - horizon.STEP_MS
    set_horizon = "SET", place.prefix + counters.HORIZON, max(horizon.as_digits(limit_ms), latest)
    find_old = "ZRANGEBYSCORE", registry, 0, old_ms, "LIMIT", 0, horizon.DELETED_AT_ONCE_MAX
    raised, names = await _ask(borrowed, place, [set_horizon, find_old])
    if isinstance(names, list) and names and not isinstance(raised, Exception):
        # A server in cluster mode refuses one DEL for the keys of several slots.
        deletes = [("DEL", counters.key_of(text(one), place.prefix)) for one in names]
        await _ask(borrowed, place, [*deletes, ("ZREM", registry, *map(text, names))])


async def _is_only_shard(borrowed: BorrowedConnection) -> bool:
    """Returns whether a server in cluster mode replicates all keys in one order.

    A proxy can present several shards as one, and a counter on one of them proves nothing about
    another, whatever its hash tag. So the server must also name one history of replication. A real
    node stays safe when the cluster grows, because it refuses the keys of other shards.
    """
    try:
        await borrowed.send([("INFO", "replication"), ("CLUSTER", "INFO")])
        role, cluster = await borrowed.receive(2)  # The text of a refusal has neither fact.
    except redis.RedisError:
        return False
    return bool(Role.of(role).histories) and "cluster_size:1" in text(cluster).split()


async def _get_each(
    borrowed: BorrowedConnection, place: MarkerPlace, keys: Sequence[str]
) -> list[Any]:
    """Returns what one MGET would, which a server in cluster mode refuses for several slots."""
    answers = await _ask(borrowed, place, [("MGET", key) for key in keys])
    for answer in answers:
        if isinstance(answer, Exception):
            raise answer
    return [value for (value,) in answers]


async def _ask(
    borrowed: BorrowedConnection, place: MarkerPlace, commands: Sequence[Command]
) -> list[Any]:
    await borrowed.send([borrowed.addressed(one, place.database) for one in commands])
    return await borrowed.receive(len(commands))


def _random_digits(length: int) -> str:
    return horizon.as_digits(int.from_bytes(os.urandom(length)), length)
