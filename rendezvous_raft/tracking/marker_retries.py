"""Writes markers in the background that could not be written with their call."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context

from rendezvous_raft.client.evidence import count_dropped
from rendezvous_raft.client.queue_budget import FULL, budget
from rendezvous_raft.system import Logger, clock
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.missing_evidence import reported
from rendezvous_raft.tracking.sync_async import resolved, run_now

RETRY_BYTES = 8_000
"""The memory of a failed marker. Most of it are the settings for a new connection."""
RETRY_S = 3_600.0
"""How long a failed marker is retried."""

MARKER_FAILED = (
    "The marker of %s could not be written to %s, so readers of replicas wait. The call itself is"
    " not affected, and the marker is retried: %s"
)
MARKER_LOST = "The marker of %s is not retried any more, so its branch stays open: %s"

_log = Logger("rendezvous_raft.tracking.retries")  # the released name

_Place = tuple[str, asyncio.AbstractEventLoop | None]
"""A server, and the event loop of the connections to it."""


class MarkerRetries:
    """Writes failed markers again, with one thread or task for each server."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forgets all markers. After a fork, they are left to the parent."""
        self._lock = threading.RLock()
        self._queues: dict[_Place, deque[tuple[str, float, Callable[[], object]]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def add(
        self,
        place: _Place,
        branch_id: str,
        error: BaseException | None,
        retry: Callable[[], object],
    ) -> None:
        """Calls a function until it has written a marker. No error: this is the first attempt.

        The function may stay for an hour. It must not refer to a session, an error or a connection.
        """
        server, loop = place
        if not budget.take(place, RETRY_BYTES):
            _report_loss(server, branch_id, FULL)
            return
        with self._lock:
            has_worker = place in self._queues
            queue = self._queues.setdefault(place, deque())  # `budget` limits it
            queue.append((branch_id, clock.monotonic() + RETRY_S, retry))
        if has_worker:
            return
        if error is not None:
            _log.error(MARKER_FAILED, branch_id, server, str(error) or type(error).__name__)

        def abandon(_: object) -> None:
            with self._lock:
                if self._queues.get(place) is queue:
                    del self._queues[place]
                    budget.give_back(place, RETRY_BYTES * len(queue))
                    count_dropped("marker", len(queue))
                    for lost_id, _, _ in queue:
                        _log.error(MARKER_LOST, lost_id, "its event loop or thread has ended")

        if loop is not None:
            task = loop.create_task(self._work(place, clock.sleep_async), context=Context())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard, context=Context())
            task.add_done_callback(abandon, context=Context())
            return
        try:  # Nothing waits for this thread: a missing permission would delay every exit.
            worker = threading.Thread(
                target=lambda: run_now(self._work(place, time.sleep)),
                name="rendezvous-markers",
                daemon=True,
            )
            Context().run(worker.start)
        except RuntimeError:
            abandon(None)

    async def _work(self, place: _Place, sleep: Callable[[float], object]) -> None:
        queue, backoff = self._queues[place], Backoff()
        await resolved(sleep(backoff.note_failure()))
        while True:
            branch_id, end_s, retry = queue[0]
            try:
                with suppress():
                    await resolved(retry())
                backoff.note_success()
            except Exception as error:  # noqa: BLE001 - any driver
                if clock.monotonic() < end_s:
                    queue.rotate(-1)  # the others may use a role that has the permission
                    await resolved(sleep(backoff.note_failure()))
                    continue
                _report_loss(place[0], branch_id, error)
            with self._lock:
                queue.popleft()
                budget.give_back(place, RETRY_BYTES)
                if not queue:
                    del self._queues[place]
                    return


def _report_loss(server: str, branch_id: str, error: BaseException | str) -> None:
    """Counts a marker. Logs the first of those that a server loses for one reason."""
    count_dropped("marker", 1)
    if reported.add((MARKER_LOST, server, type(error))):
        _log.error(MARKER_LOST, branch_id, error)


retries = MarkerRetries()
os.register_at_fork(after_in_child=retries.reset)
