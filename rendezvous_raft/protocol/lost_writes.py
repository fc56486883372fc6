"""Proves that a write can no longer commit, so that its readers can be released.

A writer may die before its commit, and a failover or a restore may lose a committed write. The
marker then never arrives. To *release* such a write, a reader or a monitor commits the marker on
the primary, without data. All readers and monitors then find the marker as usual.

The invariant: only a write that has *ended* is released. Whatever that write has committed precedes
the marker, so the release is safe even if the data exists. A write has ended if:

| evidence | who has it |
|---|---|
| its context reports no open transaction, or its branch is closed | readers |
| SQL: its database session is gone, and no transaction is prepared | readers and monitors |
| Redis: the primary has another replication id than at the write | readers and monitors |

A snapshot is no evidence, because it omits a transaction whose first statement waits for a lock.

The id of a SQL write names its session, so the session reaches every reader, also through released
SDKs and nodes. The 16 digits after the time hold the session's number, a sequence number and a
checksum. The checksum tells such an id from a random one. It includes a name of the database, so no
other shard mistakes the number for a local session.
"""
# ruff: noqa: S608 - the statements have only numbers, checked ids, and a quoted name

from __future__ import annotations

import itertools
import os
import re
import zlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

from rendezvous_raft.protocol import call_limits as limits
from rendezvous_raft.protocol import horizon

RELEASED = (
    "The write {branch_id} never committed, or a failover, restore or eviction has lost it or its"
    " marker. Its data may be gone. Readers stop waiting for it, and read the current state"
)
MAY_BE_REPLICA = (
    "it may be a writable replica. If it is the primary, remove its replication settings, and grant"
    " the user REPLICATION CLIENT, or SLAVE MONITOR in MariaDB"
)
RELEASED_AT_ONCE_MAX = 100
"""Bounds the statements of one attempt, and their length."""

Run = Callable[[str], Awaitable[Sequence[Sequence[Any]]]]
"""Runs a statement on a primary that follows no other server, and returns its rows."""

_SESSION_BITS, _SEQUENCE_BITS, _CHECK_BITS = 32, 16, 17
_NAMING_LENGTH = 13
"""The digits with those bits. The hint at a shard may replace the three digits after them."""
_UNKNOWN_SESSION, _SYNTAX_ERROR = 1094, 1064
_is_generated = re.compile(rf"{limits.ID_ALPHABET}+{limits.GENERATED_ID}").fullmatch
_sequence = itertools.count(int.from_bytes(os.urandom(4)))

# CASE fixes the order: a session that prepares a transaction and then ends must fail one test.
_ENDED_IN_POSTGRES = """SELECT one::text FROM unnest(ARRAY[{sessions}]) one WHERE CASE
  WHEN pg_is_in_recovery() THEN false
  WHEN one IN (SELECT pid FROM pg_catalog.pg_stat_activity WHERE pid <> pg_backend_pid()) THEN false
  ELSE NOT EXISTS (SELECT FROM pg_catalog.pg_prepared_xacts WHERE database = current_database())
END"""
_SESSIONS_IN_MYSQL = (
    "SELECT CONCAT(id), CONCAT(id = CONNECTION_ID()) FROM information_schema.processlist"
    " WHERE id IN ({sessions})"
)
_RUNNING_IN_MARIADB = "SHOW GLOBAL STATUS LIKE 'Slaves_running'"
_POSITIONS_IN_MARIADB = "SELECT CONCAT(@@server_id), @@gtid_slave_pos, @@gtid_current_pos"


def ulid_with_session(now_ms: int, session: int, database: str) -> str:
    """Returns a ULID that names a session. `database` is a name that only its replicas share."""
    time, (rest, sequence) = limits.as_digits(now_ms), divmod(next(_sequence), 1 << _SEQUENCE_BITS)
    named = session << _SEQUENCE_BITS | sequence
    digits = limits.as_digits(named << _CHECK_BITS | _check(time, named, database), _NAMING_LENGTH)
    return time + digits + limits.as_digits(rest, 3)


def name_in_mysql(schema: str, stored_id: str) -> str:
    """Returns the name of a MySQL database for `ulid_with_session`. Empty: it stores no id."""
    return stored_id and f"{schema}/{stored_id.removeprefix(horizon.ORIGIN)}"


def can_name(session: int) -> bool:
    """Returns whether an id has room for the number of a session."""
    return 0 < session < 1 << _SESSION_BITS


def session_of(branch_id: str, database: str) -> int | None:
    """Returns the session of a write to this database, or None if the id names none."""
    if not (database and _is_generated(branch_id)):
        return None
    ulid, number = branch_id[-limits.ULID_LENGTH :], 0
    for digit in ulid[limits.TIME_LENGTH :][:_NAMING_LENGTH]:
        number = number << 5 | limits.ULID_DIGITS.index(digit)
    named, check = divmod(number, 1 << _CHECK_BITS)
    is_named = check == _check(ulid[: limits.TIME_LENGTH], named, database)
    return named >> _SEQUENCE_BITS if is_named else None


async def with_ended_session(
    run: Run, branch_ids: Iterable[str], database: str, *, is_mysql: bool
) -> list[str]:
    """Returns the SQL writes whose sessions are gone. The user needs no privilege for that."""
    sessions = {one: found for one in branch_ids if (found := session_of(one, database))}
    if not (numbers := sorted(set(sessions.values()))):
        return []
    listed = ", ".join(map(str, numbers))
    if is_mysql:
        # After a restart, the asking session may have the number of the writer's.
        rows = await run(_SESSIONS_IN_MYSQL.format(sessions=listed))
        is_own = {int(number): flag == "1" for number, flag in rows}
        ended = {one for one in is_own if is_own[one]}
        ended |= {one for one in numbers if one not in is_own and await _is_unknown(run, one)}
    else:
        ended = {int(row[0]) for row in await run(_ENDED_IN_POSTGRES.format(sessions=listed))}
    return [one for one in sessions if sessions[one] in ended]


async def is_primary_in_mysql(run: Run) -> bool:
    """Returns whether a writable server proves that it is no replica, not even a stopped one.

    On a replica, a release would come too early, and the real marker would stop the replication.
    """
    sources = None
    for statement in ("SHOW REPLICA STATUS", "SHOW SLAVE STATUS"):
        with suppress(Exception):  # tidy: allow swallowing: it needs a privilege
            sources = await run(statement) if sources is None else sources
    if sources is not None and not sources:
        return True
    # Only MariaDB shows every user whether it replicates, and who wrote its last transaction.
    if [row[1] for row in await run(_RUNNING_IN_MARIADB)] != ["0"]:
        return False
    ((own_id, applied, latest),) = await run(_POSITIONS_IN_MARIADB)
    has_written_since = f"-{own_id}-" in latest
    return has_written_since if applied else not sources


async def is_replicating_in_mariadb(run: Run) -> bool:
    """Returns whether a server is a running replica. Oracle's MySQL hides that from most users."""
    return any(row[1] != "0" for row in await run(_RUNNING_IN_MARIADB))


async def lacking_in_sql(run: Run, table: str, branch_ids: Iterable[str]) -> list[str]:
    """Returns the writes for which a table has neither a marker nor a horizon."""
    if not (wanted := list(filter(_is_generated, branch_ids))):
        return []
    listed = ", ".join(f"'{one}'" for one in wanted)
    is_note = f"branch_id > '{horizon.NOTE}' AND branch_id < '{horizon.AFTER_NOTES}'"
    rows = await run(f"SELECT branch_id FROM {table} WHERE branch_id IN ({listed}) OR {is_note}")
    found = {row[0] for row in rows}
    found.update(horizon.covered(wanted, horizon.latest(found)))
    return [one for one in wanted if one not in found]


async def release_in_sql(
    run: Run, table: str, ended: Iterable[str], *, is_mysql: bool
) -> list[str]:
    """Inserts the markers of ended writes, and returns those that nobody else has inserted."""
    released = []
    for branch_id in filter(_is_generated, ended):
        row = f"INTO {table} (branch_id) VALUES ('{branch_id}')"
        if is_mysql:
            await run(f"INSERT IGNORE {row}")
            query = "SELECT CONCAT(ROW_COUNT())"
        else:
            added = f"INSERT {row} ON CONFLICT DO NOTHING RETURNING 1"
            query = f"WITH added AS ({added}) SELECT count(*)::text FROM added"
        if (await run(query))[0][0] == "1":
            released.append(branch_id)
    return released


def is_from_earlier_primary(origin: str, replication_id: str, stored_ids: Iterable[str]) -> bool:
    """Returns whether a write to Redis has gone to a predecessor of this primary.

    `origin` is that of the write, as `tracking/database_identity.py` forms it. The other arguments
    describe the primary. The ids that it has stored tell a successor from another shard.
    """
    _, server, _, stored = origin.split(".") if origin.count(".") == 3 else [""] * 4
    is_same_data = bool(stored) and any(one.endswith(stored) for one in stored_ids)
    return is_same_data and bool(server and replication_id) and server != checksum(replication_id)


def checksum(name: str) -> str:
    """Returns a checksum of 8 hexadecimal digits for a name. An empty name stays empty."""
    return name and f"{zlib.crc32(name.encode(errors='replace')):08x}"


def _check(time: str, named: int, database: str) -> int:
    return zlib.crc32(f"{time}{named} {database}".encode(errors="replace")) % (1 << _CHECK_BITS)


async def _is_unknown(run: Run, session: int) -> bool:
    """Returns whether MySQL has no such session, although it hides those of other users.

    Both statements refuse to explain another user's session, but with another error than for a
    session that does not exist. MariaDB before 10.9 knows only the second statement.
    """
    for statement in ("EXPLAIN FOR CONNECTION", "SHOW EXPLAIN FOR"):
        try:
            await run(f"{statement} {session}")
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            codes = [code for one in (error, error.__cause__) if one for code in one.args[:1]]
            if _SYNTAX_ERROR in codes:
                continue
            return _UNKNOWN_SESSION in codes
        break
    return False
