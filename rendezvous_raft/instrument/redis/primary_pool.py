"""Opens, limits and closes the connections on which Redis reads fall back to a primary.

A *primary connection* has the class and the options of the application's connection to the replica:
its login, database, protocol and decoding. Only the address, the timeouts and the retries differ,
and the encryption suits the primary (`tls_options.py`). A `Login` holds these options, and only
reads with an equal `Login` share connections. A read never borrows from the application's own pool
for the primary, whose user may have other rights, and whose writers need their connections.

An asyncio connection belongs to its event loop, so each loop has a `PrimaryPool` of its own. All
blocking clients of a process share one. No thread or timer watches a pool: a later call of the
application closes the connections that have been idle for long.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import threading
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress as ignore
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import redis
import redis.asyncio
import redis.asyncio.sentinel
import redis.sentinel

from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument.encryption import Encryption, may_be_cause
from rendezvous_raft.instrument.redis import tls_options
from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.commands import Command, text
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.call_deadlines import asking_primary
from rendezvous_raft.tracking.primary_liveness import start_work
from rendezvous_raft.tracking.reads.wait_budget import ATTEMPT_S_MIN
from rendezvous_raft.tracking.sync_async import resolved, run_now

CONNECTIONS_MAX = 32
"""The connections of one pool. They serve 400 commands a second from a primary 80 ms away."""
IDLE_S = 10.0
"""How long an unused connection keeps its place on the primary. Closing it at once would cost the
primary a login for each fallback read."""
FIRST_SHARE = 0.8
"""The share of a server's `maxclients` up to which a login gets its first connection there."""
FURTHER_SHARE = 0.5
"""The same for further connections. The rest is left to the application's writers."""

_is_left_out = re.compile(
    r"host|port|path|ssl|(socket_|retry|maint|orig_|oss_|cache|himport_).*"
    r"|health_check_interval|connection_pool|event_dispatcher|driver_info"
).fullmatch
"""Matches the options that concern the replica's address or pool, and change no result."""
_OF_SENTINEL = (
    redis.sentinel.SentinelManagedConnection,
    redis.asyncio.sentinel.SentinelManagedConnection,
)


class NoFallback(redis.RedisError, RuntimeError):
    """A server cannot take the read. As a `RuntimeError`, it also ends further marker checks."""


class ServerFull(NoFallback):
    """A server is too close to its `maxclients` for another connection."""


@dataclass(frozen=True, slots=True)
class Login:
    """How to open a connection to one address that behaves like the reader's connection."""

    address: str
    kind: Any = field(compare=False)
    identity: Hashable = field(repr=False)
    """Compares the class and the options. It has the `id` of each option that is no plain value."""
    options: dict[str, Any] = field(compare=False, repr=False)
    of_pool: tls_options.PoolLogin = field(compare=False, repr=False)

    @classmethod
    def of(cls, reader: BorrowedConnection, pool: Any, address: str, *, is_async: bool) -> Login:
        """Returns the login of a connection from `pool`, for another address."""
        given = pool.connection_kwargs
        options = {name: given[name] for name in given if not _is_left_out(name)}
        # The application may have changed the pool's options since the reader has logged in.
        for name in options.keys() & {"username", "password", "credential_provider", "db"}:
            options[name] = getattr(reader.connection, name, options[name])
        identity = frozenset(
            (name, value if isinstance(value, str | bytes | int) else (id(value),))
            for name, value in options.items()
        )
        # Sentinel's classes choose their own address.
        classes = inspect.getmro(type(reader.connection))
        kind = next(one for one in classes if not issubclass(one, _OF_SENTINEL))
        module: Any = redis.asyncio if is_async else redis
        host, _, port = address.rpartition(":")
        if kind in {module.Connection, module.UnixDomainSocketConnection}:
            kind = module.Connection if port.isdigit() else module.UnixDomainSocketConnection
        options |= {"host": host, "port": int(port)} if port.isdigit() else {"path": address}
        options |= {"socket_timeout": ATTEMPT_S_MIN, "socket_connect_timeout": ATTEMPT_S_MIN}
        # A connection from before a stricter pool of the application serves no further read.
        current = kind, identity, tls_options.version()
        return cls(address, kind, current, options, tls_options.PoolLogin.of(pool))

    def with_encryption(self, chosen: Encryption, *, is_async: bool) -> Login:
        """Returns an equal login for the pool, whose connections have these TLS options."""
        if chosen == self.of_pool.encryption:
            return self
        module: Any = redis.asyncio if is_async else redis
        options = {name: one for name, one in self.options.items() if not name.startswith("ssl_")}
        if chosen.native is None:
            kind = module.UnixDomainSocketConnection if "path" in options else module.Connection
            return replace(self, kind=kind, options=options)
        kind, arguments = chosen.native
        # The application's class for plain connections may do a part of the login.
        is_subclass = module.Connection in self.kind.__mro__[1:]
        if is_subclass and not issubclass(self.kind, module.SSLConnection):
            kind = type(self.kind.__name__, (self.kind, kind), {})
        return replace(self, kind=kind, options=options | dict(arguments))


class PrimaryConnection(BorrowedConnection):
    """One connection of a `PrimaryPool`.

    It never connects again by itself, because its address may then lead to another server than the
    one that the read has chosen.
    """

    def __init__(self, login: Login, *, is_async: bool) -> None:
        super().__init__(login.kind(**login.options))
        self.login, self._is_async = login, is_async
        self.proceeds = True
        """Whether the current read fails open, which decides its share of a caller's deadline."""
        self.follower: tuple[str, ...] = ()
        """The replication ids of the last replica that was proven to follow this server."""
        self.used_s = clock.monotonic()

    async def send(self, commands: Sequence[Command]) -> None:
        """See `BorrowedConnection.send`."""
        await self.in_time(partial(super().send, commands))

    async def receive(self, count: int) -> list[Any]:
        """See `BorrowedConnection.receive`."""
        return list(await self.in_time(partial(super().receive, count)))

    async def in_time(self, step: Callable[[], Any]) -> Any:
        """Runs a step that uses the connection. Raises `NoFallback` at the caller's deadline.

        Any error except an answer of the server closes the connection, and becomes its `loss`.
        """
        socket: Any = self.socket
        if socket is None:
            raise NoFallback("the connection has ended")
        with asking_primary(proceeds=self.proceeds) as end_s:
            left_s = end_s - clock.monotonic()
            try:
                if left_s <= 0:
                    raise TimeoutError
                if not self._is_async:
                    socket.settimeout(min(left_s, ATTEMPT_S_MIN))
                    return await resolved(step())
                async with asyncio.timeout(left_s if end_s < float("inf") else None):
                    return await resolved(step())
            except redis.ResponseError:
                raise
            except BaseException as error:
                self.loss = error
                await self.close()
                is_timeout = isinstance(error, TimeoutError | redis.TimeoutError)
                if is_timeout and (isinstance(error, TimeoutError) or left_s < ATTEMPT_S_MIN):
                    self.loss = NoFallback("the caller's deadline allows no longer wait for it")
                    raise self.loss from None
                raise

    async def close(self) -> None:
        """Disconnects. With asyncio, it does not wait for a server that may be silent."""
        with ignore(redis.RedisError, OSError):
            options = {"nowait": True} if self._is_async else {}
            await resolved(self.connection.disconnect(**options))


class PrimaryPool:
    """The primary connections of one event loop, or those of all blocking clients."""

    def __init__(self, *, is_async: bool) -> None:
        self._is_async = is_async
        self._lock = threading.RLock()
        self._idle: list[PrimaryConnection] = []
        """The most recently used connection is last."""
        self._busy: set[PrimaryConnection] = set()
        """The connections that serve a read, or are logging in."""
        self._admitted: set[PrimaryConnection] = set()
        self._growth = Backoff()
        """Active after a server has had no room for a further connection."""

    def take(self, login: Login) -> PrimaryConnection | None:
        """Returns an idle connection, which the caller must give back."""
        with self._lock:
            found = next((one for one in reversed(self._idle) if one.login == login), None)
            if found is not None:
                self._idle.remove(found)
                self._busy.add(found)
        return found

    def give_back(self, primary: PrimaryConnection) -> None:
        """Keeps a connection for the next read, unless it has ended."""
        with self._lock:
            self._busy.discard(primary)
            if primary.is_connected:
                primary.used_s = clock.monotonic()
                self._idle.append(primary)
            else:
                self._admitted.discard(primary)

    def can_grow(self, login: Login) -> bool:
        """Returns whether another login may begin now."""
        with self._lock:
            if len(self._busy) >= CONNECTIONS_MAX:
                return False
            admitted = sum(one.login == login for one in self._admitted)
            logins = sum(one.login == login for one in self._busy - self._admitted)
        # The pool at most doubles at a time, so that a burst of reads cannot fill a server.
        return logins < admitted and not self._growth.is_active if admitted else logins == 0

    async def grow(self, login: Login) -> bool:
        """Adds an idle connection. Returns False if the read has to wait for a busy one instead.

        Raises:
            ServerFull: The server has no room even for the first connection.
            WeakerEncryption: The connection could not be as strict as the application's own.
            Exception: The login has failed.
        """
        is_async = self._is_async
        choose = partial(tls_options.choices, login.of_pool, login.address, is_async=is_async)
        may_block = is_async and tls_options.version()
        *first, last = await asyncio.to_thread(choose) if may_block else choose()
        for chosen in first:
            try:
                return await self._add(login.with_encryption(chosen, is_async=is_async))
            except (redis.ConnectionError, OSError) as error:
                if not may_be_cause(error):
                    raise
        return await self._add(login.with_encryption(last, is_async=is_async))

    async def _add(self, login: Login) -> bool:
        primary = PrimaryConnection(login, is_async=self._is_async)
        with self._lock:
            if not self.can_grow(login):
                return False
            has_sibling = any(one.login == login for one in self._admitted)
            self._busy.add(primary)
        try:
            await self.close_idle(keep=CONNECTIONS_MAX - len(self._busy))
            await resolved(primary.connection.connect())
            if await _fullness(primary) > (FURTHER_SHARE if has_sibling else FIRST_SHARE):
                raise ServerFull("it is close to its `maxclients`")
            with self._lock:
                self._admitted.add(primary)
        except BaseException as error:
            await primary.close()
            if not (has_sibling and isinstance(error, ServerFull)):
                raise
            self._growth.note_timeout()
            return False
        finally:
            self.give_back(primary)
        return True

    async def close_idle(self, *, keep: int = 0) -> None:
        """Closes the idle connections, except for the `keep` most recently used ones."""
        while True:
            with self._lock:
                if len(self._idle) <= max(keep, 0):
                    return
                self._admitted.discard(oldest := self._idle.pop(0))
            await oldest.close()

    @property
    def has_idle(self) -> bool:
        """Whether `close_expired` may find a connection, now or later."""
        return bool(self._idle)

    async def close_expired(self) -> None:
        """Closes the connections that no read has needed for `IDLE_S`."""
        since_s = clock.monotonic() - IDLE_S
        if (oldest := self._idle[:1]) and oldest[0].used_s < since_s:
            await self.close_idle(keep=sum(one.used_s >= since_s for one in self._idle.copy()))


class PrimaryPools:
    """The pools of one instrumentor. A forked process uses none of its parent's."""

    def __init__(self) -> None:
        self._pools: dict[tuple[int, asyncio.AbstractEventLoop | None], PrimaryPool] = {}

    def __bool__(self) -> bool:
        """Returns whether any read has tried to fall back."""
        return bool(self._pools)

    @property
    def has_idle(self) -> bool:
        """Whether a later call has to close a connection."""
        return bool(self._pools) and any(one.has_idle for one in self._pools.copy().values())

    def current(self, *, is_async: bool) -> PrimaryPool:
        """Returns the pool of the running event loop, or that of the blocking clients."""
        key = os.getpid(), asyncio.get_running_loop() if is_async else None
        if (pool := self._pools.get(key)) is None:
            for pid, loop in list(self._pools):
                if loop is not None and loop.is_closed():
                    self._pools.pop((pid, loop), None)
            pool = self._pools.setdefault(key, PrimaryPool(is_async=is_async))
        return pool

    def close(self) -> None:
        """Closes the idle connections. Those of asyncio close once their loop gets to it."""
        pools, self._pools = self._pools, {}
        for (pid, loop), pool in list(pools.items()):
            if loop is None:
                run_now(pool.close_idle())
            elif pid == os.getpid():
                with ignore(RuntimeError):  # The loop has closed.
                    loop.call_soon_threadsafe(partial(start_work, pool.close_idle, is_async=True))


async def _fullness(primary: PrimaryConnection) -> float:
    """Returns the share of `maxclients` that is in use, or 0 if the server does not say."""
    try:
        answer = text(await primary.ask(("INFO", "clients")))
    except redis.ResponseError:
        return 0.0
    facts = dict(re.findall(r"\b(connected_clients|maxclients):([1-9]\d*)", answer))
    return int(facts.get("connected_clients", 0)) / float(facts.get("maxclients", "inf"))
