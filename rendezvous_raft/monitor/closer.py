"""Closes visible branches: sends closes in batches and retries each one until it is settled.

A close is settled when its answer shows that nothing is left to do (M8, M9, V16). Until then it is
in one of three states: queued, waiting for its retry, or in flight.

A window limits the closes in flight (`protocol/window.py`). When a call fails as a whole, its
closes return to the queue, and the window closes for a pause. So a service that is down receives a
few calls per second, and one that has returned gets the backlog only as fast as it answers. When
the service rejects a call because of its content, the batch is split in halves until the faulty
close is alone.

The closes of a backlog wait in a second queue, and take at most half of the window (M6.1). So the
close of a new write finds room in the window, and only a short queue at the node. The closes
that an overloaded cluster cannot take become such a backlog too.

Readers must not wait for any of this (M10). A close releases them while it is in flight through
their node. Whenever that is in doubt, the closer also gives the close to its `Releaser`: when the
window has no room, when calls go to another node, and when a call is overdue or has failed.
"""

from __future__ import annotations

import asyncio
import enum
import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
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
from rendezvous_raft.monitor.releaser import QUEUE_MAX, Releaser
from rendezvous_raft.protocol.window import ROUND_TRIP_S, Window
from rendezvous_raft.types import ALL_REGIONS, BranchId, Region

BATCH_MAX = 256
LINGER_S = 0.005
"""Time between two batches, unless a batch is full. Closes gather in the meantime."""
PLACES_MAX = 128
CLOSES_PER_PLACE = 32
"""The window counts places, and a batch takes one for each 32 closes. So it holds 16 full batches,
which is what a node reads from one stream, or the small batches of 640 ms."""
OLDEST_SHARE = 4
"""With a backlog, one part in this many of a batch are the oldest closes, so that none starves. The
rest are the newest ones, for which readers still wait."""
QUEUE_LONG = 2 * BATCH_MAX
"""While so many closes wait for an overloaded cluster, further ones join the backlog."""
BACKLOG_ACTIVE_MIN = BATCH_MAX // 2
BACKLOG_ACTIVE_MAX = PLACES_MAX * CLOSES_PER_PLACE // 2
"""Closes of a backlog that may be in the main queue or in flight."""
BACKLOG_QUEUEING_S = 0.1
"""That number shrinks while answers take this much longer than the fastest one. Otherwise the
registrations of new writes would wait behind the backlog at a slow node."""
SILENT_S = 2.0
"""A backlog is released only after this time without an answer. Releases would double the load on a
node that is merely slow."""
OVERDUE_S = 0.5
"""After this time without an answer, a call may have left the nearest node, or not reached it.
While that node answers other calls, it is merely slow, and the call gets up to `SILENT_S`."""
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
        self._backlog: deque[CloseSpec] = deque()
        self._backlog_active: set[str] = set()
        """The branches that have left `_backlog`, until their closes are settled or refused."""
        self._backlog_unreleased: deque[CloseSpec] = deque(maxlen=QUEUE_MAX)
        self._backlog_limit = BACKLOG_ACTIVE_MIN
        self._fastest_s = ROUND_TRIP_S
        self._answered_at = -math.inf
        self._halves: deque[list[CloseSpec]] = deque()
        self._retries: list[tuple[float, int, CloseSpec]] = []
        self._retry_ticket = 0
        self._window = Window(PLACES_MAX)
        self._in_flight = 0
        """The places of the window that are taken."""
        self._sent_at = -LINGER_S
        self._releaser = Releaser(metadata, random, now)
        self._untold = 0
        """How many closes at the end of the queue have been neither sent nor released."""
        self._is_held_up = False
        """Whether a call has failed or become overdue since the last one that was in time."""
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
        """Whether a new close would have to wait for an answer, or for the end of a pause."""
        return not self._window.room(self._in_flight, self._now())

    def close_soon(
        self,
        branch_id: BranchId,
        *,
        is_global: bool,
        request_id: str = "",
        is_backlog: bool = False,
        in_order: bool = False,
    ) -> None:
        """Queues the close of a visible branch, unless it is queued already. Never blocks.

        `in_order` is that of `CloseSpec`.
        """
        if branch_id in self._outstanding:
            return
        self._outstanding[branch_id] = None
        region = ALL_REGIONS if is_global else self._region
        close = CloseSpec(branch_id, region, request_id=request_id, in_order=in_order)
        if is_backlog:
            self._backlog.append(close)
            self._backlog_unreleased.append(close)
        elif len(self._queue) >= QUEUE_LONG and self._is_overloaded():
            self._backlog.append(close)
            self._releaser.release_soon(() if self.denied else (close,))
        else:
            self._queue.append(close)
            self._untold += 1
        self._wakeup.ring()

    def _is_overloaded(self) -> bool:
        """Returns whether the service answers, but cannot take all closes."""
        return self.is_busy and self._now() - self._answered_at < SILENT_S

    def release_soon(self, branch_ids: Iterable[BranchId], *, request_id: str) -> None:
        """Releases the readers of visible branches, without closing these. Never blocks."""
        self._releaser.release_soon(
            CloseSpec(branch_id, self._region, request_id=request_id) for branch_id in branch_ids
        )

    async def run(self) -> None:
        """Sends queued closes until it is cancelled. Sleeps while there is nothing to send."""
        async with asyncio.TaskGroup() as calls:
            calls.create_task(self._releaser.run())
            while True:
                batch, wake_at = self._next_batch(self._now())
                if batch is None:
                    await self._wakeup.wait_until(wake_at)
                    continue
                self._in_flight += _places(batch)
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
        self._queue_backlog()
        retry_at = self._retries[0][0] if self._retries else None
        if not self._halves and not self._queue:
            return None, retry_at
        room = self._window.room(self._in_flight, now)
        if not room:
            self._release_untold()
            return None, self._window.opens_s if now < self._window.opens_s else None
        if self._halves:
            return self._halves.popleft(), None
        linger_until = self._sent_at + LINGER_S
        if len(self._queue) < BATCH_MAX and now < linger_until:
            return None, min(linger_until, retry_at or linger_until)
        if self._is_held_up or self._releaser.is_diverted(self._queue[-1]):
            self._release_untold()
        return self._take(min(BATCH_MAX, room * CLOSES_PER_PLACE, len(self._queue))), None

    def _queue_backlog(self) -> None:
        """Moves closes of the backlog to the oldest end of the queue, as far as there is room."""
        unreleased = self._backlog_unreleased
        is_silent = self._is_held_up and self._now() - self._answered_at >= SILENT_S
        if unreleased and (is_silent or self._releaser.is_diverted(unreleased[-1])):
            if not self.denied:
                self._releaser.release_last(one for one in unreleased if one.branch_id in self)
            unreleased.clear()
        while self._backlog and len(self._backlog_active) < self._backlog_limit:
            close = self._backlog.popleft()
            self._backlog_active.add(close.branch_id)
            self._queue.appendleft(close)
        if not self._backlog_active:
            unreleased.clear()

    def _adapt_backlog_limit(self, answered: int, *, took_s: float) -> None:
        """Doubles or halves the active part of a backlog in each round trip."""
        if not self._backlog_active:
            self._fastest_s = ROUND_TRIP_S  # the leader may move before the next backlog
            return
        self._fastest_s = min(self._fastest_s, took_s)
        is_prompt = took_s <= self._fastest_s + BACKLOG_QUEUEING_S
        limit = self._backlog_limit + (answered if is_prompt else -answered // 2)
        self._backlog_limit = min(max(limit, BACKLOG_ACTIVE_MIN), BACKLOG_ACTIVE_MAX)

    def _take(self, size: int) -> list[CloseSpec]:
        """Takes closes from both ends of the queue, and returns them in their order."""
        oldest = [self._queue.popleft() for _ in range(size // OLDEST_SHARE)]
        newest = [self._queue.pop() for _ in range(size - len(oldest))]
        self._untold = min(max(0, self._untold - len(newest)), len(self._queue))
        return oldest + newest[::-1]

    def _release_untold(self) -> None:
        untold, self._untold = [*islice(reversed(self._queue), self._untold)], 0
        if not self.denied:
            self._releaser.release_soon(reversed(untold))

    def _held_up(self, closes: list[CloseSpec]) -> None:
        self._is_held_up = True
        self._releaser.release_soon(closes)
        if self._backlog_unreleased:
            self._wakeup.ring()

    def _queue_due_retries(self, now: float) -> None:
        while self._retries and self._retries[0][0] <= now:
            self._queue.appendleft(heapq.heappop(self._retries)[-1])

    async def _send(self, batch: list[CloseSpec]) -> None:
        sent_at, call_later = self._now(), asyncio.get_running_loop().call_later
        overdue: asyncio.TimerHandle

        def check_overdue() -> None:
            nonlocal overdue
            left_s = min(self._answered_at + OVERDUE_S, sent_at + SILENT_S) - self._now()
            if left_s > LINGER_S and not self._releaser.is_diverted(batch[-1]):
                overdue = call_later(left_s, check_overdue)
            else:
                self._held_up(batch)

        overdue = call_later(OVERDUE_S, check_overdue)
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
            self._call_answered(batch, answers, sent_at)
        finally:
            overdue.cancel()
            self._in_flight -= _places(batch)
            if self._queue or self._halves or self._retries or self._backlog:
                self._wakeup.ring()

    def _call_answered(
        self, batch: list[CloseSpec], answers: Sequence[CloseResult], sent_at: float
    ) -> None:
        now = self._now()
        if all(one.failure and verdict_of(one.failure) is CloseVerdict.RETRY for one in answers):
            # A node that forwards closes reports the outage of a shard in each of them.
            self._window.failed(now, chance=self._random.random())
        else:
            self._answered_at = now
            self._adapt_backlog_limit(len(batch), took_s=now - sent_at)
            self._is_held_up &= now - sent_at >= OVERDUE_S
            for _ in range(_places(batch)):
                self._window.answered(now, sent_s=sent_at)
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
        self._window.failed(self._now(), chance=self._random.random())
        if verdict is CloseVerdict.DENIED:
            self._log_denied(error)
            self._window.opens_s = self._now() + DENIED_PAUSE_S
        else:
            _log.warning("close_call_retried", code=error.code, error=str(error), batch=len(batch))
            self._held_up(batch)

    def _item_failed(self, close: CloseSpec, failure: RendezvousError) -> None:
        verdict = verdict_of(failure)
        # Before its registration, nobody knows the regions of a branch.
        if verdict is CloseVerdict.INVALID and not self._await_registration_s:
            _log.error("close_refused", branch_id=close.branch_id, error=str(failure))
        if verdict.settles:
            self._settle([close], verdict)
            return
        self._observer.closes_answered(verdict.value, 1)
        self._backlog_active.discard(close.branch_id)
        backoff = self._outstanding[close.branch_id] or Backoff(
            self._random, first_s=RETRY_FIRST_S, max_s=RETRY_MAX_S
        )
        self._outstanding[close.branch_id] = backoff
        pause_s = backoff.next_pause_s()
        if verdict is CloseVerdict.DENIED:
            self._log_denied(failure)
            pause_s = DENIED_PAUSE_S
        else:
            self._held_up([close])
        self._retry_ticket += 1
        heapq.heappush(self._retries, (self._now() + pause_s, self._retry_ticket, close))

    def _settle(self, closes: list[CloseSpec], verdict: CloseVerdict) -> None:
        if branch_ids := cast("list[BranchId]", [close.branch_id for close in closes]):
            self._observer.closes_answered(verdict.value, len(branch_ids))
            for branch_id in branch_ids:
                del self._outstanding[branch_id]
            if self._backlog_active:
                self._backlog_active.difference_update(branch_ids)
            if verdict.is_success:
                self._releaser.forget(branch_ids)
            self._settled.set()
            self._on_settled(branch_ids, verdict)

    def _log_denied(self, failure: RendezvousError) -> None:
        if not self.denied:
            _log.error("monitor_denied", code=failure.code, error=str(failure), region=self._region)
        self.denied = True


def _places(batch: list[CloseSpec]) -> int:
    return math.ceil(len(batch) / CLOSES_PER_PLACE)
