"""Proves that a replica follows a certain primary now.

Reads may then fall back to that primary, and its positions may serve as checkpoints. Readers and
monitors call `replica_on`, and then `Replica.follows` for each server that may be the primary.

A read must never get another database's rows. For example, a shard is split by promoting a copy of
its primary. Both shards then have the same tables, ids and old markers, but the new shard's replica
must not fall back to the old primary.

A *copy* is a server that began with another server's data but does not follow that server: a
restored dump, a disk image or a promoted standby. A copy inherits the ids of its original, and so
do the copy's replicas. An address proves nothing either. So the proof has two layers.

The first layer is the state of the replication, as far as the servers show it. A fallback is
forbidden if the replica has *another history*: changes that the primary never had. A fallback is
allowed in these cases:

- PostgreSQL: the two servers have a *common position* in the write-ahead log. Either the standby's
  received position equals one that the primary has recently reported. Or, between two queries, the
  standby passes the primary's current position or one that the primary lists for its standbys. A
  standby whose replay is paused or delayed still receives the log. A logical subscriber has its own
  tables and rights, and never qualifies.
- MySQL: SHOW REPLICA STATUS names the primary as the source. If a MariaDB user lacks the privilege
  for that statement, it is enough that replication is running and has applied only the primary's
  transactions.

Managed servers hide that state. If the first layer gives no answer, the second layer compares
markers, which needs no privilege. It allows a fallback if the reader's server is read-only, the
primary has the replica's newest marker, and one of these conditions holds:

- The rules name the two servers as a pair.
- The replica has a marker that this process has written on the primary. A recent copy has that
  marker too, so the caller also makes sure that no other server could be the source.

Neither condition overrules a sign of a copy. In PostgreSQL, the signs are another system
identifier, a later timeline and another OID of the marker table. In MySQL, the sign is that the
server has never applied another server's transaction. A copy that has no such sign and has written
no recent marker cannot be told from a stuck replica.

The proof decides only where a read may go. The read still checks for its request's markers there.
"""
# ruff: noqa: S608 - only constants, and values that `literals` has checked

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from rendezvous_raft.base.proofs.sql_server import MYSQL_READ_ONLY, POSTGRES_READ_ONLY
from rendezvous_raft.base.proofs.sql_text import batches, is_plain, literals
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import CHECKPOINT_PREFIX

Ask = Callable[[str], Awaitable[Sequence[Sequence[str]] | None]]
"""Runs a query. Returns None if the server cannot answer it now."""

PROOF_S = 5.0
"""How long a common position counts as proof while the standby receives more. Busy servers rarely
show the same position, but a standby can get another primary, so the time is short."""
SHARED_S = 1.0
"""How long the requests of a process reuse a successful proof. A proof for each request would cost
the primary more than most queries do."""
RENEWAL_SHARE = 0.5
"""The fraction of `PROOF_S`, at its end, in which a process asks the primary more often for a
common position. If the proof expired, reads of a busy, distant standby could time out."""
POSITIONS_MAX = 256
"""The recent positions of a primary that a process remembers. A distant standby reaches a position
only later, and the limit bounds the memory."""
KEPT_S = (horizon.AGE_MS - horizon.STEP_MS) // 1_000
"""The age up to which no marker is deleted: the age at which writers delete markers (`AGE_MS`),
less a margin. A server that lacks a younger marker of the replica is not that replica's primary."""
NAME_THE_PAIR = "If it is the replica's primary, name both servers in the rule's `pairs`"
_OTHER_HISTORY = "the replica has another history. Give a copy its own rule"
_NO_PRIMARY = "it is no primary"


class NotItsPrimary(Exception):
    """The replica does not follow this server, or cannot show that it does."""


class ProofResult(Enum):
    """The result of a proof that has found no sign of another history."""

    FOLLOWS = auto()
    FOLLOWS_UNLESS_RIVAL = auto()
    """The replica follows this server, unless another writable server also has the replica's newest
    marker. The caller has to check that."""
    UNKNOWN = auto()
    """A later attempt may succeed."""


class Position(NamedTuple):
    """Where a server of PostgreSQL stands in its history."""

    data: str
    """Identifies the server's data, as `<system identifier>/<database name>`."""
    process: str
    """The start time of the server's main process, which changes with each restart."""
    receiver: str
    """The process with which a standby receives the log. Empty if the standby is not connected."""
    timeline: int
    checkpoint_s: int
    """The Unix time of PostgreSQL's last WAL checkpoint."""
    lsn: int
    standbys: Sequence[int] = ()
    """The log positions that a primary's standbys have confirmed, as far as the user may see
    them."""
    time_s: float = 0.0
    """The time of a primary, or that of the last commit that a standby has applied."""
    has_standbys: bool = True
    """Whether a primary sends its log to anybody."""


@dataclass(slots=True)
class StandbyProof:
    """The log positions that a process has seen of one PostgreSQL standby and one primary.

    For example, the standby has received the log up to byte 40, the primary then reports 50, and
    the standby then reports 60. The standby has passed the primary's position in that moment, which
    an unrelated server is very unlikely to do.
    """

    _processes: tuple[str, str] = ("", "")
    """The `Position.process` of both servers. A restart of either discards all positions."""
    _recent: deque[Position] = field(default_factory=lambda: deque(maxlen=POSITIONS_MAX))
    """The primary's recent positions."""
    _accepted: Position | None = None
    """The standby's position when the proof last held. None: there is no proof."""
    _until_s: float = 0.0
    shared_s: float = field(default_factory=lambda: SHARED_S)
    """How long requests may reuse the last success without asking the servers. This shrinks as the
    proof nears its end, so that the process gets more chances to renew the proof."""

    @property
    def feed(self) -> tuple[str, tuple[str, str]] | None:
        """The primary's process, with the standby's and its receiver, if they share a position."""
        standby = self._accepted
        if standby is None or not (standby.receiver and self._recent[-1].has_standbys):
            return None
        return self._processes[1], (standby.process, standby.receiver)

    def has_seen(self, lsn: int) -> bool:
        """Returns whether the primary has recently reported this log position."""
        return any(one.lsn == lsn for one in list(self._recent))

    def renew(self, standby: Position, now_s: float) -> None:
        """Extends a proof if the primary has reported the standby's position. Asks no server."""
        last = self._accepted
        # The first four fields show that the standby has the same data and timeline as before, and
        # has neither restarted nor reconnected.
        if last is not None and last[:4] == standby[:4] and self.has_seen(standby.lsn):
            self._accepted, self._until_s = standby, now_s + PROOF_S

    def has_other_source(self, standby: Position, primary: Position) -> bool:
        """Returns whether a standby for which `holds` has failed gets its log from elsewhere.

        A commit gets its timestamp before its log position. So if the standby has applied a commit
        with a later time than one of the primary's positions, it must have reached that position.
        Otherwise another server made that commit.
        """
        if standby.receiver and not primary.has_standbys:
            return True  # The standby is connected to a server, but this primary feeds nobody.
        return any(
            standby.lsn < one.lsn and standby.time_s > one.time_s > 0 for one in list(self._recent)
        )

    def holds(self, before: Position, primary: Position, after: Position, now_s: float) -> bool:
        """Records the positions, and returns whether they prove that the standby follows.

        The standby has reported `before` and `after`, and the primary has reported in between.

        Returns:
            False if there is no proof yet. Later positions may still give one.

        Raises:
            NotItsPrimary: The standby has something that the primary never had.
        """
        if before.data != primary.data:
            raise NotItsPrimary("it holds another database")
        is_ahead = before.lsn > primary.lsn or before.checkpoint_s > primary.checkpoint_s
        if is_ahead or before.timeline > primary.timeline:
            self._accepted = None
            raise NotItsPrimary(_OTHER_HISTORY)
        processes = after.process, primary.process
        if self._processes != processes:
            self._processes, self._accepted = processes, None
            self._recent.clear()
        if not self.has_seen(primary.lsn):
            self._recent.append(primary)
        # Behind a load balancer, two standbys may have answered, whose positions form no range.
        first = before.lsn if before.process == after.process else after.lsn
        has_passed = any(first <= one <= after.lsn for one in (primary.lsn, *primary.standbys))
        self.shared_s = SHARED_S
        if has_passed or self.has_seen(after.lsn):
            self._accepted, self._until_s = after, now_s + PROOF_S
        elif (last := self._accepted) is not None:
            is_recent = now_s < self._until_s and after.receiver == last.receiver
            # An expired proof stays valid while the standby receives nothing, because the standby
            # then cannot have another primary's changes.
            self._accepted = after if is_recent or after.lsn == last.lsn else None
            if after.lsn != last.lsn:
                # Requests reuse this result until the renewal is due, and only briefly after that.
                until_renewal_s = self._until_s - RENEWAL_SHARE * PROOF_S - now_s
                self.shared_s = min(max(until_renewal_s, SHARED_S / 20), SHARED_S)
        return self._accepted is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """A connection to a server that may be a replica. All values of its rows are texts."""

    ask: Ask
    ask_if_allowed: Ask
    """Serves the queries that need a privilege, so it may remember a refusal."""
    table: str
    """The marker table's name, for a statement."""
    database: str
    is_mysql: bool
    now: Callable[[], float]
    """A monotonic clock."""


async def replica_on(connection: Connection) -> Replica | None:
    """Returns what a server says about its replication. None: it is no replica."""
    return await (_MysqlReplica if connection.is_mysql else _Standby).on(connection)


class Replica(ABC):
    """A replica, as one connection shows it.

    Each subclass has a constructor `on`, which queries the server and returns None if the server is
    no replica.
    """

    identity: Hashable
    """Changes when the server may follow another primary."""
    position: Position | None = None
    """Only a PostgreSQL standby has one, and only if it shows its replication."""
    remedy = NAME_THE_PAIR
    """The advice that the warning gives after `ProofResult.UNKNOWN`."""

    def __init__(self, connection: Connection) -> None:
        self._connection, self._table = connection, connection.table
        self._newest = ""

    @abstractmethod
    async def follows(
        self, ask_primary: Ask, proof: StandbyProof, *, is_named: bool, written: Sequence[str] = ()
    ) -> ProofResult:
        """Compares the replica with another server.

        Args:
            ask_primary: Runs a query on that server, and returns None if the server refuses it.
            proof: The log positions that the process has seen of both servers.
            is_named: Whether the rules name the two servers as a pair.
            written: Markers that this process has written on that server.

        Raises:
            NotItsPrimary: A read must not fall back to that server.
        """

    def newest_marker_query(self) -> str:
        """Returns a query for the newest marker that `follows` has found on the replica."""
        return f"SELECT '' FROM {self._table} WHERE branch_id = {literals([self._newest])}"

    async def _read_markers(self, written: Sequence[str]) -> _Markers | None:
        """Returns which of the replica's markers a primary must have. None: they are unreadable."""
        is_mysql, table = self._connection.is_mysql, self._table
        database = "''" if is_mysql else _DATABASE.format(table.replace("'", "''"))
        # `is_plain` accepts only ids that are safe within an SQL literal.
        safe_ids = filter(is_plain, reversed(written))
        written_ids = literals(next(batches(safe_ids), [""]))  # Only the first batch is used.
        rows = await self._connection.ask(
            _MARKERS.format(table=table, database=database, own=written_ids)
        )
        if not (rows and all(map(is_plain, rows[0][1:]))):
            return None
        name, origin, self._newest, arrived = rows[0]
        wanted = {origin, self._newest} - {""}
        columns = (
            f"{database}, (SELECT CONCAT(COUNT(*)) FROM {table}"
            f" WHERE branch_id IN ({literals(wanted or [''])}))"
        )
        return _Markers(columns, (name, str(len(wanted))), bool(arrived))

    async def _ask_as_primary(self, ask_primary: Ask, columns: str) -> Sequence[str]:
        """Returns the values of these columns. Raises `NotItsPrimary` unless a primary answers."""
        is_read_only = MYSQL_READ_ONLY if self._connection.is_mysql else POSTGRES_READ_ONLY
        rows = await ask_primary(f"SELECT {is_read_only}, {columns}")
        if not rows:
            raise NotItsPrimary("it does not show its markers")
        if rows[0][0] != "0":
            raise NotItsPrimary(_NO_PRIMARY)
        return rows[0][1:]


class _Markers(NamedTuple):
    """The columns to select on a server, and the values that the replica's primary must return."""

    columns: str
    expected: tuple[str, str]
    has_arrived: bool
    """Whether the replica has a marker that this process has written on that server."""

    def result(self, values: Sequence[str], *, is_named: bool) -> ProofResult:
        """Judges a server's values of the `columns`. Raises `NotItsPrimary` if they differ."""
        if tuple(values) != self.expected:
            raise NotItsPrimary(_OTHER_HISTORY)
        if is_named:
            return ProofResult.FOLLOWS
        return ProofResult.FOLLOWS_UNLESS_RIVAL if self.has_arrived else ProofResult.UNKNOWN


class _Standby(Replica):
    """A standby of PostgreSQL."""

    @classmethod
    async def on(cls, connection: Connection) -> Replica | None:
        self = cls(connection)
        try:
            one = self.position = await _position(connection.ask_if_allowed, _OF_STANDBY)
        except NotItsPrimary:
            # The server is not in recovery, so it is no standby.
            return None
        if one is not None:
            self.identity = one.data, one.process, one.receiver, one.timeline
            self.remedy += ", or give the standby a replication slot"
        elif rows := await connection.ask(_IS_STANDBY):
            self.identity = rows[0][0]
        else:
            return None
        return self

    async def follows(
        self, ask_primary: Ask, proof: StandbyProof, *, is_named: bool, written: Sequence[str] = ()
    ) -> ProofResult:
        if (before := self.position) and (primary := await _position(ask_primary, _OF_PRIMARY)):
            # The standby's first position may be proof enough, which saves a second query.
            if proof.holds(before, primary, before, self._connection.now()):
                return ProofResult.FOLLOWS
            after = await _position(self._connection.ask_if_allowed, _OF_STANDBY)
            if after is not None and proof.holds(before, primary, after, self._connection.now()):
                return ProofResult.FOLLOWS
            if after is None or proof.has_other_source(after, primary):
                self.remedy = "The replica seems to receive its log from another server"
                return ProofResult.UNKNOWN
        else:
            await self._check_history(ask_primary)
        # The state of the replication has given no answer, so the markers decide.
        proof.shared_s = SHARED_S
        if (markers := await self._read_markers(written)) is None:
            return ProofResult.UNKNOWN
        values = await self._ask_as_primary(ask_primary, markers.columns)
        return markers.result(values, is_named=is_named)

    async def _check_history(self, ask_primary: Ask) -> None:
        """Raises `NotItsPrimary` if the standby has another system identifier or a later timeline.

        This serves where a server hides its log position. If one hides these values too, the check
        passes.
        """
        of_standby = await self._connection.ask_if_allowed(_HISTORY)
        if of_standby and (of_primary := await ask_primary(_HISTORY)):
            (system, timeline), (primary_system, primary_timeline) = of_standby[0], of_primary[0]
            if system != primary_system or int(timeline) > int(primary_timeline):
                raise NotItsPrimary(_OTHER_HISTORY)


class _MysqlReplica(Replica):
    """A replica of MySQL or MariaDB."""

    _sources: Sequence[Sequence[str]]
    """The rows of SHOW REPLICA STATUS. Empty: the server does not show them."""
    _is_running: bool
    _variables: dict[str, str]

    @classmethod
    async def on(cls, connection: Connection) -> Replica | None:
        variables = await _variables(connection.ask, _VARIABLES)
        sources = await connection.ask_if_allowed("SHOW REPLICA STATUS")
        if sources is None:
            sources = await connection.ask_if_allowed("SHOW SLAVE STATUS")
        # MariaDB leaves its named connections out of that status, so they count as hidden.
        if (
            sources == []
            and "server_uuid" not in variables
            and await connection.ask_if_allowed(_NAMED)
        ):
            sources = None
        # `sources` is None if the server does not show the status, and empty without a source.
        if sources is not None:
            is_running = any(set(row[_THREADS]) != {"No"} for row in sources)
        else:
            is_running = (await _variables(connection.ask, _STATUS)).get(
                "Slaves_running", "0"
            ) != "0"
        # A promoted replica may keep its settings, but is stopped and takes writes.
        is_detached = sources == [] or not (is_running or _is_on(variables, "read_only"))
        if is_detached and not _is_on(variables, "innodb_read_only"):  # as on Aurora's readers
            return None
        self = cls(connection)
        self._sources, self._is_running, self._variables = sources or (), is_running, variables
        # The transaction numbers grow all the time, so only the ids of their writers count.
        self.identity = (
            *sorted(one for one in variables.items() if not one[0].startswith("gtid_")),
            frozenset(_applied(variables)),
            is_running,
            *((*row[_SOURCE], row[_SOURCE_ID], *row[_FILTERS]) for row in self._sources),
        )
        if sources is None:
            privilege = "REPLICATION CLIENT" if "server_uuid" in variables else "SLAVE MONITOR"
            self.remedy += f", or grant the user {privilege}"
        return self

    async def follows(
        self, ask_primary: Ask, proof: StandbyProof, *, is_named: bool, written: Sequence[str] = ()
    ) -> ProofResult:
        markers = await self._read_markers(written)
        # Only Oracle's MySQL has a `server_uuid`.
        state = _OF_MYSQL if "server_uuid" in self._variables else _OF_MARIADB
        columns = f"{state}, {markers.columns}" if markers else state
        server_id, uuid, gtids, *values = await self._ask_as_primary(ask_primary, columns)
        is_source = self._has_source(server_id, uuid, _gtids(gtids))
        await self._check_filters()
        # The markers alone are proof only for a read-only server.
        if not (is_source or _is_on(self._variables, "read_only", "innodb_read_only")):
            raise NotItsPrimary("the replica takes writes. Set its `read_only`")
        proof.shared_s = SHARED_S
        # The markers are compared even if `is_source`, and a difference raises. A copy may have
        # kept the original's `server_id`, but the original lacks the copy's new markers.
        result = markers.result(values, is_named=is_named) if markers else ProofResult.UNKNOWN
        return ProofResult.FOLLOWS if is_source else result

    def _has_source(self, server_id: str, uuid: str, server_gtids: dict[str, int]) -> bool:
        """Returns whether the state of the replication shows that a server is the source.

        The arguments describe that server, with its transactions as `_gtids` returns them. `uuid`
        is empty in MariaDB. False leaves the question to the markers. Raises `NotItsPrimary` if the
        server cannot be the source.
        """
        for row in self._sources:
            if row[_SOURCE_ID] != server_id or (uuid and uuid != row[_SOURCE_UUID]):
                raise NotItsPrimary(
                    "the replica has another source. Let it follow the primary itself"
                )
        applied = _applied(self._variables)
        has_other_feed = _is_on(self._variables, "innodb_read_only", "wsrep_on")  # Aurora, Galera
        has_replicated = applied or self._sources or self._is_running or has_other_feed
        # A replica of a server with transactions would show some sign of replication.
        if server_gtids and not has_replicated:
            raise NotItsPrimary(_OTHER_HISTORY)  # The replica may be a restored dump.
        # Only MariaDB's ids name the `server_id` of their writer, so this list is empty in MySQL.
        from_server = [one for one in applied if not uuid and one.endswith(f"-{server_id}")]
        # The replica must have no transaction that the server lacks. If SHOW REPLICA STATUS has
        # named the server, only the transactions with its MariaDB `server_id` are compared.
        for one in from_server if self._sources else applied:
            if one != uuid and applied[one] > server_gtids.get(one, 0):
                raise NotItsPrimary(_OTHER_HISTORY)
        # Without that status, a running MariaDB replica qualifies if every transaction that it has
        # applied came from the server.
        has_applied_only_from_server = 0 < len(from_server) == len(applied)
        return bool(self._sources) or (self._is_running and has_applied_only_from_server)

    async def _check_filters(self) -> None:
        """Raises `NotItsPrimary` if a replication filter affects a database that the user sees.

        The primary could then return rows that the replica is meant to lack.
        """
        filters = [one for one in self._variables.items() if one[0].startswith("replicate_")]
        for row in self._sources:
            filters += zip(_FILTER_NAMES, row[_FILTERS], strict=True)
        if filters := [one for one in filters if one[1]]:
            rows = await self._connection.ask("SHOW DATABASES") or [[self._connection.database]]
            for database in {row[0] for row in rows} - _SYSTEM_DATABASES:
                for name, value in filters:
                    if is_filtered(database, name=name, value=value):
                        raise NotItsPrimary(
                            f"the replica's {name} concerns {database}. Remove that filter, or"
                            " the user's privileges on that database"
                        )


def is_filtered(database: str, *, name: str, value: str) -> bool:
    """Returns whether a filter of MySQL may keep changes of a database from a replica."""

    def names_it(entry: str) -> bool:
        pattern = entry.partition(".")[0] if name.endswith("table") else entry
        if "wild" not in name:
            return pattern.lower() == database.lower()
        parts = (_WILDCARDS.get(one, re.escape(one[-1])) for one in re.findall(r"\\?.", pattern))
        return bool(re.fullmatch("".join(parts), database, re.IGNORECASE))

    entries = list(filter(names_it, map(str.strip, re.split(",|->", value))))
    if "_do_" not in name:  # An "ignore" filter drops what it names.
        return bool(entries)

    def covers_whole_database(entry: str) -> bool:
        return name.endswith("db") or ("wild" in name and entry.endswith(".%"))

    # A "do" filter drops everything that it does not name.
    return not any(map(covers_whole_database, entries))


_IS_KEPT = f"written_at > NOW() - INTERVAL '{KEPT_S}' SECOND"
_MARKERS = f"""SELECT {{database}},
  COALESCE((SELECT MIN(branch_id) FROM {{table}}
    WHERE branch_id > '{horizon.ORIGIN}' AND branch_id < '{horizon.ORIGIN}Z'), ''),
  COALESCE((SELECT branch_id FROM {{table}} WHERE LEFT(branch_id, 1) <> '{horizon.NOTE}'
    AND LEFT(branch_id, {len(CHECKPOINT_PREFIX)}) <> '{CHECKPOINT_PREFIX}'
    AND {_IS_KEPT} ORDER BY written_at DESC LIMIT 1), ''),
  COALESCE((SELECT MIN(branch_id) FROM {{table}}
    WHERE branch_id IN ({{own}}) AND {_IS_KEPT}), '')"""
"""Returns four values of a replica: `_DATABASE` (empty in MySQL), the *origin* row that identifies
its data, its newest marker, and one of this process's markers if it has any. Rows whose id begins
with `horizon.NOTE`, such as the origin row, are bookkeeping and not markers. A monitor deletes its
checkpoints early, so a lagging replica can have one that its primary lacks."""
_DATABASE = "CONCAT(current_database(), '/', '{}'::regclass::oid)"
"""Returns the database's name and the marker table's OID. A standby has the same OIDs as its
primary, but a restored dump assigns new ones."""
_HISTORY = (
    "SELECT (pg_control_system()).system_identifier::text,"
    " (pg_control_checkpoint()).timeline_id::text"
)
"""Returns the system identifier and the timeline, for servers that hide their log positions. The
timeline is that of the last WAL checkpoint, which a standby gets from its primary."""
_IS_STANDBY = "SELECT pg_postmaster_start_time()::text WHERE pg_is_in_recovery()"
_POSITION = """
SELECT {system} || '/' || current_database(), extract(epoch FROM pg_postmaster_start_time())::text,
  {{receiver}}, {history}, ({{lsn}} - '0/0')::text, {{standbys}}, {signs}
WHERE {{condition}}"""
"""Returns the fields of a `Position`, once `_OF_STANDBY` or `_OF_PRIMARY` is filled in. A server
with the other role returns no row. `signs` stands for the fields `time_s` and `has_standbys`."""
_POSITIONS = (
    _POSITION.format(
        system="(pg_control_system()).system_identifier",
        history="({timeline})::text,"
        " extract(epoch FROM (pg_control_checkpoint()).checkpoint_time)::bigint::text",
        signs="coalesce(extract(epoch FROM {time}), 0)::text, ({has_standbys})::int::text",
    ),
    # For users without those functions.
    _POSITION.format(system="''", history="'0', '0'", signs="'0', ({has_standbys})::int::text"),
)
_OF_STANDBY = {
    "receiver": "coalesce((SELECT pid::text FROM pg_catalog.pg_stat_wal_receiver), '')",
    "timeline": "greatest((pg_control_checkpoint()).timeline_id,"
    " (pg_control_recovery()).min_recovery_end_timeline)",
    "lsn": "greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())",
    "standbys": "''",
    "time": "pg_last_xact_replay_timestamp()",
    "has_standbys": "true",
    "condition": "pg_is_in_recovery()",
}
# This calls the functions behind `pg_stat_replication` and `pg_replication_slots`, because planning
# those views takes longer than running the rest of the query.
_OF_PRIMARY = {
    "receiver": "''",
    "timeline": "('x' || left(pg_walfile_name(pg_current_wal_flush_lsn()), 8))::bit(32)::int",
    "lsn": "pg_current_wal_flush_lsn()",
    "standbys": """(SELECT coalesce(string_agg((lsn - '0/0')::text, ' '), '') FROM (
    SELECT flush_lsn FROM pg_catalog.pg_stat_get_wal_senders() UNION ALL
    SELECT restart_lsn FROM pg_catalog.pg_get_replication_slots() WHERE slot_type = 'physical'
  ) one (lsn))""",
    "time": "clock_timestamp()",
    "has_standbys": "EXISTS (SELECT FROM pg_catalog.pg_stat_get_wal_senders())",
    "condition": "NOT pg_is_in_recovery()",
}

_VARIABLES = (
    "SHOW GLOBAL VARIABLES WHERE Variable_name REGEXP '^(server_id|server_uuid|(innodb_)?read_only"
    "|wsrep_on|gtid_executed|gtid_slave_pos|replicate_.*_(db|table))$'"
)
_OF_MYSQL = "CONCAT(@@server_id), @@server_uuid, @@global.gtid_executed"
_OF_MARIADB = "CONCAT(@@server_id), '', @@global.gtid_binlog_state"
_STATUS = "SHOW GLOBAL STATUS LIKE 'Slaves_running'"  # only in MariaDB
_NAMED = "SHOW ALL SLAVES STATUS"
# The columns of SHOW REPLICA STATUS. Only Oracle's MySQL has the last one.
_THREADS, _FILTERS, _SOURCE_ID, _SOURCE_UUID = slice(10, 12), slice(12, 18), 39, 40
_SOURCE = slice(1, 4)  # its host, user and port
_FILTER_NAMES = [
    f"replicate_{kind.format(verb)}"
    for kind in ("{}_db", "{}_table", "wild_{}_table")
    for verb in ("do", "ignore")
]
_WILDCARDS = {"%": ".*", "_": "."}
_SYSTEM_DATABASES = {"information_schema", "innodb_memcache", "mysql", "performance_schema", "sys"}


async def _position(ask: Ask, parts: dict[str, str]) -> Position | None:
    """Returns a server's position, or None if the server refuses the queries.

    Raises `NotItsPrimary` if the server lacks the role that `parts` expects. The message fits only
    `_OF_PRIMARY`: with `_OF_STANDBY`, the error means that the server is no standby.
    """
    for query in _POSITIONS:
        if rows := await ask(query.format_map(parts)):
            data, process, receiver, timeline, checkpoint_s, lsn, listed, time_s, sends = rows[0]
            numbers = int(timeline), int(checkpoint_s), int(lsn)
            standbys = list(map(int, listed.split()))
            return Position(
                data, process, receiver, *numbers, standbys, float(time_s), sends == "1"
            )
        if rows is not None:
            raise NotItsPrimary(_NO_PRIMARY)
    return None


async def _variables(ask: Ask, query: str) -> dict[str, str]:
    return {row[0]: row[1] for row in await ask(query) or ()}


def _is_on(variables: dict[str, str], *names: str) -> bool:
    return any(variables.get(name, "OFF") != "OFF" for name in names)


def _applied(variables: dict[str, str]) -> dict[str, int]:
    """Returns the `_gtids` that a replica has got from other servers."""
    applied = _gtids(variables.get("gtid_slave_pos") or variables.get("gtid_executed"))
    applied.pop(variables.get("server_uuid", ""), None)
    return applied


def _gtids(text: str | None) -> dict[str, int]:
    """Parses a set of global transaction ids (GTIDs) into an entry for each server that wrote.

    In MariaDB, `<domain>-<server id>` maps to its last sequence number. In MySQL, each server's
    UUID maps to 1, because only the presence of a UUID is compared.
    """
    if writers := re.findall(r"([\w-]{36}):", text or ""):
        return dict.fromkeys(writers, 1)
    return {writer: int(number) for writer, number in re.findall(r"(\d+-\d+)-(\d+)", text or "")}
