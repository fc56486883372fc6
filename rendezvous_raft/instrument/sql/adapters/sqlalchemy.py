"""Sends a query of SQLAlchemy to the primary while its replica is late. See `primary.py`.

The query runs on a connection from the pool of another engine, which returns there as soon as the
rows are fetched. A result that streams stays on its own connection, and waits.
"""
# ruff: noqa: SLF001 - the library has no public way to do this

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import log
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.engine.cursor import FullyBufferedCursorFetchStrategy
from sqlalchemy.pool import NullPool, QueuePool, _ConnectionRecord
from sqlalchemy.util import await_only, greenlet_spawn

from rendezvous_raft.instrument.patcher import Hook
from rendezvous_raft.instrument.sql import primary
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor
from rendezvous_raft.instrument.sql.link import Link
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.flavors import run_now

_engines: WeakKeyDictionary[Engine, None] = WeakKeyDictionary()
"""All engines of the application, the oldest first."""


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields the hooks."""
    # Each new engine asks for its logger. The constructor itself must stay as it is, because
    # create_engine() reads the valid options from the constructor's code.
    yield log, "instance_logger", _note_engine
    yield Engine, "connect", _note_engine  # it may be older than the instrumentation
    yield _ConnectionRecord, "_ConnectionRecord__connect", _set_up
    yield Connection, "_execute_context", _execute


def _note_engine(_: object, original: Hook, /, *arguments: Any, **options: Any) -> Any:
    if arguments and isinstance(engine := getattr(arguments[0], "_proxied", arguments[0]), Engine):
        _engines[engine] = None
    return original(*arguments, **options)


def _set_up(_: object, original: Hook, /, *arguments: Any, **options: Any) -> Any:
    with suppress():  # the queries that set a connection up neither wait nor move
        return original(*arguments, **options)


def _execute(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, *arguments: Any, **options: Any
) -> Any:
    if not (primary.may_move(owner) and len(arguments) > 4 and _can_move(connection, arguments[4])):
        return original(connection, *arguments, **options)
    if (link := owner.link_to(connection)) is None:
        return original(connection, *arguments, **options)
    run: Hook = await_only if connection.dialect.is_async else run_now
    candidates, stack = partial(_candidates, owner, connection.engine), AsyncExitStack()
    try:
        moved = run(primary.choose(owner, link, str(arguments[2]), candidates, stack))
        if moved is None:
            return original(connection, *arguments, **options)
        if getattr(connection, "_is_future", True) and not connection.in_transaction():
            connection._autobegin()  # as its own query would
        result = original(moved, *arguments, **options)
        if result.returns_rows:
            result.cursor_strategy = FullyBufferedCursorFetchStrategy(result.cursor)
            result.cursor.close()
        return result
    finally:
        run(stack.aclose())


def _can_move(connection: Any, options: Any) -> bool:
    # The adapter of asyncpg begins its transaction later, so its driver does not know the level.
    chosen = connection.get_execution_options().get("isolation_level")
    level = str(chosen or connection.default_isolation_level).upper()
    is_fixed = ("REPEATABLE" in level or "SERIALIZABLE" in level) and not _commits_each(connection)
    transaction = connection.get_transaction()
    return (
        connection._still_open_and_dbapi_connection_is_valid
        and (transaction is None or transaction.is_active)
        and not (is_fixed or options.get("stream_results") or options.get("yield_per"))
    )


def _commits_each(connection: Any) -> bool:
    return bool(connection._is_autocommit_isolation())


def _candidates(owner: SqlInstrumentor, own: Any) -> Iterator[primary.Candidate]:
    for engine in sorted(_engines, key=lambda one: one.url.database != own.url.database):
        # Other pools would hand out a connection that is in use.
        has_pool = isinstance(engine.pool, QueuePool | NullPool) and engine.pool is not own.pool
        if has_pool and type(engine.dialect) is type(own.dialect):
            yield primary.Candidate(engine.url, partial(_open, owner, engine))


@asynccontextmanager
async def _open(owner: SqlInstrumentor, engine: Any) -> AsyncGenerator[tuple[Link, Any]]:
    async def call(function: Hook) -> Any:
        return await greenlet_spawn(function) if engine.dialect.is_async else function()

    pool = engine.pool
    if (
        isinstance(pool, QueuePool)
        and not pool.checkedin()
        and 0 <= pool._max_overflow <= pool.overflow()
    ):
        raise LookupError("its pool is exhausted, perhaps by this request")
    connection = await call(engine.connect)
    try:
        if (link := await call(partial(owner.link_to, connection))) is None:
            raise LookupError("its driver is not instrumented")
        yield link, connection
    finally:
        await call(connection.close)
