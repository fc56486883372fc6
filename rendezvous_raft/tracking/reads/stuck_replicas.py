"""Decides whether a read that fails open keeps waiting for a replica that is far behind.

A read *fails open* if it goes ahead when its time limit is over. A replica is *overdue* if it has
lacked a marker for a whole time limit (`missed_markers.py`). If every read waited for such a
replica, the reads would use up the application's pool, and stall users who have written nothing.

The invariant: a read skips its wait for an overdue replica only for one of two reasons.

1. The wait cannot succeed (`is_hopeless`).
2. A bystander may need the read's connection or thread (`bystanders.py`).

In both cases, the primary must have the overdue marker. Otherwise a failover may have lost the
marker, or a forged context may have invented it, and the replica may well be healthy.

For example, a replica lags by a steady 4 s, and the limit is 3 s. The first page times out. From
then on, a page that has just written goes ahead at once, and increments
`rendezvous_reads_without_evidence_total`. A page whose write is 3 s old waits for a second. A task
always waits: that delays its queue by 4 s, and the later tasks then find their writes at once.

Nothing here ever proves that a server has a write. Threads share these objects without a lock: a
race can only ask the primary twice.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextlib import suppress as ignore

from rendezvous_raft.base.system import clock, tracing
from rendezvous_raft.base.system.tracing import Cause
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX, Backoff
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.call_deadlines import asking_primary
from rendezvous_raft.tracking.checkpoints import checkpoint_queue
from rendezvous_raft.tracking.read_source import MARKERS_PER_CHECK_MAX, RuleSettings, Source
from rendezvous_raft.tracking.reads.bystanders import WaitingReads
from rendezvous_raft.tracking.reads.decision import RECENT_S, Timing
from rendezvous_raft.tracking.reads.lost_writes import Releases
from rendezvous_raft.tracking.reads.marker_checks import MarkerChecks
from rendezvous_raft.tracking.reads.missed_markers import Lag, MissedMarkers
from rendezvous_raft.tracking.sync_async import resolved

STUCK_LIMITS = 2
"""A replica that stands still for this many time limits is *stuck*. A shorter stall usually ends
with all its writes at once, so the reads that began during the stall can still succeed."""
REFRESH_S = 1.0
"""The age at which the next read renews the primary's answer."""
TRUSTED_S = 2 * REFRESH_S + PAUSE_S_MAX
"""How long the primary's answer applies if its renewal fails. That covers one failure and its
back-off, and is so short that a failover soon ends the verdict."""


def is_hopeless(lag: Lag, timing: Timing, *, delays_queue: bool) -> bool:
    """Returns whether a wait for an overdue replica cannot be expected to protect any read.

    `delays_queue` says that the wait gives the writes of later tasks time to arrive. `RECENT_S`
    bounds that delay.
    """
    if delays_queue and lag.least_s < RECENT_S:
        return False
    if lag.is_moving:
        return lag.least_s - timing.age_s > timing.left_s
    return lag.least_s >= STUCK_LIMITS * timing.limit_s


class ReplicaProgress:
    """What the reads of a process know about one replica under one rule."""

    def __init__(self, server: str, service: str, timeout_s: float) -> None:
        self.missed = MissedMarkers(f"{server} {service}", timeout_s)
        self.waiting = WaitingReads()
        self.primary = PrimaryAnswers()
        self.releases = Releases(service)
        self.stall = Stall(timeout_s)
        self.is_moving = False
        """What the last check has shown. All reads must agree on it, to agree on who yields."""
        self._overdue_s: dict[float, float] = {}
        """For each time limit, when the replica had last lacked a marker for that long."""

    async def ends_wait(
        self, checks: MarkerChecks, limit_s: float, should_end: Callable[[Lag], bool]
    ) -> bool:
        """Returns whether the replica is overdue, and `should_end` accepts its lag.

        `checks` and `limit_s` are a read's connection and time limit.
        """

        def is_due() -> bool:
            lag = self.missed.lag(checks.found)
            return self._is_overdue(lag, limit_s) and should_end(lag)

        if not self._is_overdue(self.missed.lag(checks.found), limit_s):
            return False
        # A read that keeps waiting checks the missed markers once, and again before it gives up.
        if checks.has_checked_others and not is_due():
            return False
        # The marker check is only worth its cost if the primary can confirm a marker.
        if not (self.primary.may_ask() or self.primary.has_any(self.missed.ids())):
            return False
        if not await checks.check_others(self.missed.ids()):
            return False
        self.is_moving = self.missed.lag(checks.found).is_moving
        if not is_due():
            return False
        oldest = self.missed.oldest_lacking(checks.found)
        if await self.is_on_primary(checks, [oldest]) is not True:
            return False
        if self.missed.lag(checks.found).least_s >= limit_s:
            self._overdue_s[limit_s] = clock.monotonic()
        return True

    async def is_on_primary(self, checks: MarkerChecks, branch_ids: Collection[str]) -> bool | None:
        """Returns whether the primary has any of the markers, or None if that is not known.

        The question also covers the missed markers. Those that the primary lacks are forgotten.
        """
        if self.primary.may_ask() and not self.primary.has_just_answered(branch_ids):
            asked = [*self.missed.ids(), *branch_ids]
            if lost := await self.primary.ask(checks.source, checks.rule, asked):
                self.missed.forget(lost)
        return self.primary.has_any(branch_ids)

    def _is_overdue(self, lag: Lag, limit_s: float) -> bool:
        # While all threads wait, no read adds a marker. A moving replica later reaches that gap,
        # and seems to have recovered. So it stays overdue until it has what was missed back then.
        since_s = clock.monotonic() - lag.least_s
        was_overdue = lag.most_s >= limit_s and since_s <= self._overdue_s.get(limit_s, -math.inf)
        return lag.least_s > 0 and (lag.least_s >= limit_s or was_overdue)


class Stall:
    """Tells a stuck replica from a lagging one, for spans and metrics. No wait depends on it.

    A read that falls back, or ends at its caller's deadline, never learns whether its marker
    arrives. So such reads leave their marker here, and one of them checks for it each second.
    """

    def __init__(self, timeout_s: float) -> None:
        self.stuck_s = STUCK_LIMITS * max(timeout_s, REFRESH_S)
        """How long a replica must lack a write to count as stuck."""
        self._markers: list[str] = []
        """The first and the latest missing marker. If only the first is missing, it may be lost."""
        self._since_s = self._checked_s = -math.inf
        self.lag_s = 0.0

    @property
    def cause(self) -> Cause:
        """What the last check says about a marker that is missing now."""
        is_current = clock.monotonic() < self._checked_s + TRUSTED_S
        return Cause.STUCK_REPLICA if is_current and self.lag_s >= self.stuck_s else Cause.LAG

    async def note_missing(self, checks: MarkerChecks, branch_id: str, since_s: float) -> None:
        """Notes a committed marker that the replica has lacked from `since_s` until now."""
        now_s, earlier = clock.monotonic(), self._markers
        if now_s < self._checked_s + REFRESH_S:
            return
        # After a long pause, the markers may have been deleted.
        is_recent, self._checked_s = now_s < self._checked_s + RECENT_S, now_s
        self._markers = [branch_id]
        with ignore(Exception), suppress():  # tidy: allow swallowing: the span then says "lag"
            if is_recent and not list(
                await resolved(checks.source.check_markers(checks.rule, earlier))
            ):
                self._markers = [earlier[0], branch_id]
                self.lag_s = now_s - self._since_s
                return
        self._since_s, self.lag_s = since_s, 0.0


class PrimaryAnswers:
    """Asks a primary which markers it has, and keeps the last answer for a few seconds.

    Only one read asks at a time. The others use the last answer, and do not wait for a new one.
    """

    def __init__(self) -> None:
        self._has_marker: dict[str, bool] = {}
        self._answered_s = -math.inf
        self._is_asking = False
        self._backoff = Backoff(first_s=REFRESH_S)
        self.failure = ""
        """Why the primary has not answered the last question. Empty: it has answered."""

    def has_any(self, branch_ids: Collection[str]) -> bool | None:
        """Returns whether the last answer has any of the markers. None: it does not say."""
        is_trusted = clock.monotonic() < self._answered_s + TRUSTED_S
        answers = {self._has_marker.get(one) if is_trusted else None for one in branch_ids}
        if True in answers:
            return True
        return None if None in answers else False

    def has_just_answered(self, branch_ids: Collection[str]) -> bool:
        """Returns whether the last answer covers all these markers, and needs no renewal yet."""
        return self.is_current and all(one in self._has_marker for one in branch_ids)

    @property
    def is_current(self) -> bool:
        """Whether the last answer needs no renewal yet."""
        return clock.monotonic() < self._answered_s + REFRESH_S

    def may_ask(self) -> bool:
        """Returns False while another read asks, and for a moment after a failure."""
        return not (self._is_asking or self._backoff.is_active)

    async def ask(self, source: Source, rule: RuleSettings, branch_ids: list[str]) -> set[str]:
        """Renews the answer, or sets `failure`. Returns the markers that the primary lacks."""
        if source.checkpoint_writer is None:
            self.failure = "the datastore offers no way to its primary"
            return set()
        asked = list(dict.fromkeys(branch_ids))[:MARKERS_PER_CHECK_MAX]
        timeout_s = checkpoint_queue.ANSWER_S + rule.primary_after
        self._is_asking, began_s = True, clock.monotonic()
        tracing.count_primary_call(rule.service, "question")
        try:
            # The instrumentation must not treat the question as a read.
            with suppress(), asking_primary(proceeds=True):
                found = await source.checkpoint_writer().find_markers(rule, asked, timeout_s)
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            self.failure = str(error)
            self._backoff.note_failure(clock.monotonic() - began_s)
            return set()
        finally:
            self._is_asking = False
        self._backoff.note_success()
        self._has_marker = {one: one in found for one in asked}
        self._answered_s, self.failure = clock.monotonic(), ""
        return set(asked).difference(found)

    def note_silence(self) -> None:
        """Postpones the next question, because the primary has just not answered a fallback."""
        if not self._backoff.is_active:
            self._backoff.note_timeout()
            self.failure = "it has not answered a fallback"
