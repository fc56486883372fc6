"""Collects the evidence that SQL writes are lost, and releases them. `lost_writes.py` has the rule.

| claim | evidence |
|---|---|
| The server took the write. | It has the name in the write's id. |
| It is the successor. | Its last marker before the write has that name, and it was promoted. |
| The transaction has ended. | Its session is gone, or its server is. No transaction is prepared. |

A writable copy has the same markers as a successor, so the promotion needs a sign too. In
PostgreSQL, the server must have the writer's system identifier, which only a physical copy keeps.
In MySQL, it must have stopped replicating, or have taken a later write itself. A database's very
first write has no earlier marker. A MySQL server that has stopped replicating is its successor if
none of its earlier markers names a server.

A snapshot is no evidence, because it omits a transaction whose first statement waits for a lock.
"""
# ruff: noqa: S608 - the statements have only numbers, checked ids, and a quoted name

from __future__ import annotations

from collections.abc import Collection, Sequence

from rendezvous_raft.base.proofs.lost_writes import (
    MissingWrite,
    Relation,
    Report,
    Transaction,
    Verdict,
    judge,
)
from rendezvous_raft.base.proofs.names import checksum, writer_of
from rendezvous_raft.base.proofs.sql_primary import (
    Change,
    Primary,
    refuse_abandoned,
    require_primary,
)
from rendezvous_raft.base.proofs.sql_server import SqlServer
from rendezvous_raft.protocol.horizon import time_ms

_UNKNOWN_SESSION, _SYNTAX_ERROR = 1094, 1064
_SESSIONS_IN_POSTGRES = """SELECT pid::text FROM pg_catalog.pg_stat_activity
  WHERE pid::bigint IN ({sessions}) AND pid <> pg_backend_pid()"""
# After a restart, the asking session may have the number of the writer's.
_SESSIONS_IN_MYSQL = """SELECT CONCAT(id), CONCAT(id = CONNECTION_ID())
  FROM information_schema.processlist WHERE id IN ({sessions})"""
_OPEN_IN_POSTGRES = """SELECT pid::text FROM pg_catalog.pg_locks
  WHERE pid::bigint = {session} AND pid <> pg_backend_pid() LIMIT 1"""
_OPEN_IN_MYSQL = (
    "SELECT trx_state FROM information_schema.innodb_trx WHERE trx_mysql_thread_id = {session}"
)
_PREPARED = """SELECT gid FROM pg_catalog.pg_prepared_xacts
  WHERE database = current_database() AND prepared > to_timestamp({since_s}) LIMIT 1"""
_CLOCK_ERROR_S = 120
"""Twice as much as the time in an id may differ from its server's clock."""
# The origins of built-in subscriptions are left out, because all databases share this catalog.
# `require_primary` has checked that no subscription feeds the marker table.
_PHYSICAL_ORIGIN = """SELECT system_identifier::text, current_database()::text
  FROM pg_control_system() WHERE NOT EXISTS (
    SELECT FROM pg_catalog.pg_replication_origin WHERE roname !~ '^pg_[0-9]')"""


async def examine(
    server: SqlServer, writes: Sequence[MissingWrite], *, is_direct: bool = True
) -> dict[str, Verdict]:
    """Returns a verdict for each write that the server lacks. Raises `NotPrimary`.

    `is_direct` is False behind a proxy, which may send a question about sessions to a replica.
    """
    lacking = await server.lacking(one.branch_id for one in writes)
    if not (writes := [one for one in writes if one.branch_id in lacking]):
        return {}
    primary = await require_primary(server, Change.CHECKPOINT)
    await refuse_abandoned(server, primary)
    relations = await _relations(server, primary, writes)
    transactions = await _transactions(server, relations, is_direct=is_direct)
    return {
        one.branch_id: judge(one, relations[one.branch_id], transactions[one.branch_id])
        for one in writes
    }


async def release(
    server: SqlServer, writes: Sequence[MissingWrite], report: Report, *, is_direct: bool = True
) -> list[str]:
    """Commits the markers of the writes that are proven lost, and returns their ids.

    Of several processes that try it at once, only one reports a write. After an error, the caller
    must close the connection, which may be within a transaction.
    """
    verdicts = await examine(server, writes, is_direct=is_direct)
    lost = sorted(one for one in verdicts if verdicts[one] is Verdict.PROVEN)
    missing = lost
    while missing and not await insert_all(server, missing, report):
        # Another process was first for some of them, so each round has fewer.
        missing = [] if (rest := await server.lacking(missing)) == missing else rest
    return lost


async def objection(server: SqlServer, branch_id: str) -> str:
    """Returns what speaks against an operator's word that a write is lost. Raises `NotPrimary`."""
    await refuse_abandoned(server, await require_primary(server, Change.RELEASE))
    if Verdict.OTHER_SERVER in (await examine(server, [MissingWrite(branch_id)])).values():
        return (
            "another server took that write while this one was a primary. Give the address of that"
            " server, or of its successor"
        )
    named = writer_of(branch_id)
    if named.session and named.server == await server.name():
        query = _OPEN_IN_MYSQL if server.is_mysql else _OPEN_IN_POSTGRES
        if await server.ask(query.format(session=named.session)):
            return (
                f"the writer's session {named.session} is within a transaction. Wait for its end,"
                " or end that session"
            )
    return ""


async def insert_all(server: SqlServer, branch_ids: Sequence[str], report: Report) -> bool:
    """Reports and commits these markers. Does neither if one of them exists, and returns False."""
    rows = f"INTO {server.table} (branch_id) VALUES " + ", ".join(f"('{x}')" for x in branch_ids)
    if server.is_mysql:
        await server.run("START TRANSACTION READ WRITE")
        await server.run(f"INSERT IGNORE {rows}")
        count = "SELECT CONCAT(ROW_COUNT())"
    else:
        await server.run("BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE")
        # A new primary may have no synchronous standby yet.
        await server.run("SET LOCAL synchronous_commit = local")
        await server.run("SET LOCAL lock_timeout = '2s'")  # A prepared write holds its marker.
        added = f"INSERT {rows} ON CONFLICT DO NOTHING RETURNING 1"
        count = f"WITH added AS ({added}) SELECT count(*)::text FROM added"
    if is_first := int((await server.run(count))[0][0]) == len(branch_ids):
        report(branch_ids)
    await server.run("COMMIT" if is_first else "ROLLBACK")
    return is_first


async def _relations(
    server: SqlServer, primary: Primary, writes: Sequence[MissingWrite]
) -> dict[str, Relation]:
    own, named = await server.name(), {x.branch_id: writer_of(x.branch_id).server for x in writes}
    found = {one: Relation.SAME if own and named[one] == own else Relation.UNKNOWN for one in named}
    foreign = [one for one in writes if named[one.branch_id] not in {"", own}]
    if not foreign or primary.has_peers or primary.safe_change < Change.RELEASE:
        return found
    history_ms = await server.history_start_ms() if primary.was_promoted else 0
    around = await server.primaries_around([one.branch_id for one in foreign])
    origins = () if server.is_mysql else await _physical_origins(server)
    for write in foreign:
        before, after = around[write.branch_id]
        if server.is_mysql:
            is_promoted = primary.was_promoted or (bool(own) and after == own)
        else:
            is_promoted = f"{write.origin}.".startswith(origins)
        is_first = time_ms(write.branch_id) < history_ms
        if is_first or (before == named[write.branch_id] and is_promoted):
            found[write.branch_id] = Relation.SUCCESSOR
        elif own and before == own and not primary.was_promoted:
            found[write.branch_id] = Relation.OTHER
    return found


async def _physical_origins(server: SqlServer) -> tuple[str, ...]:
    """Returns how this database's origin begins, in a locator and in a context."""
    return tuple(
        form
        for system, database in await server.ask(_PHYSICAL_ORIGIN) or ()
        for form in (f"{system}/{database}.", f"p.{checksum(system)}.{checksum(database)}.")
    )


async def _transactions(
    server: SqlServer, relations: dict[str, Relation], *, is_direct: bool
) -> dict[str, Transaction]:
    sessions = {one: writer_of(one).session for one in relations}
    local = {number for x in relations if relations[x] is Relation.SAME and (number := sessions[x])}
    gone = await _gone(server, local) if local and is_direct else set()
    found = dict.fromkeys(relations, Transaction.UNKNOWN)
    for one, session in sessions.items():
        if relations[one] is Relation.SUCCESSOR:
            found[one] = Transaction.ENDED if session else Transaction.LEFT_BEHIND
        elif relations[one] is Relation.SAME and session in gone:
            found[one] = Transaction.ENDED
    # This query comes last, so a session that prepares a transaction and ends fails one test. In
    # MySQL, the id of an XA transaction names no server.
    is_asked = not server.is_mysql and set(found.values()) != {Transaction.UNKNOWN}
    since_s = min(map(time_ms, relations)) // 1_000 - _CLOCK_ERROR_S
    if is_asked and await server.run(_PREPARED.format(since_s=since_s)):
        return dict.fromkeys(relations, Transaction.UNKNOWN)
    return found


async def _gone(server: SqlServer, sessions: Collection[int]) -> set[int]:
    """Returns the sessions that the server no longer has. The user needs no privilege for that."""
    listed = ", ".join(map(str, sorted(sessions)))
    if not server.is_mysql:
        rows = await server.run(_SESSIONS_IN_POSTGRES.format(sessions=listed))
        return set(sessions) - {int(row[0]) for row in rows}
    rows = await server.run(_SESSIONS_IN_MYSQL.format(sessions=listed))
    is_own = {int(number): flag == "1" for number, flag in rows}
    hidden = {one for one in sessions if one not in is_own and await _is_unknown(server, one)}
    return hidden | {one for one in is_own if is_own[one]}


async def _is_unknown(server: SqlServer, session: int) -> bool:
    """Returns whether MySQL has no such session, although it hides those of other users.

    Both statements refuse to explain another user's session, but with another error than for a
    session that does not exist. MariaDB before 10.9 knows only the second statement.
    """
    for statement in ("EXPLAIN FOR CONNECTION", "SHOW EXPLAIN FOR"):
        try:
            await server.run(f"{statement} {session}")
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            codes = [code for one in (error, error.__cause__) if one for code in one.args[:1]]
            if _SYNTAX_ERROR in codes:
                continue
            return _UNKNOWN_SESSION in codes
        break
    return False
