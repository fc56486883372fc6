"""Tells a distant primary from a dead one, so that one time limit suits every distance.

A login with TLS and a password takes about seven round trips, which is two seconds between
continents. But a distant server answers after each round trip, and a dead server never does. So a
time limit counts from the server's last answer, and not from the start of a login or a statement.

Drivers report no progress during a login, so this module asks Linux when the process last received
data from the server. It sends nothing: MySQL blocks a host that opens connections without logging
in. On other systems, a limit applies to the whole login.

The instrumentation uses this module when it contacts a primary on behalf of a read. Work that must
end at a fixed time, however well the server answers, goes through `run_until`.
"""

from __future__ import annotations

import _socket
import asyncio
import math
import os
import socket
import struct
import sys
from collections.abc import Callable, Collection, Coroutine
from concurrent import futures
from contextlib import suppress as ignore
from typing import Any, TypeVar

from rendezvous_raft.base.system import clock, process
from rendezvous_raft.tracking.call_deadlines import leave_behind
from rendezvous_raft.tracking.sync_async import run_now

EXTENSION_S_MAX = 5.0
"""How far answers can extend a time limit, so that a login cannot stall a request forever. It
allows for 16 more round trips of 300 ms."""
_TCP_INFO = struct.Struct("52xI72xQ")
"""The fields `tcpi_last_data_recv`, in milliseconds, and `tcpi_bytes_received`."""

ResultT = TypeVar("ResultT")
_Work = Callable[[], Coroutine[Any, Any, ResultT]]
_tasks: set[asyncio.Task[Any]] = set()
"""References to the tasks of `start_work`, so that they are not collected while they run."""


def start_login(log_in: Callable[[], Any]) -> futures.Future[Any]:
    """Calls a function in a new thread, with the caller's context. Returns its future result.

    Raises:
        RuntimeError: The process is exiting, or has too many threads.
    """
    login: futures.Future[Any] = futures.Future()
    login.set_running_or_notify_cancel()

    def run() -> None:
        try:
            login.set_result(log_in())
        except Exception as error:  # noqa: BLE001 - the reader gets it
            login.set_exception(error)

    process.start_thread("connect", run, keeps_context=True)
    return login


def start_work(
    work: _Work[ResultT], *, is_async: bool
) -> futures.Future[ResultT] | asyncio.Future[ResultT]:
    """Runs work in a task, or in a thread as `start_login` does. Nobody needs to wait for it."""
    if not is_async:
        return start_login(lambda: run_now(work()))
    _tasks.add(task := asyncio.create_task(work()))
    task.add_done_callback(_forget)
    return task


def _forget(task: asyncio.Task[Any]) -> None:
    _tasks.discard(task)
    if not task.cancelled():
        task.exception()  # The read has reported the failure, so asyncio need not log it.


async def run_until(end_s: float, work: _Work[ResultT], *, is_async: bool) -> ResultT:
    """Returns the result of work, or raises `TimeoutError` at a time of the monotonic clock.

    The work then continues, so that its connection can serve a later read. It must therefore not
    use the connection of the application's read.
    """
    if end_s == math.inf:
        return await work()

    async def work_to_its_end() -> ResultT:
        leave_behind()
        return await work()

    if clock.monotonic() < end_s:
        try:
            result = start_work(work_to_its_end, is_async=is_async)
        except RuntimeError:  # The process is exiting, or has too many threads.
            return await work()
        if await _ends_within(result, end_s - clock.monotonic()):
            return result.result()
    raise TimeoutError("the caller's deadline allows no longer wait for the primary")


async def wait_for_login(
    login: futures.Future[Any] | asyncio.Future[Any],
    host: str,
    port: int,
    timeout_s: float,
    end_s: float = math.inf,
) -> bool:
    """Waits for a login. Returns False once its server is silent for `timeout_s`, or at `end_s`.

    It never cancels the login, so the caller can keep a slow connection for the next request. For
    the future of a thread, the coroutine blocks and never suspends.
    """
    began_s = clock.monotonic()
    timeout_s = min(timeout_s, end_s - began_s)
    # A quick login needs no DNS lookup. For a slow login, the lookup gets the other half.
    if await _ends_within(login, timeout_s / 2):
        return True
    peers, deadline_s = _resolve_in_background(host, port), began_s + timeout_s
    while not await _ends_within(login, deadline_s - clock.monotonic()):
        answered_s = min(last_answer_of(peers), began_s + EXTENSION_S_MAX)
        deadline_s = min(answered_s + timeout_s, end_s)
        if clock.monotonic() >= deadline_s:
            return login.done()
    return True


def last_answer_s(connection: _socket.socket) -> float:
    """Returns when a TCP socket last received data, by the monotonic clock, or minus infinity."""
    if sys.platform == "linux":
        with ignore(OSError, struct.error):
            fields = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            silent_ms, byte_count = _TCP_INFO.unpack(fields)
            # The kernel of a frozen server still accepts connections, and its SYN counts as a byte.
            if byte_count > 1:
                return clock.monotonic() - int(silent_ms) / 1_000
    return -math.inf


async def _ends_within(login: futures.Future[Any] | asyncio.Future[Any], seconds: float) -> bool:
    if isinstance(login, futures.Future):
        futures.wait([login], max(seconds, 0.0))
    else:
        await asyncio.wait([login], timeout=max(seconds, 0.0))
    return login.done()


def _resolve_in_background(host: str, port: int) -> Collection[object]:
    """Returns a set that a thread fills with a server's addresses, because DNS may be slow."""
    peers: set[object] = set()

    def resolve() -> None:
        with ignore(OSError, ValueError):
            peers.update(one[4] for one in socket.getaddrinfo(host, port))

    with ignore(RuntimeError):  # The process is exiting, or has too many threads.
        process.start_thread("resolve", resolve)
    return peers


def last_answer_of(peers: Collection[object]) -> float:
    """Returns the latest `last_answer_s` of this process's connections to these addresses."""
    latest_s = -math.inf
    if sys.platform == "linux":
        with ignore(OSError):
            for name in os.listdir("/proc/self/fd"):  # noqa: PTH208 - only the numbers matter
                with ignore(OSError):  # It is closed, or is no connected socket.
                    if (borrowed := borrow(int(name))).getpeername() in peers:
                        latest_s = max(latest_s, last_answer_s(borrowed))
    return latest_s


def borrow(descriptor: int) -> _socket.socket:
    """Returns a socket that changes nothing about its descriptor, and does not close it."""
    # With this flag, Python leaves the blocking mode as it is. The buffer for an AF_UNIX address is
    # large enough for any other family.
    kind = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
    return _BorrowedSocket(socket.AF_UNIX, kind, 0, descriptor)


class _BorrowedSocket(_socket.socket):
    """A socket whose descriptor belongs to a driver or to the application."""

    def __del__(self) -> None:
        """Leaves the descriptor open."""
