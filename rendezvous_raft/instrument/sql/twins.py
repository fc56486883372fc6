"""Keeps our own connections to primaries, for `primary.py` and `upstream.py`.

A twin is opened like one connection of the application, but to another address. A read has it for
one statement. Twins are few and close when idle, so lag cannot use up a primary's connections.

Drivers have no common way to limit the time of a call, and none that works with a silent server.
So `Twin.within` shuts the socket down, which ends the call of any driver with an error.
"""

from __future__ import annotations

import _socket
import _thread
import asyncio
import os
import sys
import threading
from collections.abc import Generator, Hashable
from concurrent.futures import Future
from contextlib import AsyncExitStack, contextmanager
from contextlib import suppress as ignore
from dataclasses import dataclass, field
from typing import Any

from rendezvous_raft.instrument.sql.link import Address, Link, Reopen, Status
from rendezvous_raft.system import clock
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.flavors import run_now

TWINS_MAX = 8
"""Connections of one process to one database. Further reads wait for one, or for their replica."""
IDLE_S = 1.0
"""A twin closes when it has been unused for this time, or at the latest for twice this time."""
WATCH_S = 0.1
"""By how much a twin can exceed a time limit."""


@dataclass(eq=False, slots=True)
class Twin:
    """One connection of ours."""

    address: Address = field(repr=False)
    kind: Hashable
    """What a read must have in common with the first one to use this twin too."""
    loop: asyncio.AbstractEventLoop | None
    link: Link = field(init=False)
    is_new: bool = True
    has_expired: bool = False
    idle_since_s: float | None = None
    _stack: AsyncExitStack = field(default_factory=AsyncExitStack)

    async def open(self, reopen: Reopen, timeout_s: float) -> None:
        """Connects. Raises `TimeoutError`, or the error of the driver."""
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

        threading.Thread(target=connect, name="rendezvous-connect", daemon=True).start()
        try:
            self.link = opened.result(timeout_s)
        except BaseException:
            opened.add_done_callback(lambda _: self.close())
            raise

    @contextmanager
    def within(self, timeout_s: float) -> Generator[None]:
        """Breaks the connection if the block takes longer."""
        # The driver may close its descriptor, whose number then goes to another socket.
        copy = _socket.socket(fileno=_socket.dup(self.link.fileno()))
        try:
            _watchdog.watch(copy, self, clock.monotonic() + timeout_s)
            yield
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
        self._watched: dict[_socket.socket, tuple[Twin, float]] = {}
        self._lock = _unpatched("allocate_lock")()
        self._is_running, self._used_s = False, 0.0

    def watch(self, socket: _socket.socket, twin: Twin, deadline_s: float) -> None:
        """Shuts the socket of a twin down at the deadline, unless it was released."""
        with self._lock:
            self._watched[socket], self._used_s = (twin, deadline_s), clock.monotonic()
            if not self._is_running:
                _unpatched("start_new_thread")(self._run, (_unpatched("allocate_lock")(),))
                self._is_running = True

    def release(self, socket: _socket.socket) -> None:
        """Ends the watch, and closes the socket."""
        with self._lock:
            self._watched.pop(socket, None)
        socket.close()

    def _run(self, never_free: Any) -> None:
        while True:
            never_free.acquire(timeout=WATCH_S)  # `time.sleep` may be that of gevent
            with self._lock:
                now_s = clock.monotonic()
                for socket, (twin, deadline_s) in self._watched.items():
                    if now_s >= deadline_s:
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
        self._sweep_is_due = False

    def take(self, address: Address, kind: Hashable, *, is_async: bool) -> Twin | None:
        """Returns an idle twin, or a new one that the caller opens. None: all are busy."""
        loop = asyncio.get_running_loop() if is_async else None
        with self._lock:
            there = [one for one in self._all if one.address == address]
            idle = [one for one in there if one.idle_since_s is not None]
            for twin in idle:
                if twin.kind == kind and twin.loop is loop:
                    twin.idle_since_s = None
                    return twin
            if is_full := len(there) >= TWINS_MAX:
                if not idle:
                    return None
                self._all.remove(idle[0])
            self._all.append(twin := Twin(address, kind, loop))
        if is_full:
            _close_on_its_loop(idle[0])
        return twin

    def give_back(self, twin: Twin) -> None:
        """Keeps a twin for the next read, if it is fit for one."""
        if twin.has_expired or twin.link.status() not in {Status.IDLE, Status.READY}:
            self.discard(twin)
            return
        twin.is_new, twin.idle_since_s = False, clock.monotonic()
        self._plan_sweep()

    def discard(self, twin: Twin) -> None:
        """Closes a twin that the caller has taken."""
        with self._lock, ignore(ValueError):
            self._all.remove(twin)
        twin.close()

    def close_idle(self, for_s: float = 0.0) -> None:
        """Closes the twins that have been idle for this time."""
        latest_s = clock.monotonic() - for_s
        with self._lock:
            old = [one for one in self._all if one.idle_since_s and one.idle_since_s <= latest_s]
            self._all = [one for one in self._all if one not in old]
        for twin in old:
            _close_on_its_loop(twin)

    def leave_to_parent(self) -> None:
        """Starts anew in a child process. Freeing a parent's twin would end its connection."""
        self._of_parent += self._all
        self._all, self._lock, self._sweep_is_due = [], threading.Lock(), False

    def _plan_sweep(self) -> None:
        with self._lock:
            if self._sweep_is_due or not self._all:
                return
            self._sweep_is_due = True
        try:
            # With gevent, a `Thread` would outlive a fork, and end in the child with a traceback.
            _thread.start_new_thread(self._sweep, ())
        except RuntimeError:  # the process is exiting, or has too many threads
            self._sweep_is_due = False
            self.close_idle()

    def _sweep(self) -> None:
        threading.Event().wait(IDLE_S)
        self.close_idle(IDLE_S)
        self._sweep_is_due = False
        self._plan_sweep()


def _unpatched(name: str) -> Any:
    """Returns a function for real threads. No greenlet runs while a driver waits in C."""
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("_thread"):
        return gevent.get_original("_thread", name)
    eventlet = sys.modules.get("eventlet.patcher")
    return getattr(eventlet.original("_thread") if eventlet else _thread, name)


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
