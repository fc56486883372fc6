"""The thread in which a member waits for its disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, TypeVar

from rendezvous_raft.replication.raft.log.files import StorageError, is_full

P = ParamSpec("P")
T = TypeVar("T")


class SyncWorker:
    """Runs blocking calls one after the other, in the order in which they were submitted.

    Args:
        executor: runs the calls; a thread of its own by default. For tests.
    """

    def __init__(self, executor: Executor | None) -> None:
        self._owns_executor = executor is None
        self._executor = executor or ThreadPoolExecutor(1, thread_name_prefix="log-sync")
        self._on_failed: Callable[[BaseException], None] | None = None
        self.failed = False
        """Whether the disk failed. After that, only data that was synced before is reliable."""

    def start(self, on_failed: Callable[[BaseException], None]) -> None:
        """Sets the callback for the first failure. It runs on the event loop."""
        self._on_failed = on_failed

    async def run(self, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs a call and returns its result. Any disk error except "disk full" is a failure."""
        loop = asyncio.get_running_loop()
        try:
            return await loop.run_in_executor(self._executor, partial(call, *args, **kwargs))
        except OSError as error:
            if not isinstance(error, StorageError) and not is_full(error):
                self.fail(error)
            raise

    def submit(self, call: Callable[[], T], then: Callable[[asyncio.Future[T]], None]) -> None:
        """Runs a call, and then calls `then` on the event loop."""
        future = asyncio.get_running_loop().run_in_executor(self._executor, call)
        future.add_done_callback(then)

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
        if self._owns_executor:
            self._executor.shutdown()

    def _watched(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)
