"""Talks to PostgreSQL for monitors, with asyncpg."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import asyncpg

from rendezvous_raft.monitor.driver_options import postgres_url
from rendezvous_raft.monitor.ports import ProbeError, ProbeMisconfigured
from rendezvous_raft.monitor.probes.sql import (
    ANSWER_TIMEOUT_S,
    DELETED_AT_ONCE_MAX,
    LISTED_AT_ONCE_MAX,
    SqlProbe,
    SqlServer,
)
from rendezvous_raft.protocol.markers import MARKER_TABLE, POSTGRES_SCHEMA, POSTGRES_UNSAFE_TABLES
from rendezvous_raft.settings.urls import unreadable_files
from rendezvous_raft.types import BranchId

BATCH_MAX = 1_000

_UNSUPPORTED_OPTION = re.compile(r"(channel_binding|gssencmode|require_auth)=.*")
_FIND = f"SELECT branch_id FROM {MARKER_TABLE} WHERE branch_id = ANY($1::text[])"  # noqa: S608
_DELETE_SOME = f"""
WITH deleted AS (
  DELETE FROM {MARKER_TABLE} WHERE branch_id = ANY(ARRAY(
    SELECT branch_id FROM {MARKER_TABLE}
    WHERE written_at < now() - make_interval(secs => $1) LIMIT {DELETED_AT_ONCE_MAX}
  )) RETURNING 1
) SELECT count(*) FROM deleted"""  # noqa: S608 - constants
_SUBSCRIPTIONS = f"""
SELECT srsubid FROM pg_subscription_rel
WHERE srrelid = to_regclass('{MARKER_TABLE}')"""  # noqa: S608 - a constant
_UNCOPIED = f"""
SELECT srrelid::regclass::text FROM pg_subscription_rel
WHERE srsubstate <> 'r' AND srsubid IN ({_SUBSCRIPTIONS}) ORDER BY 1 LIMIT 10"""  # noqa: S608
_APART = f"""
SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r' AND EXISTS ({_SUBSCRIPTIONS})
AND (oid IN (SELECT srrelid FROM pg_subscription_rel) OR NOT relispartition
  AND relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('{MARKER_TABLE}')))
AND oid NOT IN (SELECT srrelid FROM pg_subscription_rel WHERE srsubid IN ({_SUBSCRIPTIONS}))
ORDER BY 1 LIMIT 10"""  # noqa: S608 - constants


class PostgresServer(SqlServer):
    """A PostgreSQL server. Each statement commits by itself, so each sees the newest rows (B9)."""

    schemes = ("postgresql", "postgres")
    default_port = 5432
    schema = POSTGRES_SCHEMA
    list_unsafe = POSTGRES_UNSAFE_TABLES
    make_safe = f"ALTER TABLE {MARKER_TABLE} SET LOGGED"
    show_identity = "SELECT pg_postmaster_start_time()"  # in microseconds
    list_some = (
        f"SELECT branch_id, extract(epoch FROM written_at) FROM {MARKER_TABLE}"  # noqa: S608
        f" WHERE branch_id > $1 ORDER BY branch_id LIMIT {LISTED_AT_ONCE_MAX}"
    )
    list_newest = (
        f"SELECT branch_id, written_at FROM {MARKER_TABLE}"  # noqa: S608 - constants
        " WHERE written_at > $1 AND written_at < now() + interval '1 minute'"
        f" ORDER BY written_at DESC LIMIT {LISTED_AT_ONCE_MAX}"
    )

    def __init__(self, url: str, *, timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        super().__init__(url, timeout_s=timeout_s)
        self._url = _for_asyncpg(url)
        self._connection: asyncpg.Connection[Any] | None = None
        self._lock = asyncio.Lock()

    async def run(self, statement: str, *arguments: Any) -> list[tuple[Any, ...]]:
        """See `SqlServer.run`. Arguments are $1, $2 and so on."""
        async with self._lock:
            try:
                if self._connection is None:
                    self._connection = await asyncpg.connect(
                        self._url,
                        loop=_LoopTo(self.address) if self.address else None,
                        timeout=self._timeout_s,
                        command_timeout=self._timeout_s,
                        server_settings={"statement_timeout": f"{self._timeout_s * 1_000:.0f}"},
                    )
                return [tuple(row) for row in await self._connection.fetch(statement, *arguments)]
            except asyncpg.ClientConfigurationError as error:
                raise ProbeMisconfigured(f"{self.name}: {error}") from error
            except Exception as error:
                # With a broken connection, asyncpg raises errors of many unrelated classes.
                self._disconnect()
                raise ProbeError(f"{self.name}: {error!r}{unreadable_files(self._url)}") from error
            except BaseException:  # cancelled: the answer may still come
                self._disconnect()
                raise

    async def find(self, branch_ids: list[str]) -> frozenset[BranchId]:
        """See `SqlServer.find`."""
        found = frozenset(row[0] for row in await self.run(_FIND, branch_ids))
        if found := found.union(await self.behind_horizon(set(branch_ids) - found)):
            await self.check_copies()
        return found

    async def check_copies(self) -> None:
        """A logical subscription applies transactions without the tables that it copies (B13).

        A table that is ready has caught up with the others. So it has the data of each marker that
        was read before this check.
        """
        if tables := [name for (name,) in await self.run(_UNCOPIED)]:
            raise ProbeError(
                f"{self.name}: the logical subscription has not copied {', '.join(tables)} yet, so"
                " branches stay open; if this lasts, see the log of that server"
            )

    async def find_risks(self) -> list[str]:
        """See `SqlServer.find_risks`."""
        tables = ", ".join(name for (name,) in await self.run(_APART))
        risk = (
            f"{self.name}: waits do not cover {tables}; if the service writes to these tables, add"
            f" them to the publication and subscription of {MARKER_TABLE}"
        )
        return [risk] if tables else []

    async def is_primary(self) -> bool:
        """A logical subscriber accepts writes, but receives its markers from another server."""
        return await self.accepts_writes() and not await self.run(_SUBSCRIPTIONS)

    async def accepts_writes(self) -> bool:
        """See `SqlServer.accepts_writes`."""
        return not (await self.run("SELECT pg_is_in_recovery()"))[0][0]

    async def delete_some(self, older_than_s: float) -> int:
        """See `SqlServer.delete_some`."""
        return int((await self.run(_DELETE_SOME, older_than_s))[0][0])

    async def close(self) -> None:
        """See `SqlServer.close`."""
        if self._connection is not None:
            with suppress(asyncpg.PostgresError, asyncpg.InterfaceError, OSError, TimeoutError):
                await self._connection.close(timeout=self._timeout_s)
        self._disconnect()

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.terminate()


def postgres_probe(urls: Sequence[str], *, primary: bool | None = None) -> SqlProbe:
    """Returns a probe that asks several servers. See `SqlProbe`."""
    return SqlProbe("postgres", PostgresServer, urls, batch_max=BATCH_MAX, primary=primary)


def _for_asyncpg(url: str) -> str:
    """Returns a URL without the options that only libpq knows. It drops no demand for security."""
    url = postgres_url(url, for_asyncpg=True)
    for option in filter(_UNSUPPORTED_OPTION.fullmatch, url.partition("?")[2].split("&")):
        raise ProbeMisconfigured(
            f"a monitor cannot use {option}; remove it, and verify the server with"
            " sslmode=verify-full"
        )
    return url


class _LoopTo:
    """The running event loop, except that it connects to one address.

    asyncpg has no `hostaddr`, and needs the name of the host for TLS and for the password file.
    """

    def __init__(self, address: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._address = address

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def create_connection(self, factory: Any, host: str, port: int, **options: Any) -> Any:
        if options.get("ssl"):
            options.setdefault("server_hostname", host)
        return await self._loop.create_connection(factory, self._address, port, **options)
