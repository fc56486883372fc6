"""The steps of a read's loop on one server: check for markers, decide, and pause.

`Read._seek` in `read.py` creates a `ReadWait` for each rule, and calls these steps. This module
does the I/O. `decision.py` chooses each next step, `read_limits.py` keeps the time, and
`missing_writes.py` says why a marker is missing. The result is a `Verdict`.

A *checkpoint* is a marker without data on the primary. A replica that shows a checkpoint has all
earlier commits.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from rendezvous_raft.base.system import clock
from rendezvous_raft.base.system.tracing import Cause
from rendezvous_raft.context.claims import claimed_markers
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.tracking.checkpoints.checkpoint_queue import GRACE_S
from rendezvous_raft.tracking.checkpoints.required_checkpoints import CheckpointCause
from rendezvous_raft.tracking.checkpoints.ticket import FREE_S
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.read_source import AbsenceReason, Source, WaitOn
from rendezvous_raft.tracking.reads.decision import Action, Evidence, decide
from rendezvous_raft.tracking.reads.marker_checks import MarkerChecks
from rendezvous_raft.tracking.reads.missing_writes import UNWATCHED, Lacking, MissingWrites
from rendezvous_raft.tracking.reads.read_limits import age_s, is_optional
from rendezvous_raft.tracking.reads.required_writes import CheckpointWrites, RequiredWrites
from rendezvous_raft.tracking.reads.requirements import Requirements
from rendezvous_raft.tracking.reads.server_memory import ServerMemory
from rendezvous_raft.tracking.reads.verdicts import Problem, Verdict, cause_of
from rendezvous_raft.tracking.sync_async import resolved

PAUSE_SHARE = 0.2
"""The pause between two marker checks, as a share of the time that the read has waited."""
PAUSE_S_MIN = 0.001
"""The first pause. Without it, a waiting read would spin."""
PAUSE_S_MAX = 0.25
"""The longest pause, so that even a long wait ends soon after its write has arrived."""
STEADY_PAUSE_S = 0.007
"""The pauses stop growing here, so that a read notices its write within a few milliseconds."""
STEADY_CHECKS = 300
"""After this many steady pauses, the pauses grow again. That limits the load on a stuck replica."""
NODE_PAUSE_S_MIN = 0.05
"""The shortest wait at a node. A monitor's report ends that wait early, so shorter waits would only
add calls."""
LAGGING_S = 0.5
"""How long a request's reads keep falling back before they check their replica again. Otherwise
each of those reads would cost a marker check on the lagging replica."""


@dataclass(slots=True)
class Obstacle:
    """The writes of one request for which the last check has brought no evidence."""

    required: RequiredWrites
    gap: EvidenceGap
    lacking: Lacking = field(default_factory=dict)
    error: RendezvousError | None = None
    """Set if the gap concerns no particular marker, so that no further check can close it."""
    may_fall_back: bool = True
    action: Action = Action.WAIT
    """What the read does if it stays on its server. `prefers_primary` sets it."""


class ReadWait:
    """The wait of one read on one server, for the data of one rule."""

    is_over = False
    _known_missing: MissingWrites | None = None
    _obstacle: Obstacle | None = None
    """What has blocked the read last, for its span."""
    _has_paused = _has_tried_fallback = _has_fallen_back = _misses_own_transaction = False
    _is_last_chance = False
    """Whether the read pauses only to ask the monitors once."""
    _has_been_away = _has_checked_again = False
    """The replica may catch up during a slow fallback that fails, which earns it one more check."""
    _paused_s = 0.0
    """When the last pause ended in which the read lacked an unasked checkpoint."""
    _left_s = 0.0
    """When the read has last moved on to a connection to the primary."""

    def __init__(self, needs: Requirements, source: Source, memory: ServerMemory) -> None:
        self._needs, self._source, self._memory = needs, source, memory
        self._session, self.rule, self._limits = needs.session, needs.rule, needs.limits
        self._began_s, self._changes = needs.limits.began_s, needs.session.writes.changes
        self._checks = MarkerChecks(needs.session, needs.rule, source)
        self._can_fall_back = source.fall_back is not None and needs.rule.trust_connection
        self._pending: list[RequiredWrites] = []
        """The writes for which the next check looks."""
        self._blocked: dict[RequiredWrites, Lacking] = {}
        """The writes for which the next pause waits."""
        self._problems: list[Problem] = []
        self._given_up: dict[RequiredWrites, Lacking] = {}
        """The markers for which the read has stopped waiting, for its span."""
        self._elsewhere: list[str] = []
        """The missing markers that probably belong to other data than this server holds."""

    # The steps of the loop

    async def find_needs(self) -> None:
        """Finds out which writes the read needs."""
        # No wait can bring a replica the writes of a transaction that the request still has open.
        self._misses_own_transaction = await self._checks.misses_own_transaction()
        await self._needs.find(self._checks, self._memory)
        self._pending = self._needs.writes.copy()

    def known_to_lag(self) -> Sequence[RequiredWrites]:
        """Returns the writes for which the read should try the primary without a check."""
        plan, until_s = self._needs.plan, self._checks.seen.lagging_until_s
        if not ((plan or until_s) and self._can_fall_back and self._source.prefers_primary):
            return ()
        # A read of the request has just fallen back. See `LAGGING_S`.
        was_lagging = clock.monotonic() < until_s and self.rule.when_late == "primary"
        awaited = self._pending
        if plan and plan.is_futile:
            ticket = plan.writes.ticket
            return [plan.writes] if ticket is None or ticket.pay() else ()
        is_unknown = was_lagging and any(map(self._checks.unknown, map(self._wanted, awaited)))
        must_stay = all(is_optional(one) or _must_return(one) for one in awaited)
        return awaited if is_unknown and not must_stay else ()

    async def check(self) -> list[Obstacle]:
        """Checks for the markers, and returns what the read has to decide on."""
        needs, self._blocked = self._needs, {}
        had_checkpoint = needs.checkpoint is not None
        await needs.complete()
        while True:
            if (added := needs.checkpoint) is not None:
                self._pending += () if had_checkpoint else (added,)
                if (failure := added.checkpoint.failure) and added in self._pending:
                    self._pending.remove(added)
                    gap, error = added.failure_on(self._source.server)
                    # A fallback to an unresponsive primary would stall.
                    return [Obstacle(added, gap, {}, error, may_fall_back=not failure.is_silent)]
            await self._check_markers()
            if self._blocked:
                return await self._obstacles()
            if self._problems or not await needs.replace_stand_ins():
                self.is_over = True
                return self._doubts()
            had_checkpoint = False

    def prefers_primary(self, obstacle: Obstacle) -> bool:
        """Decides what the read does about an obstacle. Returns whether it tries the primary."""
        required, lacking, limits = obstacle.required, obstacle.lacking, self._limits
        ticket, is_late = required.ticket, self._checks.failure is None
        if ticket and is_late and not (ticket.pay() or ticket.is_binding):
            self._obstacle, obstacle.action = obstacle, Action.PROCEED
            obstacle.gap = obstacle.gap if obstacle.error else EvidenceGap.BUDGET
            return False
        has_monitors = obstacle.error is None and required.monitors_can_confirm(lacking)
        known = Evidence(
            gap=obstacle.gap, is_cookie=limits.is_cookie(required), has_monitors=has_monitors
        )
        policy = limits.policy(required)
        timing = limits.timing(required, lacking, has_paused=self._has_paused)
        self._obstacle, obstacle.action = obstacle, decide(known, policy, timing)
        # A read that waits only to ask the monitors once keeps its pause short.
        after_pause = decide(known, policy, replace(timing, has_paused=True))
        self._is_last_chance = obstacle.action is not after_pause
        if not (self._can_fall_back and obstacle.may_fall_back) or is_optional(required):
            return False
        # A later statement may have to run on the replica, and the snapshot would span two servers.
        if self._source.snapshot and required.cause and required.cause.is_doubt:
            return False
        must_wait = _must_return(required) or not self._source.prefers_primary
        if obstacle.action is Action.WAIT and must_wait:
            return False
        is_due = decide(replace(known, can_fall_back=True), policy, timing) is Action.FALL_BACK
        return is_due and (ticket is None or ticket.pay() or ticket.is_binding)

    async def examine(self, obstacle: Obstacle) -> bool:
        """Finds out whether lag is worse than ordinary. Returns whether the gap has changed."""
        if obstacle.gap is not EvidenceGap.LAGGING:
            return False
        if self._needs.shared.primary_backoff.is_active:
            self._missing.progress.primary.note_silence()
        obstacle.gap = await self._missing.examine_lag(obstacle.required, obstacle.lacking)
        return obstacle.gap is not EvidenceGap.LAGGING

    async def keep_waiting_or_give_up(self, obstacle: Obstacle) -> None:
        """Carries out the decision on an obstacle, for a read that stays on its server."""
        required, gap, lacking = obstacle.required, obstacle.gap, obstacle.lacking
        if obstacle.error is not None:
            if not (gap is EvidenceGap.NO_CHECKPOINT and await self._wait_for_claims(required)):
                await self._do_without(required, gap, obstacle.error)
            return
        gives_up = obstacle.action is not Action.WAIT
        if gives_up and self._has_been_away and not self._has_checked_again:
            self._has_checked_again = True
            del self._blocked[required]  # It stays pending, so a check follows without a pause.
            return
        # A call that goes ahead of its caller's commit has no reason to suspect a loss.
        may_be_lost = gap in {EvidenceGap.LAGGING, EvidenceGap.LOST} or (
            gap is EvidenceGap.UNCOMMITTED and obstacle.action is not Action.PROCEED
        )
        if (
            may_be_lost
            and (grace_s := await self._missing.release(required, lacking, gives_up=gives_up)) > 0
        ):
            required.grace_until_s = clock.monotonic() + grace_s
        elif gives_up:
            await self._give_up(required, gap, lacking)

    async def pause(self) -> None:
        """Lets time pass, if the read keeps waiting for any write."""
        self._has_been_away = False
        if self._blocked:
            await self._pause(self._blocked)
            if any(one.ticket for one in self._blocked):
                self._paused_s = clock.monotonic()

    # The primary

    async def fall_back(self, awaited: Sequence[RequiredWrites], wait_on: WaitOn) -> bool:
        """Returns whether the driver has got the read's result from the primary."""
        assert self._source.fall_back is not None  # noqa: S101 - the read prefers the primary
        seen, began_s = self._checks.seen, clock.monotonic()
        self._has_tried_fallback, self._left_s = True, 0.0
        left_s = max(map(self._limits.left_s, awaited))
        has_answered = await self._source.fall_back(self.rule, left_s, wait_on)
        # Even if no budget bounds this read, its slow fallback leaves fewer threads for others.
        budget = self._memory.budget_of(self._source)
        budget.waiting.charge(began_s + FREE_S, self._left_s or clock.monotonic())
        if has_answered:
            self._has_fallen_back = True
            if began_s >= seen.lagging_until_s:
                seen.lagging_until_s = (self._left_s or clock.monotonic()) + LAGGING_S
            return True
        cost_s = clock.monotonic() - began_s
        self._has_been_away |= cost_s >= GRACE_S
        if has_answered is not None:
            self._needs.shared.note_failed_fallback(cost_s)
        return False

    def leave(self) -> None:
        """Ends the wait so far, because the wait on the primary shares the request's time."""
        self.end()
        self._left_s = self._limits.began_s = clock.monotonic()

    # The end

    def end(self) -> None:
        """Charges the request for the wait. The time of a query on the primary is no wait."""
        if (self._has_paused or self._has_tried_fallback) and not self._has_left():
            self._limits.charge(self._needs.writes, has_evidence=not self._problems)
        if self._known_missing is not None:
            self._known_missing.end()
        self._charge_budget(self._needs.checkpoint)

    def _charge_budget(self, unasked: RequiredWrites | None) -> None:
        """Pays for the pauses that the read has spent on an unasked checkpoint."""
        if self._paused_s and isinstance(unasked, CheckpointWrites) and unasked.ticket:
            began_s = max(self._began_s, unasked.checkpoint.ended_s)
            unasked.ticket.charge_waiting(began_s, self._paused_s)

    async def verdict(self, *, is_traced: bool) -> Verdict:
        """Returns how the wait has ended, and tells later reads what they can skip."""
        needs, seen = self._needs, self._checks.seen
        self._note_end_of_checkpoint()
        if self._keeps_evidence():
            seen.settle(self._session, self.rule.service, (), self._changes)
        self._note_use_of_checkpoint()
        verdict = Verdict(
            self.rule.service,
            self._problems,
            bool(needs.writes),
            has_tried_fallback=self._has_tried_fallback,
            misses_own_transaction=self._misses_own_transaction,
        )
        if self._elsewhere:
            verdict.remember = partial(seen.foreign.update, self._elsewhere)
        if is_traced:
            elapsed_s = clock.monotonic() - self._began_s
            if needs.checkpoint is not None:  # A checkpoint always takes some time.
                verdict.has_delayed = self._has_fallen_back or elapsed_s >= GRACE_S
            else:
                is_slow = self._has_paused or elapsed_s >= FREE_S
                verdict.has_delayed = self._has_fallen_back or is_slow
            if (verdict.has_delayed or self._problems) and not self._has_left():
                has_evidence = not (self._has_fallen_back or self._problems)
                verdict.cause, verdict.is_guess = await self.cause(has_evidence=has_evidence)
        return verdict

    def _has_left(self) -> bool:
        """Returns whether `leave` has ended the wait for good."""
        return self._has_fallen_back and bool(self._left_s)

    def _keeps_evidence(self) -> bool:
        """Returns whether markers alone were the evidence, and stay valid for the connection."""
        needs = self._needs
        if self._has_fallen_back or self._problems or self._misses_own_transaction:
            return False
        if needs.has_asked_node or (self._has_paused and any(x.has_node for x in needs.writes)):
            return False
        # Behind a pooler, the next read may reach another server. A check within an older snapshot
        # skips some writes. In both cases, this read's evidence does not hold for later reads.
        is_tied = self._checks.seen.is_pooled or self._checks.in_snapshot
        return self.rule.trust_connection and not is_tied

    def _note_end_of_checkpoint(self) -> None:
        """Tells the budget and the request's later reads how the checkpoint has fared."""
        needs, added = self._needs, self._needs.checkpoint
        if needs.given_up is not None:
            self._problems.append(needs.given_up)
        unasked = added if needs.given_up is None else needs.given_up.required
        if self._has_fallen_back or not isinstance(unasked, CheckpointWrites):
            return
        if unasked.queue is not None:
            needs.shared.returned_s[unasked.queue] = unasked.checkpoint.began_s
        if unasked.ticket and unasked.ticket.is_paid is None and not self._problems:
            unasked.ticket.budget.note_arrival()

    def _note_use_of_checkpoint(self) -> None:
        """Tells the queue whether the request's first read with a checkpoint has fallen back."""
        added, shared = self._needs.checkpoint, self._needs.shared
        if added is None or added.queue is None or added.checkpoint is shared.last_used:
            return
        # A fallback for another write says nothing about the longer wait of an unasked one.
        reason = self._obstacle.required if self._has_fallen_back and self._obstacle else added
        if reason is added or added.cause is CheckpointCause.FRESH:
            shared.last_used = added.checkpoint
            added.queue.note_use(has_fallen_back=self._has_fallen_back)

    # Marker checks and pauses

    @property
    def _missing(self) -> MissingWrites:
        """Explains missing markers. Most reads find all markers, and never need this object."""
        if self._known_missing is None:
            progress = self._memory.progress_of(self._source, self.rule)
            self._known_missing = MissingWrites(
                self._session, self._checks, self._limits, progress, is_async=self._needs.is_async
            )
        return self._known_missing

    def _wanted(self, required: RequiredWrites) -> Mapping[str, str | None]:
        return required.wanted(in_snapshot=self._checks.in_snapshot)

    async def _check_markers(self) -> None:
        """Checks for the pending writes. Those that stay pending are also in `_blocked`."""
        checks, pending, self._pending = self._checks, self._pending, []
        by_request: dict[RequiredWrites, Mapping[str, str | None]] = {}
        wanted: dict[str, str | None] = {}
        for required in pending:
            by_request[required] = self._wanted(required)
            wanted.update(by_request[required])
        absent = await checks.absent(wanted)
        # Behind a pooler, `hold` keeps the read on a server that has the markers.
        if not absent and self._source.hold is not None:
            absent = await checks.hold(wanted)
        if not (absent or (self._needs.may_ask_nodes and any(one.needs_wait for one in pending))):
            return
        for required, own in by_request.items():
            lacking = {one: absent[one] for one in own if one in absent}
            if checks.in_snapshot and (stale := list(filter(required.has_marker, lacking))):
                self._note_old_snapshot(required, stale[0])
            elif (blockers := required.blockers(lacking)) or required.needs_wait:
                self._blocked[required] = {one: lacking[one] for one in blockers}
            else:
                self._note_unclear_server(required, lacking)
        self._pending = list(self._blocked)

    async def _obstacles(self) -> list[Obstacle]:
        """Returns why each write blocks the read, unless its marker still has time to arrive."""
        if await resolved(self._source.follows_locks(self.rule)):
            return [Obstacle(one, EvidenceGap.OWN_LOCKS, x) for one, x in self._blocked.items()]
        if (added := self._needs.checkpoint) and added.grace_until_s == -math.inf:
            may_leave = self._can_fall_back and self._source.prefers_primary
            # The budget must not pay for ordinary lag either.
            is_patient = added.ticket or (may_leave and self.rule.when_late == "primary")
            grace_s = self._limits.lag_allowance_s(added) if is_patient else GRACE_S
            added.grace_until_s = added.checkpoint.ended_s + grace_s
        return [
            Obstacle(required, await self._missing.gap(required, lacking), lacking)
            for required, lacking in self._blocked.items()
            if _grace_s(required) <= 0 or self._checks.failure is not None
        ]

    def _doubts(self) -> list[Obstacle]:
        """Returns the further writes that the read may need, and that nobody could name."""
        writes, doubts = self._needs.writes, []
        if (snapshot := self._source.snapshot) is not None:
            lacking = {one.required for one in self._problems}
            for required in (one for one in writes if one not in lacking):
                snapshot.covered.update(required.wanted(in_snapshot=True))
        for required in writes:
            if error := required.uncertainty():
                # If only a node has failed, the checkpoint has already tried the primary.
                may_move = error is not required.error or not required.is_complete
                doubts.append(Obstacle(required, required.gap_of(error), {}, error, may_move))
        return doubts

    async def _wait_for_claims(self, failed: RequiredWrites) -> bool:
        """Returns whether the claimed markers arrive in time, for a read without a checkpoint.

        The markers may be invented, so the read draws no conclusion from their absence.
        """
        has_node = any(one.has_node and one.has_asked for one in self._needs.writes)
        prefix = branch_prefix(self.rule.service)
        claimed = claimed_markers(self._session, prefix, has_node=has_node)
        if claimed is None or failed.cause is not CheckpointCause.CLAIM:
            return False
        wanted = dict.fromkeys(claimed, "")
        while wanted and (await self._checks.absent(wanted) or await self._checks.hold(wanted)):
            if self._limits.left_s(failed) <= 0 or self._checks.failure or self._checks.in_snapshot:
                return False
            await self._pause({failed: {}})
        return True

    async def _pause(self, blocked: Mapping[RequiredWrites, Lacking]) -> None:
        """Waits at the node if a monitor's report can unblock the read, and sleeps otherwise."""
        self._has_paused = True
        left_s = 0.0 if self._is_last_chance else max(min(map(self._limits.left_s, blocked)), 0.0)
        left_s, waited_s = max(left_s, *map(_grace_s, blocked)), self._limits.waited_s()
        pause_s = min(max(PAUSE_SHARE * waited_s, PAUSE_S_MIN), PAUSE_S_MAX)
        for required, lacking in blocked.items():
            if required.monitors_can_confirm(lacking):
                await required.ask(left_s, is_blocked=True)
                if required.error is None and (required.blockers(lacking) or required.needs_wait):
                    pause_s = max(pause_s, NODE_PAUSE_S_MIN)
                    timeout_s = max(min(pause_s, left_s), PAUSE_S_MIN)
                    await required.wait(timeout_s, continues=pause_s < left_s)
                return
        pause_s = min(pause_s, max(STEADY_PAUSE_S, waited_s / STEADY_CHECKS))
        sleep = clock.sleep_async if self._needs.is_async else time.sleep
        await resolved(sleep(min(pause_s, left_s)))
        for required in blocked:
            if required.may_have_more(is_on_primary=False):
                await required.ask(left_s, is_blocked=True)

    # Writes that stay without evidence

    async def _give_up(self, required: RequiredWrites, gap: EvidenceGap, lacking: Lacking) -> None:
        """Notes the problem of a request for whose writes the read does not wait any longer."""
        error = self._missing.error(required, gap, lacking)
        if gap in {EvidenceGap.LAGGING, EvidenceGap.OVERDUE}:
            self._missing.note_missed(required, lacking)
            # Every page of the user meets this write, and only `OVERDUE` is logged just once.
            limits = self._limits
            if limits.is_cookie(required) and age_s(lacking) >= limits.limit_s(required):
                gap = EvidenceGap.OVERDUE
        self._pending.remove(required)
        self._given_up[required] = self._blocked.pop(required)
        await self._do_without(required, gap, error)

    async def _do_without(
        self, required: RequiredWrites, gap: EvidenceGap, error: RendezvousError
    ) -> None:
        """Notes a problem. In place of an unasked checkpoint, the read still needs own writes."""
        if required.ticket is None:
            self._note_problem(required, gap, error)
            return
        self._charge_budget(required)
        if records := await self._needs.give_way(required, gap, error):
            self._pending.append(records)

    def _note_old_snapshot(self, required: RequiredWrites, branch_id: str) -> None:
        error = EvidenceGap.OLD_SNAPSHOT.error(
            f"the transaction on {self._source.server} does not show the write {branch_id},"
            " because its snapshot is older. Begin a new transaction, or use READ COMMITTED"
        )
        self._note_problem(required, EvidenceGap.OLD_SNAPSHOT, error)

    def _note_unclear_server(self, required: RequiredWrites, lacking: Lacking) -> None:
        """Reports a server that lacks a write, but may hold other data."""
        server = self._source.server
        if nameless := [one for one in lacking if lacking[one] is AbsenceReason.PROBABLY_FOREIGN]:
            error = EvidenceGap.NAMELESS.error(
                f"{server} cannot show the write {nameless[0]}: it holds other data, or it lags and"
                " its primary was flushed"
            )
            self._note_problem(required, EvidenceGap.NAMELESS, error)
        if unclear := [one for one in lacking if lacking[one] is AbsenceReason.UNCLEAR]:
            error = EvidenceGap.UNWATCHED.error(
                f"{server} lacks the write {unclear[0]}. {UNWATCHED}. If it has other data, leave"
                " it out of `servers` in the rule"
            )
            self._note_problem(required, EvidenceGap.UNWATCHED, error)
        self._elsewhere += (*nameless, *unclear)

    def _note_problem(
        self, required: RequiredWrites, gap: EvidenceGap, error: RendezvousError
    ) -> None:
        self._problems.append(Problem.of(required, gap, error, self._limits))

    # The span

    async def cause(self, *, has_evidence: bool) -> tuple[Cause, bool]:
        """Returns what has delayed the read, and whether that is only a guess."""
        cause = await self._blocking_cause(has_evidence=has_evidence)
        return cause or self._slow_step(), cause in {None, Cause.LAG}

    async def _blocking_cause(self, *, has_evidence: bool) -> Cause | None:
        """Returns what has blocked the read. None: nothing has, but one of its steps was slow."""
        last = self._obstacle
        if self._problems:
            first = self._problems[0]
            lacking = self._given_up.get(first.required, {})
            required, gap, cause = first.required, first.gap, cause_of(first.gap, first.error)
        elif last is not None:
            required, gap, lacking = last.required, last.gap, last.lacking
            cause = cause_of(gap, required.error)
        else:  # A read that has skipped its marker check falls back because of an earlier one.
            return self._missing.progress.stall.cause if self._has_tried_fallback else None
        may_know_more = cause in {Cause.LAG, Cause.LOST_WRITE, Cause.OPEN_TRANSACTION}
        if lacking and may_know_more and gap is not EvidenceGap.OWN_LOCKS:
            cause = await self._missing.cause(required, gap, lacking, has_arrived=has_evidence)
        is_cut_short = not has_evidence and self._limits.is_cut_short(required)
        return Cause.DEADLINE if cause is Cause.LAG and is_cut_short else cause

    def _slow_step(self) -> Cause:
        if self._needs.checkpoint is not None:
            return Cause.CHECKPOINT
        has_asked_node = any(one.has_asked for one in self._needs.writes)
        return Cause.CLUSTER if has_asked_node else Cause.MARKER_CHECK


def _must_return(required: RequiredWrites) -> bool:
    """Returns whether the budget has refused a read that cannot give way, so that it waits."""
    return required.ticket is not None and required.ticket.is_paid is False


def _grace_s(required: RequiredWrites) -> float:
    """Returns how much longer a read waits for its new marker before it decides anything."""
    return required.grace_until_s - clock.monotonic()
