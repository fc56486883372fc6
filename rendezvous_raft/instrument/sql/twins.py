"""Keeps our own connections to primaries, for `primary.py` and `upstream.py`.

A twin comes from one of the application's factories, see `factories.py`. A read has it for
one statement, and leaves it prepared for the next read with the same settings. So a process needs
no more twins than it has connections with late reads. Twins close when idle.

Drivers have no common way to limit the time of a call, and none that works with a silent server.
So `Twin.within` shuts the socket down, which ends the call of any driver with an error.
"""

from __future__ import annotations

import _socket
import _thread
import asyncio
import math
import os
import sys
import threading
from collections.abc import Callable, Generator, Hashable
from concurrent.futures import Future
from contextlib import AsyncExitStack, contextmanager
from contextlib import suppress as ignore
from contextvars import copy_context
from dataclasses import dataclass, field
from typing import Any

from rendezvous_raft.context import Session
from rendezvous_raft.instrument.sql.catalog import Rows
from rendezvous_raft.instrument.sql.link import Address, Link, Reopen, Status
from rendezvous_raft.system import clock
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.flavors import run_now

TWINS_MAX = 100
"""Connections of one process to one database. `settings.py` refuses them on a crowded server."""
FEW_TWINS = 8
"""So many may connect at once. Further ones replace idle ones, or need a server with much room."""
CROWDED_S = 5.0
"""How long reads share the twins that they have, after a server has refused another one."""
IDLE_S = 1.0
"""A twin closes when it has been unused for this time, or at the latest a second later."""
LONG_IDLE_S = 10.0
"""The idle time grows up to this while a process keeps needing twins. A new backend costs the
primary as much as ten requests."""
LIFE_S = 60.0
"""How long a twin serves, and so relies on the configuration and grants that it has found."""
RESERVED_S = 0.5
"""How long an idle twin waits for a request that is still running, before it serves another."""
LINGER_S = 0.025
"""How long an idle twin keeps its transaction, and so a connection of a pooler."""
LONG_LINGER_S = 0.25
"""The same without a pooler, or for a request whose reads have turned out to be further apart."""
WATCH_S = 0.1
"""By how much a twin can exceed a time limit."""


@dataclass(slots=True)
class Limit:
    """The time limit of one block. Any thread may change it."""

    deadline_s: float
    alarm: tuple[float, Callable[[], None]] | None = None
    """A moment, and what the watchdog then calls once. That function must not block."""


@dataclass(eq=False, slots=True)
class Twin:
    """One connection of ours."""

    address: Address = field(repr=False)
    kind: Hashable
    """What a read must have in common with the first one to use this twin too."""
    loop: asyncio.AbstractEventLoop | None
    link: Link = field(init=False)
    reopen: Reopen = field(init=False, repr=False)
    state: Hashable = field(default=None, repr=False)
    """What its last user has prepared it for. None: nothing."""
    user: Callable[[], object] = lambda: None
    """A weak reference to that user."""
    request: Callable[[], Session | None] = lambda: None
    """A weak reference to the request of that user."""
    transaction: Hashable = field(default=None, repr=False)
    """What reads must have in common to share its open transaction. None: it has none."""
    began_s: float = 0.0
    """When that transaction began."""
    checked: tuple[str, Rows] | None = field(default=None, repr=False)
    """A query of its settings, and what that query returns in this transaction."""
    linger_s: float = LINGER_S
    lapsed: Hashable = field(default=None, repr=False)
    """The `state` that it has lost by being idle."""
    defaults: dict[str, str | None] = field(default_factory=dict)
    """The settings that undo the configuration of its server."""
    statements: dict[str, str] = field(default_factory=dict, repr=False)
    """The names of the statements that we have prepared on it, by their text."""
    identity: str = ""
    """See `Witness.identity`."""
    backend: int = 0
    """The id that its server knows it by. 0: not known."""
    is_pooled: bool = False
    is_extra: bool = False
    """Whether it exceeds `FEW_TWINS`."""
    is_blocked: bool = False
    """Whether its query was last seen waiting for a lock."""
    idle_s_max: float = 0.0
    retires_s: float = field(default_factory=lambda: clock.monotonic() + LIFE_S)
    is_new: bool = True
    is_admitted: bool = False
    """Whether its server has turned out to have room for it."""
    has_expired: bool = False
    idle_since_s: float | None = None
    _stack: AsyncExitStack = field(default_factory=AsyncExitStack)

    async def open(self, reopen: Reopen, timeout_s: float) -> None:
        """Connects. Raises `TimeoutError`, or the error of the driver."""
        self.reopen = reopen
        if self.loop is not None:
            async with asyncio.timeout(timeout_s):
                self.link = await self._stack.enter_async_context(reopen())
            return
        opened: Future[Link] = Future()

        def connect() -> None:
            try:
                with suppress():
                    opened.set_result(run_now(self._stack.enter_async_context(reopen())))
            except Exception as error:  # noqa: BLE001 - the reader gets it
                opened.set_exception(error)

        run = copy_context().run  # A factory may need the context of its framework.
        threading.Thread(
            target=run, args=(connect,), name="rendezvous-connect", daemon=True
        ).start()
        try:
            self.link = opened.result(timeout_s)
        except BaseException:
            opened.add_done_callback(lambda _: self.close())
            raise

    def note_backend(self, backend: str) -> None:
        """Takes the id of the connection as its server knows it. A pooler invents another one."""
        self.is_pooled |= self.link.backend() != int(backend)
        self.backend = 0 if self.is_pooled else int(backend)

    def note_transaction(self, transaction: Hashable) -> None:
        """Notes that a statement has begun a transaction."""
        self.transaction, self.began_s, self.checked = transaction, clock.monotonic(), None
        is_brief = self.is_pooled and self.state != self.lapsed
        self.linger_s = LINGER_S if is_brief else LONG_LINGER_S

    async def roll_back(self) -> None:
        """Ends its transaction, if it has one. Behind a pooler, its settings end too."""
        if self.transaction is not None:
            self.transaction, self.state = None, None if self.is_pooled else self.state
            await self.link.run("ROLLBACK")

    @contextmanager
    def within(self, timeout_s: float) -> Generator[Limit]:
        """Breaks the connection if the block takes longer."""
        # The driver may close its descriptor, whose number then goes to another socket.
        copy = _socket.socket(fileno=_socket.dup(self.link.fileno()))
        try:
            _watchdog.watch(copy, self, limit := Limit(clock.monotonic() + timeout_s))
            yield limit
        finally:
            _watchdog.release(copy)

    def close(self) -> None:
        """Closes the connection. No driver waits for its server to do that."""
        with ignore(Exception), suppress():  # tidy: allow swallowing: it is broken already
            run_now(self._stack.aclose())


class _Watchdog:
    """One thread for all time limits, because a thread for each costs more than a checkpoint."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Starts anew, as in a child process."""
        self._watched: dict[_socket.socket, tuple[Twin, Limit]] = {}
        self._lock = unpatched("allocate_lock")()
        self._is_running, self._used_s = False, 0.0

    def watch(self, socket: _socket.socket, twin: Twin, limit: Limit) -> None:
        """Shuts the socket of a twin down at the deadline, unless it was released."""
        with self._lock:
            self._watched[socket], self._used_s = (twin, limit), clock.monotonic()
            if not self._is_running:
                unpatched("start_new_thread")(self._run, (unpatched("allocate_lock")(),))
                self._is_running = True

    def release(self, socket: _socket.socket) -> None:
        """Ends the watch, and closes the socket."""
        with self._lock:
            self._watched.pop(socket, None)
        socket.close()

    def _run(self, never_free: Any) -> None:
        while True:
            due_s = clock.monotonic() + WATCH_S
            never_free.acquire(timeout=WATCH_S)  # `time.sleep` may be that of gevent
            with self._lock:
                now_s = clock.monotonic()
                for socket, (twin, limit) in self._watched.items():
                    # While the process cannot run, it cannot read an answer either.
                    limit.deadline_s += max(now_s - due_s, 0.0)
                    if (alarm := limit.alarm) and now_s >= alarm[0]:
                        limit.alarm = None
                        _keep_alive(socket)
                        with ignore(RuntimeError):  # without a thread or a loop, the limit stays
                            alarm[1]()
                    elif now_s >= limit.deadline_s:
                        twin.has_expired = True
                        with ignore(OSError):
                            socket.shutdown(_socket.SHUT_RDWR)
                if not self._watched and now_s > self._used_s + IDLE_S:
                    self._is_running = False
                    return


class Twins:
    """The twins of a process. Threads and event loops can share it."""

    def __init__(self) -> None:
        self._all: list[Twin] = []
        self._of_parent: list[Twin] = []
        self._lock = threading.Lock()
        self._sweeps: set[Callable[[], bool]] = set()
        self._lingering: set[Twin] = set()
        self._crowded_until_s: dict[Address, float] = {}
        self._needed_since_s = self._last_needed_s = -math.inf

    def take(
        self,
        address: Address,
        kind: Hashable,
        *,
        is_async: bool,
        state: Hashable = None,
        user: object = None,
    ) -> Twin | None:
        """Returns an idle twin, or a new one that the caller opens. None: all are busy.

        It prefers a twin with this `Twin.state`, and then one that no other user is about to need.
        """
        loop, now_s = asyncio.get_running_loop() if is_async else None, clock.monotonic()

        def is_reserved(one: Twin) -> bool:
            last = one.lapsed if one.state is None else one.state
            is_of_other = last not in (None, state) and one.user() not in (None, user)
            is_needed = (request := one.request()) is not None and not request.has_ended
            return is_of_other and is_needed and now_s < (one.idle_since_s or 0.0) + RESERVED_S

        def rank(one: Twin) -> tuple[bool, bool, bool]:
            return is_reserved(one), one.state != state, one.user() is not user

        with self._lock:
            there = [one for one in self._all if one.address == address]
            idle = sorted((one for one in there if one.idle_since_s is not None), key=rank)
            has_room = (
                len(there) < TWINS_MAX
                and sum(one.is_new and not one.is_admitted for one in there) < FEW_TWINS
                and not (there and now_s < self._crowded_until_s.get(address, 0.0))
            )
            idle = [one for one in idle if not (has_room and is_reserved(one))]
            for twin in idle:
                if twin.kind == kind and twin.loop is loop:
                    twin.idle_since_s = None
                    return twin
            if not (has_room or idle):
                return None
            if replaces := bool(idle) and (len(there) >= FEW_TWINS or not has_room):
                self._all.remove(idle[0])
            self._all.append(twin := Twin(address, kind, loop))
            twin.is_extra = len(there) - replaces >= FEW_TWINS
        if replaces:
            _close_on_its_loop(idle[0])
        return twin

    def give_back(self, twin: Twin) -> None:
        """Keeps a twin for the next read, if it is fit for one."""
        now_s, status = clock.monotonic(), twin.link.status()
        lingers = twin.transaction is not None and status in {Status.OPEN, Status.READY}
        is_fit = lingers or (status in {Status.IDLE, Status.READY} and now_s < twin.retires_s)
        if twin.has_expired or not is_fit:
            self.discard(twin)
            return
        with self._lock:
            twin.is_new, twin.is_blocked, twin.idle_since_s = False, False, now_s
            if now_s > self._last_needed_s + LONG_IDLE_S:
                self._needed_since_s = now_s
            self._last_needed_s = now_s
            twin.idle_s_max = min(IDLE_S + now_s - self._needed_since_s, LONG_IDLE_S)
            (self._lingering.add if lingers else self._lingering.discard)(twin)
        self._repeat(self._close_unused, IDLE_S)
        if lingers:
            self._repeat(self._end_transactions, LINGER_S)

    def do_without(self, refused: Twin) -> bool:
        """Makes reads share the other twins of its kind for a while. False: there are none."""
        with self._lock:
            has_others = any(
                (one.address, one.kind) == (refused.address, refused.kind) and one.is_admitted
                for one in self._all
            )
            if has_others:
                self._crowded_until_s[refused.address] = clock.monotonic() + CROWDED_S
        return has_others

    def discard(self, twin: Twin) -> None:
        """Closes a twin that the caller has taken."""
        with self._lock, ignore(ValueError):
            self._all.remove(twin)
        twin.close()

    def close_idle(self, address: Address | None = None) -> None:
        """Closes the idle twins to an address, or all idle ones."""
        self._last_needed_s, self._crowded_until_s = -math.inf, {}
        self._close(lambda one, _: address in (None, one.address))

    def leave_to_parent(self) -> None:
        """Starts anew in a child process. Freeing a parent's twin would end its connection."""
        self._of_parent += self._all
        self._all, self._lock, self._sweeps, self._lingering = [], threading.Lock(), set(), set()

    def _take_idle(self, is_due: Callable[[Twin, float], bool]) -> list[Twin]:
        """Takes the idle twins that a function chooses. It also gets their idle time."""
        with self._lock:
            now_s = clock.monotonic()
            due = [
                one
                for one in self._all
                if one.idle_since_s is not None and is_due(one, now_s - one.idle_since_s)
            ]
            for twin in due:
                twin.idle_since_s = None
        return due

    def _close(self, is_due: Callable[[Twin, float], bool]) -> None:
        for twin in self._take_idle(is_due):
            with self._lock:
                self._all.remove(twin)
            _close_on_its_loop(twin)

    def _repeat(self, sweep: Callable[[], bool], pause_s: float) -> None:
        """Has one thread call a function after each pause, until it returns False."""

        def run() -> None:
            threading.Event().wait(pause_s)
            self._sweeps.discard(sweep)  # first, so that no twin returns unnoticed
            if sweep():
                self._repeat(sweep, pause_s)

        with self._lock:
            if sweep in self._sweeps:
                return
            self._sweeps.add(sweep)
        try:
            # With gevent, a `Thread` would outlive a fork, and end in the child with a traceback.
            _thread.start_new_thread(run, ())
        except RuntimeError:  # the process is exiting, or has too many threads
            self._sweeps.discard(sweep)
            self.close_idle()

    def _close_unused(self) -> bool:
        self._close(lambda one, idle_s: idle_s >= one.idle_s_max)
        return bool(self._all)

    def _end_transactions(self) -> bool:
        for twin in self._take_idle(
            lambda one, for_s: one in self._lingering and for_s >= one.linger_s
        ):
            if twin.loop is None:
                run_now(self._roll_back(twin))
            elif twin.loop.is_running():
                asyncio.run_coroutine_threadsafe(self._roll_back(twin), twin.loop)
            else:
                self.discard(twin)
        with self._lock:
            self._lingering = {one for one in self._lingering if one.idle_since_s is not None}
            self._lingering.intersection_update(self._all)
            return bool(self._lingering)

    async def _roll_back(self, twin: Twin) -> None:
        end, twin.lapsed = self.discard, twin.state
        try:
            with ignore(Exception), twin.within(IDLE_S):  # tidy: allow swallowing: no read has it
                await twin.roll_back()
                end = self.give_back
        finally:
            end(twin)


def unpatched(name: str) -> Any:
    """Returns a function for real threads. No greenlet runs while a driver waits in C."""
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("_thread"):
        return gevent.get_original("_thread", name)
    eventlet = sys.modules.get("eventlet.patcher")
    return getattr(eventlet.original("_thread") if eventlet else _thread, name)


def _keep_alive(socket: _socket.socket) -> None:
    """Makes TCP notice within 20 s that the network has dropped this one connection."""
    with ignore(OSError, AttributeError):  # a Unix socket, or a system without these options
        socket.setsockopt(_socket.SOL_SOCKET, _socket.SO_KEEPALIVE, 1)
        for name, value in (("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 3), ("TCP_KEEPIDLE", 5)):
            socket.setsockopt(_socket.IPPROTO_TCP, getattr(_socket, name), value)


def _close_on_its_loop(twin: Twin) -> None:
    if twin.loop is not None and twin.loop.is_running():
        with ignore(RuntimeError):  # the loop has just closed
            twin.loop.call_soon_threadsafe(twin.close)
            return
    twin.close()


twins, _watchdog = Twins(), _Watchdog()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=twins.leave_to_parent)
    os.register_at_fork(after_in_child=_watchdog.reset)
