"""Proves that a writable SQL server is a primary, so that a row of Rendezvous harms nothing.

A writable server may be a replica, or a former primary that has restarted. In MySQL, one statement
can damage either for good:

- A row that the source later sends too, or a row that is gone when the source deletes it, stops the
  replication.
- Any commit that the new primary lacks keeps a former primary from rejoining as its replica.

A standby of PostgreSQL refuses writes, and a former primary needs `pg_rewind` in any case. So only
a logical replica needs care there.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum, auto

from rendezvous_raft.base.proofs.sql_server import Rows, Run, SqlServer

OWN_WRITES_MIN = 10
"""So many writes in a row tell a primary from a replica that has got a stray write."""
_MAY_BE_REPLICA = (
    "it may be a writable replica. If it is the primary, remove its replication settings, and grant"
    " the user REPLICATION CLIENT, or SLAVE MONITOR in MariaDB"
)
_MAY_BE_FORMER = (
    "it has committed nothing since it started, so it may be a former primary or a stopped replica,"
    " which a write would keep from rejoining. Rendezvous writes there after any other client has"
)
_MAY_BE_ABANDONED = (
    "its replicas have left, so it may be a former primary, which a write would keep from"
    " rejoining. Rendezvous writes there while a replica is connected, or the application writes"
)
_IS_NEW_MARKER = "written_at BETWEEN NOW() - INTERVAL 2 SECOND AND NOW() + INTERVAL 1 SECOND"
_COMMITS = ("Binlog_cache_use", "Binlog_stmt_cache_use")
_STOPS = ("Com_stop_slave", "Com_stop_all_slaves", "Com_slave_stop", "Com_replica_stop")
"""Count the statements that stop the replication, under the names of MariaDB and of MySQL."""
_STATUS = (*_COMMITS, *_STOPS, "Slaves_running", "Slaves_connected", "Slave_connections")
_OF_GROUPS = ("wsrep_on", "group_replication_group_name")
_VARIABLES = (
    *("read_only", "innodb_read_only", "log_bin", "server_id", "server_uuid"),
    *("gtid_slave_pos", "gtid_current_pos", *_OF_GROUPS),
)
_THREADS = slice(10, 12)
"""The columns of Oracle's SHOW REPLICA STATUS that say whether the replica runs."""
_IN_POSTGRES = """SELECT (pg_is_in_recovery() OR EXISTS (SELECT FROM pg_catalog.pg_subscription_rel
  WHERE srrelid = to_regclass(convert_from(decode('{table}', 'hex'), 'UTF8'))))::int::text"""


class NotPrimary(Exception):
    """The server is no primary, or cannot show that it is one. The text continues "SERVER: "."""


class Change(IntEnum):
    """What Rendezvous wants to write. Each kind needs more certainty than the one before."""

    CHECKPOINT = auto()
    """A row whose key no source will send. It only harms a server that nobody else writes to."""
    RELEASE = auto()
    """The marker of another server's write. It stops a replica that later gets the write."""
    CLEANUP = auto()
    """A deletion of old markers. It stops a replica even if the replication resumes much later."""


@dataclass(frozen=True, slots=True)
class Primary:
    """What else the proof has found out about a primary."""

    safe_change: Change = Change.CLEANUP
    """The greatest change that cannot stop a replication there."""
    was_promoted: bool = False
    """MySQL: whether it has been a replica since it started, and has no source any more."""
    has_peers: bool = False
    """Whether it is a member of Galera or Group Replication, whose other members take writes too,
    or may still hold commits for it."""
    feeds_nobody: bool = False
    """Whether no replica is connected. Only MariaDB shows that to every user."""
    was_left: bool = False
    """Whether it has had replicas since it started, and feeds none any more."""
    has_source: bool = False
    """MySQL: whether it replicates other data from elsewhere."""


async def require_primary(server: SqlServer, change: Change, *, is_named: bool = False) -> Primary:
    """Raises `NotPrimary` unless the server shows that this change is safe there.

    `is_named` says that the settings call it a primary. It may then get other data from a source.
    """
    if not server.is_mysql:
        if (await server.run(_IN_POSTGRES.format(table=server.table.encode().hex())))[0][0] != "0":
            raise NotPrimary("it is a replica")
        return Primary()
    facts = await _facts(server.run)
    is_oracle, sources = "server_uuid" in facts, await _sources(server, facts)
    is_running = is_oracle and any(set(row[_THREADS]) != {"No"} for row in sources or ())
    is_read_only = _is_set(facts, "read_only", "innodb_read_only")
    if is_read_only or is_running or _is_set(facts, "Slaves_running"):
        may_be_primary = is_named and change is Change.CHECKPOINT and not is_read_only
        if may_be_primary and await has_only_own_writes(server):
            return Primary(Change.CHECKPOINT, has_source=True)
        raise NotPrimary("it is a replica")
    if _is_set(facts, *_OF_GROUPS):
        return Primary(has_peers=True)
    _refuse_idle_restart(facts)
    has_no_source = sources is not None and not sources
    safe_change = Change.CLEANUP if has_no_source else await _safe_change(server, facts, sources)
    if safe_change is None or change > safe_change:
        raise NotPrimary(_MAY_BE_REPLICA)
    feeds_nobody = facts.get("Slaves_connected") == "0"
    return Primary(
        safe_change,
        was_promoted=has_no_source and _is_set(facts, *_STOPS),
        feeds_nobody=feeds_nobody,
        was_left=feeds_nobody and _is_set(facts, "Slave_connections"),
    )


async def require_same_history(
    primary: Primary,
    reader: Callable[[], Awaitable[SqlServer]],
    lacks: Callable[[Sequence[str]], Awaitable[bool]],
    *,
    name: str,
    is_other: bool = True,
) -> None:
    """Raises `NotPrimary` if a reader's server shows that a primary is not its source.

    Call it before a checkpoint that is a row, if the replication proof has failed.

    Args:
        primary: What `require_primary` has returned.
        reader: Returns the reader's server.
        lacks: Returns whether the primary lacks one of some markers.
        name: Stands for the reader's server in messages.
        is_other: False if both are the same server.
    """
    if primary.feeds_nobody:
        raise NotPrimary("no replica is connected to it")
    newest: list[str] = []
    was_promoted = False
    with suppress(Exception):  # tidy: allow swallowing: it is a replica, or has no markers
        server = await reader()
        newest = (await server.recent_markers())[:1]
        if server.is_mysql and is_other:
            was_promoted = (await require_primary(server, Change.CHECKPOINT)).was_promoted
    if was_promoted:
        raise NotPrimary(f"{name} has stopped replicating it")
    if await lacks(newest):
        raise NotPrimary(f"it lacks writes that {name} has")


async def refuse_abandoned(server: SqlServer, primary: Primary) -> None:
    """Raises `NotPrimary` if both the replicas and the writers have left a running primary."""
    query = f"SELECT '' FROM {server.table} WHERE {_IS_NEW_MARKER} LIMIT 1"  # noqa: S608
    if primary.was_left and not await server.run(query):
        raise NotPrimary(_MAY_BE_ABANDONED)


async def refuse_former_primary(run: Run) -> None:
    """Raises `NotPrimary` if a MySQL server may be a former primary that has restarted."""
    _refuse_idle_restart(await _facts(run))


async def has_all_recent_writes(server: SqlServer) -> bool:
    """Returns whether the server has taken all recent writes itself.

    Right after such a write, that makes it the primary of its markers, even if it has a source. An
    example is the active one of two servers that replicate each other.
    """
    recent = await server.recent_primaries()
    return len(recent) >= OWN_WRITES_MIN and set(recent) == {await server.name()}


async def has_only_own_writes(server: SqlServer) -> bool:
    """Returns whether none of the recent markers has come from another server."""
    return set(await server.recent_primaries()) <= {await server.name()}


def _refuse_idle_restart(facts: Mapping[str, str]) -> None:
    # A replica of MariaDB need not log what it applies, so its promotion shows no commit either.
    was_replica = _is_set(facts, "gtid_slave_pos") and not _has_last_gtid(facts)
    is_used = _is_set(facts, *_COMMITS, *_OF_GROUPS) or (was_replica and _is_set(facts, *_STOPS))
    if _is_set(facts, "log_bin") and not is_used:
        raise NotPrimary(_MAY_BE_FORMER)


def _has_last_gtid(facts: Mapping[str, str]) -> bool:
    """Returns whether the last commit of a MariaDB server is its own, be it only an ANALYZE."""
    return f"-{facts['server_id']}-" in facts.get("gtid_current_pos", "")


async def _safe_change(
    server: SqlServer, facts: Mapping[str, str], sources: Rows | None
) -> Change | None:
    """Returns the greatest safe change for a server with a stopped or hidden source."""
    executed, may_be_running = "", "server_uuid" in facts and sources is None
    if "server_uuid" in facts:
        executed = (await server.run("SELECT @@global.gtid_executed"))[0][0]
        writers = {one.partition(":")[0].strip() for one in executed.split(",")}
        has_never_replicated = writers == {facts["server_uuid"]}
    else:
        has_never_replicated = not facts.get("gtid_slave_pos")
    if (has_never_replicated and not sources) or await has_all_recent_writes(server):
        return Change.CLEANUP
    # A promoted replica may keep its settings. The writers then show that it is the primary.
    own, recent = await server.name(), await server.recent_primaries()
    needed = OWN_WRITES_MIN if may_be_running else 1
    if recent[:needed] == [own] * needed:
        return Change.RELEASE
    has_no_history = may_be_running and not (executed or recent)  # so no log can differ
    has_last_commit = recent[:1] == [own] or _has_last_gtid(facts)
    return Change.CHECKPOINT if has_last_commit or has_no_history else None


async def _sources(server: SqlServer, facts: Mapping[str, str]) -> Rows | None:
    """Returns a row for each source, also a named or stopped one. None: the user may not see it."""
    if "server_uuid" not in facts:
        return await server.ask("SHOW ALL SLAVES STATUS")
    sources = await server.ask("SHOW REPLICA STATUS")
    return await server.ask("SHOW SLAVE STATUS") if sources is None else sources


async def _facts(run: Run) -> dict[str, str]:
    rows = [
        *await run(f"SHOW GLOBAL STATUS WHERE Variable_name IN {_STATUS!r}"),
        *await run(f"SHOW GLOBAL VARIABLES WHERE Variable_name IN {_VARIABLES!r}"),
    ]
    return {name: str(value) for name, value in rows}


def _is_set(facts: Mapping[str, str], *wanted: str) -> bool:
    return any(facts.get(name, "") not in {"", "0", "OFF"} for name in wanted)
