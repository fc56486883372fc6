"""Opens Rendezvous's connections in the way in which the application opens its own.

Rendezvous needs such connections to reach a primary, and to run a statement that would disturb the
application's transaction. Each connection is returned as a `Link`, the wrapper for all drivers.

A login is more than a user and a password: a token expires, and a cloud connector opens the socket
itself. So each connection comes from one of the application's *factories*, which is a SQLAlchemy
engine or a Django database. A bare driver has no factory, so `RepeatedCall` repeats its last
`connect`.

The invariant is that the application never has the same connection. So a factory bypasses the
application's pool, which may also be exhausted, and its callbacks for new connections, which may
write. For example, an engine with `creator=lambda: shared` returns one connection twice. Rendezvous
leaves that connection alone, and never asks this engine again.
"""

from __future__ import annotations

import os
import re
from abc import ABC, abstractmethod
from collections import ChainMap
from collections.abc import AsyncGenerator, Collection, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple
from urllib.parse import urlencode
from weakref import WeakKeyDictionary

from rendezvous_raft.instrument.sql.connection.driver_interface import (
    CONNECT_S_MAX,
    Address,
    Link,
    Reopen,
    Status,
)
from rendezvous_raft.shims.sql_drivers import packages_of
from rendezvous_raft.system import process
from rendezvous_raft.tracking.blocks import suppress

DRIVERS = ("psycopg", "psycopg2", "asyncpg", "pymysql", "MySQLdb")
CALLS_MAX = 32
"""The most unfinished logins of one factory. Nothing can end a login that has no time limit, so
this bounds the threads that a dead server ties up."""
_ENCRYPTION = (
    *("sslmode", "sslrootcert", "sslcrl", "sslcrldir", "ssl_min_protocol_version"),
    *("channel_binding", "gssencmode"),
)
"""The options of libpq that belong to a server. A client's certificate belongs to its user."""
_custom_variables = re.compile(r"[a-z_]\w*\.\w+").findall
_is_about_user = re.compile(
    r"authentication failed|password|pg_hba\.conf|role \".*\" (does not exist|is not permitted)"
    r"|permission denied for database|no such user|Access denied|is not allowed to connect"
).search
"""Matches the errors with which PostgreSQL, PgBouncer and MySQL reject a user."""

made_by: WeakKeyDictionary[Any, MapperFactory] = WeakKeyDictionary()
"""The factory that has made each of the drivers' connections."""


class UnsuitableFactory(Exception):
    """This factory does not make the connection that is needed. Another one may."""


class Factory(ABC):
    """One way to open connections."""

    is_mysql: bool
    is_async: bool
    is_opaque = False
    """Whether the factory calls a function without arguments, such as an engine's `creator`. Its
    server is then unknown until it has connected, and it cannot connect to any other server."""
    is_usable = True
    """False if the application also uses the connections, or if their driver has no adapter."""

    @property
    @abstractmethod
    def user(self) -> str:
        """The name with which the factory logs in. Empty: not known."""

    @abstractmethod
    def addresses(self) -> list[Address]:
        """Returns the factory's own servers. PostgreSQL allows several."""

    @abstractmethod
    def open(self, address: Address | None) -> AbstractAsyncContextManager[Link]:
        """Opens a new connection to an address, or with None to the factory's own server."""


class Target(NamedTuple):
    """A server, and a way to connect to it."""

    address: Address
    factory: Factory


class RepeatedCall(Factory):
    """Connects with the arguments of an existing connection, which it does not keep alive."""

    def __init__(self, link: Link, address: Address) -> None:
        self.is_mysql, self.is_async = link.dialect.is_mysql, link.is_async
        self._open, self._address = link.cloner(), address
        self._key = address, type(link.of_driver()), link.is_async

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RepeatedCall) and self._key == other._key

    def __hash__(self) -> int:
        return hash(self._key)

    @property
    def user(self) -> str:
        """The user of the original connection."""
        return self._address.user

    def addresses(self) -> list[Address]:
        """Returns the address of the original connection."""
        return [self._address._replace(role="")]

    def open(self, address: Address | None) -> AbstractAsyncContextManager[Link]:
        """Repeats the driver's call, with another address if one is given."""
        return self._open(address)


class MapperFactory(Factory):
    """The factory of an object-relational mapper: a SQLAlchemy engine or a Django database."""

    def __init__(self, *, is_mysql: bool, is_async: bool) -> None:
        self.is_mysql, self.is_async = is_mysql, is_async
        self.reached: Address | None = None
        """The address of the last connection. The application's code may override the options."""
        self._calls = process.per_process(list[None])
        """One entry for each unfinished call. Threads can append and pop without a lock."""

    @abstractmethod
    def options(self) -> Mapping[str, Any]:
        """Returns the configured arguments of the driver's `connect`."""

    @abstractmethod
    async def connect(self, address: Address | None) -> Link | None:
        """Calls the application's code to connect.

        Returns None if that code only lends connections from a pool, or its driver has no adapter.
        """

    @property
    def user(self) -> str:
        """The user of the last connection, or else the configured one."""
        return self.reached.user if self.reached else str(self.options().get("user") or "")

    def note(self, link: Link) -> None:
        """Notes a connection that the factory has made to its own server."""
        made_by[link.connection], self.reached = self, link.address()

    def addresses(self) -> list[Address]:
        """Returns where the last connection has gone, or else the configured servers."""
        given = list(addresses_in(self.options(), is_mysql=self.is_mysql))
        if self.reached is None or len(given) > 1:
            return given
        database = self.reached.database or given[0].database
        return [self.reached._replace(database=database, role=given[0].role)]

    @asynccontextmanager
    async def open(self, address: Address | None) -> AsyncGenerator[Link]:
        """Opens a connection. Raises `UnsuitableFactory`, or any error of the application."""
        own, *others = self.addresses()
        # `is_own` means that the factory can connect as it is configured, without another address.
        is_own = address is None or (not others and _is_same_database(address, own))
        if self.is_opaque and not is_own:
            raise UnsuitableFactory("the engine's creator cannot connect to another server")
        # Connect twice the first time, to find out whether the function always returns the same
        # connection. Closing such a connection would break the application.
        if self.is_opaque and self.reached is None:
            first = await self._connect_anew(None)
            self.note(first)
            link = await self._connect_anew(None)
            await first.close()
        else:
            link = await self._connect_anew(None if is_own else address)
        try:
            reached = link.address()
            if is_own:
                self.note(link)
            if address is not None and _has_ignored(address, reached, None if others else own):
                raise UnsuitableFactory("the application's code has connected to another database")
            await link.use_autocommit()
            yield link
        finally:
            await link.close()

    async def _connect_anew(self, address: Address | None) -> Link:
        """Connects with the instrumentation turned off, and refuses a shared connection."""
        if len(calls := self._calls()) >= CALLS_MAX:
            raise TimeoutError
        calls.append(None)
        try:
            with suppress():
                link = await self.connect(address) if self.is_usable else None
        finally:
            calls.pop()
        if link is None or link.connection in made_by:
            self.is_usable = False
            raise UnsuitableFactory("the application's factory shares its connections")
        return link


def factories_of(link: Link, address: Address) -> list[Factory]:
    """Returns the factories that can use a connection's login on another server, the best first."""
    own = made_by.get(link.of_driver().connection)
    if own is None or own.is_opaque or not own.is_usable:
        return [RepeatedCall(link, address)]
    return [own, RepeatedCall(link, address)]


def reopener(link: Link) -> Reopen:
    """Returns a function that opens a connection like this one, even after this one has closed."""
    factory = made_by.get(link.of_driver().connection)
    if factory is None or not factory.is_usable or link.status() is Status.LOST:
        return link.reopener()
    return partial(_reopen, factory, link.of_driver().address(), link.reopener())


def check_suitable(primary: Link, reader: Link, added: Collection[str]) -> None:
    """Raises `UnsuitableFactory` if no statement can make a new connection like the reader's.

    `added` has the variables that the factory's own statements have set, and the reader lacks.
    """

    def variables(link: Link) -> set[str]:
        # After the user's name, `role` has the login's options, such as `-c app.tenant=blue`.
        return set(_custom_variables(link.address().role.partition(" ")[2].lower()))

    if added:
        raise UnsuitableFactory("the application's factory sets variables that the reader lacks")
    if primary.startup() != reader.of_driver().startup() or variables(primary) - variables(reader):
        raise UnsuitableFactory(
            "the application connects to it with another driver or other options"
        )


def is_refusal(error: BaseException) -> bool:
    """Returns whether a login has failed at the server or on the way, and not in a factory."""
    return isinstance(error, ConnectionError) or not packages_of(error).isdisjoint(DRIVERS)


def is_denied(error: BaseException) -> bool:
    """Returns whether a server has rejected the user of a login, and is not just unavailable."""
    # 28 is PostgreSQL's class of errors for an invalid authorization, but libpq gives no code.
    code = str(getattr(error, "sqlstate", ""))
    return code.startswith("28") or bool(_is_about_user(str(error)))


def time_limits(driver: str) -> dict[str, int]:
    """Returns the arguments with which a driver gives up on a silent server."""
    # PyMySQL's `connect_timeout` does not cover the handshake.
    if driver == "pymysql":
        return {"connect_timeout": CONNECT_S_MAX, "read_timeout": CONNECT_S_MAX}
    return {} if driver == "asyncpg" else {"connect_timeout": CONNECT_S_MAX}


def addresses_in(options: Mapping[str, Any], *, is_mysql: bool) -> Iterator[Address]:
    """Yields the addresses in the arguments of a driver's `connect`."""
    known = options if is_mysql else ChainMap(dict(options), os.environ)

    def first(*names: str) -> list[str]:
        """Returns the value of the first option that is set. It may list several servers."""
        value = next(filter(None, map(known.get, names)), "")
        return list(map(str, value)) if isinstance(value, list | tuple) else str(value).split(",")

    database = ",".join(first("dbname", "database", "db", "PGDATABASE"))
    hosts = first("unix_socket", "host", "hostaddr", "PGHOST")
    encryption = urlencode({name: options[name] for name in _ENCRYPTION if options.get(name)})
    default_port = 3306 if is_mysql else 5432
    for host, port in zip(hosts, cycle(first("port", "PGPORT"))):
        yield Address(host, int(port) if port.isdigit() else default_port, database, encryption)


def _is_same_database(wanted: Address, own: Address) -> bool:
    """Compares host, port and database. A factory that names no database matches any."""
    return wanted.host_and_port == own.host_and_port and own.database in {"", wanted.database}


def _has_ignored(wanted: Address, reached: Address, own: Address | None) -> bool:
    """Returns whether the application's code has ignored the requested database or server.

    `own` is the factory's own server, or None if the factory has several.
    """
    is_other_database = bool(wanted.database) and reached.database not in {"", wanted.database}
    stayed_at_own_server = (
        own is not None
        and reached.host_and_port == own.host_and_port
        and own.host_and_port != wanted.host_and_port
    )
    return is_other_database or stayed_at_own_server


@asynccontextmanager
async def _reopen(factory: Factory, address: Address, repeat: Reopen) -> AsyncGenerator[Link]:
    """Connects with the factory, and repeats the original call if the factory does not work.

    The factory may need a current request, or may choose another tenant than last time.
    """
    async with AsyncExitStack() as stack:
        link = None
        try:
            link = await stack.enter_async_context(factory.open(None))
        except Exception as error:
            if is_refusal(error):
                raise
        if link is None or link.address() != address:
            await stack.aclose()
            link = await stack.enter_async_context(repeat())
        yield link
