"""Protects *startup reads*: the reads of a process that has not received any request yet.

That covers a web server while it starts, and the whole run of a script, such as a report or a loop
that polls a table for jobs. Both have a `ScriptSession`, whose `is_script` tells them apart.
`Reader.wait` creates a `StartupRead` before it waits for such a read, and calls `end` afterwards.

No context says which writes a startup read needs. So the process commits a *checkpoint*, a marker
without data, on the primary. Once the replica shows that marker, it has all earlier commits. Each
read needs a new checkpoint, because a polling loop's next job may be newer than the last
checkpoint. Within a transaction's snapshot, only the first read needs one.

For each replica, a *budget* limits the number of checkpoints and the time spent waiting for them
(`script_budget.py`). A replica read that no checkpoint covers may be stale, and is *counted*: it
increments `rendezvous_reads_without_evidence_total`. The first such read is also logged.

Unless the datastore's rule has `fresh = true`, the application has not asked for checkpoints. So
the read waits only briefly, and stays on its replica: a nightly report must not end up on the
primary.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from typing import NamedTuple

from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.system import Logger, clock, once
from rendezvous_raft.tracking import unprotected
from rendezvous_raft.tracking.read_source import RuleSettings, Source
from rendezvous_raft.tracking.required_checkpoints import CheckpointCause, RequiredCheckpoint
from rendezvous_raft.tracking.script_budget import ScriptBudget
from rendezvous_raft.tracking.script_session import ScriptSession
from rendezvous_raft.tracking.wait_budget import read_state_of

PATIENCE_S = 2.0
"""How long a startup read waits for its checkpoint to reach the replica. The limit
keeps a stuck replica from stalling a script."""
SERVERS_MAX = 1_000
"""Replicas whose budget a session remembers. This bounds the memory if addresses keep changing."""
SAME_READ_S = 1.0
"""How long the second wait of a read may reuse the checkpoint of its first wait.

With Django and SQLAlchemy, a read waits once to choose its server, and again when its query is
sent. The reuse therefore halves the number of checkpoints. If the query is never sent, the next
read looks like that second wait. This limit bounds the age of the checkpoint on which that next
read relies.
"""

_BUSY = (
    "code outside of any request has used up its budget of checkpoints for %s, so its reads may be"
    " stale. Check the replica's lag, or put each job or report into a `fresh()` block; see"
    " docs/outside-requests.md"
)

_log = Logger(__name__)


class _FirstWait(NamedTuple):
    """What a read's first wait leaves for its second wait. See `SAME_READ_S`."""

    server: str
    began_s: float
    reusable_until_s: float


_first_wait: ContextVar[_FirstWait | None] = ContextVar("rendezvous_start", default=None)


class StartupRead:
    """Decides whether one startup read gets a checkpoint, and charges the budget afterwards.

    `source` describes the read's connection. Its `snapshot` is set within a transaction that sees
    only the commits before its first statement.
    """

    def __init__(self, session: ScriptSession, source: Source, *, is_replica: bool) -> None:
        self._session, self._source, self._began_s = session, source, clock.monotonic()
        self._is_covered = source.snapshot is not None and source.snapshot.is_current
        """Whether the first read of the same transaction has proved the snapshot up to date."""
        self._refusal: Reason | None = None
        """Why the read gets no checkpoint although it needs one, as a label for the metric.
        `BUSY_SCRIPT` means that the budget is used up. `NO_REQUEST` stands for every other
        cause."""
        self.is_counted = False
        """Whether the wait has failed, and the caller has counted the read."""
        self.since_s: float | None = None
        """The moment after which the read's checkpoint must begin. None: the read gets none."""
        if self._is_covered or not is_replica:
            return
        first = _first_wait.get()
        # A transaction that already has its snapshot could never see a new checkpoint.
        if source.snapshot and source.snapshot.is_taken:
            self._refusal = Reason.NO_REQUEST
        elif first and first.server == source.server and self._began_s < first.reusable_until_s:
            self.since_s = first.began_s
        else:
            self._refusal = self._budget().refusal(self._began_s, is_script=session.is_script)
            self.since_s = None if self._refusal else self._began_s

    def required_checkpoint(self, rule: RuleSettings) -> RequiredCheckpoint | None:
        """Returns why the read needs a checkpoint and how recent it must be, or None.

        If the rule sets `fresh` for all reads, even a read beyond the budget needs a checkpoint.
        Such a read can reuse one that began after the start of the session.
        """
        is_always_fresh = rule.fresh and rule.fresh_paths is None and rule.fresh_tasks is None
        if is_always_fresh and not self._is_covered:
            return RequiredCheckpoint(
                CheckpointCause.FRESH, self.since_s or self._session.handling.began_s
            )
        if self.since_s is None:
            return None
        return RequiredCheckpoint(CheckpointCause.STARTUP, self.since_s)

    def end(self, rules: Sequence[RuleSettings], *, is_final: bool, has_fallen_back: bool) -> None:
        """Charges the budget, and counts a read that goes ahead without a checkpoint.

        `is_final` is False if this wait has only prepared the read, so that another wait follows.
        `has_fallen_back` means that the read goes to the primary instead of this replica.
        """
        now_s, session, source = clock.monotonic(), self._session, self._source
        # Only a wait that asked for a new checkpoint has its own start as `since_s`. A second wait
        # has the start of the first one, and is not charged again.
        if self.since_s == (began_s := self._began_s):
            latest = list(read_state_of(session).checkpoints.values())
            failed = any(one.failure and one.ended_s >= began_s for one in latest)
            self._budget().charge(began_s, now_s, is_script=session.is_script, has_failed=failed)
            _first_wait.set(_FirstWait(source.server, began_s, now_s + SAME_READ_S))
        if self.since_s is not None and (is_final or has_fallen_back):
            _first_wait.set(None)
        if is_final and not (has_fallen_back or self.is_counted):
            if self._refusal and rules:
                self._count(self._refusal, rules[0].service)
            elif source.snapshot and not source.snapshot.is_taken:
                source.snapshot.is_current = True

    def _budget(self) -> ScriptBudget:
        budgets, server = self._session.budgets, self._source.server
        if server not in budgets and len(budgets) >= SERVERS_MAX:
            budgets.clear()
        return budgets.setdefault(server, ScriptBudget(self._began_s, self._began_s))

    def _count(self, reason: Reason, service: str) -> None:
        """Counts a read without a checkpoint. All four cases do so, but each logs differently."""
        server = self._source.server
        if self._budget().has_failed:  # The read whose checkpoint failed has logged the cause.
            evidence.count(Reason.NO_REQUEST)
        elif not (self._session.is_script or self._budget().has_expired(self._began_s)):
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
