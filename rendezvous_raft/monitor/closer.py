"""Closes visible branches: sends closes in batches and retries each one until it is settled.

A close is settled when its answer shows that nothing is left to do (M8, M9, V16). Until then it is
in one of three states: queued, waiting for its retry, or in flight.

When a call fails as a whole, its closes return to the front of the queue, and all sending pauses
with back-off. So a service that is down receives a few calls per second, however many branches are
waiting. When the service rejects a call because of its content, the batch is split in halves until
the faulty close is alone.
"""

from __future__ import annotations

import asyncio
import enum
import heapq
from collections import deque
from collections.abc import Callable, Sequence
from random import Random
from typing import cast

import structlog

from rendezvous_raft.client.arguments import CloseSpec
from rendezvous_raft.client.results import CloseResult
from rendezvous_raft.errors import (
    InternalError,
    InvalidArgument,
    LimitExceeded,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    RendezvousError,
    RequestExpired,
    Unauthenticated,
)
from rendezvous_raft.monitor.pacing import Backoff, Wakeup
from rendezvous_raft.monitor.ports import MetadataService, MonitorObserver
from rendezvous_raft.types import ALL_REGIONS, BranchId, Region

BATCH_MAX = 256
LINGER_S = 0.005
"""Time between two batches, unless a batch is full. Closes gather in the meantime."""
BATCHES_IN_FLIGHT_MAX = 16
"""With one batch every `LINGER_S`, this keeps closes flowing while answers take up to 80 ms, the
round trip to a majority in other regions."""
DELAYED_BATCHES_IN_FLIGHT_MAX = 128
"""The same for closes that wait for a delayed registration, and are then delayed themselves."""
CALL_TIMEOUT_S = 5.0
RETRY_FIRST_S = 0.050
RETRY_MAX_S = 2.0
DENIED_PAUSE_S = 30.0
"""Pause after the service rejected the monitor's identity. An operator has to act first (V16)."""

_log = structlog.get_logger(__name__)


class CloseVerdict(enum.Enum):
    """What the answer to a close means (V16). The values are labels of a metric."""

    CLOSED = "closed"
    ALREADY = "already"
    NOT_FOUND = "not_found"
    EXPIRED = "expired"
    INVALID = "invalid"
    """The branch has no such region: the configuration is wrong, and a retry cannot help."""
    RETRY = "retry"
    DENIED = "denied"

    @property
    def is_success(self) -> bool:
        """Whether the branch is closed now."""
        return self is CloseVerdict.CLOSED or self is CloseVerdict.ALREADY

    @property
    def settles(self) -> bool:
        """Whether nothing is left to do for this close."""
        return self not in {CloseVerdict.RETRY, CloseVerdict.DENIED}


def verdict_of(failure: RendezvousError) -> CloseVerdict:
    """Returns what a failure means for the close (V16). Unexpected failures are retried."""
    match failure:
        case NotFound():
            return CloseVerdict.NOT_FOUND
        case RequestExpired():
            return CloseVerdict.EXPIRED
        case InvalidArgument():
            return CloseVerdict.INVALID
        case Unauthenticated() | PermissionDenied():
            return CloseVerdict.DENIED
        case _:
            return CloseVerdict.RETRY


class Closer:
    """Closes branches in one region. `close_soon` queues a close, and `run` sends the queue.

    `await_registration_s`: how long a close waits if its branch is not registered yet.
    """

    def __init__(
        self,
        *,
        metadata: MetadataService,
        region: Region,
        on_settled: Callable[[list[BranchId], CloseVerdict], None],
        observer: MonitorObserver,
        random: Random,
        now: Callable[[], float],
        await_registration_s: float = 0.0,
    ) -> None:
        self._metadata = metadata
        self._await_registration_s = await_registration_s
        self._region = region
        self._on_settled = on_settled
        self._observer = observer
        self._random = random
        self._now = now
        self._outstanding: dict[str, Backoff | None] = {}
        """The closes that are not settled. One that has failed by itself has its own back-off."""
        self._queue: deque[CloseSpec] = deque()
        self._halves: deque[list[CloseSpec]] = deque()
        self._retries: list[tuple[float, int, CloseSpec]] = []
        self._retry_ticket = 0
        self._in_flight = 0
        self._sent_at = -LINGER_S
        self._paused_until = 0.0
        self._backoff = Backoff(random, first_s=RETRY_FIRST_S, max_s=RETRY_MAX_S, jitter=0.5)
        self._wakeup = Wakeup()
        self._settled = asyncio.Event()
        self.denied = False
        """Whether the service rejects the monitor's identity."""
        self.may_delay = False
        """Whether the service may delay the closes. See `MetadataService.close_branches`."""

    def __len__(self) -> int:
        """Returns the number of closes that are not settled."""
        return len(self._outstanding)

    def __contains__(self, branch_id: object) -> bool:
        return branch_id in self._outstanding

    @property
    def is_busy(self) -> bool:
        """Whether a new close would have to wait for the answer to another one."""
        most = DELAYED_BATCHES_IN_FLIGHT_MAX if self.may_delay else BATCHES_IN_FLIGHT_MAX
        return self._in_flight >= most

    def close_soon(self, branch_id: BranchId, *, is_global: bool, request_id: str = "") -> None:
        """Queues the close of a visible branch, unless it is queued already. Never blocks."""
        if branch_id in self._outstanding:
            return
        self._outstanding[branch_id] = None
        region = ALL_REGIONS if is_global else self._region
        self._queue.append(CloseSpec(branch_id, region, request_id=request_id))
        self._wakeup.ring()

    async def run(self) -> None:
        """Sends queued closes until it is cancelled. Sleeps while there is nothing to send."""
        async with asyncio.TaskGroup() as calls:
            while True:
                batch, wake_at = self._next_batch(self._now())
                if batch is None:
                    await self._wakeup.wait_until(wake_at)
                    continue
                self._in_flight += 1
                self._sent_at = self._now()
                self._observer.batch_sent(len(batch))
                calls.create_task(self._send(batch))

    async def flush(self, *, timeout_s: float) -> bool:
        """Waits until every close is settled. Returns False if `timeout_s` passes first."""
        try:
            async with asyncio.timeout(timeout_s):
                while self._outstanding:
                    self._settled.clear()
                    await self._settled.wait()
        except TimeoutError:
            return False
        return True

    def _next_batch(self, now: float) -> tuple[list[CloseSpec] | None, float | None]:
        """Returns a batch to send now, or the time to try again (None: at the next wake-up)."""
        self._queue_due_retries(now)
        if self.is_busy:
            return None, None
        retry_at = self._retries[0][0] if self._retries else None
        if not self._halves and not self._queue:
            return None, retry_at
        if now < self._paused_until:
            return None, self._paused_until
        if self._halves:
            return self._halves.popleft(), None
        linger_until = self._sent_at + LINGER_S
        if len(self._queue) < BATCH_MAX and now < linger_until:
            return None, min(linger_until, retry_at or linger_until)
        size = min(BATCH_MAX, len(self._queue))
        return [self._queue.popleft() for _ in range(size)], None

    def _queue_due_retries(self, now: float) -> None:
        while self._retries and self._retries[0][0] <= now:
            self._queue.append(heapq.heappop(self._retries)[-1])

    async def _send(self, batch: list[CloseSpec]) -> None:
        try:
            answers = await self._metadata.close_branches(
                batch,
                timeout_s=CALL_TIMEOUT_S,
                await_registration_s=self._await_registration_s,
                may_delay=self.may_delay,
            )
            if len(answers) != len(batch):
                raise InternalError(f"{len(answers)} answers to {len(batch)} closes")
        except RendezvousError as error:
            self._call_failed(batch, error)
        except Exception as error:  # noqa: BLE001 - no error may lose a close (V16)
            _log.exception("close_call_failed", region=self._region, batch=len(batch))
            self._call_failed(batch, OutcomeUnknown(str(error)))
        else:
            self._call_answered(batch, answers)
        finally:
            self._in_flight -= 1
            if self._queue or self._halves or self._retries:
                self._wakeup.ring()

    def _call_answered(self, batch: list[CloseSpec], answers: Sequence[CloseResult]) -> None:
        self._backoff.reset()
        self._paused_until = 0.0
        self.denied = False
        closed: list[CloseSpec] = []
        already: list[CloseSpec] = []
        for close, answer in zip(batch, answers, strict=True):
            if answer.failure is not None:
                self._item_failed(close, answer.failure)
            else:
                (already if answer.already_closed and not answer.closed else closed).append(close)
        self._settle(closed, CloseVerdict.CLOSED)
        self._settle(already, CloseVerdict.ALREADY)

    def _call_failed(self, batch: list[CloseSpec], error: RendezvousError) -> None:
        verdict = verdict_of(error)
        content_at_fault = verdict.settles or isinstance(error, LimitExceeded)
        if content_at_fault and len(batch) > 1:
            middle = len(batch) // 2
            self._halves.extend((batch[:middle], batch[middle:]))
            return
        if content_at_fault:
            self._item_failed(batch[0], error)
            return
        self._observer.closes_answered(verdict.value, len(batch))
        self._queue.extendleft(reversed(batch))
        pause_s = self._backoff.next_pause_s()
        if verdict is CloseVerdict.DENIED:
            self._log_denied(error)
            pause_s = DENIED_PAUSE_S
        else:
            _log.warning("close_call_retried", code=error.code, error=str(error), batch=len(batch))
        self._paused_until = max(self._paused_until, self._now() + pause_s)

    def _item_failed(self, close: CloseSpec, failure: RendezvousError) -> None:
        verdict = verdict_of(failure)
        # Before its registration, nobody knows the regions of a branch.
        if verdict is CloseVerdict.INVALID and not self._await_registration_s:
            _log.error("close_refused", branch_id=close.branch_id, error=str(failure))
        if verdict.settles:
            self._settle([close], verdict)
            return
        self._observer.closes_answered(verdict.value, 1)
        backoff = self._outstanding[close.branch_id] or Backoff(
            self._random, first_s=RETRY_FIRST_S, max_s=RETRY_MAX_S
        )
        self._outstanding[close.branch_id] = backoff
        pause_s = backoff.next_pause_s()
        if verdict is CloseVerdict.DENIED:
            self._log_denied(failure)
            pause_s = DENIED_PAUSE_S
        self._retry_ticket += 1
        heapq.heappush(self._retries, (self._now() + pause_s, self._retry_ticket, close))

    def _settle(self, closes: list[CloseSpec], verdict: CloseVerdict) -> None:
        if branch_ids := cast("list[BranchId]", [close.branch_id for close in closes]):
            self._observer.closes_answered(verdict.value, len(branch_ids))
            for branch_id in branch_ids:
                del self._outstanding[branch_id]
            self._settled.set()
            self._on_settled(branch_ids, verdict)

    def _log_denied(self, failure: RendezvousError) -> None:
        if not self.denied:
            _log.error("monitor_denied", code=failure.code, error=str(failure), region=self._region)
        self.denied = True
