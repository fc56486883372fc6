"""Decides whether a script's read gets a checkpoint. It does no I/O and reads no clock.

A script has no request, so nobody knows which writes it needs. A loop that polls for jobs needs the
latest commits, and a report may need none. A new checkpoint for each read is safe for both, but
takes time. `unbound_reads.py` uses three rules to bound that time for each replica:

1. A read gets its own checkpoint while the budget lasts. Every other read is *counted*: it may be
   stale, and increments `rendezvous_reads_without_evidence_total`.
2. The budget is 10 s of waiting or 1,000 checkpoints, and refills by that much per minute. A web
   server that is still starting has 2 s in place of 10 s.
3. If a checkpoint cannot be written, the next attempt comes after 3 s. Otherwise a report whose
   user may only read would log in to the primary many times a second.

For example, a worker whose replica lags by 100 ms can take 100 jobs in a row, and then 100 jobs per
minute, without a stale read.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX

PERIOD_S = 60.0
"""The time in which a budget refills, so that a long-running worker stays protected."""
SCRIPT_WAIT_S = 10.0
"""A script's budget. In the long run, a lagging replica takes a sixth of a script's time."""
SERVER_WAIT_S = 2.0
"""A starting web server's budget. It is small because health checks and users may be waiting."""
CHECKPOINTS_MAX = 1_000
"""Checkpoints that use up a budget, however quick they are. This bounds the primary's load."""


@dataclass(slots=True)
class ScriptBudget:
    """What a process may still spend on the checkpoints for one replica.

    Threads can share it: a race only miscounts one wait.
    """

    charged_s: float = -math.inf
    """When the last wait ended."""
    share_left: float = 1.0
    """The share of the budget that was left at `charged_s`. A wait can overdraw it, but only down
    to -1, so that even a very long wait leaves reads unprotected for at most `PERIOD_S`."""
    has_failed: bool = False
    """Whether the last checkpoint could not be written."""

    def refusal(self, now_s: float) -> Reason | None:
        """Returns why a read that begins now is counted. None: it gets a checkpoint."""
        if self.has_failed and now_s < self.charged_s + PAUSE_S_MAX:
            return Reason.NO_REQUEST
        return None if self._share_at(now_s) > 0 else Reason.BUSY_SCRIPT

    def charge(self, began_s: float, now_s: float, *, is_script: bool, has_failed: bool) -> None:
        """Pays for a checkpoint. The time of waits that overlap counts once."""
        waited_s = now_s - max(began_s, self.charged_s)
        cost = max(waited_s / (SCRIPT_WAIT_S if is_script else SERVER_WAIT_S), 1 / CHECKPOINTS_MAX)
        self.share_left = max(self._share_at(now_s) - cost, -1.0)
        self.charged_s, self.has_failed = now_s, has_failed

    def _share_at(self, now_s: float) -> float:
        return min(self.share_left + (now_s - self.charged_s) / PERIOD_S, 1.0)
