"""Streams the description of a request, and a new one whenever it changes (semantics Q1).

A stream learns that its request changed, not what changed, and then describes the request again.
Several changes in quick succession therefore cost one message, a slow reader needs no queue, and
no change can be missed between the first description and what follows it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager

from rendezvous_raft import errors
from rendezvous_raft.cluster.node.admission import Admission
from rendezvous_raft.cluster.node.calls import DescriptionQuery, RequestDescription
from rendezvous_raft.cluster.node.cut_off import cut_off_error
from rendezvous_raft.cluster.node.freshness import become_fresh
from rendezvous_raft.cluster.node.ports import Clock, NodeObserver, Replicator
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import RequestId

PAUSE_S = 0.1
"""Shortest pause between two descriptions of one stream."""
PAUSE_FACTOR = 20
"""The pause is at least this many times as long as it took to make the last description, for each
stream of the node. So all streams together make descriptions for at most 5 % of the time. To send a
description takes two to three times as long as to make it."""


class RequestWatcher:
    """Tells one stream that its request changed, or that the stream has to end."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()
        self._error: errors.RendezvousError | None = None
        self._interruption: asyncio.Timeout | None = None

    async def unless_ended(self, work: Awaitable[object]) -> None:
        """Awaits the work. If `end` comes first, cancels the work and raises the error of `end`."""
        try:
            async with asyncio.timeout(None) as self._interruption:
                await work
        except TimeoutError as timeout:
            raise self._error or timeout from None
        finally:
            self._interruption = None

    def forget_changes(self) -> None:
        """Forgets earlier changes; call it just before describing. Raises the error of `end`."""
        self._changed.clear()
        if self._error is not None:
            raise self._error

    async def wait_changed(self, timeout_s: float | None = None) -> bool:
        """Blocks until the request changes after `forget_changes`. Returns False on a timeout.

        Raises the error of `end`.
        """
        try:
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        except TimeoutError:
            return False
        if self._error is not None:
            raise self._error
        return True

    def change(self) -> None:
        """Reports a change."""
        self._changed.set()

    def end(self, error: errors.RendezvousError) -> None:
        """Ends the stream with an error."""
        self._error = error
        self._changed.set()
        if self._interruption is not None:
            self._interruption.reschedule(0)
            self._interruption = None


class RequestStreams:
    """The request streams of this node, by request."""

    def __init__(
        self,
        replicator: Replicator,
        clock: Clock,
        limits: NodeLimits,
        admission: Admission,
        observer: NodeObserver,
    ) -> None:
        self._replicator = replicator
        self._clock = clock
        self._limits = limits
        self._admission = admission
        self._observer = observer
        self._watchers: dict[RequestId, dict[RequestWatcher, None]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    async def watch(
        self,
        query: DescriptionQuery,
        describe: Callable[[DescriptionQuery], RequestDescription],
        deadline_s: float,
    ) -> AsyncGenerator[RequestDescription]:
        """Serves `Node.watch`. `describe` makes a description of the local replica, now."""
        self._admission.refuse_new_calls()
        now_s = self._clock.monotonic_s()
        patient_until_s = now_s + query.await_registration_s
        # A stream may have no deadline, but a node without a leader has to say so soon.
        fresh_until_s = min(deadline_s, now_s + self._limits.call_timeout_ms_max / 1000)
        with self._watcher(query.request_id) as watcher:
            await watcher.unless_ended(
                become_fresh(
                    self._replicator,
                    self._admission,
                    query.freshness,
                    fresh_until_s,
                    query.request_id,
                )
            )
            while True:
                await self._admission.turns.for_long_read()
                watcher.forget_changes()
                begun_s = self._clock.monotonic_s()
                try:
                    description = describe(query)
                except errors.RequestNotFound:
                    if not await watcher.wait_changed(max(0.0, patient_until_s - begun_s)):
                        raise
                    continue
                took_s = self._clock.monotonic_s() - begun_s
                yield description
                await asyncio.sleep(max(PAUSE_S, PAUSE_FACTOR * took_s * self._count))
                await watcher.wait_changed()

    @contextmanager
    def _watcher(self, request_id: RequestId) -> Iterator[RequestWatcher]:
        """Watches a request, registered or not, until the block ends. Raises `LimitExceeded`."""
        if self._count >= self._limits.request_watches_max:
            self._observer.limit_exceeded("request_watches_max")
            raise errors.LimitExceeded(
                f"this node already has {self._count} request watches, its limit "
                "request_watches_max; use another node",
                details={"limit": "request_watches_max", "value": str(self._count)},
            )
        watcher = RequestWatcher()
        of_request = self._watchers.setdefault(request_id, {})
        of_request[watcher] = None
        self._count += 1
        try:
            yield watcher
        finally:
            self._count -= 1
            del of_request[watcher]
            if not of_request:
                del self._watchers[request_id]

    def changed(self, request_ids: Iterable[RequestId]) -> None:
        """Wakes the streams of requests that changed."""
        for request_id in request_ids if self._watchers else ():
            for watcher in self._watchers.get(request_id, ()):
                watcher.change()

    def changed_all(self) -> None:
        """Wakes every stream, after a change that can concern any request."""
        self.changed(self._watchers)

    def end_if_cut_off(self) -> None:
        """Ends every stream if this node is cut off, because it has no changes to send."""
        if (reason := self._replicator.cut_off) is not None:
            self.end_all(cut_off_error(reason))

    def end_all(self, error: errors.RendezvousError) -> None:
        """Ends every stream with an error."""
        for watchers in self._watchers.values():
            for watcher in watchers:
                watcher.end(error)
