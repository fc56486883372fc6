"""Gives evidence to the reads of a command, and of a server that has not begun to serve.

Such code has no request, so nobody knows which writes it needs: a loop that polls for jobs looks
like a report. A checkpoint that begins after the read itself is right for both. That is expensive,
so each replica has an allowance of such reads, and reads beyond it are counted. One exception holds
for the first minute of a script: a fresh rule promises only what was committed before the script
began, and any of its checkpoints shows that.

Unless its rule is fresh, the application has not asked for these checkpoints. So the read waits
only briefly, and stays on its replica: a nightly report must not end up on the primary.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass

from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.system import clock
from rendezvous_raft.tracking import unprotected
from rendezvous_raft.tracking.demands import Cause, Demand
from rendezvous_raft.tracking.lasting import SCRIPT_S, LastingSession
from rendezvous_raft.tracking.sources import Rule, Source

READS_MAX = 1_000
"""Reads of one replica that get a checkpoint each, within `SCRIPT_S`."""
PATIENCE_S = 2.0
"""How long a replica may take for one checkpoint. Reads that have waited so long get no more."""
FREE_S = 0.01
"""What a checkpoint takes on healthy servers. Only the rest of a wait counts for `PATIENCE_S`."""
SERVERS_MAX = 1_000
"""Replicas whose allowance a session remembers."""
SAME_READ_S = 1.0
"""The longest time between the wait that chooses a server, and the final wait of the same read."""

_USED_UP = (
    "the script has used up its checkpoints for this minute. If the code needs no commits after its"
    " start, put it into a `fresh()` block"
)
_FAILED = "the script takes no checkpoints in this minute, because the last one failed or was late"

_chosen: ContextVar[tuple[str, float, float]] = ContextVar(
    "rendezvous_start", default=("", 0.0, -math.inf)
)
"""The server and the moment of a read whose final wait is yet to come, and when that is overdue."""


@dataclass(slots=True)
class _Allowance:
    """What the reads of one replica may still spend."""

    until_s: float
    is_first: bool
    reads: int
    wait_s: float
    has_failed: bool = False


class StartingRead:
    """One wait of a read, in a session that `is_starting`."""

    def __init__(
        self, session: LastingSession, source: Source, rules: Sequence[Rule], *, is_replica: bool
    ) -> None:
        self._session, self._source, self._began_s = session, source, clock.monotonic()
        self._allowance: _Allowance | None = None
        self._has_failed = False
        self._cause = ""
        snapshot = source.snapshot
        self._is_covered = snapshot is not None and snapshot.is_current
        self._is_counted = is_replica and bool(session.unprotected) and not self._is_covered
        self.since_s: float | None = None
        """The read would be counted without a checkpoint that began after this moment."""
        if self._is_counted and not (snapshot and snapshot.is_taken):
            self.since_s = self._choose_moment(rules)
            self._is_counted = self.since_s is None

    def demand(self, rule: Rule) -> Demand | None:
        """Returns what the read needs of a checkpoint for the data of a rule."""
        if is_always_fresh(rule) and not self._is_covered:
            return Demand(Cause.FRESH, self.since_s or self._session.began_s)
        return None if self.since_s is None else Demand(Cause.START, self.since_s)

    def note_failure(self, cause: str) -> None:
        """Notes that the read has no evidence. Without a cause, the caller has counted it."""
        self._has_failed, self._is_counted, self._cause = True, bool(cause), cause

    def end(self, rules: Sequence[Rule], *, is_final: bool, has_moved: bool) -> None:
        """Charges the allowance, and counts a read that goes ahead without evidence."""
        now_s, source, is_over = clock.monotonic(), self._source, is_final or has_moved
        if self.since_s is not None:
            _chosen.set(("" if is_over else source.server, self.since_s, now_s + SAME_READ_S))
        if (allowance := self._allowance) is not None:
            allowance.wait_s -= max(now_s - self._began_s - FREE_S, 0.0)
            allowance.has_failed |= self._has_failed
            allowance.reads = 0 if self._has_failed else allowance.reads - is_over
        if is_final and not has_moved:
            if self._is_counted and rules:
                unprotected.count(Reason.NO_REQUEST, rules[0].service, self._cause)
            elif source.snapshot and not (source.snapshot.is_taken or self._has_failed):
                source.snapshot.is_current = True

    def _choose_moment(self, rules: Sequence[Rule]) -> float | None:
        session, server, now_s = self._session, self._source.server, self._began_s
        allowance = session.allowances.get(server)
        # A web server whose framework has no hook never seems to serve, so it gets no renewal.
        if allowance is None or (now_s >= allowance.until_s and session.is_script):
            if len(session.allowances) >= SERVERS_MAX:
                session.allowances.clear()
            allowance = _Allowance(now_s + SCRIPT_S, allowance is None, READS_MAX, PATIENCE_S)
        self._allowance = session.allowances[server] = allowance
        chosen_server, since_s, overdue_s = _chosen.get()
        if chosen_server == server and now_s < overdue_s:
            return since_s
        if now_s < allowance.until_s and allowance.reads > 0 and allowance.wait_s > 0:
            return now_s
        is_trusted = allowance.is_first and session.is_script and session.is_complete
        if is_trusted and all(map(is_always_fresh, rules)):
            return session.began_s
        if session.is_script:
            self._cause = _FAILED if allowance.has_failed else _USED_UP
        return None


def is_always_fresh(rule: Rule) -> bool:
    """Returns whether `fresh` applies to commands, because it names no paths and no tasks."""
    return rule.fresh and rule.fresh_paths is None and rule.fresh_tasks is None
