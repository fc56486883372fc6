"""Asks a SQL server for its name, and for the servers that have written its markers.

Each marker's id names the server that took the write (`names.py`). So the marker table is a history
of the primaries, which every user may read: a successor has the markers of its predecessor, and
then its own.

| | a server's name stands for | it changes when |
|---|---|---|
| PostgreSQL | the start of the server, and the database | the server restarts |
| MySQL | the host, port and `server_id`, the schema, and the id stored there | one of those does |
"""
# ruff: noqa: S608 - the statements have only constants, checked ids, and a quoted name

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from rendezvous_raft.base.proofs import names
from rendezvous_raft.protocol import call_limits as limits
from rendezvous_raft.protocol import horizon

Rows = Sequence[Sequence[Any]]
Run = Callable[[str], Awaitable[Rows]]
NAMES_MAX = 256
"""How many names a process caches, because each write needs one."""
RECENT_MARKERS = 100
"""How many of the newest markers show who writes to a server at present."""
# Aurora's readers set only the second variable.
MYSQL_READ_ONLY = (
    "IF(CONCAT(@@global.read_only) IN ('0', 'OFF') AND NOT @@innodb_read_only, '0', '1')"
)
POSTGRES_READ_ONLY = "pg_is_in_recovery()::int::text"
"""Both columns are "0" on a server that takes writes."""

_is_generated = re.compile(rf"{limits.ID_ALPHABET}+{limits.GENERATED_ID}").fullmatch
_NAME_IN_POSTGRES = (
    "SELECT extract(epoch FROM pg_postmaster_start_time()) || '/' || current_database()"
)
_NAME_IN_MYSQL = f"""SELECT CONCAT_WS(':', @@hostname, @@port, @@server_id),
  COALESCE(DATABASE(), ''), COALESCE(MIN(branch_id), '') FROM {{table}}
  WHERE branch_id BETWEEN '{horizon.ORIGIN}' AND '{horizon.ORIGIN}~'"""


@lru_cache(NAMES_MAX)
def name_in_postgres(identity: str) -> str:
    """Returns the name of a primary, given `<start time>/<database>`."""
    return names.name_of(identity)


@lru_cache(NAMES_MAX)
def name_in_mysql(identity: str, schema: str, stored_id: str) -> str:
    """Returns the name of a primary, given a text that begins with `<host>:<port>:<server_id>`."""
    return names.name_of(*identity.split(":")[:3], schema, stored_id.removeprefix(horizon.ORIGIN))


@dataclass(frozen=True, slots=True, kw_only=True)
class SqlServer:
    """A connection to a server with a marker table. The queries need no further privilege."""

    run: Run
    """Runs a statement, and returns its rows."""
    ask: Callable[[str], Awaitable[Rows | None]]
    """Does the same, but returns None if the server refuses the statement."""
    table: str
    """The marker table's name, for a statement."""
    schema: str
    """The marker table's schema. Empty: the connection's current one."""
    is_mysql: bool

    async def name(self) -> str:
        """Returns the name that writers give this server. Empty: it has none yet."""
        if not self.is_mysql:
            return name_in_postgres((await self.run(_NAME_IN_POSTGRES))[0][0])
        ((identity, database, note),) = await self.run(_NAME_IN_MYSQL.format(table=self.table))
        return name_in_mysql(identity, self.schema or database, note)

    async def recent_markers(self) -> list[str]:
        """Returns the newest markers with a generated id, the newest one first."""
        rows = await self.run(
            f"SELECT branch_id FROM {self.table} WHERE LEFT(branch_id, 1) <> '{horizon.NOTE}'"
            f" ORDER BY written_at DESC LIMIT {RECENT_MARKERS}"
        )
        return [one for (one,) in rows if _is_generated(one)]

    async def recent_primaries(self) -> list[str]:
        """Returns the server of each recent marker that names one, the newest one first."""
        return [
            name for one in await self.recent_markers() if (name := names.writer_of(one).server)
        ]

    async def history_start_ms(self) -> float:
        """Returns the time in the oldest marker that names a server. Infinite: there is none."""
        kinds = ", ".join(f"'{one}'" for one in limits.NAMING_DIGITS)
        rows = await self.run(
            f"SELECT branch_id FROM {self.table} WHERE LEFT(branch_id, 1) <> '{horizon.NOTE}'"
            f" AND LEFT(RIGHT(branch_id, {limits.ULID_LENGTH - limits.TIME_LENGTH}), 1)"
            f" IN ({kinds}) ORDER BY written_at LIMIT 1"
        )
        if not rows:
            return math.inf
        return horizon.time_ms(rows[0][0]) if _is_generated(rows[0][0]) else 0

    async def primaries_around(self, branch_ids: Sequence[str]) -> dict[str, tuple[str, str]]:
        """Returns for each write the servers of its service's last earlier and newest later marker.

        A name is empty if there is no such marker.
        """
        queries = (
            f"SELECT '{one}', {self._newest(one, horizon.split(one)[0], one)},"
            f" {self._newest(one, one, horizon.split(one)[0] + '8')}"
            for one in filter(_is_generated, branch_ids)
        )
        return {
            one: (names.writer_of(before).server, names.writer_of(after).server)
            for one, before, after in await self.run(" UNION ALL ".join(queries))
        }

    async def lacking(self, branch_ids: Iterable[str]) -> list[str]:
        """Returns the generated ids for which the table has neither a marker nor a horizon."""
        if not (wanted := list(filter(_is_generated, branch_ids))):
            return []
        listed = ", ".join(f"'{one}'" for one in wanted)
        is_note = f"branch_id > '{horizon.NOTE}' AND branch_id < '{horizon.AFTER_NOTES}'"
        rows = await self.run(
            f"SELECT branch_id FROM {self.table} WHERE branch_id IN ({listed}) OR {is_note}"
        )
        found = {row[0] for row in rows}
        found.update(horizon.covered(wanted, horizon.latest(found)))
        return [one for one in wanted if one not in found]

    def _newest(self, like: str, after: str, before: str) -> str:
        """Returns a subquery for the last id of a range that has this form and names a server."""
        position = len(like) - limits.ULID_LENGTH + limits.TIME_LENGTH + 1
        kinds = ", ".join(f"'{one}'" for one in limits.NAMING_DIGITS)
        return (
            f"COALESCE((SELECT branch_id FROM {self.table}"
            f" WHERE branch_id > '{after}' AND branch_id < '{before}'"
            f" AND LENGTH(branch_id) = {len(like)}"
            f" AND SUBSTR(branch_id, {position}, 1) IN ({kinds})"
            " ORDER BY branch_id DESC LIMIT 1), '')"
        )
