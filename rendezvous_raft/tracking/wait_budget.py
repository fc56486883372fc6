"""The time that one request may wait, and the other state that its reads and holds share.

A rule's `timeout` applies to the whole request. Otherwise a page with 20 queries would wait 20
times for a stuck replica.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import cast

from rendezvous_raft.context import Session
from rendezvous_raft.tracking.checkpoints import Checkpoint, CheckpointQueue
from rendezvous_raft.tracking.required_writes import NodeAnswers
from rendezvous_raft.tracking.sources import SeenMarkers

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
        """Returns what a read that begins now finds used up."""
        return self._spent_s if now_s < self._renewal_s else 0.0

    def charge(self, began_s: float, now_s: float) -> None:
        """Adds a wait that has ended."""
        if began_s >= self._renewal_s:
            self._spent_s, self._renewal_s = 0.0, now_s + RENEWAL_S
        self._spent_s += now_s - max(began_s, self._counted_until_s)
        self._counted_until_s = now_s


@dataclass(slots=True)
class SharedReadState:
    """What the reads of one request share."""

    budget: WaitBudget = field(default_factory=WaitBudget)
    cookie_budget: WaitBudget = field(default_factory=WaitBudget)
    """Pays for a cookie's writes if reads can fail, so that a cookie never causes an error."""
    node_answers: NodeAnswers = field(default_factory=NodeAnswers)
    seen_by_server: dict[str, SeenMarkers] = field(default_factory=dict)
    """For each server whose `Source` brings no `SeenMarkers`."""
    other_budgets: dict[str, WaitBudget] = field(default_factory=dict)
    """For each kind of work by its name, and for holds under the empty name."""
    checkpoints: dict[CheckpointQueue, Checkpoint] = field(default_factory=dict)
    """The last checkpoint from each queue. A failed one stays too, so the request pays only once.
    """
    last_used: Checkpoint | None = None
    """The last checkpoint whose outcome the request has reported to `CheckpointQueue.note_use`."""
    has_warned: bool = False


def read_state_of(session: Session) -> SharedReadState:
    """Returns what the reads of a request share."""
    if session.reads is None:
        session.reads = SharedReadState()
    return cast("SharedReadState", session.reads)
