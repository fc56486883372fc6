"""Lets the waits of a node share checkpoints, and bounds what they pay for unasked ones.

The invariant: a wait relies only on a checkpoint that this node has requested after the wait began.
So a wait never joins a request that has left. It joins the next one, together with all waits that
arrive until then. A checkpoint that arrives also serves the waits of all earlier requests.

A checkpoint is *unasked* unless the call has `FRESHNESS_REQUIRED`. A node has one `FreshnessBudget`
for each service and region, with the same rules as in an application. Where an application would
fall back to the primary, a node can only keep waiting.

| the checkpoint takes | an unasked wait | a firm wait | a required wait |
|---|---|---|---|
| up to `ORDINARY_S` | gets it | gets it | gets it |
| longer | gets it if the budget pays | gets it | gets it |
| more than `STUCK_S` | gives way | gives up | waits until its timeout |
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rendezvous_raft.cluster.server.api.checkpoint_sources import without
from rendezvous_raft.cluster.server.api.forwarding import cancel_all
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.tracking.checkpoints.freshness_budget import FreshnessBudget
from rendezvous_raft.types import NoCheckpoint

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2 import CheckpointReport
    from rendezvous_raft.cluster.server.api.checkpoint_sources import CheckpointSources, Watch
    from rendezvous_raft.cluster.server.api.drain import DrainSignal

ORDINARY_S = 0.2
"""A checkpoint that arrives within this time is free: 0.1 s for the primary, and 0.1 s of lag."""
STUCK_S = 10.0
"""The replicas are *stuck* while a checkpoint has been missing for so long."""
REQUEST_S_MIN = 30.0
"""A request outlasts its waits, so that later waits know that the replicas are stuck."""
SPACING_S_MIN, SPACING_SHARE, SPACING_S_MAX = 0.001, 0.1, 1.0
"""Between two requests: a share of the age of the oldest one, within these bounds. So lag lessens
the load on the monitor and the primary."""
WAITS_MAX = 10_000
"""Waits for checkpoints on one node. Further ones get none."""


@dataclass(slots=True, eq=False)
class _Request:
    """One request for a checkpoint."""

    report: asyncio.Future[CheckpointReport]
    timeout_s: float = REQUEST_S_MIN
    sent_s: float = math.inf


class CheckpointWaits:
    """The waits for checkpoints on one node. Use it only on the event loop."""

    def __init__(self, sources: CheckpointSources, drain: DrainSignal) -> None:
        self.sources = sources
        self._drain = drain
        self._queues: dict[Watch, _Queue] = {}
        """Only announced names get one, and the state limits their number."""
        self._waits = 0

    async def wait(
        self, watches: Sequence[Watch], priority: Priority | None, timeout_s: float
    ) -> CheckpointReport:
        """Waits for a checkpoint of each watch. Returns the report of a missing one, if any is.

        Args:
            watches: at least one.
            priority: when the wait gives way. None: the checkpoint is required.
            timeout_s: the longest time to wait.
        """
        if self._waits >= WAITS_MAX:
            return without(NoCheckpoint.GAVE_WAY, f"{WAITS_MAX} waits need checkpoints already")
        for watch in watches:
            if watch not in self._queues:
                self._queues[watch] = _Queue(watch, self.sources, self._drain)
        waits = [self._queues[watch].wait(priority, timeout_s) for watch in watches]
        self._waits += len(waits)
        try:
            reports = await asyncio.gather(*waits) if len(waits) > 1 else [await waits[0]]
        finally:
            self._waits -= len(waits)
        # Trouble explains more than a datastore that never has checkpoints.
        return max(reports, key=lambda one: bool(one.reason) + (one.reason not in _HARMLESS))

    async def close(self) -> None:
        """Ends all requests, and closes the connections to other nodes."""
        await cancel_all([task for queue in self._queues.values() for task in queue.tasks])
        await self.sources.close()


_HARMLESS = ("", NoCheckpoint.UNSUPPORTED)


class _Queue:
    """The requests and the budget of one service in one region."""

    def __init__(self, watch: Watch, sources: CheckpointSources, drain: DrainSignal) -> None:
        self._watch, self._sources, self._drain = watch, sources, drain
        self._loop = asyncio.get_running_loop()
        self._budget = FreshnessBudget()
        self._next: _Request | None = None
        """The request that has not left."""
        self._sent: list[_Request] = []
        """Those without a report, oldest first."""
        self._sent_s = -math.inf
        self.tasks: set[asyncio.Task[None]] = set()

    async def wait(self, priority: Priority | None, timeout_s: float) -> CheckpointReport:
        """See `CheckpointWaits.wait`."""
        budget, now = self._budget, self._loop.time
        began_s = now()
        if priority is None:
            return await self._until(self._join(timeout_s), began_s + timeout_s)
        if priority is Priority.PAGE and budget.is_distant(began_s):
            return without(NoCheckpoint.DISTANT_PRIMARY, "the primary is far from the monitor")
        if priority is not Priority.FIRM and not budget.admits(priority, began_s):
            return without(NoCheckpoint.GAVE_WAY, "checkpoints are too slow at present")
        request, end_s = self._join(0.0), began_s + timeout_s
        report = await self._until(request, min(began_s + ORDINARY_S, end_s))
        if not report.reason:
            budget.note_arrival()
        if request.report.done() or timeout_s <= ORDINARY_S:
            return report
        late_s = now()
        if priority is Priority.FIRM:
            oldest_s = min(self._sent[0].sent_s, began_s) if self._sent else began_s
            return await self._until(request, min(oldest_s + STUCK_S, end_s))
        if not budget.pays(priority, late_s):
            return without(NoCheckpoint.GAVE_WAY, "checkpoints are too slow at present")
        try:
            return await self._until(request, min(late_s + budget.waiting.left_s(late_s), end_s))
        finally:
            budget.waiting.charge(late_s, now())

    async def _until(self, request: _Request, end_s: float) -> CheckpointReport:
        await asyncio.wait([request.report], timeout=max(end_s - self._loop.time(), 0.0))
        if request.report.done():
            return request.report.result()
        return without(NoCheckpoint.LAGGING, "a replica lags, or its primary or monitor is slow")

    def _join(self, timeout_s: float) -> _Request:
        if (request := self._next) is None:
            request = self._next = _Request(self._loop.create_future())
            task = self._loop.create_task(self._send(request))
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)
        request.timeout_s = max(request.timeout_s, timeout_s)
        return request

    async def _send(self, request: _Request) -> None:
        now, report = self._loop.time, without(NoCheckpoint.FAILED, "this node is shutting down")
        age_s = now() - self._sent[0].sent_s if self._sent else 0.0
        spacing_s = min(max(SPACING_SHARE * age_s, SPACING_S_MIN), SPACING_S_MAX)
        stop = asyncio.timeout(None)

        def end() -> None:
            stop.reschedule(0)

        try:
            async with stop:
                self._drain.add_listener(end)
                if (pause_s := self._sent_s + spacing_s - now()) > 0:
                    await asyncio.sleep(pause_s)
                self._next = None
                self._sent_s = request.sent_s = now()
                self._sent.append(request)
                report = await self._sources.take(self._watch, request.timeout_s)
        except TimeoutError:
            pass  # The node is shutting down, as `report` says.
        finally:
            self._drain.remove_listener(end)
            self._end(request, report)

    def _end(self, request: _Request, report: CheckpointReport) -> None:
        if request is self._next:
            self._next = None
        ended = [request]
        if not report.reason:
            now_s = self._loop.time()
            self._budget.note_checkpoint(now_s - report.write_time.ToNanoseconds() / 1e9, now_s)
            if request in self._sent:
                ended = self._sent[: self._sent.index(request) + 1]
        self._sent = [one for one in self._sent if one not in ended]
        for one in ended:
            if not one.report.done():
                one.report.set_result(report)
