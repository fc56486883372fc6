"""The time that one request may wait, and the other state that its waits share.

A rule's `timeout` applies to the whole request. Otherwise a page with 20 queries would wait 20
times for a stuck replica.

`read_state_of` keeps this state in the `Session`, which is what the process knows about a request.
"""

from __future__ import annotations

import math

from rendezvous_raft.base.system import clock, tracing
from rendezvous_raft.context import Session
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.call_deadlines import allowance_s, within_deadline
from rendezvous_raft.tracking.checkpoints.checkpoint_queue import Checkpoint, CheckpointQueue
from rendezvous_raft.tracking.checkpoints.ticket import Ticket
from rendezvous_raft.tracking.read_source import SeenMarkers
from rendezvous_raft.tracking.reads.required_writes import NodeAnswers

ATTEMPT_S_MIN = 1.0
"""The least time for a fallback, so that a request with a spent budget can still read fresh data.
"""
RENEWAL_S = 60.0
"""A long request, such as a websocket, gets a new budget after this time. Otherwise one incident
would end its waits for good."""


class WaitBudget:
    """The time that a request has spent waiting. Waits that overlap count once."""

    _spent_s = _counted_until_s = _renewal_s = 0.0

    def spent_s(self, now_s: float) -> float:
        """Returns the seconds that are used up at `now_s`, which is 0 once a renewal is due."""
        return self._spent_s if now_s < self._renewal_s else 0.0

    def end_s(self, session: Session, limit_s: float, now_s: float, *, proceeds: bool) -> float:
        """Returns when a wait that begins at `now_s` must end, by its limit or by the deadline.

        `proceeds` says that the wait fails open. It then gets less of the caller's remaining time.
        """
        spent_s = self.spent_s(now_s)
        return now_s + min(limit_s, allowance_s(session, spent_s, proceeds=proceeds)) - spent_s

    def charge(self, began_s: float, now_s: float) -> None:
        """Adds a wait that has ended."""
        if began_s >= self._renewal_s:
            self._spent_s, self._renewal_s = 0.0, now_s + RENEWAL_S
        self._spent_s += now_s - max(began_s, self._counted_until_s)
        self._counted_until_s = now_s

    def explain_failure(self, limit_s: float, end_s: float) -> None:
        """Tells the span if a charged wait has reached its `end_s` because of the deadline."""
        now_s = clock.monotonic()
        if now_s >= end_s and self.spent_s(now_s) < limit_s - 0.001:
            tracing.current().note_cause(tracing.Cause.DEADLINE)


class SharedReadState:
    """What the reads of one request share."""

    last_used: Checkpoint | None = None
    """The last checkpoint whose outcome the request has reported to `CheckpointQueue.note_use`."""
    may_release: bool = True
    """False for `doctor`, whose missing writes never existed, and must not be reported as lost."""
    reported_s: float = -math.inf
    """The latest moment for which a read that cannot use checkpoints has been counted."""
    has_warned: bool = False
    """Whether the request has reported a read that may be stale. This limits its warnings."""

    def __init__(self) -> None:
        self.budget, self.node_answers = WaitBudget(), NodeAnswers()
        self.cookie_budget = WaitBudget()
        """The time spent on the writes in the user's cookie, if reads fail closed. It is separate
        so that a cookie cannot use up `budget` and cause an error."""
        self.seen_by_server: dict[str, SeenMarkers] = {}
        """The markers found on each server, for connections that do not remember their own."""
        self.other_budgets: dict[str, WaitBudget] = {}
        """The time spent waiting for background jobs, by the name of their kind. The empty name is
        for holds, which delay a response until its writes have replicated."""
        self.checkpoints: dict[CheckpointQueue, Checkpoint] = {}
        """The request's last checkpoint from each queue. A checkpoint is a marker that stands for
        all earlier commits. A failed one is kept too, so that the request does not try again."""
        self.tickets: dict[CheckpointQueue, Ticket] = {}
        """The request's last account with the budget, for the checkpoints of each queue."""
        self.returned_s: dict[CheckpointQueue, float] = {}
        """When the last checkpoint began with which a read has stayed on the queue's replica."""
        self.primary_backoff = Backoff()
        """Active after a fallback has failed slowly. Asking again would only add delay."""
        self.observed_s: dict[str, float] = {}
        """For each service, the latest moment for which `--observe` has reported a checkpoint."""

    def note_failed_fallback(self, cost_s: float) -> None:
        """Notes how long an attempt has taken. A quick failure says nothing about the primary."""
        if cost_s >= within_deadline(ATTEMPT_S_MIN) / 4:
            self.primary_backoff.note_timeout()


def read_state_of(session: Session) -> SharedReadState:
    """Returns what the reads of a request share."""
    holder = session.fresh_block or session.needs
    state: SharedReadState = holder.reads or SharedReadState()
    holder.reads = state
    return state
