"""The thread in which a member waits for its disk.

Every log entry passes through this thread on every member. So it has only a queue: the locks and
the second future of a `ThreadPoolExecutor` take more CPU time than the sync itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, ParamSpec, TypeAlias, TypeVar

from rendezvous_raft.cluster.replication.raft.log.files import StorageError, is_full

P = ParamSpec("P")
T = TypeVar("T")
_Then: TypeAlias = Callable[[asyncio.Future[Any]], None] | None
_Call: TypeAlias = tuple[Callable[[], Any], asyncio.Future[Any], _Then]


class SyncWorker:
    """Runs blocking calls one after the other, in the order in which they were submitted.

    Args:
        executor: runs the calls; a thread of its own by default. For tests.
    """

    def __init__(self, executor: Executor | None) -> None:
        self._executor = executor
        self._calls = SimpleQueue[_Call | None]()  # tidy: allow unbounded-queues: few callers
        """Syncs, snapshots and the spare segment each await their calls. None ends the thread."""
        self._thread = Thread(target=_serve, args=(self._calls,), name="log-sync", daemon=True)
        self._on_failed: Callable[[BaseException], None] | None = None
        self.failed = False
        """Whether the disk failed. After that, only data that was synced before is reliable."""

    def start(self, on_failed: Callable[[BaseException], None]) -> None:
        """Sets the callback for the first failure. It runs on the event loop."""
        self._on_failed = on_failed

    async def run(self, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs a call and returns its result. Any disk error except "disk full" is a failure."""
        try:
            return await self._begin(partial(call, *args, **kwargs))
        except OSError as error:
            if not isinstance(error, StorageError) and not is_full(error):
                self.fail(error)
            raise

    def submit(self, call: Callable[[], T], then: Callable[[asyncio.Future[T]], None]) -> None:
        """Runs a call, and then calls `then` on the event loop."""
        self._begin(call, then)

    def watch(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Starts a background task. An exception in it is a failure."""
        task = asyncio.get_running_loop().create_task(work)
        task.add_done_callback(self._watched)
        return task

    def fail(self, error: BaseException) -> None:
        """Reports a failure: the process must end."""
        if not self.failed:
            self.failed = True
            if self._on_failed is not None:
                asyncio.get_running_loop().call_soon(self._on_failed, error)

    def close(self) -> None:
        """Ends the thread. Blocks until all submitted calls have finished."""
        if self._thread.is_alive():
            self._calls.put(None)
            self._thread.join()

    def _begin(self, call: Callable[[], T], then: _Then = None) -> asyncio.Future[T]:
        loop = asyncio.get_running_loop()
        if self._executor is not None:
            future = loop.run_in_executor(self._executor, call)
            if then is not None:
                future.add_done_callback(then)
            return future
        if not self._thread.is_alive():
            self._thread.start()  # raises `RuntimeError` if `close` has ended it
        future = loop.create_future()
        self._calls.put((call, future, then))
        return future

    def _watched(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)


def _serve(calls: SimpleQueue[_Call | None]) -> None:
    for call, future, then in iter(calls.get, None):
        if not future.cancelled():
            with suppress(RuntimeError):  # the loop was closed, so nobody waits
                future.get_loop().call_soon_threadsafe(_finish, future, then, *_outcome_of(call))


def _outcome_of(call: Callable[[], object]) -> tuple[object, BaseException | None]:
    try:
        return call(), None
    except BaseException as error:  # noqa: BLE001 (the future gets it)
        return None, error


def _finish(
    future: asyncio.Future[Any], then: _Then, result: object, error: BaseException | None
) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
    if then is not None:
        then(future)  # a callback of the future would wait for one more iteration of the loop
