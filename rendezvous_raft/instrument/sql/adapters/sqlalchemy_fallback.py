"""Lets a query of SQLAlchemy fall back to the primary while its replica lags.

Such a query gets a `FallbackCursor`, whose `execute` tries the primary through a `FallbackRead`.
Everything else happens on the application's own `Connection`, with the events, options and log of
its engine. A query with a streamed result never falls back, and waits for its replica.

The module tracks no writes: the driver's adapter or `instrument/sqlalchemy.py` does that.

A `Link` wraps a connection in the interface that all drivers share. Its coroutines never suspend
with a synchronous driver, so `run_now` runs them without an event loop.
"""
# ruff: noqa: SLF001 - the library has no public way to do this

from __future__ import annotations

import inspect
from collections.abc import Iterable
from functools import partial
from typing import Any

from sqlalchemy import util
from sqlalchemy.engine.default import DefaultExecutionContext

from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.adapters import sqlalchemy_engines
from rendezvous_raft.instrument.sql.adapters.mysql import MysqlLink
from rendezvous_raft.instrument.sql.adapters.sqlalchemy_engines import factories, run_sync
from rendezvous_raft.instrument.sql.call import Call
from rendezvous_raft.instrument.sql.connection.driver_interface import Link
from rendezvous_raft.instrument.sql.connection.login_factories import (
    DRIVERS,
)
from rendezvous_raft.instrument.sql.fallback.cursor import FallbackCursor, QueryResult, fetch
from rendezvous_raft.instrument.sql.fallback.read import FallbackRead, may_fall_back
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor, link_to
from rendezvous_raft.shims.sql_drivers import SQLALCHEMY_DIALECTS
from rendezvous_raft.tracking.sync_async import run_now

__all__ = ["factories", "hooks"]


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for new engines, new connections and new cursors."""
    yield from sqlalchemy_engines.hooks()
    yield DefaultExecutionContext, "create_cursor", _create_cursor


def _create_cursor(owner: SqlInstrumentor, original: Hook, context: Any) -> Any:
    """Waits for the replica as the rules say. Returns a `FallbackCursor` if it still lags."""
    cursor, connection = original(context), context.root_connection
    if not (may_fall_back(owner) and _can_fall_back(context)):
        return cursor
    link, text = owner.link_to(connection), getattr(context, "unicode_statement", "")
    if link is None or not may_fall_back(owner, link.connection):
        return cursor
    run: Hook = util.await_only if link.is_async else run_now
    if not run(FallbackRead(owner, link, text).is_due()):
        return cursor

    call: Hook = partial(run_sync, is_async=link.is_async)

    # An event listener may change the statement, or send others with this cursor first. So each
    # `execute` decides again whether to fall back.
    async def execute(statement: Any, *arguments: Any, **options: Any) -> Any:
        def send(one: Any) -> Any:
            sent = statement
            if link.dialect.is_mysql and link.connection is connection:
                # No hook in the driver records this statement for a later SHOW WARNINGS.
                native = link_to(one.connection, DRIVERS) if link.of_driver() is not link else None
                sent = native.with_diagnostics(sent) if isinstance(native, MysqlLink) else sent
            return one.execute(sent, *arguments, **options)

        fallback = FallbackRead(owner, link, str(statement))
        if result := await fallback.run(partial(call, _send, connection, cursor, send)):
            return result
        # The replica runs the query. If the driver has hooks, they wait for the request's writes.
        # Otherwise a `Call` does.
        if link.connection is not connection:
            return await call(send, cursor)
        async with Call(owner, link, str(statement)):
            return await call(send, cursor)

    return FallbackCursor(cursor, execute=lambda *more, **options: run(execute(*more, **options)))


def _can_fall_back(context: Any) -> bool:
    """Returns False for streams, `executemany`, and transactions that keep one snapshot."""
    connection = context.root_connection
    if context.dialect.name not in SQLALCHEMY_DIALECTS or context._is_server_side:
        return False
    # SQLAlchemy begins asyncpg's transaction lazily, so the driver does not know the level yet.
    chosen = connection.get_execution_options().get("isolation_level")
    level = str(chosen or connection.default_isolation_level).upper()
    is_fixed = "REPEATABLE" in level or "SERIALIZABLE" in level
    return not context.executemany and (not is_fixed or connection._is_autocommit_isolation())


def _send(connection: Any, like: Any, execute: Hook, primary: Link) -> QueryResult:
    """Runs the query on a primary connection, with a cursor that has the options of `like`."""
    dbapi = primary.connection
    if primary.is_async:  # SQLAlchemy gives these drivers an adapter with the DB-API
        own = connection.connection.dbapi_connection
        offered = {
            "dbapi": connection.dialect.dbapi,
            "connection": primary.connection,
            "prepared_statement_cache_size": 0,
            "prepared_statement_name_func": getattr(own, "_prepared_statement_name_func", None),
        }
        wanted = inspect.signature(type(own)).parameters
        dbapi = type(own)(**{name: offered[name] for name in offered if name in wanted})
        if connection.dialect.driver == "asyncpg":
            dbapi.isolation_level = "autocommit"  # `FallbackRead` begins any transaction itself
            cache = getattr(own, "_prepared_statement_cache", None)
            # Without a cache of statements, the primary would plan each query again.
            if primary.may_prepare and cache is not None:
                if primary.prepared is None or primary.prepared[0] is not connection.dialect:
                    primary.prepared = connection.dialect, util.LRUCache(cache.capacity)
                dbapi._prepared_statement_cache = primary.prepared[1]
    return fetch(primary, dbapi.cursor(), like, execute)
