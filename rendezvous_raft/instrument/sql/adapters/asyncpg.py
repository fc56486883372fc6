"""Hooks asyncpg, so that its writes get markers and its reads wait for them.

The instrumentor (`owner`) installs the hooks once the application has imported the driver. Each
statement then runs within a `Call`, which waits before a read and adds the marker to a write.
asyncpg's transaction blocks send BEGIN and COMMIT through `execute`, so they need no hooks.

A `Link` gives all drivers one interface. Rendezvous uses it to send its own *internal statements*,
such as the INSERT of a marker, and to open *primary connections*, on which reads run while their
replica lags.

Preparing a query reads no rows, so only its execution is a read. There are two exceptions. The
first statement of a transaction at REPEATABLE READ takes the snapshot, even if it only prepares.
And a query may name a table or a column that has yet to reach its replica.
"""
# ruff: noqa: SLF001 - the library has no public way to do this

from __future__ import annotations

import asyncio
import csv
import io
from collections.abc import AsyncGenerator, Hashable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import asyncpg
from asyncpg import connect_utils
from asyncpg.cursor import Cursor, CursorIterator
from asyncpg.prepared_stmt import PreparedStatement

from rendezvous_raft.base.sql_drivers import unwrapped
from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.encryption import Encryption
from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.adapters import asyncpg_codecs
from rendezvous_raft.instrument.sql.call import Call
from rendezvous_raft.instrument.sql.connection import tls_options
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Clone,
    Destination,
    Link,
    Status,
    as_rows,
    as_text,
)
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.dialects import POSTGRES, SAVEPOINT
from rendezvous_raft.instrument.sql.language.statements import Kind, Statement
from rendezvous_raft.instrument.sql.marker_check import SqlMarkerCheck
from rendezvous_raft.instrument.sql.pool.refused_logins import log_in, named_in
from rendezvous_raft.instrument.sql.pool.session_settings import ResultMayDiffer
from rendezvous_raft.tracking.blocks import is_suppressed

_SINGLE = ("execute", "fetch", "fetchrow", "fetchval")
_BULK = ("_executemany", "_copy_in", "_copy_out")
"""The methods of a connection whose first argument is the text of a statement. Only the `_SINGLE`
ones can fall back to the primary."""
_UNKNOWN_NAMES = asyncpg.SyntaxOrAccessError, asyncpg.InvalidSchemaNameError, asyncpg.DataError
"""The errors of a query that may come from an outdated schema, such as a missing label of an enum.
"""


class AsyncpgLink(Link):
    """Wraps a `Connection` of asyncpg."""

    dialect = POSTGRES
    is_async = True

    def address(self) -> Address:
        """Returns the address that the driver has chosen among those of its arguments."""
        # `_addr` is a host and a port, or the path of a Unix socket: `DIRECTORY/.s.PGSQL.PORT`.
        # For a path, `[::2]` takes the directory and the port, and skips the separator.
        place, settings = self.connection._addr, self.connection._params
        host, port = place.rpartition("/.s.PGSQL.")[::2] if isinstance(place, str) else place[:2]
        standby = getattr(self.connection.get_settings(), "in_hot_standby", None)
        # `Address.role` is not a PostgreSQL role. It holds whatever a query's result depends on,
        # besides the server and the database.
        role = f"{settings.user} {settings.server_settings} {standby}"
        return Address(host, int(port), settings.database, role)

    def status(self) -> Status:
        """Returns the status. The driver does not say whether a transaction has failed."""
        if self.connection.is_closed():
            return Status.LOST
        if self.connection._protocol._is_cancelling():
            return Status.BUSY
        return Status.OPEN if self.connection.is_in_transaction() else Status.IDLE

    def has_autocommit(self) -> bool:
        """Returns True, because asyncpg never begins a transaction by itself."""
        return True

    def backend(self) -> int:
        """Returns the process id from the handshake."""
        return int(self.connection.get_server_pid())

    async def run(self, text: str) -> Rows:
        """Runs an internal statement, bypassing the driver's statement cache and loggers."""
        protocol = self.connection._protocol
        # Queries run within COPY (see below), but COPY cannot run SHOW. So SHOW uses an unnamed
        # prepared statement, which leaves nothing behind on the server.
        if text.startswith("SHOW"):
            shown = await self.connection._get_statement(text, None, use_cache=False)
            # The arguments mean: no parameters, the unnamed portal, no row limit, only the rows as
            # the result, and no timeout.
            return as_rows(await protocol.bind_execute(shown, (), "", 0, False, None))
        if not text.lstrip().startswith(("SELECT", "WITH")):
            await protocol.query(text, None)
            return []
        # COPY takes one round trip, and needs neither a prepared statement nor a codec.
        received = bytearray()

        async def receive(part: bytes) -> None:
            received.extend(part)

        await protocol.copy_out(f"COPY ({text}) TO STDOUT (FORMAT csv)", receive, None)
        return list(csv.reader(io.StringIO(as_text(received))))

    def cloner(self) -> Clone:
        """Returns a function that connects with the parameters of this connection."""
        old = self.connection
        given = {"addr": old._addr, "params": old._params, "config": old._config}
        records = old._protocol.get_record_class()

        @asynccontextmanager
        async def clone(address: Address | None) -> AsyncGenerator[Link]:
            # A connection to a given address may return rows to the application in a fallback, so
            # it needs the application's record class.
            options = given | {"record_class": asyncpg.Record if address is None else records}
            if address is not None:
                host, port = address.host or "localhost", address.port
                options["addr"] = f"{host}/.s.PGSQL.{port}" if host[0] == "/" else (host, port)
                options["params"] = given["params"]._replace(database=address.database)
            if isinstance(address, Destination):
                options["params"] = tls_options.for_asyncpg(options["params"], address.encryption)
            connection = await connect_utils._connect_addr(
                loop=asyncio.get_running_loop(), connection_class=asyncpg.Connection, **options
            )
            try:
                yield AsyncpgLink(connection)
            finally:
                connection.terminate()

        return clone

    def encryption(self) -> Encryption:
        """Returns the options that the driver has made of its arguments and the environment."""
        return tls_options.of_asyncpg(self.connection._params)

    async def close(self) -> None:
        """Closes the socket without waiting for the server."""
        self.connection.terminate()

    def startup(self) -> Hashable:
        """Returns what only a login can set: the driver's configuration and its record class."""
        return self.connection._config, self.connection._protocol.get_record_class()

    def options(self) -> Hashable:
        """Returns what readers must have in common to share a primary connection.

        That is `startup`, and the types that have custom codecs.
        """
        return self.startup(), asyncpg_codecs.types_of(self.connection)

    async def copy_conversions(self, primary: Link) -> None:
        """Copies the custom codecs to a primary connection, and limits its statement cache."""
        other = primary.connection
        other._stmt_cache_enabled = primary.may_prepare and self.connection._stmt_cache_enabled
        if not primary.may_prepare:
            other._drop_local_statement_cache()
        if await asyncpg_codecs.copy(self.connection, primary.connection):
            primary.prepared = None  # Its cached prepared statements would keep the old codecs.

    def fileno(self) -> int:
        """Returns the descriptor of the transport's socket."""
        return int(self.connection._transport.get_extra_info("socket").fileno())


def link_to(connection: Any) -> Link | None:
    """Returns the link to a connection, which may be from a pool."""
    connection = unwrapped(getattr(connection, "_con", connection))
    return AsyncpgLink(connection) if isinstance(connection, asyncpg.Connection) else None


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for the methods that send a statement, connect or close."""
    for name in _SINGLE:
        yield asyncpg.Connection, name, _execute_single
    for name in _BULK:
        yield asyncpg.Connection, name, _execute
    yield asyncpg.Connection, "copy_records_to_table", _copy_records
    yield asyncpg.Connection, "_prepare", _prepare
    yield connect_utils, "_connect", _connect
    yield asyncpg.Connection, "__init__", _open
    yield asyncpg.Connection, "_cleanup", _close
    yield PreparedStatement, "_PreparedStatement__do_execute", _execute_prepared
    yield PreparedStatement, "_PreparedStatement__bind_execute", _fetch_prepared
    yield Cursor, "_init", _execute_prepared
    yield CursorIterator, "__anext__", _iterate


async def _execute_single(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, *arguments: Any, **options: Any
) -> Any:
    text = arguments[0] if arguments else options.get("query")

    def send(used: Any = connection) -> Any:
        return original(used, *arguments, **options)

    return await _call(owner, connection, text, send, on_primary=send)


async def _fetch_prepared(
    owner: SqlInstrumentor, original: Hook, prepared: Any, /, *arguments: Any
) -> Any:
    """Hooks the step that a prepared statement's `fetch`, `fetchrow` and `fetchval` share."""
    text, state = prepared._query, prepared._state

    async def on_primary(other: Any) -> Any:
        form = {name: getattr(state, name) for name in ("record_class", "ignore_custom_codec")}
        result, used = await other._Connection__execute(
            text, *arguments, return_status=True, **form
        )
        # The caller may already have taken the names of the columns from the replica's statement.
        if _columns(used) != _columns(state):
            raise ResultMayDiffer("the query has other columns there")
        records, prepared._last_status, _ = result
        return records

    send = partial(original, prepared, *arguments)
    return await _call(owner, prepared._connection, text, send, on_primary=on_primary)


def _columns(statement: Any) -> list[tuple[str, str]]:
    return [(one.name, one.type.name) for one in statement._get_attributes()]


async def _execute(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, *arguments: Any, **options: Any
) -> Any:
    text = arguments[0] if arguments else options.get("query")
    send = partial(original, connection, *arguments, **options)
    return await _call(owner, connection, text, send)


async def _copy_records(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, table_name: str, **options: Any
) -> Any:
    text = f'COPY "{table_name}" FROM STDIN'
    send = partial(original, connection, table_name, **options)
    return await _call(owner, connection, text, send)


async def _prepare(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, query: Any, **options: Any
) -> Any:
    """Prepares a statement. It waits only in the two cases that the module's docstring names."""
    send = partial(original, connection, query, **options)
    if not isinstance(query, str) or connection.is_closed():
        return await send()
    link, statement = AsyncpgLink(connection), statements.describe(query, is_mysql=False)
    tracked, session = owner.tracked(link), None if is_suppressed() else current_session()
    in_transaction = connection.is_in_transaction()
    if statement.only_kind is not Kind.QUERY or session is None:
        if in_transaction and statement.only_kind in {Kind.QUERY, Kind.CHANGE}:
            tracked.state.note_snapshot()
        return await send()
    if not tracked.lock.locked():  # Otherwise `_call` refuses a second task.
        async with tracked.lock:
            internal = SqlMarkerCheck.on(owner, link).internal
            is_first = in_transaction and not tracked.state.snapshot.is_taken
            if not (is_first and await internal.is_fixed()):
                if tracked.is_settled(owner, session):
                    return await send()
                with suppress(*_UNKNOWN_NAMES):
                    return await (_in_savepoint(link, send) if in_transaction else send())
    # `calls` names the query's functions. If one of them may write, `Call` adds a marker. Preparing
    # runs no function, so the statement passes as one without any.
    return await _call(owner, connection, replace(statement, calls=frozenset()), send)


async def _in_savepoint(link: Link, send: Hook) -> Any:
    """Runs `send`, and keeps the transaction usable if the schema may be the cause of an error."""
    await link.run(SAVEPOINT)
    try:
        result = await send()
    except _UNKNOWN_NAMES:
        await link.run(f"ROLLBACK TO {SAVEPOINT}; RELEASE {SAVEPOINT}")
        raise
    await link.run(f"RELEASE {SAVEPOINT}")
    return result


async def _execute_prepared(
    owner: SqlInstrumentor, original: Hook, prepared: Any, *arguments: Any
) -> Any:
    def send() -> Any:
        # Any internal statement in between drops a prepared statement that has no name.
        if prepared._state is not None and not prepared._state.name:
            prepared._state.mark_unprepared()
        return original(prepared, *arguments)

    return await _call(owner, prepared._connection, prepared._query, send)


def _iterate(owner: SqlInstrumentor, original: Hook, cursor: Any) -> Any:
    """Runs only the first step of a cursor within a `Call`, because that step starts the query."""
    has_begun = cursor._portal_name or cursor._exhausted
    return original(cursor) if has_begun else _execute_prepared(owner, original, cursor)


async def _call(
    owner: SqlInstrumentor,
    connection: Any,
    query: Any,
    send: Hook,
    *,
    on_primary: Hook | None = None,
) -> Any:
    """Runs `send` within a `Call`. Like the driver, it refuses a second task on the connection.

    If the query falls back, `on_primary` takes the place of `send`, and gets the connection.
    """
    if not isinstance(query, str | Statement) or connection.is_closed():
        return await send()
    link = AsyncpgLink(connection)
    tracked = owner.tracked(link)
    if tracked.lock.locked():
        # An earlier `_call` on this connection holds the lock, in this task or in another one.
        if tracked.is_in_call:
            # The holder is within the driver. So this is either the driver's own nested call, or a
            # second task, which the driver refuses itself.
            return await send()
        # The holder waits or sends internal statements, and this call is from a second task. The
        # driver may be idle and accept the call, so the hook raises the driver's error.
        raise asyncpg.InterfaceError("cannot perform operation: another operation is in progress")
    repeat = on_primary and partial(_send_to_primary, on_primary)
    async with tracked.lock, Call(owner, link, query, repeat) as result:
        if result is not None:
            return result.returned
        tracked.is_in_call = True
        try:
            return await send()
        finally:
            tracked.is_in_call = False


async def _send_to_primary(on_primary: Hook, primary: Link) -> QueryResult:
    return QueryResult(returned=await on_primary(primary.connection))


async def _connect(owner: SqlInstrumentor, original: Hook, /, **options: Any) -> Any:
    """Connects. `log_in` retries if Rendezvous may have used up the server's connection limit."""

    def parse() -> dict[str, Any]:
        url = urlsplit(options.get("dsn") or "")
        given = {name: options[name] for name in ("host", "port") if options.get(name)}
        return {"host": url.hostname, "port": url.port, **dict(parse_qsl(url.query)), **given}

    # `servers` is a function that returns the addresses in the arguments.
    servers = named_in(parse, is_mysql=False)
    return await log_in(owner, partial(original, **options), servers, is_async=True)


def _open(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, *arguments: Any, **options: Any
) -> None:
    """Remembers the server of a new connection as a possible primary."""
    original(connection, *arguments, **options)
    owner.primaries.note(AsyncpgLink(connection))


def _close(owner: SqlInstrumentor, original: Hook, connection: Any) -> None:
    original(connection)
    owner.closed(connection)
