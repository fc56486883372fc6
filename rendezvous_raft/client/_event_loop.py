"""Lets an event loop wait for gRPC calls, and has a stand-in for callers without a loop.

gRPC also has an interface for asyncio, `grpc.aio`. The SDK does not use it: a process that has used
it cannot fork, and each of its channels belongs to one event loop. Web servers and task queues fork
workers, and some applications run a new event loop for each event. So the asynchronous client uses
the same channels as the synchronous one. gRPC's threads wait for the answers and wake the loop.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Generic, Protocol, TypeAlias, TypeVar

import grpc
from google.protobuf.message import Message

LOOP_CHECK_S = 60.0
"""How often a thread looks whether the event loop that it waits for was closed."""

MessageT = TypeVar("MessageT", bound=Message)
MessageT_co = TypeVar("MessageT_co", bound=Message, covariant=True)

READ_AHEAD = 4
"""Messages that wait for the event loop. The thread reads no more until it takes one."""

_Due: TypeAlias = tuple[float, int, Callable[..., object], tuple[object, ...]]
_log = logging.getLogger(__name__)


class StreamCall(Protocol[MessageT_co]):
    """A call whose answer is a stream, as `grpc` describes it."""

    def __iter__(self) -> Iterator[MessageT_co]:
        """Yields the messages. Blocks until each arrives, and raises `grpc.RpcError` at a fault."""
        ...

    def cancel(self) -> bool:
        """Ends the call."""
        ...


async def result_of(call: grpc.Future[MessageT]) -> MessageT:
    """Waits for the answer of a unary call. Cancels the call if the task is cancelled.

    Raises:
        grpc.RpcError: The call failed.
    """
    loop = asyncio.get_running_loop()
    done = loop.create_future()

    def wake(_: object) -> None:
        with suppress(RuntimeError):  # the loop was closed, so nobody waits
            loop.call_soon_threadsafe(finish, done)

    call.add_done_callback(wake)
    try:
        await done
    finally:
        if not done.done() or done.cancelled():
            call.cancel()
    return call.result()


def finish(done: asyncio.Future[None]) -> None:
    """Wakes the task that waits for a future, unless it was cancelled."""
    if not done.done():
        done.set_result(None)


class MessageStream(Generic[MessageT]):
    """The messages of a response stream, for one event loop. A thread waits for them."""

    def __init__(self, call: StreamCall[MessageT]) -> None:
        self._call = call
        self._loop = asyncio.get_running_loop()
        self._arrived: asyncio.Queue[MessageT | grpc.RpcError | None]
        self._arrived = asyncio.Queue(READ_AHEAD + 2)  # one more message, and the end
        self._room = threading.Semaphore(READ_AHEAD)
        threading.Thread(target=self._read, name="rendezvous-stream", daemon=True).start()

    def __aiter__(self) -> MessageStream[MessageT]:
        return self

    async def __anext__(self) -> MessageT:
        """Waits for the next message. Raises `grpc.RpcError` if the stream broke."""
        message = await self._arrived.get()
        self._room.release()
        if message is None:
            raise StopAsyncIteration
        if isinstance(message, grpc.RpcError):
            raise message
        return message

    def cancel(self) -> None:
        """Ends the stream and its thread."""
        self._call.cancel()
        self._room.release()

    def _read(self) -> None:
        try:
            self._read_all()
        finally:
            self.cancel()

    def _read_all(self) -> None:
        end: grpc.RpcError | None = None
        with suppress(RuntimeError):  # the loop was closed, so nobody reads
            try:
                for message in self._call:
                    self._hand_over(message)
                    while not self._room.acquire(timeout=LOOP_CHECK_S):
                        if self._loop.is_closed():
                            return
            except grpc.RpcError as error:
                end = error
            self._hand_over(end)

    def _hand_over(self, message: MessageT | grpc.RpcError | None) -> None:
        self._loop.call_soon_threadsafe(self._arrived.put_nowait, message)


class Scheduler:
    """A thread that calls functions at given times, one after the other. Thread-safe.

    It stands in for an event loop where an application may have none, and must not meet one.
    Each process starts its own thread when it first needs one.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._numbers = itertools.count()
        self._inboxes: dict[int, queue.SimpleQueue[_Due]] = {}

    def start(self) -> queue.SimpleQueue[_Due]:
        """Starts the thread unless it runs. Raises `RuntimeError` if the process cannot."""
        pid = os.getpid()
        inbox = self._inboxes.get(pid)
        if inbox is None:
            new: queue.SimpleQueue[_Due]
            new = queue.SimpleQueue()  # tidy: allow unbounded-queues: calls in progress are limited
            threading.Thread(target=self._run, args=(new,), name=self._name, daemon=True).start()
            inbox = self._inboxes.setdefault(pid, new)
        return inbox

    def call_at(self, when_s: float, function: Callable[..., object], *arguments: object) -> None:
        """Calls a function at a monotonic time. Never blocks."""
        self.start().put((when_s, next(self._numbers), function, arguments))

    def call_soon_threadsafe(self, callback: Callable[..., object], *arguments: object) -> None:
        """Does what an event loop's method of this name does."""
        self.call_at(0.0, callback, *arguments)

    call_soon = call_soon_threadsafe

    def _run(self, inbox: queue.SimpleQueue[_Due]) -> None:
        due: list[_Due] = []
        while True:
            left_s = due[0][0] - time.monotonic() if due else None
            if left_s is not None and left_s <= 0:
                _call(*heapq.heappop(due)[2:])
                continue
            try:
                heapq.heappush(due, inbox.get(timeout=left_s))
            except queue.Empty:
                continue


def _call(function: Callable[..., object], arguments: tuple[object, ...]) -> None:
    try:
        function(*arguments)
    except Exception:  # noqa: BLE001 - the thread must continue
        _log.exception("A background function of the Rendezvous client has failed")
