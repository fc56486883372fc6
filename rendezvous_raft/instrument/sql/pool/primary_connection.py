"""One connection that Rendezvous opens to a primary, and the time limits of its calls.

The connection either runs the reads of a lagging replica, or commits *checkpoints*: markers without
data that show when a replica has caught up. A *factory* of the application opens it, such as a
Django database or a SQLAlchemy engine, and `primary_pool.py` keeps it between reads. A *backend* is
the server process that answers on a connection. The server's *usage* says how full the server is.

With a synchronous driver, the coroutines of this module never suspend, so `run_now` can run them
without an event loop. `suppress()` makes the instrumentation ignore the calls in a block.

A dead primary must not hang a read that its replica could answer. But drivers have no common way to
limit the time of a call, and none that works if the server never answers. So a login runs in
another thread or task, and each statement runs in a `PrimaryConnection.within` block.

For example, a primary freezes during a block with a limit of one second. A second after the
server's last packet, the watchdog thread sets `has_expired` and shuts the socket down. That ends
the call of any driver with an error.
"""

from __future__ import annotations

import _socket
import asyncio
import math
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from contextlib import AsyncExitStack
from contextlib import suppress as ignore
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from rendezvous_raft.base.system import clock, process
from rendezvous_raft.context import Session
from rendezvous_raft.instrument.sql.connection import server_logins
from rendezvous_raft.instrument.sql.connection.driver_interface import Address, Link, Reopen
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.login_factories import Factory, Target
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.pool import policy
from rendezvous_raft.instrument.sql.pool.connection_budget import (
    POSTGRES_USAGE,
    is_full,
    mysql_usage,
)
from rendezvous_raft.tracking import primary_liveness
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.primary_liveness import wait_for_login
from rendezvous_raft.tracking.sync_async import run_now

CHECKPOINTS = "checkpoints"
"""The `Address.role` of the connections for checkpoints, which never run an application's query."""
LOGIN_S_MAX = 15.0
"""How long a login with asyncio may continue after its read has given up. A slow login can still
serve the next request, but logins to a silent server must not pile up."""
WATCH_S = 0.1
"""How often the watchdog checks the time limits. The interval is short, because a refused login of
the application may be waiting for the watchdog to interrupt a query."""
POSTGRES_IDENTIFY = """SELECT pg_backend_pid()::text,
  extract(epoch FROM pg_postmaster_start_time()) || '/' || current_database()"""
"""Returns PostgreSQL's `backend` and `identity`. Unlike `Dialect.identify`, it also works in a
read-only transaction."""

is_in_login: ContextVar[bool] = ContextVar("rendezvous_login", default=False)
"""True during Rendezvous's own logins, and during those that an outer hook already handles.
`refused_logins.py` does not repeat such a login."""


@dataclass(slots=True)
class TimeLimit:
    """The time limit of one block. Any thread may change it."""

    deadline_s: float
    silence_s: float
    """How long the server may be silent. Its packets postpone the deadline, in total by at most
    `primary_liveness.EXTENSION_S_MAX`. 0: packets do not postpone the deadline."""
    began_s: float
    alarm: tuple[float, Callable[[], None]] | None = None
    """A moment, and a function that the watchdog calls once at that moment. It must not block."""
    end_s: float = math.inf
    """When a caller's deadline ends the block. Nothing postpones this moment."""


@dataclass(eq=False, slots=True)
class PrimaryConnection(policy.Slot):
    """A connection that Rendezvous opens to a primary, for fallback reads or checkpoints.

    For fallback reads, it has the user and the settings of the replica's connection, so a query
    returns the same rows on both.

    The pool's fields come from `policy.Slot`. `kind` says which reads may share the connection, and
    `budget` tracks how full the server is. `is_admitted` means that the server had room for it.
    """

    address: Address = field(repr=False)
    loop: asyncio.AbstractEventLoop | None
    factory: Factory | None = None
    """The factory that has opened the connection. None: the connection is not open."""
    link: Link = field(init=False)
    """The driver's connection, in the wrapper that is common to all drivers."""
    reopen: Reopen = field(init=False, repr=False)
    """Opens another connection to the same server."""
    state: Hashable = field(default=None, repr=False)
    """What the session is set up for: a request and its settings, or a checkpoint's time limit."""
    user: Callable[[], object] = lambda: None
    """A weak reference to the application's connection for which the last read has run."""
    request: Callable[[], Session | None] = lambda: None
    """A weak reference to the request of that read."""
    transaction: Hashable = field(default=None, repr=False)
    """What reads must have in common to share the open transaction. None if none is open."""
    began_s: float = 0.0
    """When that transaction began."""
    settings_query: str = field(default="", repr=False)
    """The query that has last read the settings in this transaction. Empty: none has."""
    expected_settings: Rows = field(default=(), repr=False)
    """That query's result. Another result after a fallback read shows a changed setting."""
    defaults: dict[str, str | None] = field(default_factory=dict)
    """PostgreSQL's built-in value of each setting that the primary's configuration has changed."""
    statements: dict[str, str] = field(default_factory=dict, repr=False)
    """The names of the statements that `planned_once` has prepared, by their text."""
    identity: str = ""
    """Names the server and the database. It changes with a restart or a failover."""
    backend: int = 0
    """The id of the server process that has last answered, also behind a pooler. 0: not known."""
    is_pooled: bool = False
    """Whether the connection goes through a pooler or a proxy, such as PgBouncer."""
    has_yielded: bool = False
    """Whether the server is full, so that the connection must close for the application's sake. Any
    thread may set this, and the watchdog then interrupts a running statement."""
    is_blocked: bool = False
    """Whether the connection's query was waiting for a lock at the last check."""
    is_new: bool = True
    """Whether no caller has given the connection back to the pool yet."""
    has_expired: bool = False
    """Whether the watchdog has shut the connection's socket down."""
    answered_s: float = -math.inf
    """If it has done so at `TimeLimit.end_s`: when the server had last answered."""
    was_lost: bool = False
    """Whether the connection had worked before, and then failed because the server closed it."""
    internal: InternalStatements | None = field(default=None, repr=False)
    """Runs the statements of checkpoints, for as long as its catalog is current."""
    logins_version: int = 0
    """The `server_logins.version` from before the login."""
    _stack: AsyncExitStack = field(default_factory=AsyncExitStack)

    def __post_init__(self) -> None:
        self.created_s = clock.monotonic()
        self.is_for_checkpoints = self.address.role == CHECKPOINTS
        self.logins_version = server_logins.version(self.address)

    @property
    def may_be_lax(self) -> bool:
        """Whether the application has logged in with further TLS checks since this login."""
        return self.logins_version != server_logins.version(self.address)

    @property
    def can_send(self) -> bool:
        """False if the connection belongs to an event loop that is not running."""
        return self.loop is None or self.loop.is_running()

    def must_close(self) -> bool:
        """Returns whether the policy says that the connection must serve no further read."""
        return self.may_be_lax or policy.must_close(
            self, clock.monotonic(), can_check=self.can_send
        )

    async def open(
        self,
        target: Target,
        timeout_s: float,
        keep: Callable[[PrimaryConnection], None],
        end_s: float = math.inf,
    ) -> None:
        """Logs in, unless the target's factory has opened this connection already.

        The login can outlast this call. So it fills a separate `PrimaryConnection`, and this object
        takes over the driver's connection only if the login succeeds in time.

        Args:
            target: The server's address, and the factory that connects to it.
            timeout_s: How long the server may be silent.
            keep: Receives the separate object if the login succeeds after the timeout.
            end_s: When to give up even on a server that answers.

        Raises:
            TimeoutError: The server was silent.
            Exception: The error of the driver or of the factory.
        """
        if self.factory == target.factory:
            return
        self.close()
        new = PrimaryConnection(self.address, self.loop, kind=self.kind, budget=self.budget)
        new.reopen, new.factory = partial(target.factory.open, target.address), target.factory
        login, callers_context = new._begin_login(timeout_s), copy_context()

        def hand_over(take: Callable[[PrimaryConnection], None], _login: object) -> None:
            if not login.cancelled() and login.exception() is None:  # noqa: LOG004 - no logger
                callers_context.run(take, new)

        try:
            is_in_time = await wait_for_login(
                login, *target.address.host_and_port, timeout_s, end_s
            )
        except BaseException:  # After a cancellation, for example, nobody wants the connection.
            login.cancel()
            login.add_done_callback(partial(hand_over, PrimaryConnection.close))
            raise
        if not is_in_time:  # The login continues, because it can serve a later read.
            login.add_done_callback(partial(hand_over, keep))
            raise TimeoutError
        try:
            login.result()
        except Exception as error:
            if is_full(error):
                self.budget.full_s = clock.monotonic()
            raise
        self.link, self.reopen, self.factory = new.link, new.reopen, new.factory
        self._stack, self.logins_version = new._stack, new.logins_version

    def _begin_login(self, timeout_s: float) -> Future[None] | asyncio.Future[None]:
        """Logs in on another task or thread, with the context that a factory may need."""

        async def connect() -> None:
            is_in_login.set(True)
            with suppress():
                self.link = await self._stack.enter_async_context(self.reopen())
            login_s = clock.monotonic() - self.created_s
            self.budget.login_s = min(self.budget.login_s or login_s, login_s)

        async def in_task() -> None:
            # The timer also keeps the task alive after its read has given up.
            async with asyncio.timeout(timeout_s + primary_liveness.EXTENSION_S_MAX + LOGIN_S_MAX):
                await connect()

        if self.loop is not None:
            return self.loop.create_task(in_task())
        return primary_liveness.start_login(lambda: run_now(connect()))

    def note_backend(self, backend: str) -> None:
        """Notes the backend's id. An id that differs from the handshake's reveals a pooler."""
        self.is_pooled |= self.link.backend() != int(backend)
        self.backend, self.budget.is_pooled = int(backend), self.is_pooled

    async def identify(self) -> None:
        """Asks the server for the `backend` and the `identity`."""
        query = self.link.dialect.identify if self.link.dialect.is_mysql else POSTGRES_IDENTIFY
        ((backend, self.identity),) = await self.link.run(query)
        self.note_backend(backend)

    def note_transaction(self, transaction: Hashable) -> None:
        """Notes that a statement has begun a transaction."""
        self.transaction, self.began_s, self.settings_query = transaction, clock.monotonic(), ""

    async def check_usage(self) -> None:
        """Asks the server how full it is, outside a transaction. Raises the error of the driver."""
        link, usage = self.link, POSTGRES_USAGE
        if link.dialect.is_mysql:
            usage = mysql_usage(is_mariadb="MariaDB" in link.connection.get_server_info())
        query = f"SELECT {usage} LIMIT 1"
        ((answer,),) = await (self.run_planned if self.is_admitted else link.run)(query)
        if not link.has_autocommit():
            await link.end("ROLLBACK")
        self.budget.note_usage(answer, clock.monotonic())

    async def run_planned(self, query: str, prefix: str = "rendezvous") -> Rows:
        """Runs a frequent query, as a prepared statement if `planned_once` allows that."""
        if query in self.statements and not self.is_pooled:
            return await self.link.run_prepared(self.statements[query])
        return await self.link.run(self.planned_once(query, prefix))

    def planned_once(self, query: str, prefix: str = "rendezvous") -> str:
        """Returns the text that runs a query as a prepared statement, where that is possible.

        Planning these queries costs more than running them. The caller must close the connection
        after an error, because the statement may not exist then.
        """
        if self.is_pooled or not self.link.runs_prepared:
            return query
        if query in self.statements:
            return f"EXECUTE {self.statements[query]}"
        name = self.statements[query] = f"{prefix}_{len(self.statements)}"
        return f"PREPARE {name} AS {query}; EXECUTE {name}"

    async def roll_back(self) -> None:
        """Rolls back the open transaction, if there is one."""
        if self.transaction is not None:
            self.transaction = None
            if self.is_pooled:  # Behind a pooler, the settings end with the transaction.
                self.state = None
            await self.link.run("ROLLBACK")

    def within(self, timeout_s: float, end_s: float = math.inf) -> _Watch:
        """Breaks the connection if the server is silent for `timeout_s`, and at `end_s`."""
        now_s = clock.monotonic()
        return _Watch(self, TimeLimit(now_s + timeout_s, timeout_s, now_s, end_s=end_s))

    def close(self) -> None:
        """Closes the connection. No driver waits for its server to do that."""
        self.factory = None
        with ignore(Exception), suppress():  # tidy: allow swallowing: it is broken already
            run_now(self._stack.aclose())


class _Watch:
    """A block that shuts a connection's socket down if it is still running at the deadline."""

    __slots__ = ("connection", "descriptor", "limit", "watchdog")

    def __init__(self, connection: PrimaryConnection, limit: TimeLimit) -> None:
        self.connection, self.limit, self.watchdog = connection, limit, _watchdog()

    def __enter__(self) -> TimeLimit:
        # Duplicate the descriptor. The driver may close its own, and an unrelated socket could then
        # get the same number.
        self.descriptor = _socket.dup(self.connection.link.fileno())
        try:
            self.watchdog.add(self)
        except BaseException:
            self.__exit__()
            raise
        return self.limit

    def __exit__(self, *_: object) -> None:
        self.watchdog.remove(self)
        _socket.close(self.descriptor)

    def enforce(self, now_s: float) -> None:
        """Calls the limit's alarm, or shuts the socket down, if that is due."""
        connection, limit = self.connection, self.limit
        socket = primary_liveness.borrow(self.descriptor)
        # Postpone the deadline if the server has sent a packet in the meantime.
        if limit.silence_s and now_s >= limit.deadline_s:
            latest_s = limit.began_s + primary_liveness.EXTENSION_S_MAX
            answered_s = min(primary_liveness.last_answer_s(socket), latest_s)
            limit.deadline_s = answered_s + limit.silence_s
        if (alarm := limit.alarm) and now_s >= alarm[0]:
            limit.alarm = None
            _keep_alive(socket)
            # If the alarm gets no thread or event loop, the deadline still applies.
            with ignore(RuntimeError):
                alarm[1]()
        elif now_s >= min(limit.deadline_s, limit.end_s) or connection.has_yielded:
            if now_s >= limit.end_s:
                connection.answered_s = primary_liveness.last_answer_s(socket)
            connection.has_expired = True
            with ignore(OSError):
                socket.shutdown(_socket.SHUT_RDWR)


class _Watchdog:
    """Enforces all time limits on one thread.

    Starting a thread costs as much as a checkpoint does. So the thread stays for as long as the
    connection of the latest block is open.
    """

    def __init__(self) -> None:
        self._watches: set[_Watch] = set()
        self._lock = process.real_lock()
        self._latest: PrimaryConnection | None = None
        """None while no thread is running."""

    def add(self, watch: _Watch) -> None:
        """Begins to enforce a limit."""
        with self._lock:
            self._watches.add(watch)
            if self._latest is None:
                # A real thread, because no greenlet runs while a driver waits in C.
                process.start_thread("watchdog", self._run, process.real_lock(), real=True)
            self._latest = watch.connection

    def remove(self, watch: _Watch) -> None:
        """Ends a limit. Afterwards, the thread does not use its descriptor."""
        with self._lock:
            self._watches.discard(watch)

    def _run(self, never_free: Any) -> None:
        while True:
            due_s = clock.monotonic() + (pause_s := process.safe_pause_s(WATCH_S))
            # Sleep on a lock that nobody releases, because gevent may have replaced `time.sleep`.
            never_free.acquire(timeout=pause_s)
            with self._lock:
                now_s = clock.monotonic()
                for watch in self._watches:
                    # If this thread wakes late, the process was stalled and could read no answer
                    # either. That time does not count against the server.
                    watch.limit.deadline_s += max(now_s - due_s, 0.0)
                    with ignore(OSError):  # One broken socket must not end the other limits.
                        watch.enforce(now_s)
                if not (self._watches or (self._latest and self._latest.factory)):
                    self._latest = None
                    return


def _keep_alive(socket: _socket.socket) -> None:
    """Makes TCP notice within 20 s that the network has dropped this one connection.

    The checks of `fallback/slow_query_checks.py` cannot notice that, as they use other connections.
    """
    with ignore(OSError, AttributeError):  # a Unix socket, or a system without these options
        socket.setsockopt(_socket.SOL_SOCKET, _socket.SO_KEEPALIVE, 1)
        for name, value in (("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 3), ("TCP_KEEPIDLE", 5)):
            socket.setsockopt(_socket.IPPROTO_TCP, getattr(_socket, name), value)


_watchdog = process.per_process(_Watchdog)
