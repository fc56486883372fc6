"""Retries markers in the background that could not be written together with their data.

A failed marker must not fail the application's write. But the context already names the marker, so
readers of replicas wait or fall back to the primary until the marker exists.

For example, a migration has dropped the marker table. Orders still commit, and their markers join
the queue of their server. One worker retries them with a back-off. When an operator has created the
table again, the worker writes the markers and ends.

`Write.marker_failed` adds the markers. One coroutine serves both kinds of drivers: `resolved`
awaits a result only if necessary, and `run_now` runs the coroutine without an event loop.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context

from rendezvous_raft.base.system import Logger, clock, once, process
from rendezvous_raft.client.evidence import count_dropped
from rendezvous_raft.client.queue_budget import FULL, budget
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.sync_async import resolved, run_now

RETRY_BYTES = 8_000
"""What a queued marker counts against the process's memory limit for background queues.

The settings for a new connection take most of this memory.
"""
RETRY_S = 3_600.0
"""How long a marker is retried. Markers that can never succeed must not fill the queue forever."""

MARKER_FAILED = (
    "The marker of %s could not be written to %s, so readers of replicas wait. The call itself is"
    " not affected, and the marker is retried: %s"
)
MARKER_LOST = "The marker of %s is not retried any more, so its branch stays open: %s"

_log = Logger(__name__)

_QueueKey = tuple[str, asyncio.AbstractEventLoop | None]
"""A server, and the event loop of its connections. The loop is None for a synchronous driver."""


class MarkerRetries:
    """Writes failed markers again, with one thread or task for each server."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._queues: dict[_QueueKey, deque[tuple[str, float, Callable[[], object]]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def add(
        self,
        key: _QueueKey,
        branch_id: str,
        error: BaseException | None,
        retry: Callable[[], object],
    ) -> None:
        """Queues a marker, and starts a worker for its server if there is none. Never blocks.

        Args:
            key: The server, and the event loop in which `retry` must run.
            branch_id: Names the marker in the log.
            error: Why the first attempt has failed. None: there was no attempt.
            retry: Writes the marker, or raises. It may stay queued for an hour, so it must not keep
                a session, an error or a connection alive.
        """
        server, loop = key
        if not budget().take(key, RETRY_BYTES):
            _report_loss(server, branch_id, FULL)
            return
        with self._lock:
            has_worker = key in self._queues
            queue = self._queues.setdefault(key, deque())  # `budget` limits it
            queue.append((branch_id, clock.monotonic() + RETRY_S, retry))
        if has_worker:
            return
        if error is not None:
            _log.error(MARKER_FAILED, branch_id, server, str(error) or type(error).__name__)

        def abandon(_: object) -> None:
            """Drops the markers that are left if the worker is cancelled or cannot start."""
            with self._lock:
                if self._queues.get(key) is queue:
                    del self._queues[key]
                    budget().give_back(key, RETRY_BYTES * len(queue))
                    count_dropped("marker", len(queue))
                    for lost_id, _, _ in queue:
                        _log.error(MARKER_LOST, lost_id, "its event loop or thread has ended")

        if loop is not None:
            task = loop.create_task(self._work(key, clock.sleep_async), context=Context())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard, context=Context())
            task.add_done_callback(abandon, context=Context())
            return
        try:  # Nothing waits for this thread: a missing privilege would delay every exit.
            process.start_thread("markers", lambda: run_now(self._work(key, process.pause)))
        except RuntimeError:
            abandon(None)

    async def _work(self, key: _QueueKey, sleep: Callable[[float], object]) -> None:
        """Retries the markers of one server in turn, until its queue is empty."""
        queue, backoff = self._queues[key], Backoff()
        await resolved(sleep(backoff.note_failure()))
        while True:
            branch_id, end_s, retry = queue[0]
            try:
                with suppress():  # The instrumentation must not track the marker as a write.
                    await resolved(retry())
                backoff.note_success()
            except Exception as error:  # noqa: BLE001 - any driver
                if clock.monotonic() < end_s:
                    queue.rotate(-1)  # Other markers may use a role that has the privilege.
                    await resolved(sleep(backoff.note_failure()))
                    continue
                _report_loss(key[0], branch_id, error)
            process.stop_if_inherited()
            with self._lock:
                queue.popleft()
                budget().give_back(key, RETRY_BYTES)
                if not queue:
                    del self._queues[key]
                    return


def _report_loss(server: str, branch_id: str, error: BaseException | str) -> None:
    """Increments `rendezvous_dropped_branches_total` for a marker that is given up.

    Only the first such marker for each server and kind of error is logged.
    """
    count_dropped("marker", 1)
    if once.is_first(MARKER_LOST, server, type(error).__name__, hourly=True):
        _log.error(MARKER_LOST, branch_id, error)


retries = process.per_process(MarkerRetries)
