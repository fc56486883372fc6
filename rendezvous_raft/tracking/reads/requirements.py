"""Finds out which writes one read needs on one server, for the data of one rule.

The read needs one `RequiredWrites` for its request, one for each earlier request that it follows,
and one for its *checkpoint*: a position or marker of the primary, which stands for all earlier
commits. `required_checkpoints.py` has the pure rules for that checkpoint, and this module the I/O.

The work has two halves, because a read that falls back at once needs no checkpoint. `find` only
plans a new checkpoint, and `complete` commits it.

A read *gives way* if the budget refuses its checkpoint. It then needs only its caller's own writes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from rendezvous_raft.base.system import clock
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import Session
from rendezvous_raft.context.claims import claimed_markers
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.tracking.blocks import while_suppressed
from rendezvous_raft.tracking.checkpoints.checkpoint_queue import Checkpoint, CheckpointQueue
from rendezvous_raft.tracking.checkpoints.required_checkpoints import (
    CheckpointCause,
    CheckpointChoice,
    RequiredCheckpoint,
    ServerState,
    choose,
    required_checkpoint,
    stand_ins,
)
from rendezvous_raft.tracking.checkpoints.ticket import FREE_S, Ticket
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.read_source import CheckpointWriter, NoCheckpoint, RuleSettings
from rendezvous_raft.tracking.reads.marker_checks import MarkerChecks
from rendezvous_raft.tracking.reads.own_records import find_records
from rendezvous_raft.tracking.reads.read_limits import ReadLimits
from rendezvous_raft.tracking.reads.required_writes import (
    CheckpointWrites,
    ClusterAccess,
    RequiredWrites,
    requests_of,
)
from rendezvous_raft.tracking.reads.server_memory import ServerMemory
from rendezvous_raft.tracking.reads.unbound_reads import ReadStart
from rendezvous_raft.tracking.reads.verdicts import Problem
from rendezvous_raft.tracking.reads.wait_budget import read_state_of
from rendezvous_raft.tracking.sync_async import resolved


class CheckpointPlan(NamedTuple):
    """A checkpoint that the read has yet to take."""

    writes: CheckpointWrites
    since_s: float
    writer: CheckpointWriter
    queue: CheckpointQueue
    is_futile: bool
    """Whether the replica is known to lag, so that the read should first try the primary."""
    refusal: EvidenceGap | None = None
    """Why the read gives way, without trying the checkpoint."""


class Requirements:
    """The writes that one read needs on one server. Only `find` makes use of that server."""

    _checks: MarkerChecks
    _memory: ServerMemory
    plan: CheckpointPlan | None = None
    checkpoint: CheckpointWrites | None = None
    """The read's checkpoint, which may have failed. It is also among `writes`."""
    has_asked_node = False
    given_up: Problem | None = None
    """The checkpoint that the read does without, if it has given way."""
    _asked_s: float
    """When the read began to seek its checkpoint."""
    _requirement: RequiredCheckpoint | None = None
    _stand_ins: Iterable[str] = ()
    """The request's markers that save the read its checkpoint, if its server has one of them."""
    _without_node: Sequence[RequiredWrites] = ()
    """The requests whose node has not answered. The checkpoint covers their unnamed writes."""

    def __init__(
        self,
        session: Session,
        rule: RuleSettings,
        cluster: ClusterAccess | None,
        start: ReadStart,
        *,
        is_async: bool,
    ) -> None:
        self.session, self.rule, self.start, self.is_async = session, rule, start, is_async
        self.shared = read_state_of(session)
        self.limits = ReadLimits(session, self.shared, rule)
        self.writes: list[RequiredWrites] = []
        self._repairs: list[RequiredWrites] = []
        """The requests that this read *repairs*: its checkpoint covers their unnamed writes."""
        for one in requests_of(session):
            access = None if cluster is None or self.is_passed_on(one) else cluster
            self.writes.append(RequiredWrites(one, rule, access, self.shared.node_answers))
            if self.writes[-1].needs_repair:
                self._repairs.append(self.writes[-1])
        self.may_ask_nodes = cluster is not None and bool(self.writes)
        self._has_asked_for_repairs = not self._repairs

    def is_passed_on(self, request: Session) -> bool:
        """Returns whether a session holds the markers of a cookie that a caller has passed on.

        Those markers arrive without their request ids, so no node can find their branches.
        """
        is_cookie = request is not self.session and self.limits.has_cookie
        return is_cookie and request.request_id == self.session.request_id

    async def find(self, checks: MarkerChecks, memory: ServerMemory) -> None:
        """Finds out which writes the read needs besides those that the context names."""
        self._checks, self._memory, found = checks, memory, self._unnamed_writes()
        for one in self.writes:
            source = checks.source
            await one.add_other_names(source, memory.origins_of(source.server, self.rule))
        if self.may_ask_nodes:
            await self._ask_nodes(one for one in self.writes if one not in self._repairs)
            self._without_node = [one for one in self.writes if one.lacks_only_node]
            if self._without_node:
                found.append(RequiredCheckpoint(CheckpointCause.NO_NODE, self.start.began_s))
        requirement = self._requirement = required_checkpoint(
            self.session, self.rule, found, in_snapshot=checks.in_snapshot
        )
        if requirement is None:
            return
        source, checks.seen.may_lag = checks.source, True
        may_lag = source.is_follower or not requirement.cause.is_doubt
        if not (may_lag or await resolved(source.may_lag(self.rule))):
            self._note_primary()
            return
        self._stand_ins = () if found else stand_ins(self.session, self.rule, requirement)
        if not self._stand_ins:
            await self._plan_checkpoint(requirement)

    async def complete(self) -> None:
        """Commits the planned checkpoint, and asks a node for what that has not repaired."""
        plan, self.plan = self.plan, None
        if plan and (gap := plan.refusal):
            text = f"no checkpoint shows that {self._checks.source.server} is up to date"
            await self.give_way(plan.writes, gap, gap.error(text))
        elif plan:
            await self._take(plan)
        if not self._has_asked_for_repairs:
            self._has_asked_for_repairs = True
            await self._ask_nodes(self._repairs)

    async def replace_stand_ins(self) -> bool:
        """Takes a checkpoint after all if the markers that stood for it are in another shard.

        Call it once the server has shown what it will ever have. Returns whether it has added one.
        """
        later, self._stand_ins = self._stand_ins, ()
        if not (later and self._requirement and self._checks.seen.found.isdisjoint(later)):
            return False
        if not any(map(self.writes[0].is_closed, later)):
            await self._plan_checkpoint(self._requirement)
            await self.complete()
        return self.checkpoint is not None

    async def give_way(
        self, unasked: RequiredWrites, gap: EvidenceGap, error: RendezvousError
    ) -> CheckpointWrites | None:
        """Drops a checkpoint. Returns the caller's records, if the read needs those in its place.

        The read is counted in any case: as `own_writes`, unless the records could not be had.
        """
        ticket, caller = unasked.ticket, self.session.handling.caller
        assert ticket is not None  # noqa: S101 - only its holder gives way
        if unasked in self.writes:
            self.writes.remove(unasked)
        self.checkpoint, now_s = None, clock.monotonic()
        records: list[str] | None = []
        if self._checks.failure is not None:  # A later read may be able to check for markers.
            records = None if caller else []
        elif gap is not EvidenceGap.DISTANT:
            ticket.gave_way_s = ticket.gave_way_s or now_s
            # A caller with the token has named its writes itself.
            if caller and ticket.priority is not Priority.PAGE:
                if self._requirement and ticket.records[0] < self._requirement.since_s:
                    ticket.records = now_s, await self._find_records(unasked, ticket)
                records = ticket.records[1]
        reason = gap.reason if gap is EvidenceGap.DISTANT else Reason.OWN_WRITES
        if records is None:
            reason = Reason.NO_CHECKPOINT if gap is EvidenceGap.BUDGET else gap.reason
        self.given_up = Problem(self.rule.service, unasked, gap, error, reason, is_fatal=False)
        if not records:
            return None
        own = CheckpointWrites(self.session, self.rule, CheckpointCause.RECORD)
        own.use_records(records)
        self._checks.checkpoints.update(records)
        self._add(own)
        return own

    async def _find_records(self, unasked: RequiredWrites, ticket: Ticket) -> list[str] | None:
        """Asks for the caller's records, unless the primary has just left the read waiting."""
        make_writer = self._checks.source.checkpoint_writer
        failure = isinstance(unasked, CheckpointWrites) and unasked.checkpoint.failure
        if make_writer is None or (failure and failure.is_silent):
            return None
        return await find_records(make_writer(), self.rule, self.session.handling.caller, ticket)

    async def _take(self, plan: CheckpointPlan) -> None:
        cause, ticket = plan.writes.cause, plan.writes.ticket
        end_s = ticket.asking_end_s() if ticket else math.inf
        checkpoint = await plan.queue.take(
            plan.writer,
            self.rule,
            plan.since_s,
            proceeds=self.limits.proceeds or cause.reason is not None,
            is_async=self.is_async,
            is_doubt=cause.is_doubt,
            end_s=end_s,
        )
        if checkpoint.was_hurried and checkpoint.ended_s >= end_s:
            cause_text = "the budget for checkpoints allows no longer wait for the primary"
            checkpoint = checkpoint._replace(failure=NoCheckpoint(cause_text, is_silent=True))
        if not checkpoint.was_hurried:  # Work after the response has time to try again.
            self.shared.checkpoints[plan.queue] = checkpoint
        if checkpoint.failure is None:
            budget = self._memory.budget_of(self._checks.source)
            budget.note_checkpoint(checkpoint.began_s, checkpoint.ended_s)
        if ticket:
            has_failed = checkpoint.failure is not None
            ticket.charge_asking(self._asked_s, clock.monotonic(), has_failed=has_failed)
        self._use(plan.writes, checkpoint, plan.queue)

    def _unnamed_writes(self) -> list[RequiredCheckpoint]:
        """Returns what this read needs beyond the moment of its request."""
        session, found = self.session, self.start.required(self.rule)
        if claimed_markers(session, branch_prefix(self.rule.service)) != []:
            found.append(RequiredCheckpoint(CheckpointCause.CLAIM, session.handling.began_s))
        for one in self._repairs:
            is_cookie = self.limits.is_cookie(one)
            cause = CheckpointCause.COOKIE if is_cookie else CheckpointCause.CONTEXT
            found.append(RequiredCheckpoint(cause, one.session.needs.since_s or self.start.began_s))
        return found

    async def _ask_nodes(self, requests: Iterable[RequiredWrites]) -> None:
        """Asks for the writes that others may have made."""
        is_on_primary = self._checks.is_on_primary
        unsure = [
            one
            for one in requests
            if one.has_node
            and one.may_have_more(is_on_primary=is_on_primary(one.session.writes.markers))
        ]
        for one in unsure:
            self.has_asked_node = True
            await one.ask(self.limits.left_s(one), is_blocked=False)

    async def _plan_checkpoint(self, requirement: RequiredCheckpoint) -> None:
        """Reuses the request's checkpoint or plans a new one, unless the server is the primary."""
        rule, source, cause = self.rule, self._checks.source, requirement.cause
        added = CheckpointWrites(self.session, rule, cause)
        if source.checkpoint_writer is None or not rule.trust_connection:
            self._add(added)
            return
        writer = source.checkpoint_writer()
        queue, now_s = self._memory.queue_of(writer, rule), clock.monotonic()
        state = ServerState(
            now_s,
            snapshot_s=source.snapshot.taken_s if source.snapshot else None,
            known=self.shared.checkpoints.get(queue),
            has_fallen_back=now_s < self._checks.seen.lagging_until_s and source.prefers_primary,
            is_lagging=queue.is_lagging(),
            falls_back_at_once=rule.when_late == "primary" and not rule.primary_after,
        )
        may_suffice = not source.is_follower and state.suffices_as_primary(requirement.since_s)
        choice = choose(requirement, state)
        if may_suffice and await while_suppressed(writer.is_primary(rule)):
            self._note_primary()
            return
        self._asked_s, added.ticket = clock.monotonic(), self._ticket(requirement, queue)
        plan = CheckpointPlan(added, requirement.since_s, writer, queue, is_futile=False)
        is_known = choice is CheckpointChoice.KNOWN
        if refusal := added.ticket and self._refusal(added.ticket, cause, is_known=is_known):
            self.plan = plan._replace(refusal=refusal)
        elif is_known and state.known:
            self._use(added, state.known, queue)
        elif await resolved(source.follows_locks(rule)):  # A checkpoint would bring the lock.
            added.follows_locks, added.ticket = True, None
            self._add(added)
        else:
            self.plan = plan._replace(is_futile=choice is CheckpointChoice.FALL_BACK)

    def _ticket(self, requirement: RequiredCheckpoint, queue: CheckpointQueue) -> Ticket | None:
        """Returns the request's account with the budget. None: the read never gives way."""
        session, shared, (cause, since_s) = self.session, self.shared, requirement
        is_startup = cause is CheckpointCause.STARTUP
        if not (cause.is_doubt or is_startup) or (priority := session.priority) is Priority.FIRM:
            return None
        if self._without_node:  # Only the checkpoint covers the request's own parallel writes.
            return None
        ticket = shared.tickets.get(queue)
        if ticket is None or not ticket.serves(since_s, is_bounded=session.handling.quiet_s != 0):
            firm_s = session.needs.firm_s
            ticket = shared.tickets[queue] = Ticket(
                self._memory.budget_of(self._checks.source),
                priority,
                since_s,
                is_binding=firm_s > shared.returned_s.get(queue, -math.inf),
                is_script=is_startup,
            )
        return ticket

    def _refusal(
        self, ticket: Ticket, cause: CheckpointCause, *, is_known: bool
    ) -> EvidenceGap | None:
        """Returns why a read gives way at once, if it does."""
        is_page = ticket.priority is Priority.PAGE and cause is CheckpointCause.NEWS
        if is_page and not is_known and ticket.budget.is_distant(clock.monotonic()):
            return EvidenceGap.DISTANT
        # A snapshot could never show a new checkpoint.
        is_too_late = self._checks.in_snapshot and not is_known
        return EvidenceGap.BUDGET if is_too_late or not ticket.admit() else None

    def _note_primary(self) -> None:
        """Notes that the read needs no checkpoint, and may bring news for the next read."""
        self._checks.seen.may_lag = False
        self.session.needs.note_read(is_on_primary=True)
        self._note_repairs()

    def _use(self, added: CheckpointWrites, checkpoint: Checkpoint, queue: CheckpointQueue) -> None:
        if checkpoint.failure is None:
            self._checks.checkpoints.add(checkpoint.branch_id)
            # A slow commit must not use up the wait budget.
            self.limits.began_s = max(self.limits.began_s, checkpoint.ended_s - FREE_S)
            self._note_repairs()
        added.use(checkpoint, queue)
        self._add(added)

    def _add(self, added: CheckpointWrites) -> None:
        # After a failed repair, `RequiredWrites.uncertainty` names the cause better.
        is_failed_repair = self._repairs and added.checkpoint.failure is not None
        if not is_failed_repair or added.cause is CheckpointCause.FRESH:
            self.writes.append(added)
            self.checkpoint = added

    def _note_repairs(self) -> None:
        for required in (*self._repairs, *self._without_node):
            required.note_repair()
