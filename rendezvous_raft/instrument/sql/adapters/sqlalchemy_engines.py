"""Turns each engine of SQLAlchemy into a factory for connections to primaries."""
# ruff: noqa: SLF001 - the library has no public way to do this

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress as ignore
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

from sqlalchemy import log, util
from sqlalchemy.engine import Engine
from sqlalchemy.pool import Pool, StaticPool
from sqlalchemy.pool.base import _ConnectionRecord

from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.adapters.mysql import redirected_mysql
from rendezvous_raft.instrument.sql.connection.driver_interface import Address, Link, redirected
from rendezvous_raft.instrument.sql.connection.login_factories import (
    DRIVERS,
    MapperFactory,
    time_limits,
)
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor, link_to
from rendezvous_raft.instrument.sql.pool.refused_logins import log_in
from rendezvous_raft.shims.sql_drivers import SQLALCHEMY_DIALECTS, unwrapped
from rendezvous_raft.system import clock
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.sync_async import ResultT, run_now

_engines: WeakKeyDictionary[Engine, None] = WeakKeyDictionary()
"""All engines of the application, the oldest first."""
_factories: WeakKeyDictionary[Pool, _Creator] = WeakKeyDictionary()
_WITH_ADAPTER = {name.lower() for name in DRIVERS}


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for new engines and new connections."""
    # Each new engine asks for its logger. The constructor itself must stay as it is, because
    # create_engine() reads the valid options from the constructor's code.
    yield log, "instance_logger", _note_engine
    yield Engine, "connect", _note_engine  # An engine may be older than the instrumentation.
    yield _ConnectionRecord, "_ConnectionRecord__connect", _set_up


def factories() -> Iterator[MapperFactory]:
    """Yields a factory for each engine of PostgreSQL or MySQL, the oldest first."""
    for engine in filter(None, [one() for one in _engines.keyrefs()]):
        if engine.dialect.name in SQLALCHEMY_DIALECTS:
            yield _factory_of(engine)


async def run_sync(function: Callable[..., ResultT], *arguments: Any, is_async: bool) -> ResultT:
    """Calls SQLAlchemy's synchronous code, which needs a greenlet to await an async driver."""
    return await util.greenlet_spawn(function, *arguments) if is_async else function(*arguments)


class _Creator(MapperFactory):
    """Opens connections as an engine's pool does: with its `creator`, or through `do_connect`."""

    def __init__(self, engine: Any) -> None:
        dialect, creator = engine.dialect, engine.pool._creator
        super().__init__(is_mysql=dialect.name != "postgresql", is_async=dialect.is_async)
        self._pool = ref(engine.pool)
        # Only the closure of SQLAlchemy's own creator has the URL merged with `connect_args`.
        is_own = getattr(creator, "__module__", "") == "sqlalchemy.engine.create"
        known = inspect.getclosurevars(creator).nonlocals if is_own else {}
        self._arguments = known.get("cargs_tup", known.get("cargs", ()))
        url = engine.url  # Its password may be an object that fetches a secret when it is read.
        named = {"host": url.host, "port": url.port, "database": url.database, "user": url.username}
        self._options = known.get("cparams", named)
        self.is_opaque = "cparams" not in known
        """Whether the engine has a custom `creator`, whose arguments cannot be read or changed."""
        names = getattr(getattr(creator, "__code__", None), "co_names", ())
        # A creator that calls `getconn` borrows from a psycopg pool. Rendezvous must not keep a
        # connection that the application also uses.
        lends = "getconn" in (*names, getattr(creator, "__name__", ""))
        is_shared = self.is_opaque and (lends or isinstance(engine.pool, StaticPool))
        self.is_usable = dialect.driver in _WITH_ADAPTER and not is_shared

    def options(self) -> dict[str, Any]:
        return dict(self._options)

    async def connect(self, address: Address | None) -> Link | None:
        return await run_sync(self._connect, address, is_async=self.is_async)

    def _connect(self, address: Address | None) -> Link | None:
        """Opens a connection. If it belongs to a pool, gives it back and returns None."""
        pool: Any = self._pool()
        if pool is None:
            return None
        dialect, record = pool._dialect, _ConnectionRecord(pool, connect=False)
        if self.is_opaque:
            made = pool._invoke_creator(record)
        else:
            arguments, driver = list(self._arguments), dialect.driver
            options = self._redirected(time_limits(driver) | self.options(), driver, address)
            for listener in dialect.dispatch.do_connect:
                if (made := listener(dialect, record, arguments, options)) is not None:
                    break
            else:  # Redirect again, because a listener may have overwritten the address.
                made = dialect.connect(*arguments, **self._redirected(options, driver, address))
        connection = dialect.get_driver_connection(made)
        link = link_to(connection, DRIVERS)
        if link is None:  # The creator has returned another pool's proxy object.
            made.close()
        elif link.connection is not unwrapped(connection):  # It belongs to asyncpg's pool.
            util.await_only(connection._holder._pool.release(connection))
        elif (lender := getattr(connection, "_pool", None)) is not None:
            (util.await_only if self.is_async else bool)(lender.putconn(connection))
        else:
            return link
        return None

    def _redirected(
        self, options: dict[str, Any], driver: str, address: Address | None
    ) -> dict[str, Any]:
        if address is None:
            return options
        if self.is_mysql:
            return redirected_mysql(options, address)
        if driver == "asyncpg":
            place = {"host": address.host or None, "port": address.port}
            return options | place | {"database": address.database, "target_session_attrs": "any"}
        options.pop("database", None)
        return redirected(options, address)


def _factory_of(engine: Any) -> _Creator:
    return _factories.get(engine.pool) or _factories.setdefault(engine.pool, _Creator(engine))


def _note_engine(_: object, original: Hook, /, *arguments: Any, **options: Any) -> Any:
    if arguments and isinstance(engine := getattr(arguments[0], "_proxied", arguments[0]), Engine):
        _engines[engine] = None
    return original(*arguments, **options)


def _set_up(
    owner: SqlInstrumentor, original: Hook, record: Any, /, *arguments: Any, **options: Any
) -> None:
    """Hooks the login of a pool, and records which factory has made the new connection.

    `log_in` retries if Rendezvous's own connections may have filled the server.
    """
    pool, connect = record._ConnectionRecord__pool, partial(original, record, *arguments, **options)

    def servers() -> list[Address]:
        # Iterating creates the missing entries of `_factories`.
        list(factories())
        return _factories[pool].addresses()

    # This hook also sees logins through a custom `creator`, and through drivers without hooks.
    with suppress():  # the queries that set a connection up neither wait nor fall back
        if getattr(pool._dialect, "name", "") not in SQLALCHEMY_DIALECTS:
            connect()
        else:
            sleep = _sleep_in_greenlet if pool._dialect.is_async else None
            run_now(log_in(owner, connect, servers, sleep=sleep))
    with ignore(Exception):  # tidy: allow swallowing: it must not fail the application's call
        if pool not in _factories:
            list(factories())
        if pool in _factories and (link := link_to(record.driver_connection, DRIVERS)):
            _factories[pool].note(link)


def _sleep_in_greenlet(seconds: float) -> None:
    util.await_only(clock.sleep_async(seconds))
