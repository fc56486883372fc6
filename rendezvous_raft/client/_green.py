"""Keeps a call from blocking other greenlets, in a process that gevent or eventlet has patched.

gRPC waits for the network in C, where no greenlet can switch. It has one way out: its support for
gevent hands each such wait to a pool of real threads, and everything else stays in greenlets.
eventlet gets the same mechanism with a pool from this module.

This module turns that mechanism on without calling gRPC's `init_gevent`. That function also makes a
thread wait on a condition variable while any channel is open. A forked child inherits the variable
without the thread, and hangs when it destroys the variable at its exit.

A blocking call would occupy a thread of that pool for as long as it waits. It would also free
memory that the thread still uses, if a timeout of the application ended its greenlet. So calls are
futures here, for which gRPC waits with one thread for each channel.

The switches of that mechanism are private, and users must be able to install grpcio's security
updates. So a test call first proves that the switches work. If they do not, this module calls
`init_gevent` after all. Without gevent, calls then block. One warning says what is lost.

The process may be patched before or after the import of this package, so nothing here is decided at
import. For the same reason, the SDK looks up `time.sleep` and `queue.SimpleQueue` at each use.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from types import SimpleNamespace
from typing import Any, TypeVar, cast

import grpc

from rendezvous_raft.base.system import Logger, clock, process

LIBRARIES = ("gevent", "eventlet")
POLL_S_MIN = 0.001
POLL_S_MAX = 0.02
"""The pauses of a greenlet that waits for a real thread."""
WAKE_S_MAX = 0.1
"""How soon a greenlet notices the end of its real thread while a forked child holds the pipe."""
GEVENT_THREADS = 64
"""What gevent's pool may grow by. Its ten threads also resolve the names of the application."""

UNKNOWN_VERSION = (
    "Rendezvous does not know the internals of grpcio %s or of this version of %s (%r). %s. Upgrade"
    " Rendezvous, or install earlier versions"
)
CHILD_MAY_HANG = "A process that is forked after a call to the cluster may hang at its exit"
CALLS_BLOCK = "Each call to the cluster blocks all greenlets until it ends"

ResultT = TypeVar("ResultT")
_log = Logger(__name__)


def is_patched() -> bool:
    """Returns whether gevent or eventlet has patched the process."""
    return process.are_threads_green() or _library_of(time.sleep) in LIBRARIES


def prepare_grpc() -> bool:
    """Lets gRPC wait in real threads. Call it before a patched process opens a channel.

    Returns False if gRPC has to wait in the greenlet of each call.
    """
    library = _library_of(threading.get_ident)
    return library not in LIBRARIES or _set_up(library)  # Unpatched threads are real already.


def call(stub: Any, request: object, timeout_s: float) -> tuple[Any, object]:
    """Makes a unary call, and returns its answer and the ended call, as `with_call` does.

    Cancels the call if the greenlet is killed.

    Raises:
        grpc.RpcError: The call failed.
    """
    if not prepare_grpc():
        return cast("tuple[Any, object]", stub.with_call(request, timeout=timeout_s))
    future = stub.future(request, timeout=timeout_s)
    try:
        pause_s = POLL_S_MIN
        while not (process.are_threads_green() or future.done()):
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_S_MAX)
        return future.result(), future
    except BaseException:
        future.cancel()
        raise


def sleep_unless(event: threading.Event, seconds: float) -> None:
    """Does what `event.wait` does, also if that would block a real thread."""
    end_s = clock.monotonic() + seconds
    while not event.is_set() and (left_s := end_s - clock.monotonic()) > 0:
        time.sleep(min(left_s, POLL_S_MAX))


def _library_of(function: Callable[..., object]) -> str:
    return str(function.__module__).partition(".")[0]


@cache
def _set_up(library: str) -> bool:
    """Hands gRPC's waits to real threads, and returns whether that works. Warns of any loss."""
    try:
        _hand_waits_over(_EventletPool() if library == "eventlet" else _GeventPool())
    except Exception as error:  # noqa: BLE001 - an unknown version can fail in any way
        works = library == "gevent" and _init_gevent()
        loss = CHILD_MAY_HANG if works else CALLS_BLOCK
        _log.warning(UNKNOWN_VERSION, grpc.__version__, library, error, loss)
        return works
    return True


def _init_gevent() -> bool:
    try:
        import_module("grpc.experimental.gevent").init_gevent()
    except Exception:  # noqa: BLE001 - the caller warns
        return False
    return True


def _hand_waits_over(pool: object) -> None:
    """Sets grpcio's private switches. Raises, and leaves them off, unless they prove to work."""
    core: Any = import_module("grpc._cython.cygrpc")
    if core.g_gevent_activated:  # The application has called `init_gevent`.
        return
    before = core.g_gevent_threadpool, core.g_gevent_pool
    waits: list[object] = []

    def note_wait(function: Callable[..., object], arguments: Sequence[object]) -> object:
        waits.append(function)
        return function(*arguments)

    core.g_gevent_threadpool = SimpleNamespace(apply=note_wait)
    core.g_gevent_pool = SimpleNamespace(spawn=lambda _serve_callbacks: None)
    core.g_gevent_activated = True
    try:
        # A test call shows whether gRPC uses the pool. Without an address, it fails at once.
        with grpc.insecure_channel("ipv4:") as channel, suppress(grpc.RpcError):
            stub: Any = channel.unary_unary("/check/Call")
            stub(b"", timeout=0)
        if not waits:
            raise RuntimeError("gRPC ignores its switch for gevent")
    except BaseException:
        core.g_gevent_activated = False
        core.g_gevent_threadpool, core.g_gevent_pool = before
        raise
    core.g_gevent_threadpool = pool


class _GeventPool:
    """gevent's own pool of real threads, with room for gRPC's waits."""

    def __init__(self) -> None:
        self._threads = sys.modules["gevent"].get_hub().threadpool
        self._threads.maxsize += GEVENT_THREADS

    def apply(self, function: Callable[..., ResultT], arguments: Sequence[object]) -> ResultT:
        """Calls a function in a real thread, and blocks only the current greenlet."""
        pid = os.getpid()
        try:
            return cast("ResultT", self._threads.apply(function, arguments))
        finally:
            process.stop_if_inherited(pid)  # The event that it has waited for is the parent's.


class _EventletPool:
    """What gRPC needs of gevent's pool. gRPC has no support for eventlet.

    Each wait gets a new thread and a new pipe. eventlet's `tpool` would not do: a forked child has
    none of its threads, and takes the parent's notifications from its socket.
    """

    def __init__(self) -> None:
        original = import_module("eventlet.patcher").original
        self._real_threading, self._real_os = original("threading"), original("os")
        self._thread = self._real_threading.get_ident()
        self._trampoline = import_module("eventlet.hubs").trampoline
        self._current_greenlet = import_module("greenlet").getcurrent
        self._cache = vars(import_module("eventlet.green.threading"))["__threadlocal"]

    def apply(self, function: Callable[..., ResultT], arguments: Sequence[object]) -> ResultT:
        """Calls a function in a real thread, and blocks only the current greenlet."""
        pid, outcome = os.getpid(), list[ResultT | BaseException]()
        is_own_thread = self._real_threading.get_ident() == self._thread  # also after a fork
        if not is_own_thread or (reader := self._start(function, arguments, outcome)) is None:
            return function(*arguments)
        try:
            while not outcome:
                with suppress(TimeoutError):
                    self._trampoline(
                        reader, read=True, timeout=WAKE_S_MAX, timeout_exc=TimeoutError
                    )
                process.stop_if_inherited(pid)  # A child's copy of this greenlet has no thread.
        finally:
            self._real_os.close(reader)
        if isinstance(result := outcome.pop(), BaseException):
            raise result
        return result

    def _start(self, *work: object) -> int | None:
        """Returns a pipe that closes at the end of `_call`, or None without a thread or pipe."""
        ends: tuple[int, ...] = ()
        try:
            ends = self._real_os.pipe()
            process.start_thread("grpc", self._call, *work, ends[1], real=True)
        except (OSError, RuntimeError):
            for end in ends:
                self._real_os.close(end)
            return None
        return ends[0]

    def _call(
        self,
        function: Callable[..., object],
        arguments: Sequence[object],
        outcome: list[object],
        writer: int,
    ) -> None:
        """Runs in the real thread.

        It enters this thread into the cache of eventlet's `current_thread`, which gRPC calls. For a
        thread that is not in the cache, `current_thread` takes a green lock. If two real threads
        meet at that lock, one of them never wakes. Any entry will do, and an object for this
        short-lived thread would never be freed.
        """
        try:
            known = vars(self._cache).setdefault("active", {})
            known[id(self._current_greenlet())] = self._real_threading.main_thread()
            outcome.append(function(*arguments))
        except BaseException as error:  # noqa: BLE001 - the greenlet raises it
            outcome.append(error)
        finally:
            self._real_os.close(writer)  # wakes the greenlet
