"""Hooks asyncpg, so that its writes get markers and its reads wait for them.

The instrumentor (`owner`) installs the hooks once the application has imported the driver. Each
statement then runs within a `Call`, which waits before a read and adds the marker to a write.
asyncpg's transaction blocks send BEGIN and COMMIT through `execute`, so they need no hooks.

A `Link` gives all drivers one interface. Rendezvous uses it to send its own *internal statements*,
such as the INSERT of a marker, and to open *primary connections*, on which reads run while their
replica lags.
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
from rendezvous_raft.instrument.sql.fallback import driver_calls
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.dialects import POSTGRES
from rendezvous_raft.instrument.sql.language.statements import Kind, Statement
from rendezvous_raft.instrument.sql.pool.refused_logins import log_in, named_in
from rendezvous_raft.shims.sql_drivers import unwrapped

_SINGLE = ("execute", "fetch", "fetchrow", "fetchval")
_BULK = ("_executemany", "_copy_in", "_copy_out")
"""The methods of a connection whose first argument is the text of a statement. Only the `_SINGLE`
ones can fall back to the primary."""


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

    if driver_calls.may_fall_back(owner, connection, text) and (
        result := await _fall_back(owner, connection, text, send)
    ):
        return result.returned
    return await _call(owner, connection, text, send)


async def _fetch_prepared(
    owner: SqlInstrumentor, original: Hook, prepared: Any, /, *arguments: Any
) -> Any:
    """Hooks the step that a prepared statement's `fetch`, `fetchrow` and `fetchval` share."""
    connection, text, state = prepared._connection, prepared._query, prepared._state

    def send(other: Any) -> Any:
        form = {name: getattr(state, name) for name in ("record_class", "ignore_custom_codec")}
        return other._execute(text, *arguments, return_status=True, **form)

    if driver_calls.may_fall_back(owner, connection, text) and (
        result := await _fall_back(owner, connection, text, send)
    ):
        records, prepared._last_status, _ = result.returned
        return records
    return await original(prepared, *arguments)


async def _fall_back(
    owner: SqlInstrumentor, connection: Any, text: object, call: Hook
) -> QueryResult | None:
    """Returns what `call` has returned for a primary connection, if the query falls back."""

    async def send(primary: Link) -> QueryResult:
        return QueryResult(returned=await call(primary.connection))

    if not isinstance(text, str) or connection.is_closed():
        return None
    link = AsyncpgLink(connection)
    if (lock := owner.tracked(link).lock).locked():  # `_call` refuses a second task.
        return None
    async with lock:
        return await driver_calls.run(owner, link, text, send)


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
    """Waits before preparing a query, because that reads the schema and takes the snapshot."""
    send = partial(original, connection, query, **options)
    if not isinstance(query, str) or connection.is_closed():
        return await send()
    statement = statements.describe(query, is_mysql=False)
    if statement.only_kind is not Kind.QUERY:
        if statement.only_kind is Kind.CHANGE and connection.is_in_transaction():
            # Preparing a change takes the transaction's snapshot too. `tracked` returns
            # Rendezvous's record of the connection, which keeps the time of that snapshot.
            owner.tracked(AsyncpgLink(connection)).state.note_snapshot()
        return await send()
    link = AsyncpgLink(connection)
    may_fall_back = driver_calls.may_fall_back(owner, connection, query)
    if may_fall_back and not owner.tracked(link).lock.locked():
        async with owner.tracked(link).lock:
            is_due = await driver_calls.is_due(owner, link, query)
        # The query will fall back, so only a table that the replica lacks is a reason to wait.
        if is_due and connection.is_in_transaction():
            return await send()  # An error aborts the transaction, so there is only one attempt.
        if is_due:
            with suppress(asyncpg.PostgresError):
                return await send()
    # `calls` names the query's functions. If one of them may write, `Call` adds a marker. Preparing
    # runs no function, so the statement passes as one without any.
    statement = replace(statement, calls=frozenset())
    return await _call(owner, connection, statement, send, returns_rows=False)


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
    owner: SqlInstrumentor, connection: Any, query: Any, send: Hook, *, returns_rows: bool = True
) -> Any:
    """Runs `send` within a `Call`. Like the driver, it refuses a second task on the connection."""
    if not isinstance(query, str | Statement) or connection.is_closed():
        return await send()
    link = AsyncpgLink(connection)
    link.returns_rows = returns_rows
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
    async with tracked.lock, Call(owner, link, query):
        tracked.is_in_call = True
        try:
            return await send()
        finally:
            tracked.is_in_call = False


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
