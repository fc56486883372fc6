"""Recognises a stuck replica, so that reads which fail open stop waiting for it.

A waiting read holds a connection of the application's pool. If every read waited for its whole time
limit, a stuck replica would use up the pool, and stall users who have written nothing.

The rule: a replica is *stuck* if it has lacked a marker for a whole time limit, has shown no later
marker that reads have missed, and the primary has that marker. Checkpoints count as markers.

Only the primary can tell a stuck replica from a marker that will never arrive. A failover or a
flush may have lost that marker, or a forged context may have invented it. The primary's answer
expires within seconds, so a later failover ends the verdict too.

For example, a read gives up on the marker A after 3 s. The next blocked read finds that the replica
still lacks A, and asks the primary, which has A. That read goes ahead at once, and is counted. Each
further read repeats the check on its own connection. As soon as the replica shows A, reads wait
again. If the primary had lacked A, they would have kept waiting all the time.

Nothing here is ever evidence that a server has a write.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from itertools import takewhile
from typing import NamedTuple

from rendezvous_raft.system import clock
from rendezvous_raft.tracking import checkpoints
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX, Backoff
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.call_deadlines import within_deadline
from rendezvous_raft.tracking.marker_checks import MarkerChecks
from rendezvous_raft.tracking.read_source import MARKERS_PER_CHECK_MAX, RuleSettings, Source

REFRESH_S = 1.0
"""The age at which the next read renews the primary's answer."""
TRUSTED_S = 2 * REFRESH_S + PAUSE_S_MAX
"""How long that answer applies if its renewal fails. It outlasts one failure and its back-off."""
MISSED_MAX = 8
"""The missed markers that a process keeps for one replica. Together they span two time limits."""
FORGET_S = 60.0
"""How long a process keeps them after the last read has given up. Until then, they cost each
blocked read one more marker check."""


class _Missed(NamedTuple):
    """A marker that a read has given up on."""

    branch_id: str
    since_s: float
    """When that read began to wait."""


class ReplicaProgress:
    """What a process knows about the markers that one replica lacks.

    Threads share it without a lock. A race can only forget a marker, or ask the primary twice.
    """

    def __init__(self) -> None:
        self._missed: dict[int, _Missed] = {}
        """One marker for each recent period, the newest first."""
        self._forget_s = -math.inf
        self._answer: Mapping[str, bool] = {}
        """Whether the primary has each marker about which it was last asked."""
        self._answered_s = -math.inf
        self._is_asking = False
        self._backoff = Backoff(first_s=REFRESH_S)
        self.failure = ""
        """Why the primary has not answered the last question. Empty: it has answered."""

    def note_missed(self, branch_id: str, since_s: float, rule: RuleSettings) -> None:
        """Notes a committed marker that the replica has lacked from `since_s` until now.

        Reads that skip their wait add their markers too. So a replica that moves, but lags by more
        than the time limit, stays stuck, and does not stall the pool again and again.
        """
        # A period keeps the first marker that was noted for it, because the right side of `|` wins.
        period_s = max(1.0, 2 * rule.timeout / MISSED_MAX)
        missed = {int(since_s / period_s): _Missed(branch_id, since_s)} | self._recent()
        self._missed = dict(sorted(missed.items(), reverse=True)[:MISSED_MAX])
        self._forget_s = clock.monotonic() + FORGET_S

    def note_silent_primary(self) -> None:
        """Postpones the next question, because the primary has just not answered a fallback."""
        if not self._backoff.is_active:
            self._backoff.note_timeout()
            self.failure = "it has not answered a fallback"

    def overdue(self, limit_s: float, found: Collection[str]) -> list[str]:
        """Returns the markers that have been missing for `limit_s`, and follow all `found` ones."""
        behind = takewhile(lambda one: one.branch_id not in found, self._recent().values())
        return [one.branch_id for one in behind if clock.monotonic() - one.since_s >= limit_s]

    async def is_stuck(self, checks: MarkerChecks, limit_s: float) -> bool:
        """Returns whether the server of a read is stuck, given the read's time limit."""
        overdue = self.overdue(limit_s, checks.found)
        # The marker check below is only worth its cost if the primary can confirm a marker.
        may_be_proven = self._may_ask() or any(map(self._trusted_answer().get, overdue))
        if not (overdue and may_be_proven):
            return False
        if not await checks.check_others([one.branch_id for one in self._missed.values()]):
            return False
        overdue = self.overdue(limit_s, checks.found)
        return bool(overdue) and await self.has_primary(checks, overdue) is True

    async def has_primary(self, checks: MarkerChecks, branch_ids: Collection[str]) -> bool | None:
        """Returns whether the primary has any of the markers, or None if that is not known.

        Only one read asks at a time. The others get the last answer, and do not wait for a new one.
        """
        is_current = clock.monotonic() < self._answered_s + REFRESH_S
        is_known = is_current and all(one in self._answer for one in branch_ids)
        if not is_known and self._may_ask():
            await self._ask(checks.source, checks.rule, branch_ids)
        answers = set(map(self._trusted_answer().get, branch_ids))
        if True in answers:
            return True
        return None if None in answers else False

    async def _ask(self, source: Source, rule: RuleSettings, branch_ids: Collection[str]) -> None:
        """Asks the primary about these markers and the missed ones. Forgets those that it lacks."""
        if source.upstream is None:
            self.failure = "the datastore offers no way to its primary"
            return
        missed = [one.branch_id for one in self._missed.values()]
        asked = list(dict.fromkeys([*missed, *branch_ids]))[:MARKERS_PER_CHECK_MAX]
        timeout_s = within_deadline(checkpoints.ANSWER_S + rule.primary_after)
        self._is_asking, began_s = True, clock.monotonic()
        try:
            with suppress():  # The instrumentation must not treat the question as a read.
                found = await source.upstream().find_markers(rule, asked, timeout_s)
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            self.failure = str(error)
            self._backoff.note_failure(clock.monotonic() - began_s)
            return
        finally:
            self._is_asking = False
        self._backoff.note_success()
        self._answer = answer = {one: one in found for one in asked}
        self._answered_s, self.failure = clock.monotonic(), ""
        kept = self._missed.items()
        self._missed = {period: one for period, one in kept if answer.get(one.branch_id, True)}

    def _may_ask(self) -> bool:
        return not (self._is_asking or self._backoff.is_active)

    def _trusted_answer(self) -> Mapping[str, bool]:
        return self._answer if clock.monotonic() < self._answered_s + TRUSTED_S else {}

    def _recent(self) -> dict[int, _Missed]:
        return self._missed if clock.monotonic() < self._forget_s else {}
