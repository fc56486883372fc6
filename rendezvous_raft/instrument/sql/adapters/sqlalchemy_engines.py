"""Opens Rendezvous's connections to primaries in the way in which an engine of SQLAlchemy does.

Only the application's engine knows how to log in: it may fetch a token, or use a cloud connector.
So the hooks here note each engine, and `factories` offers one `_EngineFactory` for each. See
`connection/login_factories.py` for what a factory is.

An engine gets its connections from a function, its *creator*. There are two kinds:

- SQLAlchemy's default creator calls the driver with the arguments from the URL and `connect_args`.
  The factory repeats that call, and can put another server's address into the arguments.
- A custom creator (`create_engine(creator=...)`) is *opaque*. The factory can only call it, and so
  reaches only the engine's own server.
"""
# ruff: noqa: SLF001 - the library has no public way to do this; `hooks` checks the names

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress as ignore
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

from sqlalchemy import log, util
from sqlalchemy.engine import Engine
from sqlalchemy.pool import NullPool, Pool, StaticPool
from sqlalchemy.pool import base as pool_base

from rendezvous_raft.base.sql_drivers import SQLALCHEMY_DIALECTS, unwrapped
from rendezvous_raft.base.system import Logger, clock
from rendezvous_raft.instrument.patching import private_names
from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.adapters.mysql import redirected_mysql
from rendezvous_raft.instrument.sql.adapters.sqlalchemy_private_names import (
    NO_FALLBACK,
    require,
    warn_of_loss,
)
from rendezvous_raft.instrument.sql.connection import tls_options
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Link,
    encrypted_for,
    redirected,
)
from rendezvous_raft.instrument.sql.connection.login_factories import (
    DRIVERS,
    MapperFactory,
    time_limits,
)
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor, link_to
from rendezvous_raft.instrument.sql.pool.refused_logins import log_in
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.sync_async import ResultT, run_now

_DRIVERS_WITH_ADAPTER = {name.lower() for name in DRIVERS}

_engines: WeakKeyDictionary[Engine, None] = WeakKeyDictionary()
"""All engines of the application, the oldest first."""
_factories: WeakKeyDictionary[Pool, _EngineFactory] = WeakKeyDictionary()
_log = Logger(__name__)


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for new engines and new connections."""
    require(util, "await_only", "greenlet_spawn", loss=NO_FALLBACK)
    require(pool_base, "_ConnectionRecord", loss=NO_FALLBACK)
    # Only instances have some of the names. This pool never connects.
    pool = NullPool(lambda: None)  # type: ignore[arg-type]
    require(pool, "_creator", "_dialect", "_invoke_creator", loss=NO_FALLBACK)
    record = pool_base._ConnectionRecord(pool, connect=False)
    require(record, "_ConnectionRecord__pool", "_ConnectionRecord__connect", loss=NO_FALLBACK)

    # Each new engine asks for its logger. The constructor itself must stay as it is, because
    # create_engine() reads the valid options from the constructor's code.
    yield log, "instance_logger", _note_engine
    yield Engine, "connect", _note_engine  # An engine may be older than the instrumentation.
    yield pool_base._ConnectionRecord, "_ConnectionRecord__connect", _log_in_for_application


def factories() -> Iterator[MapperFactory]:
    """Yields a factory for each engine of PostgreSQL or MySQL, the oldest first."""
    # `keyrefs` returns a copy, so other threads can create engines meanwhile.
    for reference in _engines.keyrefs():
        engine = reference()
        if engine is not None and engine.dialect.name in SQLALCHEMY_DIALECTS:
            pool = engine.pool
            yield _factories.get(pool) or _factories.setdefault(pool, _EngineFactory(engine))


async def run_sync(function: Callable[..., ResultT], *arguments: Any, is_async: bool) -> ResultT:
    """Calls SQLAlchemy's synchronous code, which needs a greenlet to await an async driver."""
    return await util.greenlet_spawn(function, *arguments) if is_async else function(*arguments)


class _EngineFactory(MapperFactory):
    """Opens connections as an engine's pool does, but never puts them into that pool."""

    def __init__(self, engine: Any) -> None:
        dialect, creator, url = engine.dialect, engine.pool._creator, engine.url
        super().__init__(is_mysql=dialect.name != "postgresql", is_async=dialect.is_async)
        self._driver = dialect.driver
        self._engine_pool = ref(engine.pool)
        driver_call = _call_of_default_creator(creator)
        self.is_opaque = driver_call is None
        # The password is left out, because it may be an object that fetches a secret when read.
        of_url = {
            "host": url.host,
            "port": url.port,
            "database": url.database,
            "user": url.username,
        }
        self._arguments, self._options = driver_call or ((), of_url)
        # Rendezvous must not get a connection that the application also uses.
        may_share = self.is_opaque and (
            isinstance(engine.pool, StaticPool)
            or _calls_getconn(creator)
            or (dialect.driver == "psycopg" and not _can_recognise_borrowed())
        )
        self.is_usable = dialect.driver in _DRIVERS_WITH_ADAPTER and not may_share

    def options(self) -> dict[str, Any]:
        return dict(self._options)

    @property
    def driver(self) -> str:
        return str(self._driver)

    def hides_options(self) -> bool:
        pool: Any = self._engine_pool()
        has_listener = pool is not None and bool(pool._dialect.dispatch.do_connect)
        return has_listener or any(self._arguments) or super().hides_options()

    async def connect(self, address: Address | None) -> Link | None:
        return await run_sync(self._connect, address, is_async=self.is_async)

    def _connect(self, address: Address | None) -> Link | None:
        """Opens a connection. Returns None if the creator has only borrowed one from a pool."""
        pool: Any = self._engine_pool()
        if pool is None:
            return None
        # Creators and listeners expect the pool's record of the new connection.
        record = pool_base._ConnectionRecord(pool, connect=False)
        if self.is_opaque:
            dbapi_connection = pool._invoke_creator(record)
        else:
            dbapi_connection = self._call_driver(pool._dialect, record, address)
        connection = pool._dialect.get_driver_connection(dbapi_connection)
        link = link_to(connection, DRIVERS)

        # Most pools lend a proxy of the connection, and get the connection back when it is closed.
        if link is None or link.connection is not unwrapped(connection):
            dbapi_connection.close()
            return None
        # psycopg_pool lends the connection itself, and marks it with this attribute.
        if (lender := getattr(connection, "_pool", None)) is not None:
            giving_back = lender.putconn(connection)
            if self.is_async:
                util.await_only(giving_back)
            return None
        return link

    def _call_driver(self, dialect: Any, record: Any, address: Address | None) -> Any:
        """Does what the default creator does, with time limits and with the given address."""
        arguments, driver = list(self._arguments), dialect.driver
        options = self._with_address(time_limits(driver) | self.options(), driver, address)
        # A listener may change the options, for example to add a token, or may connect itself.
        for listener in dialect.dispatch.do_connect:
            if (connection := listener(dialect, record, arguments, options)) is not None:
                return connection
        # Set the address again, because a listener may have overwritten it.
        options = self._with_address(options, driver, address)
        if address is None and driver == "mysqldb":  # Without hooks, its connections show nothing.
            self.encryption = tls_options.of_mysqlclient(options)
        return dialect.connect(*arguments, **options)

    def _with_address(
        self, options: dict[str, Any], driver: str, address: Address | None
    ) -> dict[str, Any]:
        """Returns the options of the driver's `connect` for a server. None: the engine's own."""
        if address is None:
            return options
        if self.is_mysql:
            return redirected_mysql(options, address)
        if driver == "asyncpg":
            place = {"host": address.host or None, "port": address.port}
            choice = {"database": address.database, "target_session_attrs": "any"}
            return encrypted_for(options | place | choice, address)
        options.pop("database", None)  # `redirected` sets its synonym `dbname`.
        return redirected(options, address)


def _call_of_default_creator(creator: Any) -> tuple[Sequence[Any], Mapping[str, Any]] | None:
    """Returns the arguments and options that SQLAlchemy's default creator passes to the driver.

    Returns None for a custom creator. SQLAlchemy merges the URL with `connect_args` in
    `create_engine()`, and keeps the result only in the closure of the default creator.
    """
    module = getattr(creator, "__module__", None) or ""
    if not (module.startswith("sqlalchemy.engine.") and inspect.isfunction(creator)):
        return None
    variables = inspect.getclosurevars(creator).nonlocals
    # The variable's name depends on the version of SQLAlchemy.
    arguments = variables.get("cargs_tup", variables.get("cargs"))
    if arguments is None or "cparams" not in variables:
        warn_of_loss(
            "cargs_tup" if arguments is None else "cparams",
            "Rendezvous can connect through an engine only to that engine's own server. Fallback"
            " reads may fail to log in with a temporary password",
        )
        return None
    return arguments, variables["cparams"]


def _calls_getconn(creator: Any) -> bool:
    """Returns whether a custom creator is, or calls, the `getconn` of a pool of psycopg.

    Rendezvous then never calls the creator, which would block while that pool is exhausted. If
    this check misses a pool, `_EngineFactory._connect` gives the borrowed connection back.
    """
    names_in_code = creator.__code__.co_names if hasattr(creator, "__code__") else ()
    return getattr(creator, "__name__", "") == "getconn" or "getconn" in names_in_code


def _can_recognise_borrowed() -> bool:
    """Returns whether `_connect` can tell a connection of psycopg_pool. Otherwise it warns."""
    try:
        private_names.require("psycopg_pool")
    except RuntimeError:
        _log.warn_once(
            "This version of psycopg lacks the private name _pool, so fallback reads and fresh"
            " reads cannot log in through an engine's creator. Upgrade Rendezvous, or install an"
            " earlier version of psycopg"
        )
        return False
    return True


def _note_engine(_: object, original: Hook, /, *arguments: Any, **options: Any) -> Any:
    """Hooks a function whose first argument may be an engine, and remembers that engine."""
    if arguments and isinstance(engine := arguments[0], Engine):
        # `execution_options()` returns a short-lived proxy, so remember the engine behind it. An
        # object without `_proxied` is remembered itself.
        _engines[getattr(engine, "_proxied", engine)] = None
    return original(*arguments, **options)


def _log_in_for_application(
    owner: SqlInstrumentor, original: Hook, record: Any, /, *arguments: Any, **options: Any
) -> None:
    """Hooks each login of an engine's pool, and notes which factory belongs to the connection.

    Unlike the hooks in the drivers, this one also sees logins through a custom creator, and through
    drivers without an adapter.
    """
    pool = record._ConnectionRecord__pool
    connect = partial(original, record, *arguments, **options)
    # SQLAlchemy runs queries to set the connection up. They must neither wait nor fall back.
    with suppress():
        if getattr(pool._dialect, "name", "") in SQLALCHEMY_DIALECTS:
            # `log_in` retries if Rendezvous's own connections may have filled the server.
            sleep = _sleep_in_greenlet if pool._dialect.is_async else None
            run_now(log_in(owner, connect, lambda: _factory_of(pool).addresses(), sleep=sleep))
        else:
            connect()
    with ignore(Exception):  # tidy: allow swallowing: it must not fail the application's call
        factory = _factory_of(pool)
        if link := link_to(record.driver_connection, DRIVERS):
            factory.note(link)


def _factory_of(pool: Pool) -> _EngineFactory:
    """Returns the factory of a pool's engine.

    Raises `KeyError` unless the pool belongs to an engine of PostgreSQL or MySQL.
    """
    if pool not in _factories:
        list(factories())  # This creates the factories of new engines.
    return _factories[pool]


def _sleep_in_greenlet(seconds: float) -> None:
    util.await_only(clock.sleep_async(seconds))
