"""Keeps a call from blocking other greenlets, in a process that gevent or eventlet has patched.

gRPC waits for the network in C, where no greenlet can switch. It has one way out: with
`init_gevent`, it hands each such wait to a pool of real threads, and everything else stays in
greenlets. eventlet gets the same mechanism with its own pool.

A blocking call would occupy a thread of that pool for as long as it waits. It would also free
memory that the thread still uses, if a timeout of the application ended its greenlet. So calls are
futures here, for which gRPC waits with one thread for each channel.

The process may be patched before or after the import of this package, so nothing here is decided at
import. For the same reason, the SDK looks up `time.sleep` and `queue.SimpleQueue` at each use.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from typing import Any, TypeVar

import grpc

from rendezvous_raft.client.background import are_threads_patched, finish_first_at_exit

LIBRARIES = ("gevent", "eventlet")
POLL_S_MIN = 0.001
POLL_S_MAX = 0.02
"""The pauses of a greenlet that waits for a real thread."""
GEVENT_THREADS = 64
"""What gevent's pool may grow by. Its ten threads also resolve the names of the application."""

ResultT = TypeVar("ResultT")


def is_patched() -> bool:
    """Returns whether gevent or eventlet has patched the process."""
    return are_threads_patched() or _library_of(time.sleep) in LIBRARIES


def prepare_grpc() -> None:
    """Lets gRPC wait in real threads. Call it before a patched process opens a channel."""
    if (library := _library_of(threading.get_ident)) in LIBRARIES:  # or gRPC has real threads
        _hand_waits_over(library)


def wait_for(call: grpc.Future[ResultT]) -> ResultT:
    """Returns the answer of a unary call. Cancels the call if the greenlet is killed.

    Raises:
        grpc.RpcError: The call failed.
    """
    try:
        pause_s = POLL_S_MIN
        while not (are_threads_patched() or call.done()):
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_S_MAX)
        return call.result()
    except BaseException:
        call.cancel()
        raise


def sleep_unless(event: threading.Event, seconds: float) -> None:
    """Does what `event.wait` does, also if that would block a real thread."""
    end_s = time.monotonic() + seconds
    while not event.is_set() and (left_s := end_s - time.monotonic()) > 0:
        time.sleep(min(left_s, POLL_S_MAX))


def _library_of(function: Callable[..., object]) -> str:
    return str(function.__module__).partition(".")[0]


@cache
def _hand_waits_over(library: str) -> None:
    core: Any = import_module("grpc._cython.cygrpc")
    if library == "eventlet":
        core.g_gevent_pool = core.g_gevent_threadpool = _EventletPool()
        core.g_gevent_activated = True
        finish_first_at_exit()  # eventlet's handler ends the pool
        return
    if not core.g_gevent_activated:  # or the application has done it
        import_module("grpc.experimental.gevent").init_gevent()
    sys.modules["gevent"].get_hub().threadpool.maxsize += GEVENT_THREADS


class _EventletPool:
    """What gRPC needs of gevent's pools. gRPC has no support for eventlet."""

    def __init__(self) -> None:
        self._execute = import_module("eventlet.tpool").execute
        self._thread = threading.get_native_id()
        self._real_threading = import_module("eventlet.patcher").original("threading")
        self._current_greenlet = import_module("greenlet").getcurrent
        self._cache = vars(import_module("eventlet.green.threading")).get("__threadlocal")

    def apply(self, function: Callable[..., ResultT], arguments: Sequence[object]) -> ResultT:
        """Calls a function in a real thread. eventlet's pool serves only one thread's greenlets."""
        if threading.get_native_id() != self._thread:
            return function(*arguments)
        result: ResultT = self._execute(self._call_in_pool, function, arguments)
        return result

    def _call_in_pool(
        self, function: Callable[..., ResultT], arguments: Sequence[object]
    ) -> ResultT:
        """Enters this real thread into the cache of eventlet's `current_thread`, which gRPC calls.

        For a thread that is not in the cache, `current_thread` takes a green lock. If two real
        threads meet at that lock, one of them never wakes.
        """
        if self._cache is not None:
            known = vars(self._cache).setdefault("active", {})
            known[id(self._current_greenlet())] = self._real_threading.current_thread()
        return function(*arguments)

    def spawn(self, _: object) -> None:
        """Does not start the greenlet that serves callbacks which only `init_gevent` installs."""
