"""Instruments SQLAlchemy 2, synchronous and asyncio, with any driver of PostgreSQL or MySQL.

This instrumentor serves `[[sqlalchemy]]` rules. It puts the `Call` of `sql/call.py` around the
methods of SQLAlchemy's `Connection`, and not around those of a driver. So it also covers drivers
without an adapter, such as pg8000, but sees nothing that the application does without SQLAlchemy.

A `Call` is the block that waits before a read, and adds the marker to a write. A `Link` wraps a
connection in the interface that all drivers share. The hooks are wrapped in `Always` so that they
also run outside of requests, where a transaction may begin or end.
"""
# ruff: noqa: SLF001 - the library has no public way to do this; `hooks` checks the names

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator, Hashable, Iterable
from contextlib import asynccontextmanager, closing, contextmanager
from functools import partial
from typing import Any, NoReturn

from sqlalchemy import Connection
from sqlalchemy.engine.default import DefaultExecutionContext
from sqlalchemy.util import await_only

from rendezvous_raft.base.sql_drivers import SQLALCHEMY_DIALECTS
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.instrument.patching.patcher import Always, Hook
from rendezvous_raft.instrument.sql.adapters import sqlalchemy_fallback
from rendezvous_raft.instrument.sql.adapters.mysql import MysqlLink
from rendezvous_raft.instrument.sql.adapters.sqlalchemy_engines import run_sync
from rendezvous_raft.instrument.sql.adapters.sqlalchemy_private_names import optional, require
from rendezvous_raft.instrument.sql.call import Call
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Clone,
    Link,
    PeerState,
    Reopen,
    Status,
    as_rows,
)
from rendezvous_raft.instrument.sql.connection.login_factories import DRIVERS
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor, link_to
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.dialects import MYSQL, POSTGRES
from rendezvous_raft.instrument.sql.language.statements import Kind, Statement
from rendezvous_raft.tracking.blocks import suppress as uninstrumented
from rendezvous_raft.tracking.sync_async import run_now

_NO_PROTECTION = "the [[sqlalchemy]] rules protect no read"
_NO_RELEASE = "poolers go unnoticed, and no monitor releases the write of a killed writer"


class SqlAlchemyInstrumentor(SqlInstrumentor):
    """Instruments SQLAlchemy. See `Instrumentor`.

    Example:
        ```python
        SqlAlchemyInstrumentor([Rule(service="posts", regions=["eu", "us"])]).instrument()
        ```
    """

    def hooks(self) -> Iterable[tuple[type, str, Hook]]:
        """Yields hooks for the methods that execute a statement or end a transaction."""
        names = "_handle_dbapi_exception", "_still_open_and_dbapi_connection_is_valid"
        require(Connection, *names, loss=_NO_PROTECTION)
        require(DefaultExecutionContext, "_is_server_side", loss=_NO_PROTECTION)
        yield Connection, "_exec_single_context", Always(self._execute)
        yield Connection, "_exec_insertmany_context", Always(self._execute)
        for name in _ENDS:
            yield Connection, name, Always(self._end, name)
        yield Connection, "commit_prepared", Always(self._recover, statements.COMMIT)
        yield Connection, "rollback_prepared", Always(self._recover, statements.ROLLBACK)

    def link_to(self, target: Any) -> Link | None:
        """Returns the link to a `Connection` or a `Session`, or None for any other object."""
        connection = target.connection() if hasattr(target, "get_bind") else target
        is_supported = isinstance(connection, Connection) and _is_supported(connection)
        return _SqlAlchemyLink(connection) if is_supported else None

    def _execute(
        self, original: Hook, connection: Connection, dialect: Any, context: Any, *more: Any
    ) -> Any:
        """Runs a statement within a `Call`, or gives it a cursor that does so and can fall back."""
        if not _is_supported(connection):
            return original(connection, dialect, context, *more)
        link, is_lazy = _SqlAlchemyLink(connection), bool(context._is_server_side)
        text, is_single = context.statement, not (is_lazy or context.executemany)
        if is_single and sqlalchemy_fallback.may_fall_back(self, link, text):
            context.cursor = sqlalchemy_fallback.cursor_with_fallback(self, link, context.cursor)
            return original(connection, dialect, context, *more)
        with self._call(link, text, is_many=context.executemany, is_lazy=is_lazy):
            # Rendezvous's statements overwrite MySQL's warnings and row counts. A statement that
            # asks for those values is rewritten to return the saved ones.
            if isinstance(link.native, MysqlLink):
                context.statement = link.native.with_diagnostics(text)
            result = original(connection, dialect, context, *more)
            if link.dialect.is_mysql and result.returns_rows:
                kind = statements.skim(text, is_mysql=True).only_kind
                # A script (None) or a procedure (`UNKNOWN`) may have further result sets.
                link.has_unread = is_lazy or kind in {None, Kind.UNKNOWN}
            return result

    def _end(self, name: str, original: Hook, connection: Connection, *arguments: Any) -> None:
        """Runs a method of `_ENDS`. Its second argument, if any, is SQLAlchemy's `is_prepared`."""
        if not _is_supported(connection):
            original(connection, *arguments)
            return
        link = _SqlAlchemyLink(connection)
        statement: Statement | None = _ENDS[name][any(arguments[1:])]
        if link.has_autocommit() and not link.dialect.is_mysql:
            statement = None  # With autocommit, most drivers send no COMMIT or ROLLBACK.
        with self._call(link, statement):
            if isinstance(link.native, MysqlLink):
                # This only records that the call replaces MySQL's warnings and row counts.
                link.native.with_diagnostics("")
            original(connection, *arguments)
            if statement is None and link.native is None and self.tracked(link).state.is_open:
                # If the application has executed BEGIN itself, some drivers, such as pg8000, do end
                # that transaction. Only the server can tell what has happened.
                state = self.tracked(link).state
                state.is_unsure = state.may_have_committed = True
                state.is_pristine = False

    def _recover(
        self,
        end: Statement,
        original: Hook,
        connection: Connection,
        xid: Any,
        *more: Any,
        **options: Any,
    ) -> None:
        """Hooks the second phase of a transaction that another connection may have prepared."""
        # For MySQL, SQLAlchemy executes an ordinary statement, which `_execute` sees.
        if not _is_supported(connection) or connection.dialect.name != "postgresql":
            original(connection, xid, *more, **options)
            return
        with self._call(_SqlAlchemyLink(connection), statements.second_phase(end, xid)):
            original(connection, xid, *more, **options)

    @contextmanager
    def _call(
        self, link: _SqlAlchemyLink, statement: Statement | str | None, **details: bool
    ) -> Generator[None]:
        """Runs a `Call` from SQLAlchemy's synchronous code, and lets SQLAlchemy wrap its errors."""
        call = Call(self, link, statement, None, **details)
        run: Hook = await_only if link.is_async else run_now
        try:
            run(call.__aenter__())
        except RendezvousError:
            raise
        except BaseException as error:  # noqa: BLE001 - SQLAlchemy also handles interruptions
            # This always raises. It converts a driver's error to SQLAlchemy's class.
            link.connection._handle_dbapi_exception(error, None, None, None, None)
        try:
            yield
        except BaseException as error:
            run(call.__aexit__(type(error), error, None))
            raise
        run(call.__aexit__(None, None, None))


_ENDS = {
    "_commit_impl": (statements.COMMIT,),
    "_rollback_impl": (statements.ROLLBACK,),
    "_prepare_twophase_impl": (statements.PREPARE,),
    "_commit_twophase_impl": (statements.COMMIT, statements.COMMIT_PREPARED),
    "_rollback_twophase_impl": (statements.ROLLBACK, statements.ROLLBACK_PREPARED),
}
"""For each method: the statement that it sends, and the one that it sends after a PREPARE."""


def _is_supported(connection: Connection) -> bool:
    # SQLAlchemy turns `_allow_autobegin` off on the connection with which it inspects a server.
    return (
        connection.dialect.name in SQLALCHEMY_DIALECTS
        and optional(connection, "_allow_autobegin", loss=_NO_PROTECTION)
        and connection._still_open_and_dbapi_connection_is_valid
    )


class _SqlAlchemyLink(Link):
    """Wraps a `Connection`. It uses the link of the driver (`native`), or else the DB-API."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.dialect = POSTGRES if connection.dialect.name == "postgresql" else MYSQL
        self.is_async = connection.dialect.is_async
        self.has_unread = False
        """Whether MySQL may have unread results, which another statement would disturb."""
        # SQLAlchemy translates asyncpg's errors, and `run` bypasses that translation.
        self.has_own_errors = connection.dialect.driver != "asyncpg"
        self._dbapi: Any = connection.connection.dbapi_connection
        self._driver: Any = connection.connection.driver_connection
        self.native = link_to(self._driver, DRIVERS)

    def address(self) -> Address:
        url = self.connection.engine.url
        if self.native is not None:
            address = self.native.address()
            return address._replace(database=address.database or url.database or "")
        # An engine with a `creator` has an empty URL, so the id of its pool tells it apart.
        host = url.host or f"engine-{id(self.connection.engine.pool)}"
        port = url.port or (3306 if self.dialect.is_mysql else 5432)
        return Address(host, port, url.database or "", url.username or "")

    def peer(self) -> PeerState:
        # SQLAlchemy keeps `info` with the socket, so the state outlasts a checkout.
        info = self.connection.info
        if self.dialect.is_mysql and "rendezvous" not in info:
            info["rendezvous_backend"] = self.backend()  # for `may_reconnect`
        peer: PeerState = info.setdefault("rendezvous", PeerState())
        return peer

    def status(self) -> Status:
        if not self.connection._still_open_and_dbapi_connection_is_valid:
            return Status.LOST
        if self.has_unread:
            return Status.BUSY
        return self.native.status() if self.native else Status.READY

    def has_autocommit(self) -> bool:
        if self.status() is Status.LOST:
            return False
        if self.native is not None and self.has_own_errors:
            return self.native.has_autocommit()
        if hasattr(self._driver, "get_autocommit"):
            return bool(self._driver.get_autocommit())
        return getattr(self._dbapi, "autocommit", None) is True

    def isolation(self) -> str:
        chosen = self.connection.get_execution_options().get("isolation_level")
        return str(chosen or self.connection.default_isolation_level or "")

    def backend(self) -> int | None:
        if self.native is not None:
            return self.native.backend()
        driver = self.connection.dialect.driver
        if driver == "asyncmy":
            return int(self._driver.thread_id())
        if driver == "pg8000":  # The handshake's BackendKeyData begins with the process id.
            key = optional(self._driver, "_backend_key_data", loss=_NO_RELEASE, library=driver)
            return int.from_bytes(key[:4], "big") if key else None
        return None

    def may_reconnect(self) -> bool:
        # No hook sees a `ping()` of the raw connection, which replaces a lost session of MySQL.
        first = self.connection.info.get("rendezvous_backend")
        is_replaced = first is not None and first != self.backend()
        return is_replaced or (self.native is not None and self.native.may_reconnect())

    def shows_all_calls(self) -> bool:
        return False  # Event listeners and raw connections call the driver directly.

    async def run(self, text: str) -> Rows:
        if self.native is not None:
            return await self.native.run(text)
        return as_rows(await self._with_dbapi(self._execute, text))

    async def begin(self) -> None:
        if self.has_autocommit():
            await super().begin()
        else:
            await self._with_dbapi(self._execute, "SELECT ''")

    async def end(self, verb: str) -> None:
        if self.native is not None and self.has_own_errors:
            self.native.is_preparing = self.is_preparing
            await self.native.end(verb)
        elif self.has_autocommit():
            await super().end(verb)
        elif self.status() not in {Status.IDLE, Status.LOST}:
            await self._with_dbapi(getattr(self._dbapi, verb.lower()))

    async def ask_is_open(self) -> bool:
        return await (self.native.ask_is_open() if self.native else super().ask_is_open())

    def of_driver(self) -> Link:
        return self.native or self

    def cloner(self) -> Clone:
        if self.native is None:
            return partial(_refuse, self.connection.dialect.driver)
        return self.native.cloner()

    def reopener(self) -> Reopen:
        if self.native is not None and self.connection.dialect.driver != "mysqldb":
            return self.native.reopener()  # This avoids the engine's pool, which may be exhausted.
        return partial(_reopen, self.connection.engine)

    def options(self) -> Hashable:
        return self.native and self.native.options()

    async def _with_dbapi(self, function: Hook, *arguments: Any) -> Any:
        with uninstrumented():
            return await run_sync(function, *arguments, is_async=self.is_async)

    def _execute(self, text: str) -> Any:
        with closing(self._dbapi.cursor()) as cursor:
            cursor.execute(text)
            return cursor.description and cursor.fetchall()


def _refuse(driver: str, _: Address | None) -> NoReturn:
    raise RuntimeError(f"{driver} cannot open another server")


@asynccontextmanager
async def _reopen(engine: Any) -> AsyncGenerator[Link]:
    connection = await run_sync(engine.connect, is_async=engine.dialect.is_async)
    try:
        yield _SqlAlchemyLink(connection)
    finally:
        await run_sync(connection.close, is_async=engine.dialect.is_async)
