"""Hooks mysqlclient (`MySQLdb`), so that its writes get markers and its reads wait for them.

The driver is written in C, and shows neither the arguments of a connection nor whether results are
unread. So the hooks record both.

The instrumentor (`owner`) installs the hooks once the application has imported the driver.
`outermost` surrounds a call of the driver: it waits before a read, and adds the marker to a write.
Its flag `is_lazy` says that the application fetches the rows after the call.

A `Link` gives all drivers one interface. Rendezvous uses it to send its own *internal statements*,
such as the INSERT of a marker, and to open *primary connections*, on which reads run while their
replica lags. Internal statements overwrite the warnings and row counts, so `diagnostics_of` keeps
the application's values.
"""
# ruff: noqa: SLF001 - the library has no public way to do this

from __future__ import annotations

import copy
from collections.abc import AsyncGenerator, Hashable, Iterable
from contextlib import asynccontextmanager, closing
from functools import partial
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from MySQLdb import _mysql
from MySQLdb.connections import Connection
from MySQLdb.cursors import BaseCursor, CursorUseResultMixIn

from rendezvous_raft.instrument.encryption import Encryption
from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.adapters.mysql import (
    MysqlLink,
    connection_hooks,
    diagnostics_of,
    redirected_mysql,
)
from rendezvous_raft.instrument.sql.call import outermost
from rendezvous_raft.instrument.sql.connection import tls_options
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    CONNECT_S_MAX,
    Address,
    Clone,
    Link,
    Status,
    as_rows,
    as_text,
)
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult, fetch_stream
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.mysql_diagnostics import LastResult
from rendezvous_raft.instrument.sql.language.statements import Kind
from rendezvous_raft.instrument.sql.pool.refused_logins import log_in, named_in
from rendezvous_raft.tracking.sync_async import run_now

LOST = {2006, 2013}
"""The errors of a connection that has ended."""

_POSITIONAL = ("host", "user", "password", "database", "port", "unix_socket")
"""The arguments that `connect` also accepts without their names."""
_settings: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
"""The arguments that have opened each connection, by name."""
_reconnecting: WeakSet[Any] = WeakSet()
"""The connections whose driver may open a new session within any call."""
_unread: WeakSet[Any] = WeakSet()
"""The connections that may have outstanding results."""
_SAVED_METHODS = ("insert_id", "affected_rows", "warning_count", "info")
_saved_results: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
"""What these methods of a connection returned before an internal statement."""


class MysqldbLink(MysqlLink):
    """Wraps a `Connection` of mysqlclient."""

    def address(self) -> Address:
        """Returns the address, as far as the driver and the recorded arguments show it."""
        one = self.connection
        given = _settings.get(one, {})
        host = given.get("unix_socket") or one.get_host_info().partition(" ")[0].lower()
        database = given.get("database") or given.get("db") or getattr(one, "database", "")
        return Address(host, one.port, database or "", given.get("user", ""))

    def status(self) -> Status:
        """Returns the status. The driver does not say whether a transaction is open."""
        if not self.connection.open or self.connection.errno() in LOST:
            return Status.LOST
        return Status.BUSY if self.connection in _unread else Status.READY

    def was_used(self) -> bool:
        """Returns whether the connection is older than the hooks, and may have a transaction."""
        return self.connection not in _settings and not self.has_autocommit()

    def last_result(self) -> LastResult:
        """Returns the row counts of the last statement, and whether it has caused warnings."""
        one = self.connection
        # The fields are the value of `ROW_COUNT()`, whether there are warnings or an error, and the
        # number of returned rows. The defaults stand for an error.
        if one.errno():
            return LastResult()
        count, has_conditions = one.affected_rows(), bool(one.warning_count())
        if not one.field_count():  # The statement has no result set.
            return LastResult(count, has_conditions)
        # After a result set, `ROW_COUNT()` is -1, and `count` is the number of rows. The driver
        # reports an unknown number as -1, which may arrive as an unsigned number.
        return LastResult(-1, has_conditions, count if 0 <= count < 2**63 else None)

    async def run(self, text: str) -> Rows:
        """Saves `insert_id()` and the driver's other results, and runs an internal statement."""
        one = self.connection
        _saved_results[one] = {name: getattr(one, name)() for name in _SAVED_METHODS}
        return await super().run(text)

    async def send(self, text: str) -> Rows:
        """Runs a statement through the driver's C class, which has no hooks."""
        _mysql.connection.query(self.connection, text.encode(self.connection.encoding))
        result = self.connection.store_result()
        return as_rows(result and result.fetch_row(0))

    def cloner(self) -> Clone:
        """Returns a function that connects with the recorded arguments of this connection."""
        given = _settings.get(self.connection)

        @asynccontextmanager
        async def clone(address: Address | None) -> AsyncGenerator[Link]:
            if given is None:
                raise RuntimeError("the connection is older than the instrumentation")
            options = given
            if address is not None:
                options = redirected_mysql(options, address) | {"connect_timeout": CONNECT_S_MAX}
            with closing(Connection(**options)) as connection:
                yield MysqldbLink(connection)

        return clone

    def encryption(self) -> Encryption | None:
        """Returns the options in the recorded arguments."""
        given = _settings.get(self.connection)
        return None if given is None else tls_options.of_mysqlclient(given)

    def may_reconnect(self) -> bool:
        """Returns whether the application has called `ping(True)`."""
        return self.connection in _reconnecting

    def startup(self) -> Hashable:
        """Returns the login options that readers must have in common to share a connection."""
        given = _settings.get(self.connection, {})
        return self.options(), *map(given.get, ("client_flag", "multi_statements", "init_command"))

    async def copy_conversions(self, primary: Link) -> None:
        """Copies the converters and the cursor class to a primary connection."""
        for name in ("encoders", "converter", "cursorclass"):
            setattr(primary.connection, name, getattr(self.connection, name))


def link_to(connection: Any) -> Link | None:
    """Returns the link to a connection."""
    return MysqldbLink(connection) if isinstance(connection, Connection) else None


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for the methods that send a statement, read a result, connect or close."""
    found: Iterable[tuple[Any, str, Hook]] = (
        *connection_hooks(Connection, MysqldbLink),
        (Connection, "__init__", _connect),
        (Connection, "close", _close),
        (Connection, "ping", _ping),
        (Connection, "query", _query),
        (Connection, "next_result", _next_result),
        *((Connection, name, partial(_saved_result, name)) for name in _SAVED_METHODS),
        (BaseCursor, "_query", _execute),
    )
    for kind, name, hook in found:
        # A hook cannot replace an inherited method, so the class gets its own copy.
        setattr(kind, name, getattr(kind, name))
        yield kind, name, hook


def _connect(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, *arguments: Any, **options: Any
) -> None:
    """Records the arguments, connects, and remembers the server as a possible primary.

    `log_in` retries if Rendezvous's own connections may have filled the server.
    """
    _settings[connection] = given = dict(zip(_POSITIONAL, arguments, strict=False)) | options
    servers = named_in(lambda: given, is_mysql=True)
    run_now(log_in(owner, partial(original, connection, *arguments, **options), servers))
    owner.primaries.note(MysqldbLink(connection))


def _close(owner: SqlInstrumentor, original: Hook, connection: Any) -> None:
    original(connection)
    owner.closed(connection)


def _ping(owner: SqlInstrumentor, original: Hook, connection: Any, /, *reconnect: Any) -> Any:
    """Notes that `ping(True)` lets the driver replace the session, now and in any later call."""
    if not (reconnect and reconnect[0] and connection.open):
        return original(connection, *reconnect)
    _reconnecting.add(connection)
    session = connection.thread_id()
    result = original(connection, *reconnect)
    if connection.thread_id() != session:
        owner.closed(connection)
    return result


def _execute(owner: SqlInstrumentor, original: Hook, cursor: Any, query: Any) -> Any:
    """Runs a cursor's statement, and notes if the cursor has left no result unread.

    `original` calls `Connection.query`, so the hook `_query` runs within this one. Only this outer
    hook then waits and adds markers.
    """
    connection, is_lazy = cursor._get_db(), isinstance(cursor, CursorUseResultMixIn)
    text = as_text(query, connection.encoding)
    link, send = MysqldbLink(connection), partial(_execute_on_primary, cursor, query)
    with outermost(owner, link, text, send, is_lazy=is_lazy) as fallback:
        if fallback is not None:
            vars(cursor).update(fallback.attributes, connection=cursor.connection)
            _saved_results[connection] = fallback.returned
            return cursor.rowcount
        result = original(cursor, query)
        has_unread_rows = is_lazy and cursor.description
        if not (has_unread_rows or _has_more(connection, text)):
            _unread.discard(connection)
        return result


def _execute_on_primary(cursor: Any, query: Any, primary: Link) -> QueryResult:
    """Runs a query with a copy of a cursor. Returns its attributes, and the `_SAVED_METHODS`."""
    other = copy.copy(cursor)
    other.connection = primary.connection
    try:
        BaseCursor._query(other, query)
        attributes = dict(vars(other))
        if isinstance(cursor, CursorUseResultMixIn):
            attributes["_result"] = _FetchedRows(fetch_stream(other._fetch_row))
        saved = {name: getattr(primary.connection, name)() for name in _SAVED_METHODS}
    finally:
        # Closing the cursor clears the driver's error, which is the only sign of a lost connection.
        if primary.status() is not Status.LOST:
            other.close()
    return QueryResult(attributes=attributes, returned=saved)


class _FetchedRows:
    """Stands in for the driver's streamed result, after the primary has sent all rows."""

    def __init__(self, rows: Iterable[Any]) -> None:
        self._rows = iter(rows)

    def fetch_row(self, size: int, _form: int) -> tuple[Any, ...]:
        return tuple(islice(self._rows, size or None))

    def discard(self) -> None:
        self._rows = iter(())


def _query(owner: SqlInstrumentor, original: Hook, connection: Any, query: Any) -> None:
    """Sends a statement, for `_execute` or for an application that calls `query` itself.

    The driver's `query` fetches no rows, so any result set counts as unread afterwards.
    """
    link, text = MysqldbLink(connection), as_text(query, connection.encoding)
    with outermost(owner, link, text, is_lazy=True):
        _unread.discard(connection)
        original(connection, link.with_diagnostics(query, text))
        if connection.field_count() or _has_more(connection, text):
            _unread.add(connection)


def _has_more(connection: Any, text: str) -> bool:
    """Returns whether more result sets may follow, as after a script or a procedure."""
    if hasattr(connection, "more_results"):  # not in all versions
        return bool(connection.more_results())
    return statements.skim(text, is_mysql=True).only_kind in {None, Kind.UNKNOWN}


def _next_result(owner: SqlInstrumentor, original: Hook, connection: Any) -> Any:
    """Advances to the next result set. After the last one, delayed markers can be inserted."""
    if not connection.open:
        return original(connection)
    link = MysqldbLink(connection)
    # `diagnostics()` also copies the driver's row counts into the object that it returns. That must
    # happen first, because `original` resets the counts even if no result follows.
    known = link.diagnostics()
    if connection not in _unread:
        return original(connection)
    with outermost(owner, link, None):
        _unread.discard(connection)
        # Setting `unseen` makes the next `diagnostics()` record the driver's counts again, for the
        # same (`latest`) statement. That is needed only if another result follows, in which case
        # the driver returns 0.
        known.unseen = known.latest
        if (answer := original(connection)) == 0:
            _unread.add(connection)
        else:
            known.unseen = None
        return answer


def _saved_result(name: str, _: object, original: Hook, connection: Any) -> Any:
    """Returns a value such as `insert_id()` as it was before any internal statement."""
    known = diagnostics_of.get(connection)
    is_displaced = known is not None and known.is_displaced and connection in _saved_results
    return _saved_results[connection][name] if is_displaced else original(connection)
