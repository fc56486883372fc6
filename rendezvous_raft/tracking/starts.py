"""Gives evidence to the reads of a command, and of a server that has not begun to serve.

Such code has no request, so nobody knows which writes it needs: a loop that polls for jobs looks
like a report. A checkpoint that begins after the read itself is right for both. That is expensive,
so the reads of each replica have an allowance for each minute.

One invariant holds: a read has its own checkpoint, or is counted. Beyond the allowance, only a
sample of the reads takes checkpoints, which show whether the replica is healthy. If it is, the
other reads count as `busy_script` and log no warning. Otherwise they count as `no_request`.

Unless its rule is fresh, the application has not asked for these checkpoints. So the read waits
only briefly, and stays on its replica: a nightly report must not end up on the primary.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass

from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.system import clock
from rendezvous_raft.tracking import unprotected
from rendezvous_raft.tracking.budgets import memory_of
from rendezvous_raft.tracking.demands import Cause, Demand
from rendezvous_raft.tracking.lasting import LastingSession
from rendezvous_raft.tracking.sources import Rule, Source

SCRIPT_S = 60.0
"""The period of an allowance."""
READS_MAX = 1_000
"""Reads of one replica that get a checkpoint each, within `SCRIPT_S`."""
PATIENCE_S = 2.0
"""How long a replica may take for one checkpoint. A starting server has this time for all."""
WAITS_S_MAX = 10.0
"""How long a script waits for checkpoints within `SCRIPT_S`, before it takes only samples."""
SAMPLE_S = 1.0
"""The shortest pause between two samples."""
SAMPLE_SHARE = 0.05
"""The share of its time that a script spends on samples."""
HEALTHY_LAG_S = 0.15
"""A replica lags if it takes longer, on average, to show a checkpoint after its commit."""
FREE_S = 0.01
"""What a checkpoint takes on healthy servers. The allowance pays only for the rest of a wait."""
SERVERS_MAX = 1_000
"""Replicas whose allowance a session remembers."""
SAME_READ_S = 1.0
"""The longest time between the wait that chooses a server, and the final wait of the same read."""

_TOO_SLOW = (
    "its replica lags too much for a checkpoint before each read. Check the replica's lag, or put"
    " each job or the whole report into a `fresh()` block"
)

_chosen: ContextVar[tuple[str, float, float]] = ContextVar(
    "rendezvous_start", default=("", 0.0, -math.inf)
)
"""The server and the moment of a read whose final wait is yet to come, and when that is overdue."""


@dataclass(slots=True)
class _Allowance:
    """What the reads of one replica have spent."""

    until_s: float
    checkpoints: int = 0
    waited_s: float = 0.0
    lagged_s: float = 0.0
    """The part of the waits that has followed the commits. Distance alone adds nothing to it."""
    has_failed: bool = False
    next_sample_s: float = -math.inf


class StartingRead:
    """One wait of a read, in a session that `is_starting`."""

    def __init__(self, session: LastingSession, source: Source, *, is_replica: bool) -> None:
        self._session, self._source, self._began_s = session, source, clock.monotonic()
        self._allowance: _Allowance | None = None
        self._has_failed = self._takes_checkpoint = self._continues = False
        snapshot = source.snapshot
        self._is_covered = snapshot is not None and snapshot.is_current
        self._is_counted = is_replica and not self._is_covered
        self.since_s: float | None = None
        """The read would be counted without a checkpoint that began after this moment."""
        if self._is_counted and not (snapshot and snapshot.is_taken):
            self.since_s = self._choose_moment()
            self._is_counted = self.since_s is None

    def demand(self, rule: Rule) -> Demand | None:
        """Returns what the read needs of a checkpoint for the data of a rule."""
        if is_always_fresh(rule) and not self._is_covered:
            return Demand(Cause.FRESH, self.since_s or self._session.began_s)
        return None if self.since_s is None else Demand(Cause.START, self.since_s)

    def note_failure(self) -> None:
        """Notes that the read has no evidence, and that the caller has counted it."""
        self._has_failed, self._is_counted = True, False
        if self._allowance is not None:
            self._allowance.has_failed = True

    def end(self, rules: Sequence[Rule], *, is_final: bool, has_moved: bool) -> None:
        """Charges the allowance, and counts a read that goes ahead without evidence."""
        now_s, source, allowance = clock.monotonic(), self._source, self._allowance
        is_over = is_final or has_moved
        if self.since_s is not None and (is_over or not self._continues):
            _chosen.set(("" if is_over else source.server, self.since_s, now_s + SAME_READ_S))
        if allowance is not None and self._takes_checkpoint:
            waited_s, used = now_s - self._began_s, memory_of(self._session).last_used
            allowance.waited_s += max(waited_s - FREE_S, 0.0)
            allowance.lagged_s += min(now_s - used.ended_s, waited_s) if used else 0.0
            allowance.next_sample_s = now_s + max(SAMPLE_S, waited_s / SAMPLE_SHARE)
        if is_final and not has_moved:
            if self._is_counted and rules:
                self._count(rules[0].service)
            elif source.snapshot and not (source.snapshot.is_taken or self._has_failed):
                source.snapshot.is_current = True

    def _count(self, service: str) -> None:
        allowance = self._allowance
        if allowance is not None and allowance.has_failed:  # That read has named the cause.
            evidence.count(Reason.NO_REQUEST)
        elif allowance is None or self._began_s >= allowance.until_s:
            unprotected.count(Reason.NO_REQUEST, service)
        elif allowance.lagged_s > HEALTHY_LAG_S * allowance.checkpoints:
            unprotected.count(Reason.NO_REQUEST, service, _TOO_SLOW)
        else:
            evidence.count(Reason.BUSY_SCRIPT)

    def _choose_moment(self) -> float | None:
        session, server, now_s = self._session, self._source.server, self._began_s
        allowance: _Allowance | None = session.allowances.get(server)
        # A web server whose framework has no hook never seems to serve, so it gets no renewal.
        if allowance is None or (now_s >= allowance.until_s and session.is_script):
            if len(session.allowances) >= SERVERS_MAX:
                session.allowances.clear()
            allowance = session.allowances[server] = _Allowance(now_s + SCRIPT_S)
        self._allowance = allowance
        chosen_server, since_s, overdue_s = _chosen.get()
        if chosen_server == server and now_s < overdue_s:
            self._continues = True
            return since_s
        if allowance.has_failed or now_s >= allowance.until_s:
            return None
        waits_s_max = WAITS_S_MAX if session.is_script else PATIENCE_S
        is_spent = allowance.checkpoints >= READS_MAX or allowance.waited_s >= waits_s_max
        if is_spent and now_s < allowance.next_sample_s:
            return None
        self._takes_checkpoint = True
        allowance.checkpoints += 1
        allowance.next_sample_s = now_s + SAMPLE_S
        return now_s


def is_always_fresh(rule: Rule) -> bool:
    """Returns whether `fresh` applies to commands, because it names no paths and no tasks."""
    return rule.fresh and rule.fresh_paths is None and rule.fresh_tasks is None
