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

A login for one server may be too lax for another. So `Factory.open` keeps the rule of
`instrument/encryption.py`, with the application's logins and factories for the server.
"""

from __future__ import annotations

import asyncio
import os
import re
import ssl
import sys
from abc import ABC, abstractmethod
from collections import ChainMap
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager
from contextlib import suppress as ignore
from dataclasses import replace
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from rendezvous_raft.base.sql_drivers import packages_of
from rendezvous_raft.base.system import process
from rendezvous_raft.instrument import encryption
from rendezvous_raft.instrument.encryption import Encryption, WeakerEncryption
from rendezvous_raft.instrument.sql.connection import server_logins, tls_options
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    CONNECT_S_MAX,
    Address,
    Destination,
    Link,
    Reopen,
    Status,
)
from rendezvous_raft.tracking.blocks import suppress

DRIVERS = ("psycopg", "psycopg2", "asyncpg", "pymysql", "MySQLdb")
CALLS_MAX = 32
"""The most unfinished logins of one factory. Nothing can end a login that has no time limit, so
this bounds the threads that a dead server ties up."""
_custom_variables = re.compile(r"[a-z_]\w*\.\w+").findall
_is_about_user = re.compile(
    r"authentication failed|password|pg_hba\.conf|role \".*\" (does not exist|is not permitted)"
    r"|permission denied for database|no such user|Access denied|is not allowed to connect"
).search
"""Matches the errors with which PostgreSQL, PgBouncer and MySQL reject a user."""

made_by: WeakKeyDictionary[Any, MapperFactory] = WeakKeyDictionary()
"""The factory that has made each of the drivers' connections."""
configurations: set[Callable[[], Iterable[Factory]]] = set()
"""The functions that return the application's databases and engines."""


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

    @asynccontextmanager
    async def open(self, address: Address | None) -> AsyncGenerator[Link]:
        """Opens a new connection to an address, or with None to the factory's own server.

        Raises:
            WeakerEncryption: It would be less strict than a login of the application there.
            UnsuitableFactory: Another factory may do better.
            Exception: Any error of the driver or of the application.
        """
        server = address or self.addresses()[0]
        own, required = await _encryptions(self, server)
        if any(one.host_and_port == server.host_and_port for one in self.addresses()):
            required += [own] if own else []
        elif own is None and required:
            raise UnsuitableFactory("the application's code chooses the TLS options")
        offers = (x for one in required if own for x in tls_options.offers(one, own))
        left = [*encryption.choices(own, required, offers)] if own else [None]
        # At its end, an event loop closes all generators at once. `aclosing` keeps that
        # `GeneratorExit` from being thrown into the inner generator, which may be closed already.
        async with aclosing(AsyncExitStack()) as stack:
            while True:
                chosen, destination = left.pop(0), address
                if own and chosen and chosen is not own:
                    destination = Destination(*server)
                    destination.encryption = tls_options.replacing(own, chosen)
                try:
                    link = await _enter_as_own(stack, self._open(destination))
                    break
                except Exception as error:
                    if not (left and encryption.may_be_cause(error)):
                        raise
            if isinstance(self, MapperFactory):
                _check_outcome(link, chosen, required)
            yield link

    @abstractmethod
    def own_encryption(self) -> Encryption | None:
        """Returns the factory's TLS options. None: only a new connection can show them."""

    @abstractmethod
    def _open(self, address: Address | None) -> AbstractAsyncContextManager[Link]:
        """Connects with the factory's TLS options, unless the address is a `Destination`."""


class Target(NamedTuple):
    """A server, and a way to connect to it."""

    address: Address
    factory: Factory


class RepeatedCall(Factory):
    """Connects with the arguments of an existing connection, which it does not keep alive."""

    def __init__(self, link: Link, address: Address) -> None:
        self.is_mysql, self.is_async = link.dialect.is_mysql, link.is_async
        self._clone, self._address = link.cloner(), address
        self._encryption = link.of_driver().encryption()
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

    def own_encryption(self) -> Encryption | None:
        """Returns the options of the original connection."""
        return self._encryption

    def _open(self, address: Address | None) -> AbstractAsyncContextManager[Link]:
        return self._clone(address)


class MapperFactory(Factory):
    """The factory of an object-relational mapper: a SQLAlchemy engine or a Django database."""

    def __init__(self, *, is_mysql: bool, is_async: bool) -> None:
        self.is_mysql, self.is_async = is_mysql, is_async
        self.reached: Address | None = None
        """The address of the last connection. The application's code may override the options."""
        self.encryption: Encryption | None = None
        """The TLS options of the last connection, or else the configured ones once known."""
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

    @property
    def driver(self) -> str:
        """The name of the driver. PyMySQL can install itself as `MySQLdb`."""
        return getattr(sys.modules.get("MySQLdb"), "__name__", "") if self.is_mysql else "libpq"

    def hides_options(self) -> bool:
        """Returns whether `options` may lack TLS options that the driver gets."""
        options = self.options() if self.is_mysql else self._with_defaults()
        return self.is_opaque or not options.keys().isdisjoint(("dsn", "conninfo", "service"))

    def own_encryption(self) -> Encryption | None:
        """Returns the options of the last connection, or else the configured ones."""
        if self.encryption is None and not self.hides_options():
            self.encryption = tls_options.of_configuration(
                self.driver, self.options(), is_mysql=self.is_mysql
            )
        if self.encryption and self.is_opaque:
            return replace(self.encryption, is_fixed=True)
        return self.encryption

    def servers(self) -> set[tuple[str, int]]:
        """Returns the servers for which the factory has its options, also from a service file."""
        found = self.addresses()
        if self.reached is None and not self.is_mysql:
            found = list(addresses_in(self._with_defaults(), is_mysql=False))
        return {
            encryption.server_of(*one.host_and_port)
            for one in found
            if one.host or not self.is_opaque
        }

    def note(self, link: Link) -> None:
        """Notes a connection that the factory has made to its own server, with its own options."""
        is_first = self.reached is None
        made_by[link.connection], self.reached = self, link.address()
        if is_first or link.may_be_encrypted():
            self.encryption = link.encryption() or self.encryption
            server_logins.note(link, self.reached, self.encryption)

    def addresses(self) -> list[Address]:
        """Returns where the last connection has gone, or else the configured servers."""
        given = list(addresses_in(self.options(), is_mysql=self.is_mysql))
        if self.reached is None or len(given) > 1:
            return given
        database = self.reached.database or given[0].database
        return [self.reached._replace(database=database, role="")]

    def _with_defaults(self) -> Mapping[str, Any]:
        return tls_options.with_libpq_defaults(self.options())

    @asynccontextmanager
    async def _open(self, address: Address | None) -> AsyncGenerator[Link]:
        own, *others = self.addresses()
        # `is_own` means that the factory can connect as it is configured, without another address.
        is_own = address is None or (not others and _is_same_database(address, own))
        is_own &= not isinstance(address, Destination)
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
    try:
        address = link.of_driver().address()
    except Exception:  # noqa: BLE001 - a closed connection may not show its address
        return link.reopener()
    call = RepeatedCall(link, address)
    repeat = partial(call.open, None) if call.own_encryption() else link.reopener()
    if factory is None or not factory.is_usable or link.status() is Status.LOST:
        return repeat
    return partial(_reopen, factory, address, repeat)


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
    is_on_the_way = isinstance(error, ConnectionError | ssl.SSLError)
    return is_on_the_way or not packages_of(error).isdisjoint(DRIVERS)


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
    default_port = 3306 if is_mysql else 5432
    for host, port in zip(hosts, cycle(first("port", "PGPORT"))):
        yield Address(host, int(port) if port.isdigit() else default_port, database, "")


async def _encryptions(
    factory: Factory, address: Address
) -> tuple[Encryption | None, list[Encryption]]:
    """Returns a factory's TLS options, and those of the application's logins to a server."""
    server, known = encryption.server_of(*address.host_and_port), server_logins.logins()
    for other in {one for configured in configurations.copy() for one in configured()}:
        if not isinstance(other, MapperFactory) or other.is_mysql != factory.is_mysql:
            continue
        servers = other.servers()
        if server in servers and other is not factory and other.own_encryption() is None:
            await _reveal(other, factory, is_known=any(at == server for at, _ in known))
        if found := other.own_encryption() if server in servers else other.encryption:
            known += ((at, found) for at in servers)
    own = factory.own_encryption()
    if address.host.startswith("/") and not factory.is_mysql:
        # PostgreSQL has no TLS on a Unix socket, but a client can check the server's user.
        return own, [one for at, one in known if at == server and "requirepeer" in one.options]
    if required := [one for at, one in known if at == server]:
        return own, required
    nearby = ((at, one) for at, one in known if at[1] == server[1])
    stricter = [(at, one) for at, one in nearby if not (own and own.demands.covers(one.demands))]
    if stricter and factory.is_async:
        return own, await asyncio.to_thread(encryption.of_aliases, server, stricter)
    return own, encryption.of_aliases(server, stricter)


async def _reveal(hidden: MapperFactory, asking: Factory, *, is_known: bool) -> None:
    """Lets a factory connect once, because its own code chooses its TLS options.

    If that is impossible, the server must be known from another login of the application.
    """
    if hidden.is_usable and hidden.is_async == asking.is_async and hidden.reached is None:
        try:
            async with AsyncExitStack() as stack:
                await _enter_as_own(stack, hidden._open(None))  # noqa: SLF001 - of this module
        except Exception as error:
            if not is_known and (is_refusal(error) or isinstance(error, OSError)):
                raise
    if not (is_known or hidden.own_encryption()):
        raise WeakerEncryption(
            "an engine or a database chooses its TLS options when it connects, and has not done so"
        )


async def _enter_as_own(stack: AsyncExitStack, login: AbstractAsyncContextManager[Link]) -> Link:
    """Logs in, and keeps that login from counting as one of the application."""
    token = server_logins.is_own_login.set(True)
    try:
        link = await stack.enter_async_context(login)
    finally:
        # The reset fails if the garbage collector ends an abandoned task in another context.
        with ignore(ValueError):
            server_logins.is_own_login.reset(token)
    server_logins.own_connections.add(link.connection)
    return link


def _check_outcome(link: Link, chosen: Encryption | None, required: list[Encryption]) -> None:
    """Raises `WeakerEncryption` if the application's code has connected with laxer options."""
    used = link.encryption()
    # A connection shows only a part of the options from which its context was made.
    if used and (chosen is None or used.level < chosen.level):
        encryption.choices(replace(used, is_fixed=True), [used, *required], ())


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
    async with aclosing(AsyncExitStack()) as stack:  # See `Factory.open` for `aclosing`.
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
