"""Gives evidence to the reads of a command, and of a server that has not begun to serve.

Such code has no request, so nobody knows which writes it needs: a loop that polls for jobs looks
like a report. A checkpoint that begins after the read itself is right for both. That is expensive,
so the reads of each replica have an allowance for each minute:

1. At first, each read takes a checkpoint.
2. Then the reads of a script share one for `SHARED_S`. A server may be handling requests that we do
   not see, so its reads skip this step.
3. After a failure, or if the waits slow the script down too much, reads are counted.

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
from rendezvous_raft.tracking.demands import Cause, Demand
from rendezvous_raft.tracking.lasting import SCRIPT_S, LastingSession
from rendezvous_raft.tracking.sources import Rule, Source

READS_MAX = 1_000
"""Reads of one replica that get a checkpoint each, within `SCRIPT_S`."""
PATIENCE_S = 2.0
"""How long a replica may take for one checkpoint. Reads that have waited so long begin to share."""
SHARED_S = 1.0
"""How long a checkpoint serves further reads after the replica has shown it."""
WAITS_S_MAX = 10.0
"""How long a script waits for all its checkpoints, within `SCRIPT_S`."""
FREE_S = 0.01
"""What a checkpoint takes on healthy servers. The allowance pays only for the rest of a wait."""
SERVERS_MAX = 1_000
"""Replicas whose allowance a session remembers."""
SAME_READ_S = 1.0
"""The longest time between the wait that chooses a server, and the final wait of the same read."""

_TOO_SLOW = (
    f"it has waited more than {WAITS_S_MAX:g} s for checkpoints in this minute. Check the"
    " replica's lag, or put the code into a `fresh()` block, which waits once"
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
    has_failed: bool = False
    since_s: float = -math.inf
    """The moment of the latest checkpoint."""
    shared_until_s: float = -math.inf


class StartingRead:
    """One wait of a read, in a session that `is_starting`."""

    def __init__(self, session: LastingSession, source: Source, *, is_replica: bool) -> None:
        self._session, self._source, self._began_s = session, source, clock.monotonic()
        self._allowance: _Allowance | None = None
        self._has_failed = self._takes_checkpoint = self._continues = False
        snapshot = source.snapshot
        self._is_covered = snapshot is not None and snapshot.is_current
        self._is_counted = is_replica and bool(session.unprotected) and not self._is_covered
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
            allowance.waited_s += max(now_s - self._began_s - FREE_S, 0.0)
            allowance.shared_until_s = now_s + SHARED_S
        if is_final and not has_moved:
            if self._is_counted and rules:
                self._count(rules[0].service)
            elif source.snapshot and not (source.snapshot.is_taken or self._has_failed):
                source.snapshot.is_current = True

    def _count(self, service: str) -> None:
        allowance = self._allowance
        if allowance is not None and allowance.has_failed:  # That read has named the cause.
            evidence.count(Reason.NO_REQUEST)
        else:
            is_slow = allowance is not None and allowance.waited_s >= WAITS_S_MAX
            unprotected.count(Reason.NO_REQUEST, service, _TOO_SLOW if is_slow else "")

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
        if allowance.checkpoints >= READS_MAX or allowance.waited_s >= PATIENCE_S:
            # A shared checkpoint could precede a write of the script that no marker stands for.
            if not (session.is_script and session.is_complete) or allowance.waited_s >= WAITS_S_MAX:
                return None
            if now_s < allowance.shared_until_s:
                return allowance.since_s
        self._takes_checkpoint = True
        allowance.checkpoints += 1
        allowance.since_s, allowance.shared_until_s = now_s, now_s + SHARED_S
        return now_s


def is_always_fresh(rule: Rule) -> bool:
    """Returns whether `fresh` applies to commands, because it names no paths and no tasks."""
    return rule.fresh and rule.fresh_paths is None and rule.fresh_tasks is None
