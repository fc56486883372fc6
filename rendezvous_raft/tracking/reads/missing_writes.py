"""Finds out why a read's server lacks a marker, so that the read does not wait in vain.

`read_wait.py` creates one `MissingWrites` when a marker check has blocked a read. `gap` names the
cause from what the read's own server says. Most often that cause is lag, and the read falls back to
the primary. If the read stays, `examine_lag` also considers an overdue replica and a lost marker,
and `release` ends the wait for a write that will never arrive.

A cause is only a guess, and never proves that the server has a write. It can shorten the wait of a
read that *fails open*, which would go ahead at the end of its time limit anyway.

In the methods, `required` has the writes of one request, and `lacking` has those of its markers
that the last check has not found.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

from rendezvous_raft.base.proofs.lost_writes import MissingWrite
from rendezvous_raft.base.system import tracing
from rendezvous_raft.base.system.tracing import Cause
from rendezvous_raft.context import UNCONFIRMED, Session, workload
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.tracking.checkpoints.ticket import FREE_S
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.read_source import AbsenceReason, MissingTable
from rendezvous_raft.tracking.reads.decision import RECENT_S
from rendezvous_raft.tracking.reads.lost_writes import OVERDUE_S_MAX, OVERDUE_S_MIN, PATIENCE_S
from rendezvous_raft.tracking.reads.marker_checks import MarkerChecks
from rendezvous_raft.tracking.reads.missed_markers import Lag
from rendezvous_raft.tracking.reads.read_limits import ReadLimits, age_s
from rendezvous_raft.tracking.reads.required_writes import RequiredWrites
from rendezvous_raft.tracking.reads.stuck_replicas import ReplicaProgress, is_hopeless
from rendezvous_raft.tracking.writes.write import recent_writes

Lacking = Mapping[str, AbsenceReason]
"""The branches whose markers a server lacks, each with the reason."""
UNWATCHED = "The monitors have found it. If the server is a replica, add it to their endpoints"
NOT_PROVEN_STUCK = (
    "Reads keep waiting, because the primary cannot confirm that replication is stuck"
)
NOT_ON_PRIMARY = (
    "The primary lacks it too. If its transaction has ended, run `rendezvous monitor release`"
)


class MissingWrites:
    """Explains the markers that block one read."""

    def __init__(
        self,
        session: Session,
        checks: MarkerChecks,
        limits: ReadLimits,
        progress: ReplicaProgress,
        *,
        is_async: bool,
    ) -> None:
        self._session, self._checks, self._limits = session, checks, limits
        self.progress, self._is_async = progress, is_async
        self._is_queued = workload.can_delay_queue(session, is_async=is_async)
        if self._is_queued:
            progress.missed.share_with_jobs()
        self._on_primary: dict[RequiredWrites, bool | None] = {}
        """Whether the primary has any of a request's missing markers. None: it has not answered."""
        self._not_lost: set[str] = set()
        """The markers that the primary has shown to this read."""
        self._released: set[str] = set()
        """The writes that were released while this read waited for them."""

    async def gap(self, required: RequiredWrites, lacking: Lacking) -> EvidenceGap:
        """Returns why these branches block the read."""
        if required.is_refused:
            return EvidenceGap.REFUSED
        awaited = [one for one in lacking if not self._stays_uncommitted(required, one)]
        if awaited == [UNCONFIRMED]:  # This placeholder stands for ids that did not fit.
            return EvidenceGap.OVERFLOW
        if lacking and isinstance(self._checks.failure, MissingTable) and required.names(lacking):
            return EvidenceGap.NO_TABLE
        if lacking and not awaited:
            return EvidenceGap.UNCOMMITTED
        if all(lacking[one] is AbsenceReason.UNCHECKED for one in awaited):
            return self._checks.gap_without_check()
        if required.cause:
            return EvidenceGap.LAGGING
        if self._checks.seen.detached.issuperset(awaited):
            return EvidenceGap.DETACHED
        # Ordinary lag is not worth a question to the server.
        may_be_lost = required.has_committed(awaited) and age_s(awaited) > FREE_S
        if may_be_lost and await self._checks.has_lost(awaited):
            return EvidenceGap.LOST
        return EvidenceGap.LAGGING

    async def examine_lag(self, required: RequiredWrites, lacking: Lacking) -> EvidenceGap:
        """Returns `OVERDUE` if the read should skip its wait, `LOST`, or else `LAGGING`.

        It sends no query unless some marker is as old as the read's time limit. Call `end` later.
        """
        limits, progress = self._limits, self.progress
        is_cookie, limit_s = limits.is_cookie(required), limits.limit_s(required)
        proceeds = limits.fails_open(required)
        progress.waiting.add(self, self._session, may_yield=proceeds)
        may_go_ahead = proceeds or is_cookie  # Other reads wait for their whole limit.
        if not (may_go_ahead and _checked(lacking)):
            return EvidenceGap.LAGGING
        should_skip = partial(self._should_skip, required, lacking)
        if proceeds and await progress.ends_wait(self._checks, limit_s, should_skip):
            return EvidenceGap.OVERDUE
        if required.cause or not self._is_late(required, lacking):
            return EvidenceGap.LAGGING
        if self._on_primary.get(required) is None:
            self._on_primary[required] = await self._is_on_primary(lacking)
        if self._on_primary[required] is False and required.has_committed(lacking):
            return EvidenceGap.LOST
        # Without the primary, nothing proves that the replica is stuck. But once a read has timed
        # out, a user's pages must not keep stalling for a write that is older than their limit.
        is_unprovable = is_cookie and progress.primary.failure
        if is_unprovable and progress.missed.lag(self._checks.found).least_s >= limit_s:
            return EvidenceGap.OVERDUE
        return EvidenceGap.LAGGING

    async def release(self, required: RequiredWrites, lacking: Lacking, *, gives_up: bool) -> float:
        """Commits the markers of lost writes on the primary. Returns how long to wait for them.

        `gives_up` says that the read would otherwise wait no longer.
        """
        limits, checks, releases = self._limits, self._checks, self.progress.releases
        if required.cause or not self._session.reads.may_release:
            return 0.0
        if not (gives_up or limits.waited_s() >= PATIENCE_S):
            return 0.0
        origins = required.wanted(in_snapshot=False)
        suspects = [one for one in _checked(lacking) if one not in self._not_lost]
        releases.suspects[self] = [
            MissingWrite(
                one,
                origins.get(one) or "",
                is_closed=required.has_ended(one),
                may_be_open=not required.has_committed([one]),
            )
            for one in suspects
        ]
        would_fail = gives_up and not (limits.proceeds or limits.is_cookie(required))
        if self._is_overdue(required, releases.due(suspects), is_urgent=would_fail):
            if not releases.is_busy:
                await releases.release(self, checks.source, checks.rule, self._lacking_on_primary)
            elif would_fail:  # The answer to the other read's question may save this read too.
                return min(FREE_S, limits.grace_s(required))
        new = releases.released_since(limits.began_s, suspects) - self._released
        self._released |= new
        return limits.grace_s(required) if new else 0.0

    async def cause(
        self, required: RequiredWrites, gap: EvidenceGap, lacking: Lacking, *, has_arrived: bool
    ) -> Cause:
        """Returns why markers were missing, for the span of a wait that is over."""
        checks, progress = self._checks, self.progress
        is_committed = required.has_committed(lacking)
        if self._released or (gap is EvidenceGap.LOST and not has_arrived):
            return Cause.LOST_WRITE
        if progress.primary.has_any(lacking) is False:
            return Cause.LOST_WRITE if is_committed else Cause.OPEN_TRANSACTION
        if gap is EvidenceGap.UNCOMMITTED:
            return Cause.OPEN_TRANSACTION
        if has_arrived or checks.seen.is_primary or not (markers := _checked(lacking)):
            return Cause.LAG
        # A worker that forks for each job knows only the markers that earlier jobs have missed.
        lag_s = progress.missed.lag(checks.found).least_s if checks.has_checked_others else 0.0
        if is_committed or self._on_primary.get(required):
            await progress.stall.note_missing(checks, min(markers), self._limits.began_s)
        tracing.current().note_lag(max(lag_s, progress.stall.lag_s))
        return Cause.STUCK_REPLICA if lag_s >= progress.stall.stuck_s else progress.stall.cause

    def end(self) -> None:
        """Notes that the read waits no longer."""
        self.progress.waiting.remove(self)
        self.progress.releases.suspects.pop(self, None)

    def note_missed(self, required: RequiredWrites, lacking: Lacking) -> None:
        """Tells later reads that this read has given up on a lagging replica.

        Reads that skip their wait do so too. A replica that lags by more than the time limit
        therefore stays overdue, and does not stall the pool again and again.
        """
        # The marker of an open transaction is missing everywhere, and says nothing about a replica.
        is_committed = required.has_committed(lacking) or self._on_primary.get(required)
        if is_committed and (markers := _checked(lacking)):
            self.progress.missed.add(oldest := min(markers), self._limits.began_s, age_s([oldest]))

    def error(
        self, required: RequiredWrites, gap: EvidenceGap, lacking: Lacking
    ) -> RendezvousError:
        """Returns the error for writes that the read does not wait for any longer."""
        if gap is EvidenceGap.REFUSED and required.error:
            return required.error
        first = next(iter(lacking), "of a request that the cluster no longer holds")
        server, has_time = self._checks.source.server, self._limits.left_s(required) > 0
        if gap in {EvidenceGap.OWN_LOCKS, EvidenceGap.BUDGET}:
            return gap.error(f"{server} lacks the write {first}")
        is_unchecked = set(lacking.values()) == {AbsenceReason.UNCHECKED}
        check_failed_in_time = self._checks.failure and has_time
        if is_unchecked and (not required.has_node or check_failed_in_time):
            unseen = EvidenceGap.NO_NODE if required.error else EvidenceGap.CHECK_FAILED
            cause = required.error or self._checks.failure
            return unseen.error(f"{server} cannot show the write {first}: {cause}")
        detail = "" if has_time else f", and {self._limits.describe_end(required)}"
        if gap is not EvidenceGap.LOST and required.is_closed(first):
            detail += f". {UNWATCHED}"
        if gap is EvidenceGap.LOST and self._checks.source.loss_advice:
            detail += f". {self._checks.source.loss_advice}"
        if gap is EvidenceGap.LAGGING and self.progress.primary.has_any([first]) is False:
            detail += f". {NOT_ON_PRIMARY}"
        if gap is EvidenceGap.LAGGING and (failure := self.progress.primary.failure):
            detail += f". {NOT_PROVEN_STUCK}: {failure}"
        return EvidenceGap.LAGGING.error(f"{server} lacks the write {first}{detail}")

    def _is_overdue(
        self, required: RequiredWrites, suspects: list[str], *, is_urgent: bool
    ) -> bool:
        """Returns whether these markers have been missing for long enough to ask the primary."""
        limits, primary = self._limits, self.progress.primary
        overdue_s = min(max(limits.limit_s(required), OVERDUE_S_MIN), OVERDUE_S_MAX)
        if not suspects or limits.waited_s() >= overdue_s:
            return bool(suspects)
        # A backlog of old messages asks the primary once a second, and not once for each message.
        is_cheap = primary.has_just_answered(suspects) or not primary.is_current
        return (is_cheap or is_urgent) and age_s(suspects) >= overdue_s

    async def _lacking_on_primary(self, branch_ids: list[str]) -> list[str]:
        """Returns the markers that the primary may lack, or none if it does not answer."""
        primary = self.progress.primary
        await self._is_on_primary(branch_ids)
        return [] if primary.failure else [x for x in branch_ids if not primary.has_any([x])]

    async def _is_on_primary(self, branch_ids: Collection[str]) -> bool | None:
        """Returns whether the primary has any of the markers, and remembers those that it has."""
        answer = await self.progress.is_on_primary(self._checks, branch_ids)
        self._not_lost.update(one for one in branch_ids if self.progress.primary.has_any([one]))
        return answer

    def _should_skip(self, required: RequiredWrites, lacking: Lacking, lag: Lag) -> bool:
        """Returns whether a wait for an overdue replica is hopeless, or harms a bystander."""
        timing = self._limits.timing(required, lacking, has_paused=True)
        # However far its queue falls behind, a fresh task needs a new checkpoint.
        delays_queue = self._is_queued and not required.cause
        if is_hopeless(lag, timing, delays_queue=delays_queue):
            return True
        # On a moving replica, the oldest waits are the nearest to success. In a stall, they are the
        # likeliest to time out.
        return self.progress.waiting.must_yield(
            self,
            is_task=self._is_queued or self._session.is_script,
            is_on_event_loop=self._is_async and self._session.handling.is_on_event_loop,
            newest_first=self.progress.is_moving,
        )

    def _is_late(self, required: RequiredWrites, lacking: Lacking) -> bool:
        """Returns whether the markers have been missing for so long that they may be lost."""
        timing = self._limits.timing(required, lacking, has_paused=True)
        if self._limits.waited_s() >= timing.limit_s:
            return True
        if not self._limits.is_cookie(required):
            return False
        # An id has the time at which its transaction began. After a long transaction, the id is old
        # although the lag is ordinary, so the page must also have waited for a moment.
        is_old = timing.age_s >= timing.limit_s and timing.waited_s >= FREE_S
        return is_old or timing.age_s >= RECENT_S

    def _stays_uncommitted(self, required: RequiredWrites, branch_id: str) -> bool:
        """Returns whether the transaction of a marker stays open while this read waits."""
        if self._limits.is_cookie(required):
            return recent_writes.is_left_open(branch_id, is_async=self._is_async)
        return branch_id in required.session.writes.callers_open


def _checked(lacking: Lacking) -> list[str]:
    """Returns the markers that a check has missed, without those that no check could look for."""
    return [one for one in lacking if lacking[one] is not AbsenceReason.UNCHECKED]
