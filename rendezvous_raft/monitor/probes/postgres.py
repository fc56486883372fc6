"""Talks to PostgreSQL for monitors, with asyncpg."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

import asyncpg
import structlog

from rendezvous_raft.base.settings.urls import split_url, unreadable_files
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
from rendezvous_raft.types import BranchId

BATCH_MAX = 1_000
WAIT_STEP_S = 0.004
WAIT_STEPS = 20
"""A server that waits for a commit checks at this interval, so many times. Logs of slow queries
often begin at 100 ms."""
WAIT_WORTH_S = 0.010
"""A wait in the server costs as much as queries at this interval. So a shorter wait saves nothing,
and neither does one in place of a longer pause."""
SHORT_WAITS_MAX = 4
BUSY_S = 0.5
"""After so many short waits in a row, a feed does without waits for so long."""
REFUSED_S = 600.0
"""The same after a wait has failed, for example because the user may not use PL/pgSQL."""

_AWAIT_COMMIT = """
DO $$ DECLARE latest txid_snapshot; BEGIN
  FOR step IN 1..{steps} LOOP
    latest := txid_current_snapshot();
    EXIT WHEN latest::text IS DISTINCT FROM current_setting('rendezvous.snapshot', true)
      OR txid_snapshot_xmin(latest) <> txid_snapshot_xmax(latest);
    PERFORM pg_sleep({step_s});
    COMMIT;
  END LOOP;
  PERFORM set_config('rendezvous.snapshot', latest::text, false);
END $$"""
"""Returns once a transaction may have committed since this statement last returned.

It sleeps only while the snapshot stays the same, because a sleeping statement holds its snapshot,
and an outdated one can block the replay on a standby. A standby's snapshot does not list the open
transactions between xmin and xmax, so the statement does not sleep while there are any. The COMMIT
gives each step a new snapshot at any isolation level. The text is constant, so it takes one entry
of `pg_stat_statements`."""
_UNSUPPORTED_OPTION = re.compile(r"(channel_binding|gssencmode|require_auth)=.*")
_OUTAGES = {"08", "28", "3D", "40", "53", "57"}
"""The classes of errors about a connection, a login, a conflict, resources or a cancellation."""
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

_log = structlog.get_logger(__name__)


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
        # The third column saves most servers the round trip of `check_copies`.
        "SELECT branch_id, written_at,"  # noqa: S608 - constants
        " EXISTS (SELECT FROM pg_subscription_rel WHERE srsubstate <> 'r')"
        f" FROM {MARKER_TABLE} WHERE written_at > $1 AND written_at < now() + interval '1 minute'"
        f" ORDER BY written_at DESC LIMIT {LISTED_AT_ONCE_MAX}"
    )

    def __init__(self, url: str, *, timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        super().__init__(url, timeout_s=timeout_s)
        self._url = _for_asyncpg(url)
        self._connection: asyncpg.Connection[Any] | None = None
        self._lock = asyncio.Lock()
        self._poll_s = 0.0
        """How long the last query of `poll` took."""
        self._waits_from = 0.0
        """From when `poll` lets the server wait, on the monotonic clock."""
        self._short_waits = 0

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

    async def poll(
        self, after: datetime, known: frozenset[str], pause_s: float
    ) -> list[tuple[Any, ...]]:
        """See `SqlServer.poll`. A quiet server waits for its next commit, and answers only then."""
        began_s, pause_s = time.monotonic(), max(pause_s, self._poll_s)
        if pause_s < WAIT_WORTH_S and began_s >= self._waits_from:
            await self._await_commit()
        if (left_s := began_s + pause_s - time.monotonic()) > 0:
            await asyncio.sleep(left_s)
        asked_s = time.monotonic()
        rows = await self.run(self.list_newest, after)
        self._poll_s = time.monotonic() - asked_s
        if any(may_copy and branch_id not in known for branch_id, _, may_copy in rows):
            await self.check_copies()
        return [row[:2] for row in rows]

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

    def is_refusal(self, cause: BaseException | None) -> bool:
        """See `SqlServer.is_refusal`. Managed servers refuse functions with various codes."""
        return isinstance(cause, asyncpg.PostgresError) and cause.sqlstate[:2] not in _OUTAGES

    async def _await_commit(self) -> None:
        began_s = time.monotonic()
        try:
            await self.run(_AWAIT_COMMIT.format(steps=WAIT_STEPS, step_s=WAIT_STEP_S))
        except ProbeError as error:  # if the server is gone, the next query fails too
            _log.info("feed_wait_failed", error=str(error), effect="the feed sends more queries")
            self._waits_from = began_s + REFUSED_S
            return
        is_short = time.monotonic() - began_s < WAIT_WORTH_S
        self._short_waits = self._short_waits + 1 if is_short else 0
        if self._short_waits == SHORT_WAITS_MAX:
            self._waits_from, self._short_waits = began_s + BUSY_S, 0

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.terminate()


def postgres_probe(urls: Sequence[str], *, primary: bool | None = None) -> SqlProbe:
    """Returns a probe that asks several servers. See `SqlProbe`."""
    return SqlProbe("postgres", PostgresServer, urls, batch_max=BATCH_MAX, primary=primary)


class PostgresPrimary(PostgresServer):
    """The primary. Its URL may list several hosts, of which `target_session_attrs` chooses one."""

    def __init__(self, url: str, *, timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        parts = split_url(url)
        login, at, hosts = parts.netloc.rpartition("@")
        first = parts._replace(netloc=login + at + hosts.partition(",")[0]).geturl()
        is_chosen = "," in hosts and "target_session_attrs=" in parts.query
        super().__init__(first if is_chosen else url, timeout_s=timeout_s)
        self._url = _for_asyncpg(url)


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
