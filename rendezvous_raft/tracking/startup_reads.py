"""Protects *startup reads*: those of a script, and of a server before its first request.

No context says which writes such a read needs. So the read takes a checkpoint, which covers all
earlier commits, while the budget of `script_budget.py` lasts.

The invariant: a replica read has its own checkpoint, or shows in the metric and in the log. For
example, a worker takes a job from a queue, and reads the job's row. The checkpoint of its previous
read is older than that row, so the worker takes a new one.

Unless the rule is fresh, the application has not asked for these checkpoints. So the read waits
only briefly, and stays on its replica: a nightly report must not end up on the primary.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar

from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.system import Logger, clock
from rendezvous_raft.tracking import missing_evidence, unprotected
from rendezvous_raft.tracking.required_checkpoints import CheckpointCause, RequiredCheckpoint
from rendezvous_raft.tracking.script_budget import ScriptBudget
from rendezvous_raft.tracking.script_session import ScriptSession
from rendezvous_raft.tracking.sources import RuleSettings, Source
from rendezvous_raft.tracking.wait_budget import read_state_of

PATIENCE_S = 2.0
"""How long a read waits for a checkpoint, so that a stuck replica does not stall a script."""
SERVERS_MAX = 1_000
"""Replicas whose budget a session remembers. This bounds the memory if addresses keep changing."""
SAME_READ_S = 1.0
"""With Django and SQLAlchemy, a read waits twice: to choose its server, and when it is sent. Within
this time, both waits share a checkpoint, which halves the cost. The limit keeps a read that was
never sent from passing an old checkpoint on."""

_BUSY = (
    "code outside of any request has used up its budget of checkpoints for %s, so its reads may be"
    " stale. Check the replica's lag, or put each job or report into a `fresh()` block; see"
    " docs/outside-requests.md"
)

_log = Logger(__name__)
_chosen = ContextVar("rendezvous_start", default=("", 0.0, 0.0))
"""For a read between its two waits: its server, its start, and the end of `SAME_READ_S`."""


class StartupRead:
    """Decides whether one startup read gets a checkpoint, and charges the budget afterwards."""

    def __init__(self, session: ScriptSession, source: Source, *, is_replica: bool) -> None:
        self._session, self._source, self._began_s = session, source, clock.monotonic()
        self._is_covered = source.snapshot is not None and source.snapshot.is_current
        self._refusal: Reason | None = None
        """Why the read gets no checkpoint, although it needs one."""
        self.is_counted = False
        """Whether the wait has failed, and the caller has counted the read."""
        self.since_s: float | None = None
        """The moment after which the read's checkpoint must begin. None: the read gets none."""
        if self._is_covered or not is_replica:
            return
        server, since_s, overdue_s = _chosen.get()
        if source.snapshot and source.snapshot.is_taken:  # It cannot show a new checkpoint.
            self._refusal = Reason.NO_REQUEST
        elif server == source.server and self._began_s < overdue_s:
            self.since_s = since_s
        else:
            self._refusal = self._budget().refusal(self._began_s, is_script=session.is_script)
            self.since_s = None if self._refusal else self._began_s

    def required_checkpoint(self, rule: RuleSettings) -> RequiredCheckpoint | None:
        """Returns what the read needs of a checkpoint for the data of a rule."""
        is_always_fresh = rule.fresh and rule.fresh_paths is None and rule.fresh_tasks is None
        if is_always_fresh and not self._is_covered:
            return RequiredCheckpoint(CheckpointCause.FRESH, self.since_s or self._session.began_s)
        if self.since_s is None:
            return None
        return RequiredCheckpoint(CheckpointCause.STARTUP, self.since_s)

    def end(self, rules: Sequence[RuleSettings], *, is_final: bool, has_fallen_back: bool) -> None:
        """Charges the budget, and counts a read that goes ahead without a checkpoint."""
        now_s, session, source = clock.monotonic(), self._session, self._source
        if self.since_s == (began_s := self._began_s):  # This wait has taken the checkpoint.
            latest = list(read_state_of(session).checkpoints.values())
            failed = any(one.failure and one.ended_s >= began_s for one in latest)
            self._budget().charge(began_s, now_s, is_script=session.is_script, has_failed=failed)
            _chosen.set((source.server, self._began_s, now_s + SAME_READ_S))
        if self.since_s is not None and (is_final or has_fallen_back):
            _chosen.set(("", 0.0, 0.0))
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
        server = self._source.server
        if self._budget().has_failed:  # That read has logged the cause.
            evidence.count(Reason.NO_REQUEST)
        elif not (self._session.is_script or self._budget().has_expired(self._began_s)):
            # A healthy server must start without a warning, however much it reads. That includes
            # a migration on Galera, whose reads follow a write and so may have an old snapshot.
            evidence._increment(reason)  # noqa: SLF001 - the module is public
            if missing_evidence.reported.add(("startup", server)):
                _log.info("some startup reads of %s get no checkpoint, and may be stale", server)
        elif reason is Reason.NO_REQUEST:
            unprotected.count(reason, service)
        else:
            is_first = missing_evidence.reported.add((reason, server))
            evidence.count(reason, _BUSY % server if is_first else "")
