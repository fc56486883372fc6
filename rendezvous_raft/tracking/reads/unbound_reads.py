"""Protects the reads that no request bounds, and so need all commits before their own start.

A request normally learns of writes only when it arrives, and through contexts. These reads may
follow news from anywhere (`Handling.quiet_s`):

- those of a thread, a worker or a script without a request, which has a `ScriptSession`
- those of a task that outlives its request, and may serve other users
- those of a stream of events, and of any other response that has begun and then paused

Each takes a new checkpoint, because the next job of a loop may be newer than the last checkpoint.
Within a transaction's snapshot, only the first read needs one.

A script, and a server that is still starting, wait only briefly, and stay on their replica: a
nightly report must not end up on the primary. `freshness_budget.py` bounds the price for all.
"""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.base.system import clock
from rendezvous_raft.context import Session, workload
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.tracking.checkpoints.required_checkpoints import (
    CheckpointCause,
    RequiredCheckpoint,
)
from rendezvous_raft.tracking.read_source import RuleSettings, Source
from rendezvous_raft.tracking.script_session import ScriptSession
from rendezvous_raft.tracking.sync_async import resolved

START_S = 60.0
"""For this long, a starting server logs no warning about its budget, however much it reads."""


class ReadStart:
    """The start of one read, and whether the read needs all commits before that moment."""

    _cause: CheckpointCause | None = None
    is_too_late = False
    """Whether the read needs a checkpoint, but its transaction has a snapshot already."""

    def __init__(self, session: Session, source: Source | None) -> None:
        self._session, self._source, self.began_s = session, source, clock.monotonic()

    @property
    def is_during_start(self) -> bool:
        """Whether a server reads while it starts."""
        session = self._session
        is_starting = isinstance(session, ScriptSession) and session.is_starting
        is_recent = self.began_s < session.handling.began_s + START_S
        return is_starting and is_recent and not session.is_script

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
                session.needs.note_unknown_writes(are_own=False, priority=Priority.READ)
        elif isinstance(session, ScriptSession) and session.is_starting:
            is_replica = await resolved(source.is_replica())
            self._note_server(may_lag=is_replica)
            self.is_too_late = is_replica and is_too_late
            self._cause = CheckpointCause.STARTUP if is_replica and not is_too_late else None
        elif any(one.fresh is not False for one in rules):
            may_lag = await resolved(source.may_lag(rules[0]))
            self._note_server(may_lag=may_lag)
            self.is_too_late = may_lag and is_too_late and await resolved(source.is_replica())
            self._cause = CheckpointCause.NO_REQUEST if may_lag and not is_too_late else None

    def _note_server(self, *, may_lag: bool) -> None:
        """Lets a relay look up on a replica what it has just read on the primary, at any lag.

        That must not keep callers waiting: not those of a server that starts, or has no requests.
        """
        needs = self._session.needs
        if self._session.is_lasting and not (workload.hides_calls() or self.is_during_start):
            if may_lag and needs.has_read_primary:
                needs.firm_s = self.began_s
            needs.has_read_primary = not may_lag

    def required(self, rule: RuleSettings) -> list[RequiredCheckpoint]:
        """Returns the checkpoint that the read needs because of its start, if any."""
        is_always_fresh = rule.fresh and rule.fresh_paths is None and rule.fresh_tasks is None
        if is_always_fresh and self._cause is CheckpointCause.STARTUP:
            return [RequiredCheckpoint(CheckpointCause.FRESH, self.began_s)]
        return [RequiredCheckpoint(self._cause, self.began_s)] if self._cause else []

    def end(self) -> None:
        """Notes that the wait is over. It was no pause, because the application has not run."""
        if self._source is not None:
            self._session.handling.active_s = clock.monotonic()

    def note_evidence(self) -> None:
        """Notes that the read has its checkpoint, which also covers the rest of its snapshot."""
        if self._cause and self._source and self._source.snapshot:
            self._source.snapshot.is_current = True
