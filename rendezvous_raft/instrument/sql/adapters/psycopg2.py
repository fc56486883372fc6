"""Hooks psycopg2, so that its writes get markers and its reads wait for them.

The driver's classes are written in C, and their methods cannot be replaced. So new connections and
their cursors get a subclass of the class that the application has asked for. For example, a
`DictCursor` becomes a class with the bases `(_Cursor, DictCursor)`. The methods of the mixin
`_Cursor` only call `super()`, and the hooks replace those methods.

The instrumentor (`owner`) installs the hooks once the application has imported the driver.
`outermost` surrounds a call of the driver: it waits before a read, and adds the marker to a write.

A `Link` gives all drivers one interface. Rendezvous uses it to send its own *internal statements*,
such as the INSERT of a marker, and to open *primary connections*, on which reads run while their
replica lags.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncGenerator, Hashable, Iterable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from inspect import isfunction
from typing import Any
from weakref import WeakValueDictionary

import psycopg2
from psycopg2 import extensions, sql

from rendezvous_raft.base.system import Logger
from rendezvous_raft.instrument.encryption import Encryption
from rendezvous_raft.instrument.patching.function_proxy import (
    by_position,
    looking_like,
    required_names,
)
from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.adapters import psycopg2_results
from rendezvous_raft.instrument.sql.adapters.libpq import LIBPQ_STATUS, LibpqLink
from rendezvous_raft.instrument.sql.call import outermost
from rendezvous_raft.instrument.sql.connection import tls_options
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Clone,
    Link,
    Status,
    as_rows,
    as_text,
    redirected,
)
from rendezvous_raft.instrument.sql.fallback.cursor import may_fall_back_by_name
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.statements import Statement
from rendezvous_raft.instrument.sql.pool.refused_logins import log_in, named_in
from rendezvous_raft.tracking.sync_async import run_now

_log = Logger(__name__)


class Psycopg2Link(LibpqLink):
    """Wraps a `connection` of psycopg2."""

    def status(self) -> Status:
        """Returns libpq's transaction status."""
        if self.connection.closed:
            return Status.LOST
        return LIBPQ_STATUS[int(self.connection.get_transaction_status())]

    def has_autocommit(self) -> bool:
        """Returns whether the driver sends no BEGIN before the next statement.

        That includes the time after `execute("COMMIT")`, when the driver still assumes an open
        transaction.
        """
        connection = self.connection
        if connection.status == extensions.STATUS_BEGIN:
            return self.status() is Status.IDLE
        return connection.autocommit and not getattr(connection, "_rendezvous_is_entered", False)

    def isolation(self) -> str:
        """Returns the name of the connection's `isolation_level`."""
        return _LEVELS.get(self.connection.isolation_level, "")

    def shows_all_calls(self) -> bool:
        """Returns False for a connection that is older than the hooks, and so lacks the mixin."""
        return isinstance(self.connection, _Connection)

    async def run(self, text: str) -> Rows:
        """Runs an internal statement with a plain cursor, which has no hooks."""
        with extensions.cursor(self.connection) as cursor:
            extensions.register_type(extensions.UNICODE, cursor)
            cursor.execute(text)
            return as_rows(cursor.description and cursor.fetchall())

    async def end(self, verb: str) -> None:
        """Ends a transaction in a way that keeps the driver's own status correct."""
        if self.is_preparing and self.connection.status == extensions.STATUS_BEGIN:
            # The application's statement follows. The driver's `rollback()` would invalidate a
            # named cursor that has not run its query yet.
            await super().end(f"{verb} AND CHAIN")
            return
        if not self.connection.closed:
            # This calls the driver's own `commit` or `rollback`, which has no hook.
            getattr(extensions.connection, verb.lower())(self.connection)
        await super().end(verb)

    def cloner(self) -> Clone:
        """Returns a function that connects with the DSN and the password of this connection."""
        given, password = self.connection.dsn, self.connection.info.password
        encoding = {"client_encoding": self.connection.encoding}

        @asynccontextmanager
        async def clone(address: Address | None) -> AsyncGenerator[Link]:
            changes = {} if address is None else redirected(encoding, address)
            dsn = extensions.make_dsn(given, password=password, **changes)
            with closing(extensions.connection(dsn)) as connection:
                yield Psycopg2Link(connection)

        return clone

    def encryption(self) -> Encryption:
        """Returns libpq's options, with those from the environment and from a service file."""
        if self.connection.closed:
            given = extensions.parse_dsn(self.connection.dsn)
            return tls_options.of_libpq(tls_options.with_libpq_defaults(given))
        return tls_options.of_libpq(self.connection.info.dsn_parameters)

    def may_be_encrypted(self) -> bool:
        """Returns whether the connection uses TLS, or its DSN asks for GSSAPI's encryption."""
        return bool(self.connection.info.ssl_in_use) or "gssencmode" in self.connection.dsn

    async def use_autocommit(self) -> None:
        """Commits any setup statements of a new primary connection, and turns autocommit on."""
        await self.end("COMMIT")
        self.connection.autocommit = True

    def options(self) -> Hashable:
        """Returns the driver and the client encoding."""
        return super().options(), self.connection.encoding

    async def copy_conversions(self, primary: Link) -> None:
        """Copies the typecasters and the cursor class to a primary connection."""
        own, other = self.connection, primary.connection
        if not other.autocommit:
            other.autocommit = True
        other.cursor_factory, other.notices = own.cursor_factory, []
        for name in ("string_types", "binary_types"):
            getattr(other, name).clear()
            getattr(other, name).update(getattr(own, name))

    async def adopt_diagnostics(self, primary: Link) -> None:
        """Adds the notices of a fallback read to this connection's."""
        notices = self.connection.notices
        for notice in primary.connection.notices:
            notices.append(notice)  # The application may replace the list with any such object.
        if isinstance(notices, list):
            del notices[:-50]  # The driver keeps this many.


def link_to(connection: Any) -> Link | None:
    """Returns the link to a connection."""
    return Psycopg2Link(connection) if isinstance(connection, extensions.connection) else None


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for `connect`, and for the methods of the two mixins."""
    yield psycopg2, "_connect", _connect  # This also covers `from psycopg2 import connect`.
    yield _Connection, "close", _close
    for name in _ENDS:
        yield _Connection, name, partial(_end, name)
    for name in _STATEMENTS:
        yield _Cursor, name, partial(_execute, name)


_LEVELS = {1: "read committed", 2: "repeatable read", 3: "serializable", 4: "read uncommitted"}
_ENDS = {
    "commit": statements.COMMIT,
    "rollback": statements.ROLLBACK,
    "reset": statements.ROLLBACK,
    "set_isolation_level": statements.ROLLBACK,
    "tpc_prepare": statements.PREPARE,
    "tpc_commit": statements.COMMIT,
    "tpc_rollback": statements.ROLLBACK,
}
_STATEMENTS = {
    "execute": (0, "query", "{}"),
    "executemany": (0, "query", "{}"),
    "callproc": (0, "procname", "SELECT * FROM {}()"),
    "copy_expert": (0, "sql", "{}"),
    "copy_from": (1, "table", 'COPY "{}" FROM STDIN'),
    "copy_to": (1, "table", 'COPY "{}" TO STDOUT'),
}
"""For each method of a cursor: the position and name of the argument that says what runs, and a
template that turns this argument into SQL."""


class _Cursor:
    """The mixin for cursors. It comes first, because other classes may not call `super()`."""

    __slots__ = ()


class _Connection:
    """The mixin for connections, which also comes first among the bases."""

    __slots__ = ()


class _Base(extensions.connection):  # type: ignore[misc]
    """The last base class of a connection.

    It adds the mixin `_Cursor` to the cursor class that the other bases have chosen.
    """

    _rendezvous_is_entered = False
    """Whether a `with` block is active, in which the driver sends BEGIN in spite of autocommit."""

    def cursor(
        self, name: Any = None, cursor_factory: Any = None, *more: Any, **options: Any
    ) -> Any:
        factory = _extend(cursor_factory or self.cursor_factory or extensions.cursor, _Cursor)
        return super().cursor(name, factory, *more, **options)

    def __enter__(self) -> Any:
        entered = super().__enter__()
        self._rendezvous_is_entered = True
        return entered

    def __exit__(self, *details: object) -> Any:
        self._rendezvous_is_entered = False
        return super().__exit__(*details)


def _forward(kind: Any, name: str) -> None:
    """Gives a class a method that a hook can replace."""

    def method(self: Any, /, *arguments: Any, **options: Any) -> Any:
        result = getattr(super(kind, self), name)(*arguments, **options)
        return _convert(result, _Cursor) if name == "cursor" else result

    method.__name__ = name
    setattr(kind, name, method)


for _name in _STATEMENTS:
    _forward(_Cursor, _name)
for _name in (*_ENDS, "close", "cursor"):
    _forward(_Connection, _name)

_EXTENDED = "_rendezvous_extends"


class _EqualToBase(type):
    """Makes a subclass equal the class that it extends, for code that compares `type(cursor)`."""

    def __eq__(cls, other: object) -> bool:
        return other is cls or other is vars(cls).get(_EXTENDED, cls)

    def __hash__(cls) -> int:
        return type.__hash__(vars(cls).get(_EXTENDED, cls))


_subclasses: WeakValueDictionary[int, type] = WeakValueDictionary()
"""The generated subclasses, by the `id` of the class that they extend. The references are weak,
because tracing libraries create a class for each connection."""


def _extend(factory: Any, mixin: type) -> Any:
    """Returns a subclass of `factory` with the mixin. A factory function is returned unchanged."""
    native = extensions.cursor if mixin is _Cursor else extensions.connection
    is_class = isinstance(factory, type) and issubclass(factory, native)
    if not is_class or issubclass(factory, mixin):
        return factory
    if (subclass := _subclasses.get(id(factory))) is None:
        bases: tuple[type, ...] = (mixin, factory)
        if mixin is _Connection:
            bases = (mixin, _Base) if factory is native else (mixin, factory, _Base)
        members = {"__module__": factory.__module__, "__slots__": (), _EXTENDED: factory}
        for name in vars(mixin):
            if isfunction(own := getattr(factory, name, None)):
                members[name] = _in_place_of(own, mixin, name)
        # If the class has a custom metaclass, `type` picks that one.
        kind = _EqualToBase if type(factory) is type else type
        subclass = _subclasses[id(factory)] = kind(factory.__name__, bases, members)
    return subclass


def _in_place_of(own: Hook, mixin: type, name: str) -> Hook:
    """Returns the mixin's method with the signature that a class such as `DictCursor` gives it."""
    names = required_names(own)

    def method(*arguments: Any, **options: Any) -> Any:
        if options:
            arguments = by_position(names, arguments, options)
        return vars(mixin)[name](*arguments, **options)

    return looking_like(own, method)


def _convert(made: Any, mixin: type) -> Any:
    """Adds the mixin to a connection or cursor that a factory function has made."""
    if not isinstance(made, mixin):
        try:
            made.__class__ = _extend(type(made), mixin)
        except TypeError:
            _log.warn_once(
                "Rendezvous does not instrument a %s of psycopg2: pass a class as its factory",
                type(made).__name__,
            )
    return made


def _connect(
    owner: SqlInstrumentor, original: Hook, dsn: str, connection_factory: Any = None, **options: Any
) -> Any:
    """Opens a connection with the mixin, and remembers its server as a possible primary.

    `log_in` retries if Rendezvous's own connections may have filled the server.
    """
    if any(options.values()):  # The only option is `async`. Such connections get no hooks.
        return original(dsn, connection_factory=connection_factory, **options)
    factory = _extend(connection_factory or extensions.connection, _Connection)
    connect = partial(original, dsn, connection_factory=factory, **options)
    servers = named_in(partial(extensions.parse_dsn, dsn), is_mysql=False)
    connection = _convert(run_now(log_in(owner, connect, servers)), _Connection)
    owner.primaries.note(Psycopg2Link(connection))
    return connection


def _execute(
    name: str,
    owner: SqlInstrumentor,
    original: Hook,
    cursor: Any,
    /,
    *arguments: Any,
    **options: Any,
) -> Any:
    position, keyword, form = _STATEMENTS[name]
    connection = cursor.connection
    statement: Statement | str = statements.UNKNOWN
    with suppress(Exception):  # tidy: allow swallowing: the driver reports it
        query = arguments[position] if len(arguments) > position else options[keyword]
        query = query.as_string(cursor) if isinstance(query, sql.Composable) else query
        values = arguments[1] if len(arguments) > 1 else options.get("vars")
        if name == "execute" and _has_sql(values):
            query = extensions.cursor.mogrify(cursor, query, values)
        statement = form.format(as_text(query, extensions.encodings[connection.encoding]))
    if connection is None or cursor.closed:
        return original(cursor, *arguments, **options)
    details = {"is_many": name == "executemany", "is_lazy": cursor.name is not None}
    link, execute = Psycopg2Link(connection), partial(original, cursor, *arguments, **options)
    can_fall_back = name == "execute" and (not cursor.name or may_fall_back_by_name(cursor.name))
    send = partial(psycopg2_results.send, cursor, execute) if can_fall_back else None
    with _lock(connection), outermost(owner, link, statement, send, **details) as result:
        if result is not None:
            return result.returned
        psycopg2_results.restore(cursor)  # This query or the last one may have run on the primary.
        return execute()


def _has_sql(values: object) -> bool:
    """Returns whether a parameter is a part of the statement, such as the name of a table."""
    values = tuple(values.values()) if isinstance(values, dict) else values
    return isinstance(values, list | tuple) and extensions.AsIs in map(type, values)


def _end(
    name: str,
    owner: SqlInstrumentor,
    original: Hook,
    connection: Any,
    /,
    *arguments: Any,
    **options: Any,
) -> Any:
    with _lock(connection):
        statement: Statement | None = _ENDS[name]
        if name == "reset" and (tracked := owner.known(connection)):
            tracked.peer.note_call(statements.SETTING)
        is_two_phase = name.startswith("tpc")
        if is_two_phase and arguments and connection.status == extensions.STATUS_READY:
            # The argument is the id of the prepared transaction that this call ends.
            statement = statements.second_phase(_ENDS[name], arguments[0])
        elif connection.status == extensions.STATUS_PREPARED:
            # Only a two-phase method can end the transaction that this connection has prepared.
            statement = statements.second_phase(_ENDS[name], None) if is_two_phase else None
        elif connection.status != extensions.STATUS_BEGIN:
            statement = None  # the driver ends only a transaction that it has begun
        with outermost(owner, Psycopg2Link(connection), statement):
            return original(connection, *arguments, **options)


def _close(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, *arguments: Any, **options: Any
) -> Any:
    try:
        return original(connection, *arguments, **options)
    finally:
        if connection.closed:
            owner.closed(connection)


def _lock(connection: Any) -> Any:
    """Returns the lock that keeps other threads from running between a marker and its COMMIT."""
    known = getattr(connection, "__dict__", {})
    return known.get("_rendezvous_lock") or known.setdefault("_rendezvous_lock", threading.RLock())
