"""Lets a query of SQLAlchemy fall back to the primary while its replica lags.

SQLAlchemy creates a cursor for each statement. The hook for that step waits for the replica as long
as the rules say. If the replica still lags, SQLAlchemy gets a `FallbackCursor`, whose `execute`
tries the primary through a `FallbackRead`. Everything else happens on the application's own
`Connection`, with the events, options and log of its engine.

`sqlalchemy_engines.py` opens the connections to primaries. Neither module tracks writes: the
driver's adapter or `instrument/sqlalchemy.py` does that.

A `Link` wraps a connection in the interface that all drivers share. Its coroutines never suspend
with a synchronous driver, so `run_now` runs them without an event loop. With an async driver,
SQLAlchemy runs in a greenlet, and `await_only` awaits them from there.
"""
# ruff: noqa: SLF001 - the library has no public way to do this; `hooks` checks the names

from __future__ import annotations

import inspect
from collections.abc import Iterable
from functools import partial
from typing import Any

from sqlalchemy import util
from sqlalchemy.engine import Connection
from sqlalchemy.engine.default import DefaultExecutionContext

from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.adapters import sqlalchemy_engines
from rendezvous_raft.instrument.sql.adapters.mysql import MysqlLink
from rendezvous_raft.instrument.sql.adapters.sqlalchemy_engines import factories, run_sync
from rendezvous_raft.instrument.sql.adapters.sqlalchemy_private_names import (
    NO_FALLBACK,
    optional,
    require,
)
from rendezvous_raft.instrument.sql.call import Call
from rendezvous_raft.instrument.sql.connection.driver_interface import Link
from rendezvous_raft.instrument.sql.connection.login_factories import DRIVERS
from rendezvous_raft.instrument.sql.fallback.cursor import FallbackCursor, QueryResult, fetch
from rendezvous_raft.instrument.sql.fallback.driver_calls import already_tried
from rendezvous_raft.instrument.sql.fallback.read import FallbackRead, may_fall_back
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor, link_to
from rendezvous_raft.shims.sql_drivers import SQLALCHEMY_DIALECTS
from rendezvous_raft.tracking.sync_async import run_now

__all__ = ["factories", "hooks"]  # what `instrumentors.py` expects of this adapter


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for new engines, new connections and new cursors."""
    require(DefaultExecutionContext, "_is_server_side", loss=NO_FALLBACK)
    require(Connection, "_is_autocommit_isolation", loss=NO_FALLBACK)
    yield from sqlalchemy_engines.hooks()
    yield DefaultExecutionContext, "create_cursor", _create_cursor


def _create_cursor(owner: SqlInstrumentor, original: Hook, context: Any) -> Any:
    """Waits for the replica as the rules say. Returns a `FallbackCursor` if it still lags."""
    cursor, connection = original(context), context.root_connection
    text = getattr(context, "unicode_statement", "")
    if not (may_fall_back(owner, None, text) and _suits_fallback(context)):
        return cursor
    link = owner.link_to(connection)
    if link is None or not may_fall_back(owner, link.connection, text):
        return cursor
    run: Hook = util.await_only if link.is_async else run_now
    if not run(FallbackRead(owner, link, text).is_due()):
        return cursor
    lagging = _LaggingCursor(owner, link, connection, cursor)
    return FallbackCursor(
        cursor, execute=lambda *more, **named: run(lagging.execute(*more, **named))
    )


def _suits_fallback(context: Any) -> bool:
    """Returns False for streams, `executemany`, and transactions that keep one snapshot.

    The driver's own hooks let some of these fall back.
    """
    is_streamed = context._is_server_side
    if context.dialect.name not in SQLALCHEMY_DIALECTS or is_streamed or context.executemany:
        return False
    # SQLAlchemy begins asyncpg's transaction lazily, so the driver does not know the level yet.
    connection = context.root_connection
    chosen = connection.get_execution_options().get("isolation_level")
    level = str(chosen or connection.default_isolation_level).upper()
    keeps_snapshot = "REPEATABLE" in level or "SERIALIZABLE" in level
    return not keeps_snapshot or connection._is_autocommit_isolation()


class _LaggingCursor:
    """Runs the statements of a cursor whose replica has lagged, on the primary or on the replica.

    Args:
        owner: The instrumentor.
        link: The link to the replica.
        connection: SQLAlchemy's `Connection` to the replica.
        cursor: The DB-API cursor that SQLAlchemy has created on that connection.
    """

    def __init__(self, owner: SqlInstrumentor, link: Link, connection: Any, cursor: Any) -> None:
        self._owner, self._link, self._connection, self._cursor = owner, link, connection, cursor
        self._driver_has_hooks = link.connection is not connection
        """False under a `[[sqlalchemy]]` rule, whose links wrap SQLAlchemy's `Connection`."""

    async def execute(self, statement: Any, *arguments: Any, **options: Any) -> Any:
        """Returns the primary's `QueryResult`, or else what the replica's cursor returns.

        Each call decides again whether to fall back, because an event listener may have changed the
        statement, or may send other statements with this cursor first.
        """
        owner, link, text = self._owner, self._link, str(statement)
        call: Hook = partial(run_sync, is_async=link.is_async)

        def send(cursor: Any) -> Any:
            return cursor.execute(self._with_diagnostics(statement, cursor), *arguments, **options)

        def send_to_primary(primary: Link) -> QueryResult:
            cursor = _dbapi_connection(primary, like=self._connection).cursor()
            return fetch(primary, cursor, self._cursor, send)

        if result := await FallbackRead(owner, link, text).run(partial(call, send_to_primary)):
            return result
        # The replica runs the query. Either the driver's hooks or a `Call` wait for it to catch up.
        with already_tried():
            if self._driver_has_hooks:
                return await call(send, self._cursor)
            async with Call(owner, link, text):
                return await call(send, self._cursor)

    def _with_diagnostics(self, statement: Any, cursor: Any) -> Any:
        """Does for MySQL what the driver's hooks would do. See `MysqlLink.with_diagnostics`."""
        link = self._link
        driver_has_adapter = link.of_driver() is not link
        if self._driver_has_hooks or not (link.dialect.is_mysql and driver_has_adapter):
            return statement
        native = link_to(cursor.connection, DRIVERS)
        return native.with_diagnostics(statement) if isinstance(native, MysqlLink) else statement


def _dbapi_connection(primary: Link, *, like: Any) -> Any:
    """Returns a primary connection in the form that the `Connection` `like` has beneath it.

    A synchronous driver follows the DB-API itself. SQLAlchemy puts an async driver into a wrapper
    that does, so the primary connection gets a wrapper of the same class.
    """
    if not primary.is_async:
        return primary.connection
    dialect, replica_wrapper = like.dialect, like.connection.dbapi_connection
    # The parameters of the wrapper's constructor depend on the driver and on SQLAlchemy's version.
    # If it needs others than these, the fallback fails, and `FallbackRead` warns.
    parameters = inspect.signature(type(replica_wrapper)).parameters
    offered = {
        "dbapi": dialect.dbapi,
        "connection": primary.connection,
        "prepared_statement_cache_size": 0,
    }
    options = {name: value for name, value in offered.items() if name in parameters}
    if "prepared_statement_name_func" in parameters:
        options["prepared_statement_name_func"] = optional(
            replica_wrapper,
            "_prepared_statement_name_func",
            loss="fallback reads ignore the engine's prepared_statement_name_func",
        )
    wrapper = type(replica_wrapper)(**options)
    if dialect.driver == "asyncpg":
        wrapper.isolation_level = "autocommit"  # `FallbackRead` begins any transaction itself.
        _keep_prepared_statements(primary, wrapper, replica_wrapper, dialect)
    return wrapper


def _keep_prepared_statements(
    primary: Link, wrapper: Any, replica_wrapper: Any, dialect: Any
) -> None:
    """Gives asyncpg's new wrapper the statements that earlier fallback reads have prepared."""
    loss = "the primary plans the query of each fallback read again"
    replica_cache = optional(replica_wrapper, "_prepared_statement_cache", loss=loss)
    if replica_cache is None or not primary.may_prepare:
        return
    # Each engine has its own dialect, whose settings are part of a prepared statement.
    if primary.prepared is None or primary.prepared[0] is not dialect:
        primary.prepared = dialect, type(replica_cache)(replica_cache.capacity)
    wrapper._prepared_statement_cache = primary.prepared[1]
