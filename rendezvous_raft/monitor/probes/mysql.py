"""Talks to MySQL and MariaDB for monitors, with PyMySQL in a thread."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import datetime
from functools import partial
from typing import Any

import pymysql

from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.base.settings.urls import unreadable_files
from rendezvous_raft.monitor.driver_options import connect_arguments
from rendezvous_raft.monitor.ports import ProbeError, ProbeMisconfigured
from rendezvous_raft.monitor.probes.sql import (
    ANSWER_TIMEOUT_S,
    DELETED_AT_ONCE_MAX,
    LISTED_AT_ONCE_MAX,
    SqlProbe,
    SqlServer,
)
from rendezvous_raft.protocol.markers import (
    COMPAT_OVERWRITE_WARNING,
    COMPAT_TABLE,
    MARKER_TABLE,
    MYSQL_SCHEMA,
    MYSQL_UNSAFE_TABLES,
    Layout,
)
from rendezvous_raft.types import BranchId

BATCH_MAX = 500
FEED_PAUSE_MIN_S = 0.006
"""The shortest pause of the feed. A query costs more than in PostgreSQL."""
FEED_WAIT_S = 0.2
"""How long the thread repeats a query that finds nothing, before the feed says so."""

_FIND = f"SELECT branch_id FROM {MARKER_TABLE} WHERE branch_id IN %s"  # noqa: S608 - a constant
_LIST_AFTER = (
    f"SELECT branch_id, written_at FROM {MARKER_TABLE}"  # noqa: S608 - a constant
    " WHERE written_at > %s AND written_at < NOW(6) + INTERVAL 1 MINUTE ORDER BY written_at"
)
_DELETE_SOME = (
    f"DELETE FROM {MARKER_TABLE} WHERE written_at < NOW(6) - INTERVAL %s SECOND"  # noqa: S608
    f" ORDER BY written_at LIMIT {DELETED_AT_ONCE_MAX}"
)
_REFUSALS = {1044, 1064, 1142, 1143, 1146, 1193, 1227, 1235}
"""The codes for a missing privilege, and for an unknown statement, table or variable."""
_OFF = {"0", "OFF"}
"""Servers answer with a number or with a text, depending on their version."""
_REPLICATION = """SHOW GLOBAL VARIABLES WHERE variable_name IN (
'replica_parallel_workers', 'replica_preserve_commit_order', 'slave_parallel_workers',
'slave_preserve_commit_order', 'slave_parallel_mode', 'gtid_slave_pos', 'innodb_read_only')"""


class MysqlServer(SqlServer):
    """A MySQL or MariaDB server.

    Each statement commits by itself. Within a transaction at REPEATABLE READ, a connection would
    never see a new row (B9).

    `layout`: Which markers to look for. Writers of the original Rendezvous store them in the rows
    of `compat_table`, together with the data.
    """

    schemes = ("mysql", "mariadb")
    default_port = 3306
    schema = MYSQL_SCHEMA
    list_unsafe = MYSQL_UNSAFE_TABLES
    make_safe = f"ALTER TABLE {MARKER_TABLE} ENGINE=InnoDB"
    show_identity = "SELECT @@server_id, @@hostname, @@port"
    list_some = (
        f"SELECT branch_id, UNIX_TIMESTAMP(written_at) FROM {MARKER_TABLE}"  # noqa: S608
        f" WHERE branch_id > %s ORDER BY branch_id LIMIT {LISTED_AT_ONCE_MAX}"
    )
    list_newest = f"{_LIST_AFTER} DESC LIMIT {LISTED_AT_ONCE_MAX}"

    def __init__(
        self,
        url: str,
        *,
        timeout_s: float = ANSWER_TIMEOUT_S,
        layout: Layout = Layout.DEFAULT,
        compat_table: str = COMPAT_TABLE,
    ) -> None:
        super().__init__(url, timeout_s=timeout_s)
        self._find = _FIND
        if layout.is_compat:
            table = "`" + compat_table.replace("`", "``").replace("%", "%%") + "`"
            bid = layout.bid_name
            self._find = f"SELECT {bid} FROM {table} WHERE {bid} IN %s"  # noqa: S608 - quoted
            self.list_some = (
                f"SELECT DISTINCT {bid}, NULL FROM {table}"  # noqa: S608 - quoted
                f" WHERE {bid} > %s ORDER BY {bid} LIMIT {LISTED_AT_ONCE_MAX}"
            )
            self.list_newest = ""
        self._url = url
        self._options = _options(url, timeout_s)
        self._thread: ThreadPoolExecutor | None = None
        self._connection: pymysql.Connection[Any] | None = None
        self._poll_s = 0.0
        """How long the last query of `poll` took."""

    async def run(self, statement: str, *arguments: Any) -> list[tuple[Any, ...]]:
        """See `SqlServer.run`. Arguments are %s."""
        return await self._in_thread(partial(self._run, statement, arguments))

    async def poll(
        self, after: datetime, known: frozenset[str], pause_s: float
    ) -> list[tuple[Any, ...]]:
        """See `SqlServer.poll`. The thread repeats the query, and the event loop sleeps."""
        return await self._in_thread(partial(self._poll, after, known, pause_s))

    async def find(self, branch_ids: list[str]) -> frozenset[BranchId]:
        """See `SqlServer.find`."""
        found = frozenset(row[0] for row in await self.run(self._find, branch_ids))
        is_ours = self._find == _FIND  # the layouts of the original have no table of markers
        return found.union(await self.behind_horizon(set(branch_ids) - found if is_ours else ()))

    async def accepts_writes(self) -> bool:
        """See `SqlServer.accepts_writes`."""
        (flags,) = await self.run("SELECT @@global.read_only, @@global.innodb_read_only")
        return all(str(flag) in _OFF for flag in flags)  # readers of Aurora have only the second

    async def find_disorder(self) -> str:
        """See `SqlServer.find_disorder`. MariaDB always keeps the order within a GTID domain."""
        settings: dict[str, str] = dict(await self.run(_REPLICATION))
        if settings["innodb_read_only"] not in _OFF:
            return ""  # it shares the storage of its primary, and applies nothing itself
        for role in ("replica", "slave"):
            workers = int(settings.get(f"{role}_parallel_workers", 0))
            if workers > 1 and settings.get(f"{role}_preserve_commit_order") in _OFF:
                return f"it has {workers} workers; set {role}_preserve_commit_order = ON"
        return ""

    async def find_risks(self) -> list[str]:
        """See `SqlServer.find_risks`."""
        settings: dict[str, str] = dict(await self.run(_REPLICATION))
        is_parallel = (
            int(settings.get("slave_parallel_workers", 0)) > 1
            and settings.get("slave_parallel_mode") != "none"
        )
        risk = (
            f"{self.name} applies several GTID domains in parallel, and a marker covers only the"
            " writes of its own domain; let all writers of the service use one gtid_domain_id"
        )
        return [risk] if is_parallel and "," in settings.get("gtid_slave_pos", "") else []

    async def delete_some(self, older_than_s: float) -> int:
        """See `SqlServer.delete_some`."""
        await self.run(_DELETE_SOME, older_than_s)
        return max(0, int((await self.run("SELECT ROW_COUNT()"))[0][0]))

    async def close(self) -> None:
        """See `SqlServer.close`."""
        thread, self._thread = self._thread, None
        if thread is not None:
            # A cancellation would take the call out of the queue, behind a slow statement.
            closing = asyncio.get_running_loop().run_in_executor(thread, self._disconnect)
            thread.shutdown(wait=False)
            await asyncio.shield(closing)
            thread.shutdown()

    def is_refusal(self, cause: BaseException | None) -> bool:
        """See `SqlServer.is_refusal`."""
        return isinstance(cause, pymysql.MySQLError) and not _REFUSALS.isdisjoint(cause.args[:1])

    async def _in_thread(self, call: Callable[[], list[tuple[Any, ...]]]) -> list[tuple[Any, ...]]:
        if self._thread is None:
            self._thread = ThreadPoolExecutor(1, thread_name_prefix="mysql")
        loop = asyncio.get_running_loop()
        # As `asyncio.to_thread` does. The benchmark runs statements within a request.
        return await loop.run_in_executor(self._thread, copy_context().run, call)

    def _poll(
        self, after: datetime, known: frozenset[str], pause_s: float
    ) -> list[tuple[Any, ...]]:
        end_s, pause_s = time.monotonic() + FEED_WAIT_S, max(pause_s, FEED_PAUSE_MIN_S)

        def ask(statement: str, *arguments: Any) -> list[tuple[Any, ...]]:
            time.sleep(max(pause_s, self._poll_s))
            asked_s = time.monotonic()
            found = self._run(statement, arguments)
            self._poll_s = time.monotonic() - asked_s
            return found

        rows = ask(self.list_newest, after)
        if any(branch_id not in known for branch_id, _ in rows):
            return rows
        # PyMySQL is slow to read rows, so the repetitions skip as many as are known.
        list_more = _LIST_AFTER % f"'{after:%Y-%m-%d %H:%M:%S.%f}'"
        list_more += f" LIMIT {len(rows)}, {LISTED_AT_ONCE_MAX}"
        more: list[tuple[Any, ...]] = []
        while not more and time.monotonic() < end_s and self._thread is not None:  # not closed
            more = ask(list_more)
        if len(more) == LISTED_AT_ONCE_MAX or any(branch_id in known for branch_id, _ in more):
            return self._run(self.list_newest, (after,))  # `more` lacks some of the new rows
        return [*reversed(more), *rows]

    def _run(self, statement: str, arguments: tuple[Any, ...]) -> list[tuple[Any, ...]]:
        try:
            if self._connection is None:
                self._connection = self._connect()
            with self._connection.cursor() as cursor:
                cursor.execute(statement, arguments or None)
                return list(cursor.fetchall())
        except (pymysql.MySQLError, OSError) as error:
            self._disconnect()
            raise ProbeError(f"{self.name}: {error!r}{unreadable_files(self._url)}") from error

    def _connect(self) -> pymysql.Connection[Any]:
        connection = pymysql.connect(**self._options, defer_connect=True)
        place = self.address or self._options["host"], self._options["port"]
        link = socket.create_connection(place, self._timeout_s)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.connect(link)  # closes the socket if it fails
        return connection

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None and connection.open:
            connection.close()


def mysql_probe(
    urls: Sequence[str],
    *,
    primary: bool | None = None,
    layout: Layout = Layout.DEFAULT,
    compat_table: str = COMPAT_TABLE,
    check_commit_order: bool = True,
) -> SqlProbe:
    """Returns a probe that asks several servers. See `SqlProbe` and `MysqlServer`."""
    return SqlProbe(
        "mysql",
        partial(MysqlServer, layout=layout, compat_table=compat_table),
        urls,
        batch_max=BATCH_MAX,
        primary=primary,
        check_commit_order=check_commit_order and not layout.is_compat,
        warnings=(COMPAT_OVERWRITE_WARNING,) if layout.is_compat else (),
    )


def _password(password: str | bytes) -> str | bytes:
    """PyMySQL encodes text as Latin-1, and its error would show the character that is not."""
    text = password.decode() if isinstance(password, bytes) else password
    return text if max(map(ord, text), default=0) < 256 else text.encode()


def _options(url: str, timeout_s: float) -> dict[str, Any]:
    """Returns the arguments of `pymysql.connect` for a URL."""
    try:
        arguments = connect_arguments(Server(kind="mysql", url=url), "pymysql", timeout_s)
    except ValueError as error:
        raise ProbeMisconfigured(str(error)) from None
    if "unix_socket" in arguments:
        raise ProbeMisconfigured("a monitor cannot use unix_socket; give a host and a port")
    return arguments | {
        "password": _password(arguments["password"]),
        "autocommit": True,
        # MariaDB executes the first comment, and MySQL the second one. Without UTC, the hour before
        # the end of the summer time exists twice.
        "init_command": f"SET SESSION /*M! max_statement_time = {timeout_s}, */"
        f" /*!50708 max_execution_time = {timeout_s * 1_000:.0f}, */ time_zone = '+00:00'",
    }
