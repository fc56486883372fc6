"""Recognises a stuck replica, so that reads which fail open stop waiting for it.

A read *fails open* if it goes ahead when its time limit is over. While it waits, it holds a
connection of the application's pool. If every read waited for its whole limit, a stuck replica
would use up the pool, and stall users who have written nothing. So `missing_writes.py` asks
`ReplicaProgress.is_stuck` before such a read waits.

A *missed* marker is one that a read has given up on. A replica is *stuck* if all of these hold:

1. The replica has lacked a missed marker for a whole time limit.
2. The replica has none of the markers that were missed later.
3. The primary has the marker. Otherwise a failover may have lost the marker, or a forged context
   may have invented it, and the replica may well be healthy.

For example, a read gives up on the marker A after 3 s. The next blocked read finds that the replica
still lacks A, and asks the primary, which has A. That read goes ahead at once, and increments
`rendezvous_reads_without_evidence_total`. Each further read repeats the check on its own
connection. As soon as the replica shows A, reads wait again.

Nothing here ever proves that a server has a write. Threads share these objects without a lock: a
race can only forget a marker, or ask the primary twice.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from itertools import takewhile
from typing import NamedTuple

from rendezvous_raft.system import clock
from rendezvous_raft.tracking import checkpoints
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX, Backoff
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.call_deadlines import asking_primary
from rendezvous_raft.tracking.marker_checks import MarkerChecks
from rendezvous_raft.tracking.read_source import MARKERS_PER_CHECK_MAX, RuleSettings, Source

MISSED_MAX = 8
"""The missed markers that a process keeps for one replica. Together they span two time limits."""
FORGET_S = 60.0
"""How long a process keeps the missed markers after the last read has given up. Until then, they
cost each blocked read one more marker check."""
REFRESH_S = 1.0
"""The age at which the next read renews the primary's answer."""
TRUSTED_S = 2 * REFRESH_S + PAUSE_S_MAX
"""How long the primary's answer applies if its renewal fails. That covers one failure and its
back-off, and is so short that a failover soon ends the verdict."""


class _Missed(NamedTuple):
    """A marker that a read has given up on."""

    branch_id: str
    since_s: float
    """When that read began to wait."""


class ReplicaProgress:
    """The markers that reads have recently missed on one replica."""

    def __init__(self) -> None:
        self.primary = PrimaryAnswers()
        self._missed: dict[int, _Missed] = {}
        """The first missed marker of each period, by the period's number. The newest is first."""
        self._forget_s = -math.inf

    def note_missed(self, branch_id: str, since_s: float, rule: RuleSettings) -> None:
        """Notes a committed marker that the replica has lacked from `since_s` until now.

        Reads that skip their wait add their markers too. So a replica that moves, but lags by more
        than the time limit, stays stuck, and does not stall the pool again and again.
        """
        period_s, missed = max(1.0, 2 * rule.timeout / MISSED_MAX), dict(self._recent())
        missed.setdefault(int(since_s / period_s), _Missed(branch_id, since_s))
        self._missed = dict(sorted(missed.items(), reverse=True)[:MISSED_MAX])
        self._forget_s = clock.monotonic() + FORGET_S

    async def is_stuck(self, checks: MarkerChecks, limit_s: float) -> bool:
        """Returns whether the replica is stuck, given a read's connection and time limit."""
        overdue = self.overdue(limit_s, checks.found)
        # The marker check below is only worth its cost if the primary can confirm a marker.
        if not (overdue and (self.primary.may_ask() or self.primary.has_any(overdue))):
            return False
        if not await checks.check_others(self._missed_ids()):
            return False
        overdue = self.overdue(limit_s, checks.found)  # The check may have found some of them.
        return bool(overdue) and await self.is_on_primary(checks, overdue) is True

    def overdue(self, limit_s: float, found: Collection[str]) -> list[str]:
        """Returns the markers that meet conditions 1 and 2. The replica has those in `found`."""
        newer = takewhile(lambda one: one.branch_id not in found, self._recent().values())
        return [one.branch_id for one in newer if clock.monotonic() - one.since_s >= limit_s]

    async def is_on_primary(self, checks: MarkerChecks, branch_ids: Collection[str]) -> bool | None:
        """Returns whether the primary has any of the markers, or None if that is not known.

        The question also covers the missed markers. Those that the primary lacks are forgotten.
        """
        if self.primary.may_ask() and not self.primary.has_just_answered(branch_ids):
            asked = [*self._missed_ids(), *branch_ids]
            if lost := await self.primary.ask(checks.source, checks.rule, asked):
                missed = self._missed.items()
                self._missed = {period: one for period, one in missed if one.branch_id not in lost}
        return self.primary.has_any(branch_ids)

    def _missed_ids(self) -> list[str]:
        return [one.branch_id for one in self._missed.values()]

    def _recent(self) -> dict[int, _Missed]:
        return self._missed if clock.monotonic() < self._forget_s else {}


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
        is_current = clock.monotonic() < self._answered_s + REFRESH_S
        return is_current and all(one in self._has_marker for one in branch_ids)

    def may_ask(self) -> bool:
        """Returns False while another read asks, and for a moment after a failure."""
        return not (self._is_asking or self._backoff.is_active)

    async def ask(self, source: Source, rule: RuleSettings, branch_ids: list[str]) -> set[str]:
        """Renews the answer, or sets `failure`. Returns the markers that the primary lacks."""
        if source.upstream is None:
            self.failure = "the datastore offers no way to its primary"
            return set()
        asked = list(dict.fromkeys(branch_ids))[:MARKERS_PER_CHECK_MAX]
        timeout_s = checkpoints.ANSWER_S + rule.primary_after
        self._is_asking, began_s = True, clock.monotonic()
        try:
            # The instrumentation must not treat the question as a read.
            with suppress(), asking_primary(proceeds=True):
                found = await source.upstream().find_markers(rule, asked, timeout_s)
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
