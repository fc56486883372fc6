"""Lets a query fall back to the primary under a `[[sqlalchemy]]` rule, which hooks no driver.

The `Call` of such a rule normally surrounds all that SQLAlchemy does for a statement. A fallback
must replace only the cursor's `execute`, so that the events, options and log of the application's
engine see the query as usual. So a query that may have to wait gets a `FallbackCursor`, whose
`execute` has the `Call`.

A `Link` wraps a connection in the interface that all drivers share. Its coroutines never suspend
with a synchronous driver, so `run_now` runs them without an event loop. With an async driver,
SQLAlchemy runs in a greenlet, and `await_only` awaits them from there.
"""
# ruff: noqa: SLF001 - the library has no public way to do this; `optional` checks the names

from __future__ import annotations

import inspect
from functools import partial
from typing import Any

from sqlalchemy import util

from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.adapters.mysql import MysqlLink
from rendezvous_raft.instrument.sql.adapters.sqlalchemy_engines import run_sync
from rendezvous_raft.instrument.sql.adapters.sqlalchemy_private_names import optional
from rendezvous_raft.instrument.sql.call import Call
from rendezvous_raft.instrument.sql.connection.driver_interface import Link
from rendezvous_raft.instrument.sql.connection.login_factories import DRIVERS
from rendezvous_raft.instrument.sql.fallback.cursor import FallbackCursor, QueryResult, fetch
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor, link_to
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.statements import Kind
from rendezvous_raft.tracking.blocks import is_suppressed
from rendezvous_raft.tracking.sync_async import run_now


def may_fall_back(owner: SqlInstrumentor, link: Link, text: str) -> bool:
    """Returns False for most statements, which need no `cursor_with_fallback`."""
    if (session := current_session()) is None or is_suppressed() or link.of_driver() is link:
        return False
    return (
        statements.skim(text, is_mysql=link.dialect.is_mysql).only_kind is Kind.QUERY
        and any(rule.when_late == "primary" for rule in owner.rules)
        and not owner.tracked(link).is_settled(owner, session)
    )


def cursor_with_fallback(owner: SqlInstrumentor, link: Link, cursor: Any) -> FallbackCursor:
    """Wraps a DB-API cursor that SQLAlchemy has created on the `Connection` of a link."""
    run: Hook = util.await_only if link.is_async else run_now

    def execute(statement: Any, *arguments: Any, **options: Any) -> Any:
        # An event listener may have changed the statement, or may send other statements first.
        def send(used: Any) -> Any:
            return used.execute(_with_diagnostics(statement, used, link), *arguments, **options)

        return run(_execute(owner, link, cursor, str(statement), send))

    return FallbackCursor(cursor, execute)


async def _execute(owner: SqlInstrumentor, link: Link, cursor: Any, text: str, send: Hook) -> Any:
    """Returns the primary's `QueryResult`, or else what the replica's cursor returns."""
    call: Hook = partial(run_sync, is_async=link.is_async)

    def send_to_primary(primary: Link) -> QueryResult:
        return fetch(_dbapi_connection(primary, like=link.connection).cursor(), cursor, send)

    async with Call(owner, link, text, partial(call, send_to_primary)) as result:
        return result or await call(send, cursor)


def _with_diagnostics(statement: Any, cursor: Any, link: Link) -> Any:
    """Does for MySQL what the driver's hooks would do. See `MysqlLink.with_diagnostics`."""
    native = link_to(cursor.connection, DRIVERS) if link.dialect.is_mysql else None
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
