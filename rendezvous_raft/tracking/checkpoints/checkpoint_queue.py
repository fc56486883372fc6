"""Writes checkpoints, and lets concurrent reads share them, like Raft's ReadIndex.

A checkpoint is a marker without data. A replica that shows it has everything that the primary had
committed when the checkpoint began. `read_wait.py` takes a checkpoint when a read needs writes that
no context names (`required_checkpoints.py`). The datastore's `CheckpointWriter` does the I/O.

The invariant: a read only gets a checkpoint that began after the moment that the read names. For
example, request A begins a checkpoint, and requests B and C arrive while it is in flight. That
checkpoint may miss a commit that B and C need. So both wait for its end, and then share the next
one. The primary therefore gets one checkpoint at a time from each queue, however many reads wait.
Only a step that a read has left behind at its caller's deadline can overlap with the next one.

All times are those of this process's monotonic clock.
"""

from __future__ import annotations

import asyncio
import math
from concurrent.futures import Future
from contextlib import suppress as ignore
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import NamedTuple

from rendezvous_raft.base.system import clock, tracing
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX, Backoff
from rendezvous_raft.tracking.blocks import while_suppressed
from rendezvous_raft.tracking.call_deadlines import STEP_S_MIN, asking_primary, primary_end_s
from rendezvous_raft.tracking.checkpoints.ticket import FREE_S
from rendezvous_raft.tracking.primary_liveness import EXTENSION_S_MAX
from rendezvous_raft.tracking.read_source import CheckpointWriter, NoCheckpoint, RuleSettings

ANSWER_S = 1.0
"""How long a read that fails open waits for each answer of the primary during a checkpoint. The
limit keeps a dead primary from stalling reads that a replica can serve."""
GRACE_S = 0.025
"""How long a read waits for a new checkpoint before it may fall back or give up. Even a healthy
replica needs a moment, so without this wait most fresh reads would go to the primary."""
USABLE_S = 60.0
"""How long a process relies on a checkpoint. Old markers get deleted, and a read that waits for a
deleted checkpoint would time out."""
SKIP_S_MAX = 0.5
"""The longest time for which fresh reads fall back without trying a checkpoint. While a replica
lags, this saves each request a write on the primary and `GRACE_S`."""

_committing: ContextVar[CheckpointQueue | None] = ContextVar("rendezvous_checkpoint", default=None)
"""The queue whose checkpoint the current thread or task is writing."""


def note_answer() -> None:
    """Notes that a server has answered while the caller writes a checkpoint.

    Reads that wait for that checkpoint keep waiting. If the checkpoint has already timed out, as
    with a slow login, the next read tries again without a back-off.
    """
    if (queue := _committing.get()) is not None:
        queue.answered_s = clock.monotonic()
        queue.backoff.note_success()


class Checkpoint(NamedTuple):
    """One attempt to commit a checkpoint."""

    began_s: float
    ended_s: float
    branch_id: str = ""
    failure: NoCheckpoint | None = None
    was_hurried: bool = False
    """Whether a deadline or the budget has caused the failure, and not the primary."""

    def serves(self, since_s: float) -> bool:
        """Returns whether the checkpoint covers all that was committed before a moment."""
        return self.began_s > since_s

    def is_quick(self, now_s: float) -> bool:
        """Returns whether the checkpoint shows that the primary has just been healthy."""
        is_current = self.failure is None and now_s < self.ended_s + PAUSE_S_MAX
        return is_current and self.ended_s - self.began_s < FREE_S

    def is_recent(self, now_s: float) -> bool:
        """Returns whether the checkpoint is so young that no writer has deleted its marker."""
        return now_s < self.ended_s + USABLE_S


@dataclass(eq=False, slots=True)
class CheckpointQueue:
    """The checkpoints for the reads of one rule on one server. Threads and loops can share it.

    The queue also remembers how its checkpoints have fared, so that not every request pays to learn
    that the primary is down (`backoff`) or that the replica lags (`is_lagging`). Neither ever
    proves that a replica has a write.
    """

    _latest: Checkpoint = field(default_factory=lambda: Checkpoint(-math.inf, -math.inf))
    _in_flight: dict[bool, list[Future[None]]] = field(default_factory=dict)
    """The reads that wait for the checkpoint in flight, by `is_async`. Each kind of driver has its
    own checkpoint in flight, because a read that blocks its event loop cannot wait for a task."""
    backoff: Backoff = field(default_factory=lambda: Backoff(first_s=0.0))
    """The pause after a failed commit. It does not grow, because reads may be stale meanwhile."""
    _lagging_since_s: float = math.inf
    _lagging_until_s: float = -math.inf
    answered_s: float = -math.inf
    """When a server last answered a step of a checkpoint."""

    async def take(
        self,
        writer: CheckpointWriter,
        rule: RuleSettings,
        since_s: float,
        *,
        proceeds: bool,
        is_async: bool,
        is_doubt: bool = False,
        end_s: float = math.inf,
    ) -> Checkpoint:
        """Returns a checkpoint that began after a moment, or a failure.

        Args:
            writer: Commits a new checkpoint.
            rule: The rule of the read.
            since_s: The read needs all commits before this moment.
            proceeds: Whether the read goes ahead after a failure. Its timeout is then shorter.
            is_async: Whether the driver is one for asyncio.
            is_doubt: Whether the read may need no write at all. It then gives a silent primary only
                a moment to answer. The attempt continues, and an answer helps the next read.
            end_s: When the read gives up, however well the primary answers.
        """
        timeout_s = ANSWER_S + rule.primary_after if proceeds else max(ANSWER_S, rule.timeout)
        while True:
            now_s = clock.monotonic()
            if (reused := self._reuse(since_s, now_s, proceeds=proceeds)) is not None:
                return reused
            own: list[Future[None]] = []
            # `setdefault` is atomic, so exactly one read writes the checkpoint. The others wait.
            if (waiting := self._in_flight.setdefault(is_async, own)) is own:
                token = _committing.set(self)
                is_probe = is_doubt and self._is_still_silent()
                # A limit costs a thread, so it applies only if the primary may be slow.
                limit_s = math.inf if self._latest.is_quick(now_s) else end_s - now_s
                limit_s = min(limit_s, STEP_S_MIN) if is_probe else limit_s
                try:
                    with asking_primary(proceeds=proceeds, limit_s=limit_s):
                        done = await self._commit(writer, rule, timeout_s, is_probe=is_probe)
                    if not (is_probe and done.was_hurried) or done.ended_s >= end_s:
                        return done
                    continue  # The primary has begun to answer.
                finally:
                    del self._in_flight[is_async]
                    for one in own:
                        one.set_result(None)
                    with ignore(ValueError):  # The garbage collector ends an abandoned task.
                        _committing.reset(token)
            # A login reports only its end, and a distant primary can extend the login's timeout.
            # Without any limit, one hanging checkpoint would stall every read of this queue.
            patience_s, left_s = timeout_s + EXTENSION_S_MAX, math.inf
            try:
                with asking_primary(proceeds=proceeds) as deadline_s:
                    left_s = max(min(end_s, deadline_s) - now_s, 0.0)
                    await self._wait_for_end(waiting, min(patience_s, left_s), is_async=is_async)
            except TimeoutError:
                # Keep waiting only if the primary has answered since, and the caller has time.
                if (was_hurried := left_s <= patience_s) or self.answered_s <= now_s:
                    failure = NoCheckpoint("the primary has not answered in time", is_silent=True)
                    return Checkpoint(now_s, clock.monotonic(), "", failure, was_hurried)

    def is_lagging(self) -> bool:
        """Returns whether a read would probably fall back in spite of a new checkpoint."""
        return clock.monotonic() < self._lagging_until_s

    def note_use(self, *, has_fallen_back: bool) -> None:
        """Notes whether a read has fallen back in spite of its new checkpoint.

        The replica counts as lagging for as long as all such reads have been falling back, up to
        `SKIP_S_MAX`. One slow checkpoint therefore sends no other request to the primary.
        """
        now_s = clock.monotonic()
        self._lagging_since_s = min(self._lagging_since_s, now_s) if has_fallen_back else math.inf
        self._lagging_until_s = now_s + min(now_s - self._lagging_since_s, SKIP_S_MAX)

    def _reuse(self, since_s: float, now_s: float, *, proceeds: bool) -> Checkpoint | None:
        """Returns the outcome of the latest attempt, or None if the read needs a new attempt."""
        latest = self._latest
        if latest.failure is None:
            return latest if latest.serves(since_s) and latest.is_recent(now_s) else None
        # A read that fails open also accepts an older failure: during the back-off, and while
        # another read retries a primary that is still silent.
        backs_off = self.backoff.is_active or (self._is_still_silent() and self._in_flight)
        if latest.serves(since_s) or (proceeds and backs_off):
            return Checkpoint(now_s, now_s, failure=latest.failure)
        return None

    def _is_still_silent(self) -> bool:
        failure = self._latest.failure
        return failure is not None and failure.is_silent and self.answered_s <= self._latest.ended_s

    async def _commit(
        self, writer: CheckpointWriter, rule: RuleSettings, timeout_s: float, *, is_probe: bool
    ) -> Checkpoint:
        """Commits a checkpoint, and shares the outcome with other reads."""
        began_s = clock.monotonic()
        tracing.count_primary_call(rule.service, "checkpoint")
        try:
            # The instrumentation must not track the checkpoint's statements.
            branch_id = await while_suppressed(writer.commit(rule, timeout_s))
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            # A copy has no traceback, which would keep the application's connection alive.
            was_hurried = isinstance(error, TimeoutError) and primary_end_s() < math.inf
            is_silent = was_hurried or getattr(error, "is_silent", False)
            cost_s = clock.monotonic() - began_s
            if is_probe and was_hurried and self._is_still_silent():
                was_hurried, cost_s = False, timeout_s
            failure = NoCheckpoint(str(error), is_silent=is_silent)
            failed = Checkpoint(began_s, clock.monotonic(), "", failure, was_hurried)
            if not (was_hurried or getattr(error, "is_own", False)):
                self.backoff.note_failure(cost_s)
                self._latest = failed
            return failed
        self.backoff.note_success()
        self._latest = committed = Checkpoint(began_s, clock.monotonic(), branch_id)
        return committed

    async def _wait_for_end(
        self, waiting: list[Future[None]], timeout_s: float, *, is_async: bool
    ) -> None:
        """Joins the reads that wait for the checkpoint in flight. Raises `TimeoutError`."""
        end: Future[None] = Future()
        end.set_running_or_notify_cancel()  # A cancelled task must not cancel this future.
        waiting.append(end)
        if self._in_flight.get(is_async) is not waiting:  # The checkpoint has just ended.
            return
        if is_async:
            await asyncio.wait_for(asyncio.wrap_future(end), timeout_s)
        else:
            end.result(timeout_s)
