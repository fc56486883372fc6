"""The positions of PostgreSQL, MariaDB and MySQL. See `monitor/positions.py`.

A `watch` entry names its primary and its replicas, as `pairs` does in a rule. A server's *identity*
changes with each restart. It comes with each position, because a connection may be replaced between
two queries.
"""
# ruff: noqa: S608 - only constants

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

from rendezvous_raft.base.proofs import gtids, sql_server, wal_positions
from rendezvous_raft.base.proofs.sql_primary import (
    Change,
    NotPrimary,
    Primary,
    require_primary,
    require_same_history,
)
from rendezvous_raft.base.proofs.sql_replication import (
    Connection,
    NotItsPrimary,
    ProofResult,
    Replica,
    StandbyProof,
    replica_on,
)
from rendezvous_raft.base.proofs.sql_text import literals
from rendezvous_raft.base.proofs.wal_positions import Feeds, WalPosition
from rendezvous_raft.monitor.ports import ProbeError
from rendezvous_raft.monitor.positions import Positions, Undecided, changed
from rendezvous_raft.monitor.probes.sql import SqlProbe, SqlServer
from rendezvous_raft.protocol.markers import MARKER_TABLE

_Rows = list[list[str]]


class Position(NamedTuple):
    """What a primary has committed."""

    identity: str
    text: str = ""
    """Empty if readers use only that primary."""


class _SilentReplica(ProbeError):
    """Tells the failures of a replica from those of the primary."""


@dataclass(slots=True, eq=False)
class _Member:
    """A server, and what the last review has found out about it."""

    server: SqlServer
    is_mysql: bool
    failure: type[ProbeError] = _SilentReplica
    identity: str = ""
    database: str = ""
    follows: str = ""
    """The identity of the primary whose positions count here, which may be the server's own."""
    has_followed: str = ""
    """The last `follows` that was not empty."""
    feeds: Feeds = field(default_factory=Feeds)
    refused: set[str] = field(default_factory=set)

    async def run(self, query: str) -> _Rows:
        """Returns the rows as texts, which is the form that the proofs take."""
        try:
            return [list(map(_text, row)) for row in await self.server.run(query)]
        except ProbeError as error:
            raise self.failure(str(error)) from error.__cause__

    async def ask(self, query: str) -> _Rows | None:
        """Returns None only for a refusal. A silent server must not pass for one that hides."""
        try:
            return await self.run(query)
        except ProbeError as error:
            if self.server.is_refusal(error.__cause__):
                return None
            raise

    async def ask_if_allowed(self, query: str) -> _Rows | None:
        """Repeats no refused query, because each costs a new connection."""
        if query not in self.refused and (rows := await self.ask(query)) is not None:
            return rows
        self.refused.add(query)
        return None

    async def with_markers(self) -> sql_server.SqlServer:
        """Returns the server for the proofs that read its markers."""
        return sql_server.SqlServer(
            run=self.run,
            ask=self.ask_if_allowed,
            table=MARKER_TABLE,
            schema="",
            is_mysql=self.is_mysql,
        )

    async def lacks(self, markers: Sequence[str]) -> bool:
        """Returns whether the server lacks one of some writers' markers."""
        return bool(await (await self.with_markers()).lacking(markers))

    async def as_replica(self) -> Replica | None:
        """Returns what the server says about its replication. None: it is no replica."""
        connection = Connection(
            ask=self.ask,
            ask_if_allowed=self.ask_if_allowed,
            table=MARKER_TABLE,
            database=self.database,
            is_mysql=self.is_mysql,
            now=time.monotonic,
        )
        return await replica_on(connection)


class _SqlPositions(Positions[SqlServer, Position]):
    """What both kinds of servers share."""

    is_mysql: ClassVar[bool]
    identity: ClassVar[str]
    """A column, like the next two."""
    database: ClassVar[str]
    is_read_only: ClassVar[str]

    def __init__(self, primary: SqlServer, probe: SqlProbe) -> None:
        super().__init__(primary, probe.places)
        self._source = _Member(primary, self.is_mysql, ProbeError)
        self._members: dict[SqlServer, _Member] = {}

    async def _compare(self) -> bool:
        source, known = self._source, self._members
        try:
            await self._identify(source)
            primary = await require_primary(await source.with_markers(), Change.CHECKPOINT)
            self._members = {
                one: known.get(one) or _Member(one, self.is_mysql) for one in await self._servers()
            }
            for member in self._members.values():
                await self._review(member, primary)
        except _SilentReplica as error:
            raise self._undecided(error) from error
        except (NotPrimary, NotItsPrimary) as error:
            source.refused.clear()  # The remedy may be a privilege.
            raise ProbeError(f"{source.server.name}: {error}") from None
        return all(one.follows for one in self._members.values())

    async def _review(self, member: _Member, primary: Primary) -> None:
        source, has_positions = self._source, False
        try:
            await self._identify(member)
            if primary.has_peers:  # Only a row waits for the commits of the other members.
                return
            if member.identity == source.identity:  # Another database may be a logical replica.
                has_positions = member.database == source.database
            else:
                has_positions = await self._has_positions(member, primary)
        finally:
            member.follows = source.identity if has_positions else ""
            member.has_followed = member.follows or member.has_followed

    async def _identify(self, member: _Member) -> None:
        ((identity, member.database),) = await member.run(
            f"SELECT {self.identity}, {self.database}"
        )
        if identity != member.identity:
            member.identity, member.follows = identity, ""
            member.refused.clear()

    async def _require_same_history(self, member: _Member, primary: Primary) -> None:
        await require_same_history(
            primary, member.with_markers, self._source.lacks, name=member.server.name
        )

    async def _position(self) -> Position | None:
        if any(one.follows != one.identity for one in self._members.values()):
            return await self._position_for_replicas()
        await self._ask_primary()
        return Position(self._source.identity)

    async def _ask_primary(self, *columns: str) -> list[str]:
        """Returns the values of columns, unless the server has changed since the review."""
        source, listed = self._source, ", ".join((self.is_read_only, self.identity, *columns))
        ((is_read_only, identity, *values),) = await source.run(f"SELECT {listed}")
        if (is_read_only, identity) != ("0", source.identity):
            raise changed(source.server.name)
        return values

    async def _reached_by(self, server: SqlServer, wanted: Sequence[Position]) -> list[bool]:
        member = self._members.get(server)
        if member is None or any(one.identity != member.follows for one in wanted):
            raise changed(server.name)
        if member.follows != member.identity:
            if not all(one.text for one in wanted):
                raise changed(server.name)
            return await self._reached_by_replica(member, wanted)
        if await member.run(f"SELECT {self.identity}") != [[wanted[0].identity]]:
            raise changed(server.name)
        return [True] * len(wanted)

    @abstractmethod
    async def _has_positions(self, member: _Member, primary: Primary) -> bool:
        """Returns False if a server needs rows. Raises if the primary must not get any."""

    @abstractmethod
    async def _position_for_replicas(self) -> Position | None: ...

    @abstractmethod
    async def _reached_by_replica(
        self, member: _Member, wanted: Sequence[Position]
    ) -> list[bool]: ...


class PostgresPositions(_SqlPositions):
    """Compares the servers of a probe with a primary of PostgreSQL."""

    is_mysql = False
    identity = wal_positions.PROCESS
    database = "current_database()::text"
    is_read_only = sql_server.POSTGRES_READ_ONLY

    def note_row(self, marker: str, /) -> None:
        """See `Positions.note_row`."""
        for one in self._members.values():
            one.feeds.note_row(self._source.identity, marker)

    def needs_row(self, marker: str, /) -> bool:
        """See `Positions.needs_row`."""
        return any(marker == row for one in self._members.values() for _, row in one.feeds.rows)

    async def _has_positions(self, member: _Member, primary: Primary) -> bool:
        source, feeds, proof = self._source, member.feeds, StandbyProof()
        if (replica := await member.as_replica()) is None:  # as a logical subscriber is
            await self._require_same_history(member, primary)
            return False
        await replica.follows(source.ask_if_allowed, proof, is_named=True)
        own, proven = replica.position, proof.feed
        standby = (own.process, own.receiver) if own else ("", "")
        if proven is None and (row := feeds.decisive_row(standby)):
            # Another connection has written the row, and may lead to another server.
            query = f"SELECT '' FROM {MARKER_TABLE} WHERE branch_id = {literals([row[1]])}"
            if await member.run(query) and await source.run(query):
                proven = row[0], standby
        feeds.note_search(proven)
        return feeds.primary == source.identity and standby in feeds.standbys

    async def _position_for_replicas(self) -> Position | None:
        source = self._source
        if not (rows := await source.ask_if_allowed(wal_positions.OF_PRIMARY)):
            return None
        if rows[0][0] != source.identity:
            raise changed(source.server.name)
        for one in self._members.values():
            one.feeds.checkpoint(rows[0])  # Forgets the feeds if the senders have changed.
        return Position(source.identity, "|".join(rows[0]))

    async def _reached_by_replica(self, member: _Member, wanted: Sequence[Position]) -> list[bool]:
        ((*columns, _),) = await member.run(wal_positions.OF_STANDBY)
        standby, found = WalPosition.of(*columns), []
        if (standby.process, standby.peers) not in member.feeds.standbys:
            raise changed(member.server.name)
        for one in wanted:
            if query := standby.running_query(position := WalPosition.parse(one.text)):
                ((running,),) = await member.run(query)
                standby = standby._replace(running=frozenset(running.split()))
            found.append(member.feeds.has_reached(standby, position, is_snapshot=False))
        return found


class MysqlPositions(_SqlPositions):
    """Compares the servers of a probe with a primary of MariaDB or MySQL."""

    is_mysql = True
    # The upper bits of UUID_SHORT() are the time at which the server started.
    identity = "CONCAT_WS(':', @@hostname, @@port, @@server_id, UUID_SHORT() >> 24)"
    database = "DATABASE()"
    is_read_only = sql_server.MYSQL_READ_ONLY
    _gtids = gtids.MARIADB
    """The kind that the last review has found."""

    async def _has_positions(self, member: _Member, primary: Primary) -> bool:
        source, name = self._source, member.server.name
        if (replica := await member.as_replica()) is None:
            if await member.run(f"SELECT {self.is_read_only}") == [["0"]]:
                raise NotItsPrimary(f"{name} follows no server, and takes writes itself")
            await self._require_same_history(member, primary)
            return False
        try:
            result = await replica.follows(source.ask_if_allowed, StandbyProof(), is_named=True)
        except NotItsPrimary as error:  # A replica can also get rows through a third server.
            if member.has_followed == source.identity:  # A switchover need not stop the primary.
                advice = "If it still is the primary, restart the monitor"
                raise NotItsPrimary(f"{name} has left it: {error}. {advice}") from None
            await self._require_same_history(member, primary)
            return False
        if primary.feeds_nobody:  # Without a privilege, a replica does not show where it has gone.
            raise Undecided(f"no replica is connected to {source.server.name}")
        kind = await _gtids_of(member)
        if result is not ProofResult.FOLLOWS or kind is None or kind != await _gtids_of(source):
            return False
        self._gtids = kind
        applied = gtids.Position(*(await member.run(f"SELECT {kind.of_replica}"))[0])
        committed = gtids.Position(*await self._ask_primary(kind.of_primary))
        return applied.server != committed.server and kind.is_behind(applied, committed)

    async def _position_for_replicas(self) -> Position:
        committed = gtids.Position(*await self._ask_primary(self._gtids.of_primary))
        return Position(self._source.identity, committed.text)

    async def _reached_by_replica(self, member: _Member, wanted: Sequence[Position]) -> list[bool]:
        kind = self._gtids
        ((identity, *columns),) = await member.run(f"SELECT {self.identity}, {kind.of_replica}")
        if identity != member.identity:
            raise changed(member.server.name)
        applied = gtids.Position(*columns)
        return [kind.reaches(applied, gtids.Position.parse(one.text)) for one in wanted]


async def _gtids_of(member: _Member) -> gtids.Gtids | None:
    query = f"SHOW GLOBAL VARIABLES WHERE Variable_name IN ({literals(gtids.VARIABLES)})"
    return gtids.gtids_of({row[0]: row[1] for row in await member.run(query)})


def _text(value: object) -> str:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return "" if value is None else str(value)
