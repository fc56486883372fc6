"""Protects the reads that no request bounds, and so need all commits before their own start.

A request normally learns of writes only when it arrives, and through contexts. These reads may
follow news from anywhere (`Handling.quiet_s`):

- those of a thread, a worker or a script without a request, which has a `ScriptSession`
- those of a task that outlives its request, and may serve other users
- those of a stream of events, and of any other response that has begun and then paused

Each takes a new checkpoint, because the next job of a loop may be newer than the last checkpoint.
Within a transaction's snapshot, only the first read needs one.

A script, and a server that is still starting, have a *budget* for that (`script_budget.py`). They
wait only briefly, and stay on their replica: a nightly report must not end up on the primary.
"""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import Session
from rendezvous_raft.system import Logger, clock, once
from rendezvous_raft.tracking.checkpoints.required_checkpoints import (
    CheckpointCause,
    RequiredCheckpoint,
)
from rendezvous_raft.tracking.checkpoints.script_budget import PERIOD_S, ScriptBudget
from rendezvous_raft.tracking.read_source import RuleSettings, Source
from rendezvous_raft.tracking.reads import unprotected
from rendezvous_raft.tracking.reads.server_memory import ServerMemory
from rendezvous_raft.tracking.reads.wait_budget import read_state_of
from rendezvous_raft.tracking.script_session import ScriptSession
from rendezvous_raft.tracking.sync_async import resolved

_BUSY = (
    "code outside of any request has used up its budget of checkpoints for %s, so its reads may be"
    " stale. Check the replica's lag, or put each job or report into a `fresh()` block; see"
    " docs/outside-requests.md"
)

_log = Logger(__name__)


class ReadStart:
    """The start of one read, and whether the read needs all commits before that moment."""

    _cause: CheckpointCause | None = None
    _budget: ScriptBudget | None = None
    """Only a script and a starting server have one."""
    refusal: Reason | None = None
    """Why the read gets no checkpoint although it needs one, as a label for the metric."""
    _is_needed = False
    """Whether the read has asked for a checkpoint after its own start."""
    _ended_s: float | None = None

    def __init__(self, session: Session, source: Source | None, memory: ServerMemory) -> None:
        self._session, self._source, self.began_s = session, source, clock.monotonic()
        self._server, self._memory = source.server if source else "", memory

    @property
    def needs_checkpoint(self) -> bool:
        """Whether `examine` has found that no earlier read's evidence holds for this one."""
        return self._cause is not None and self._source is not None

    async def examine(self, rules: Sequence[RuleSettings]) -> None:
        """Finds out whether the read needs a separate checkpoint. Call it before the wait."""
        session, source, quiet_s = self._session, self._source, self._session.handling.quiet_s
        if quiet_s is None or session.fresh_block is not None or not rules:
            return
        if source is None:
            self._cause = None if quiet_s else CheckpointCause.NO_REQUEST
            return
        # A transaction that already has its snapshot could never see a new checkpoint.
        snapshot = source.snapshot
        is_too_late = snapshot is not None and snapshot.is_taken
        if snapshot and (snapshot.is_current or (is_too_late and not session.is_lasting)):
            return
        if quiet_s:
            if self.began_s >= session.handling.active_s + quiet_s:
                session.needs.note_unknown_writes(are_own=False)
        elif isinstance(session, ScriptSession) and session.is_starting:
            self._budget = budget = self._memory.budget_of(source)
            if await resolved(source.is_replica()):
                self.refusal = Reason.NO_REQUEST if is_too_late else budget.refusal(self.began_s)
                self._cause = None if self.refusal else CheckpointCause.STARTUP
        elif any(one.fresh is not False for one in rules) and await resolved(
            source.may_lag(rules[0])
        ):
            is_known = is_too_late and await resolved(source.is_replica())
            self.refusal = Reason.NO_REQUEST if is_known else None
            self._cause = None if is_too_late else CheckpointCause.NO_REQUEST

    def moment_s(self) -> float:
        """Returns when the read began, for a checkpoint that has to follow that moment."""
        self._is_needed = True
        return self.began_s

    def required(self, rule: RuleSettings) -> list[RequiredCheckpoint]:
        """Returns the checkpoint that the read needs because of its start, if any."""
        found = [RequiredCheckpoint(self._cause, self.moment_s())] if self._cause else []
        is_always_fresh = rule.fresh and rule.fresh_paths is None and rule.fresh_tasks is None
        if is_always_fresh and self._budget:  # Even a read beyond the budget is fresh then.
            found.append(RequiredCheckpoint(CheckpointCause.FRESH, self._session.handling.began_s))
        return found

    def note_end(self, ended_s: float) -> None:
        """Notes when the wait has ended, for a read whose query has run since."""
        self._ended_s = ended_s

    def end(self) -> None:
        """Charges a script's budget for the wait."""
        session, began_s = self._session, self.began_s
        if self._source is None or not (self._is_needed or session.handling.quiet_s is not None):
            return
        now_s = session.handling.active_s = clock.monotonic()
        if self._budget and self._is_needed:
            latest = list(read_state_of(session).checkpoints.values())
            failed = any(one.failure and one.ended_s >= began_s for one in latest)
            ended_s = self._ended_s or now_s
            self._budget.charge(began_s, ended_s, is_script=session.is_script, has_failed=failed)

    def note_evidence(self) -> None:
        """Notes that the read has its checkpoint, which also covers the rest of its snapshot."""
        if self._cause and self._source and self._source.snapshot:
            self._source.snapshot.is_current = True

    def count_refusal(self, service: str) -> None:
        """Counts a read that has got no checkpoint. Each `refusal` logs differently."""
        reason = self.refusal or Reason.NO_REQUEST
        session, server, budget = self._session, self._server, self._budget
        if budget and budget.has_failed:  # That checkpoint has logged the cause.
            evidence.count(Reason.NO_REQUEST)
        elif (
            budget and not session.is_script and self.began_s < session.handling.began_s + PERIOD_S
        ):
            # A healthy server must start without a warning, however much it reads. That includes
            # a migration on Galera, whose reads follow a write and so may have an old snapshot.
            evidence.count_silently(reason)
            if once.is_first("startup", server, hourly=True):
                _log.info("some startup reads of %s get no checkpoint, and may be stale", server)
        elif reason is Reason.NO_REQUEST:
            unprotected.count(reason, service)  # Warns once for each line of the application.
        else:
            is_first = once.is_first(reason, server, hourly=True)
            evidence.count(reason, _BUSY % server if is_first else "")
