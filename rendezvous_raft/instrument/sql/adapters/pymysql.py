"""Hooks PyMySQL, so that its writes get markers and its reads wait for them.

All statements of the driver's cursors pass through `Connection.query`. A marker cannot be sent
while results are unread, so the methods that read the remaining results have hooks too.

The instrumentor (`owner`) installs the hooks once the application has imported the driver.
`outermost` surrounds a call of the driver: it waits before a read, and adds the marker to a write.

A `Link` gives all drivers one interface. Rendezvous uses it to send its own *internal statements*,
such as the INSERT of a marker, and to open *primary connections*, on which reads run while their
replica lags. Internal statements overwrite the warnings and row counts, so `with_diagnostics`
rewrites a query for them to return saved values.
"""
# ruff: noqa: SLF001 - the library has no public way to do this

from __future__ import annotations

from collections.abc import AsyncGenerator, Hashable, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import islice
from typing import Any

from pymysql.connections import Connection
from pymysql.constants import CLIENT, COMMAND, SERVER_STATUS
from pymysql.cursors import SSCursor

from rendezvous_raft.instrument.encryption import Encryption
from rendezvous_raft.instrument.patching.patcher import Hook, takes_any_call
from rendezvous_raft.instrument.sql.adapters.mysql import (
    MysqlLink,
    connection_hooks,
    diagnostics_of,
    place_of,
)
from rendezvous_raft.instrument.sql.call import outermost
from rendezvous_raft.instrument.sql.connection import tls_options
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    CONNECT_S_MAX,
    Address,
    Clone,
    Destination,
    Link,
    Status,
    as_rows,
    as_text,
)
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult, fetch_stream
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.mysql_diagnostics import LastResult
from rendezvous_raft.instrument.sql.pool.refused_logins import log_in
from rendezvous_raft.tracking.sync_async import run_now


class PymysqlLink(MysqlLink):
    """Wraps a `Connection` of PyMySQL."""

    def address(self) -> Address:
        """Returns the address from the connection's arguments."""
        one = self.connection
        host = one.unix_socket or one.host
        return Address(host, one.port, as_text(one.db or ""), as_text(one.user))

    def status(self) -> Status:
        """Returns the status, which does not say whether a transaction is open.

        The driver's transaction flag is outdated after a result set or an error.
        """
        if not self.connection.open:
            return Status.LOST
        result = self.connection._result
        is_busy = result is not None and (result.unbuffered_active or result.has_next)
        return Status.BUSY if is_busy else Status.READY

    def was_used(self) -> bool:
        """Returns whether a transaction may have begun before the hooks saw the connection."""
        has_read = self.connection._result is not None and not self.has_autocommit()
        return has_read or self._has_flag()

    def last_result(self) -> LastResult:
        """Returns the row counts of the last statement, and whether it has caused warnings."""
        if (result := self.connection._result) is None:
            return LastResult()
        rows = None if result.rows is None else result.affected_rows
        row_count = -1 if result.description else result.affected_rows
        return LastResult(row_count, bool(result.warning_count), rows)

    async def send(self, text: str) -> Rows:
        """Runs a statement without hooks or decoders, and restores the driver's last result."""
        connection = self.connection
        result, decoders = connection._result, connection.decoders
        connection.decoders = {}
        try:
            connection._execute_command(COMMAND.COM_QUERY, text)
            connection._read_query_result()
            return as_rows(connection._result.rows)
        finally:
            connection._result, connection.decoders = result, decoders

    async def ask_is_open(self) -> bool:
        """Returns the server's transaction flag. An empty statement refreshes an outdated flag."""
        result = self.connection._result
        if result is None or result.server_status is None:
            try:
                await self.run("DO 0")
            except self.connection.Error:
                return True
        return self._has_flag()

    def cloner(self) -> Clone:
        """Returns a function that connects with a copy of this connection's attributes."""
        given = vars(self.connection) | dict.fromkeys(("_sock", "_rfile", "_result"))

        @asynccontextmanager
        async def clone(address: Address | None) -> AsyncGenerator[Link]:
            connection = Connection.__new__(Connection)
            settings = vars(connection)
            settings |= given
            if address is not None:
                settings |= place_of(address) | {"db": address.database or None, "_secure": False}
                settings |= {"server_public_key": None, "_read_timeout": CONNECT_S_MAX}
            if isinstance(address, Destination):
                settings |= tls_options.for_pymysql(settings["client_flag"], address.encryption)
            connection.connect()
            with connection:
                yield PymysqlLink(connection)

        return clone

    def encryption(self) -> Encryption:
        """Returns the options that the driver has made of its arguments and its option file."""
        return tls_options.of_pymysql(vars(self.connection))

    def startup(self) -> Hashable:
        """Returns the driver, the encoding, the flags that affect parsing, and `init_command`."""
        flags = self.connection.client_flag & (CLIENT.IGNORE_SPACE | CLIENT.MULTI_STATEMENTS)
        return self.options(), flags, self.connection.init_command

    async def copy_conversions(self, primary: Link) -> None:
        """Copies the converters, the cursor class and the read timeout to a primary connection."""
        for name in ("encoders", "decoders", "cursorclass", "use_unicode", "_read_timeout"):
            setattr(primary.connection, name, getattr(self.connection, name))

    def fileno(self) -> int:
        """Returns the descriptor of the driver's socket."""
        return int(self.connection._sock.fileno())

    def _has_flag(self) -> bool:
        return bool(self.connection.server_status & SERVER_STATUS.SERVER_STATUS_IN_TRANS)


def link_to(connection: Any) -> Link | None:
    """Returns the link to a connection."""
    return PymysqlLink(connection) if isinstance(connection, Connection) else None


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for the methods that send a statement, read a result, connect or close."""
    yield from connection_hooks(Connection, PymysqlLink)
    yield Connection, "query", _query
    yield Connection, "next_result", _next_result
    yield Connection, "close", _close
    yield Connection, "connect", _connect
    yield SSCursor, "nextset", _next_result
    yield SSCursor, "fetchall", _next_result


@takes_any_call
def _query(
    owner: SqlInstrumentor, original: Hook, connection: Any, sql: Any, *more: Any, **options: Any
) -> Any:
    link, text = PymysqlLink(connection), as_text(sql, connection.encoding)
    # The only further argument is `unbuffered`, with which the rows are fetched later.
    is_lazy = any((*more, *options.values()))
    send = partial(_query_primary, sql, is_lazy)
    with outermost(owner, link, text, send, is_lazy=is_lazy) as result:
        if result is None:
            return original(connection, link.with_diagnostics(sql, text), *more, **options)
        # Every class of cursor takes its rows from the connection's last result.
        connection._result = result.returned
        connection._affected_rows = result.returned.affected_rows
        return connection._affected_rows


def _query_primary(sql: Any, is_lazy: bool, primary: Link) -> QueryResult:  # noqa: FBT001 - faster
    """Returns the driver's result object, with all rows, so that it needs no connection."""
    count = primary.connection.query(sql, unbuffered=is_lazy)
    result = primary.connection._result
    if is_lazy:
        try:
            unread = iter(result._read_rowdata_packet_unbuffered, None)
            rows = fetch_stream(lambda size: list(islice(unread, size)))
        finally:
            if primary.connection.open:
                result._finish_unbuffered_query()
            result.unbuffered_active = False
        result._read_rowdata_packet_unbuffered = partial(next, iter(rows), None)
        result.affected_rows = count
    return QueryResult(returned=result)


def _next_result(
    owner: SqlInstrumentor, original: Hook, target: Any, /, *arguments: Any, **options: Any
) -> Any:
    connection = target.connection if isinstance(target, SSCursor) else target
    if connection is None:
        return original(target, *arguments, **options)
    with outermost(owner, PymysqlLink(connection), None):
        return original(target, *arguments, **options)


def _close(owner: SqlInstrumentor, original: Hook, connection: Any) -> None:
    """Closes a connection, but first inserts the markers that unread results have delayed."""
    link = PymysqlLink(connection)
    if link.status() is Status.BUSY and link.has_autocommit():
        tracked = owner.tracked(link)
        if tracked.writes or tracked.due:
            with suppress(connection.Error), outermost(owner, link, None):
                connection.ping(reconnect=False)  # The ping discards the unread results.
    original(connection)
    owner.closed(connection)


def _connect(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, *arguments: Any, **options: Any
) -> None:
    """Drops the state of any earlier login, connects, and notes the server as a possible primary.

    `log_in` retries if Rendezvous's own connections may have filled the server.
    """
    owner.closed(connection)
    diagnostics_of.pop(connection, None)
    connect = partial(original, connection, *arguments, **options)
    # The only argument is a socket that the caller has opened, which serves only one attempt.
    if any((*arguments, *options.values())):
        connect()
    else:
        run_now(log_in(owner, connect, lambda: [PymysqlLink(connection).address()]))
    owner.primaries.note(PymysqlLink(connection))
