"""Decides when to probe for each branch. Pure: time and randomness are arguments (M4).

The age of a branch counts from the `at` of `add`. The first probe comes when the data may arrive,
according to the recent visibility lags. From then on, the pauses grow from a small share of the
range of these lags to 15 % of the age. After a minute, probes become less and less frequent
(M5). Only `remove` or a visible result ends this (V18).

A branch is either waiting or being probed. While it waits, it has a place in one of two heaps,
ordered by the time when it is due. One heap holds young branches and the other old ones. That way
any number of old branches delays a young one by at most one batch (M6). A branch that grows old
while it waits is moved when it reaches the top of its heap. `due` hands out branches to probe for;
`result` and `put_back` take them back.

The first probe for a new branch comes after the 10th percentile of the recent visibility lags, and
after half a second at most. A lag is only known to lie between two probes: the last one that missed
the write and the one that found it. The schedule records the middle. If it recorded the later end,
no lag could be shorter than the time to the first probe, and the percentile could only grow.
"""

from __future__ import annotations

import bisect
import enum
import heapq
import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from random import Random

from rendezvous_raft.types import BranchId

FIRST_PROBE_DEFAULT_S = 0.005
"""Time to the first probe while no lag is known."""
LAGS_MAX = 256
"""Number of recent lags to remember."""
LAG_QUANTILE = 0.10
"""The share of recent lags that count as unusually short. As many count as unusually long."""
AGE_FACTOR = 0.15
"""Longest pause between probes, as a share of the age. Detection adds at most this share to the
lag."""
SPREAD_FACTOR = 0.05
"""Shortest pause between probes, as a share of the range of the usual lags."""
INTERVAL_MIN_S = 0.002
INTERVAL_MAX_S = 0.500
"""Shortest and longest pause between probes for a young branch. The longest also bounds the time to
the first probe."""
OLD_AGE_S = 60.0
"""Age from which a branch counts as old."""
OLD_GROWTH = 1.5
"""Factor by which the pause between probes for an old branch grows each time."""
OLD_INTERVAL_MAX_S = 30.0
JITTER = 0.20
"""Largest random change of a pause, in either direction, as a share of the pause."""
FAILED_PAUSE_S = 0.100
FAILED_PAUSE_MAX_S = 10.0
"""First and longest pause after the probe for a single branch failed. Failures do not lengthen the
normal pause between probes (V15)."""
RELAXED_FACTOR = 10
"""How many times longer the pauses are while change feeds report the visible branches (M7)."""
FEED_LATE_S = 0.030
"""How long a busy change feed may take to report a visible branch."""
_SPARE_PLACES = 1_024
"""Stale places that the heaps may hold before they are rebuilt."""
_MOVES_MAX = 64
"""Branches to move to the old heap one by one. If there are more, one pass moves them all."""


class ProbeOutcome(enum.Enum):
    """Result of a probe for one branch."""

    VISIBLE = "visible"
    ABSENT = "absent"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class ProbeHistory:
    """The probes for one branch so far, for the status page."""

    tries: int
    last_outcome: ProbeOutcome | None
    next_probe_at: float | None
    """On the caller's clock. None while the branch is being probed for."""


@dataclass(slots=True)
class _Scheduled:
    at: float
    due_at: float
    interval_s: float = INTERVAL_MIN_S
    ticket: int = 0
    """Identifies its place in a heap. 0 while it is being probed for."""
    tries: int = 0
    failures: int = 0
    absent_at: float | None = None
    last_outcome: ProbeOutcome | None = None
    is_backlog: bool = False


class Schedule:
    """Hands out branches when they are due, in order of due time, and young branches first."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._scheduled: dict[BranchId, _Scheduled] = {}
        self._young: list[tuple[float, int, BranchId]] = []
        self._old: list[tuple[float, int, BranchId]] = []
        self._ticket = 0
        self._old_credit = 0
        self._factor = 1
        self._lags: deque[float] = deque()
        self._sorted_lags: list[float] = []

    def __len__(self) -> int:
        """Returns the number of branches in the schedule, including those being probed for."""
        return len(self._scheduled)

    def __contains__(self, branch_id: object) -> bool:
        return branch_id in self._scheduled

    @property
    def first_probe_s(self) -> float:
        """Seconds from the registration of a new branch to the first probe for it (M5)."""
        return min(self._usual_lags()[0], INTERVAL_MAX_S)

    def add(self, branch_id: BranchId, at: float, *, is_late: bool = False) -> None:
        """Schedules probes for a branch that was registered at `at`.

        A branch that was registered long ago is due at once, and so is one that `is_late`: its
        write is much older than `at`. Does nothing if the branch is in the schedule already.
        """
        if branch_id in self._scheduled:
            return
        first_probe_s = self.first_probe_s
        if self._factor > 1:  # also if the lags are 0, a feed gets the time to report the branch
            first_probe_s = max(first_probe_s * self._factor, FEED_LATE_S)
        scheduled = _Scheduled(at=at, due_at=at if is_late else at + first_probe_s)
        self._scheduled[branch_id] = scheduled
        self._place(branch_id, scheduled)

    def add_backlog(self, branch_id: BranchId, at: float, *, now: float) -> None:
        """Schedules a branch that the monitor has learned of late. It queues with the old ones."""
        if branch_id not in self._scheduled:
            scheduled = self._scheduled[branch_id] = _Scheduled(at=at, due_at=now, is_backlog=True)
            self._place(branch_id, scheduled)

    def remove(self, branch_id: BranchId) -> None:
        """Removes a branch from the schedule, if it is there."""
        if self._scheduled.pop(branch_id, None) is not None:
            self._sweep()

    def relax(self, relaxed: bool) -> None:  # noqa: FBT001 - says what its name says
        """Makes all pauses ten times as long, or ends this at once. Then takes linear time."""
        if self._factor > 1 and not relaxed:
            self._young.clear()
            self._old.clear()
            for branch_id, scheduled in self._scheduled.items():
                if scheduled.ticket:
                    normal_at = scheduled.at + self.first_probe_s
                    if scheduled.absent_at is not None:
                        normal_at = scheduled.absent_at + scheduled.interval_s
                    scheduled.due_at = min(scheduled.due_at, normal_at)
                    self._place(branch_id, scheduled)
        self._factor = RELAXED_FACTOR if relaxed else 1

    def due(self, now: float, limit: int) -> list[BranchId]:
        """Hands out at most `limit` branches that are due.

        The caller probes for them and returns each one with `result` or `put_back`. While young
        branches are due, old ones get at most a quarter of the limit.
        """
        taken: list[BranchId] = []
        old_max: int | None = None
        old_taken = 0
        while len(taken) < limit:
            self._move_aged(now)
            young_at = self._due_at_top(self._young, now)
            old_at = self._due_at_top(self._old, now)
            if young_at is None and old_at is None:
                break
            if young_at is not None and old_at is not None and old_max is None:
                old_max = self._old_share(limit)
            old_allowed = old_at is not None and (young_at is None or old_taken < (old_max or 0))
            if old_allowed and (young_at is None or (old_at or 0.0) <= young_at):
                taken.append(self._take(self._old))
                old_taken += 1
            else:
                taken.append(self._take(self._young))
        return taken

    def result(self, branch_id: BranchId, outcome: ProbeOutcome, now: float) -> None:
        """Records the result of a probe, and schedules the next one unless the branch is visible.

        Ignores branches that were removed in the meantime.
        """
        scheduled = self._scheduled.get(branch_id)
        if scheduled is None:
            return
        scheduled.tries += 1
        scheduled.last_outcome = outcome
        match outcome:
            case ProbeOutcome.VISIBLE:
                self._learn_lag(scheduled, now, arrived_after=scheduled.absent_at or scheduled.at)
                self.remove(branch_id)
            case ProbeOutcome.ABSENT:
                scheduled.failures = 0
                scheduled.absent_at = now
                scheduled.interval_s = self._next_interval_s(scheduled, age_s=now - scheduled.at)
                jitter = self._random.uniform(1 - JITTER, 1 + JITTER)
                pause_s = min(scheduled.interval_s * self._factor, OLD_INTERVAL_MAX_S)
                scheduled.due_at = now + pause_s * jitter
                self._place(branch_id, scheduled)
            case ProbeOutcome.FAILED:
                pause_s = FAILED_PAUSE_S * 2 ** min(scheduled.failures, 16)
                scheduled.failures += 1
                scheduled.due_at = now + min(pause_s, FAILED_PAUSE_MAX_S)
                self._place(branch_id, scheduled)

    def reported(self, branch_id: BranchId, now: float) -> None:
        """Removes a branch that a change feed has just reported, and learns its lag."""
        scheduled = self._scheduled.get(branch_id)
        if scheduled is not None:
            self._learn_lag(scheduled, now, arrived_after=now)
            self.remove(branch_id)

    def reported_first(self, age_s: float) -> None:
        """Learns the lag of a branch that needs no probe, because its report came before it."""
        if age_s <= 2 * INTERVAL_MAX_S:
            self._add_lag(max(age_s, 0.0))

    def put_back(self, branch_ids: Iterable[BranchId]) -> None:
        """Takes back branches that could not be probed for. Their due times stay the same."""
        for branch_id in branch_ids:
            scheduled = self._scheduled.get(branch_id)
            if scheduled is not None and scheduled.ticket == 0:
                scheduled.last_outcome = ProbeOutcome.FAILED
                self._place(branch_id, scheduled)

    def next_wakeup(self) -> float | None:
        """Returns the time when the next branch is due, or None if no branch is waiting."""
        tops = [at for at in (self._top(self._young), self._top(self._old)) if at is not None]
        return min(tops, default=None)

    def history(self, branch_id: BranchId) -> ProbeHistory | None:
        """Returns the probes for a branch so far, or None if it is not in the schedule."""
        scheduled = self._scheduled.get(branch_id)
        if scheduled is None:
            return None
        next_probe_at = scheduled.due_at if scheduled.ticket else None
        return ProbeHistory(scheduled.tries, scheduled.last_outcome, next_probe_at)

    def _place(self, branch_id: BranchId, scheduled: _Scheduled) -> None:
        self._ticket += 1
        scheduled.ticket = self._ticket
        is_old = scheduled.is_backlog or scheduled.due_at - scheduled.at > OLD_AGE_S
        heap = self._old if is_old else self._young
        heapq.heappush(heap, (scheduled.due_at, scheduled.ticket, branch_id))

    def _take(self, heap: list[tuple[float, int, BranchId]]) -> BranchId:
        _, _, branch_id = heapq.heappop(heap)
        self._scheduled[branch_id].ticket = 0
        return branch_id

    def _top(self, heap: list[tuple[float, int, BranchId]]) -> float | None:
        """Returns the due time of the first valid place. Drops the stale places before it."""
        while heap:
            due_at, ticket, branch_id = heap[0]
            scheduled = self._scheduled.get(branch_id)
            if scheduled is not None and scheduled.ticket == ticket:
                return due_at
            heapq.heappop(heap)
        return None

    def _due_at_top(self, heap: list[tuple[float, int, BranchId]], now: float) -> float | None:
        due_at = self._top(heap)
        return due_at if due_at is not None and due_at <= now else None

    def _move_aged(self, now: float) -> None:
        """Moves branches that grew old while they waited, until a young one is at the top."""
        for _ in range(_MOVES_MAX):
            if self._top(self._young) is None or self._is_young(self._young[0], now):
                return
            heapq.heappush(self._old, heapq.heappop(self._young))
        # With a long backlog, one pass over the whole heap is cheaper than moving one at a time.
        young, old = self._young, self._old
        for place in young:
            if not self._is_young(place, now):
                heapq.heappush(old, place)
        young[:] = [place for place in young if self._is_young(place, now)]
        heapq.heapify(young)

    def _is_young(self, place: tuple[float, int, BranchId], now: float) -> bool:
        scheduled = self._scheduled.get(place[2])
        return scheduled is not None and now - scheduled.at <= OLD_AGE_S

    def _old_share(self, limit: int) -> int:
        """Returns how many of `limit` branches may be old: a quarter.

        With a limit below 4, every fourth branch handed out may be old, so that none starves.
        """
        if limit >= 4:
            return limit // 4
        self._old_credit += limit
        if self._old_credit < 4:
            return 0
        self._old_credit -= 4
        return 1

    def _learn_lag(self, scheduled: _Scheduled, now: float, *, arrived_after: float) -> None:
        if scheduled.absent_at is None and now - scheduled.at > 2 * INTERVAL_MAX_S:
            return  # the first probe came long after the registration, so the lag is unknown
        lag_s = (arrived_after + now) / 2 - scheduled.at
        self._add_lag(max(lag_s, 0.0))

    def _add_lag(self, lag_s: float) -> None:
        if len(self._lags) == LAGS_MAX:
            del self._sorted_lags[bisect.bisect_left(self._sorted_lags, self._lags.popleft())]
        self._lags.append(lag_s)
        bisect.insort(self._sorted_lags, lag_s)

    def _usual_lags(self) -> tuple[float, float]:
        """Returns the range of the recent lags, without the unusually short and long ones."""
        if not (lags := self._sorted_lags):
            return FIRST_PROBE_DEFAULT_S, math.inf
        rank = int(LAG_QUANTILE * (len(lags) - 1))
        return lags[rank], lags[-1 - rank]

    def _next_interval_s(self, scheduled: _Scheduled, *, age_s: float) -> float:
        """Returns the pause after a probe that found nothing (M5)."""
        if age_s > OLD_AGE_S:
            interval_s = max(scheduled.interval_s, INTERVAL_MAX_S) * OLD_GROWTH
            return min(interval_s, OLD_INTERVAL_MAX_S)
        shortest_s, longest_s = self._usual_lags()
        spread_s = longest_s - shortest_s
        overdue_s = age_s - shortest_s  # negative while the data is not expected yet
        interval_s = max(AGE_FACTOR * overdue_s, SPREAD_FACTOR * spread_s, -overdue_s)
        # After an outage, the recent lags say nothing about the next write, but its age does.
        interval_s = min(interval_s, AGE_FACTOR * age_s)
        return min(max(interval_s, INTERVAL_MIN_S), INTERVAL_MAX_S)

    def _sweep(self) -> None:
        """Rebuilds the heaps once most of their places belong to removed branches."""
        places = len(self._young) + len(self._old)
        if places <= 2 * len(self._scheduled) + _SPARE_PLACES:
            return
        for heap in (self._young, self._old):
            heap[:] = [place for place in heap if self._is_valid(place)]
            heapq.heapify(heap)

    def _is_valid(self, place: tuple[float, int, BranchId]) -> bool:
        scheduled = self._scheduled.get(place[2])
        return scheduled is not None and scheduled.ticket == place[1]
