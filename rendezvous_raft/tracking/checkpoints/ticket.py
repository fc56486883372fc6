"""One request's account with the budget, for one checkpoint that nobody has asked for.

| the request | asks | after a refusal |
|---|---|---|
| needs a checkpoint | `admit` | it gives way, without a checkpoint |
| finds that checkpoint late or failed | `pay` | it gives way, without a fallback or a longer wait |

A request that *gives way* reads its caller's own writes, and is counted. `freshness_budget.py` has
the rules. Tasks, holders of a lock and requests that have fallen back get no ticket, because they
never give way.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from rendezvous_raft.base.system import clock
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX
from rendezvous_raft.tracking.checkpoints.freshness_budget import FreshnessBudget

FREE_S = 0.1
"""Lag up to this time is ordinary, and so is a primary that answers within it. No budget pays for
such a wait, because the many short waits of a healthy site would use it up."""


@dataclass(slots=True)
class Ticket:
    """What the reads of a request have got from the budget, for all commits before `since_s`."""

    budget: FreshnessBudget
    priority: Priority
    since_s: float
    is_binding: bool = False
    """Whether work without an end, such as a stream, has got a lock or has read the primary. After
    a refusal, its read waits for the replica, which also brings that work back from the primary."""
    is_script: bool = False
    """Whether all time counts. A script takes a checkpoint for each read, however many it makes."""
    is_admitted: bool | None = None
    is_paid: bool | None = None
    """None: the request has not had to pay."""
    wait_end_s: float = math.inf
    """When the budget's time for the replica is over."""
    gave_way_s: float | None = None
    records: tuple[float, list[str] | None] = (-math.inf, None)
    """When the primary was asked for the caller's records, and its answer, if there was one."""

    def serves(self, since_s: float, *, is_bounded: bool) -> bool:
        """Returns whether the ticket also holds for a later moment of its request.

        A request that has given way does not ask again for each piece of news. Its share would
        otherwise grow with the number of its reads.
        """
        if is_bounded and self.gave_way_s is not None:
            return since_s < self.gave_way_s + PAUSE_S_MAX
        return since_s <= self.since_s

    def admit(self) -> bool:
        """Returns whether the request may take a checkpoint."""
        if self.is_admitted is None:
            self.is_admitted = self.budget.admits(self.priority, clock.monotonic())
        return self.is_binding or (self.is_admitted and self.gave_way_s is None)

    def pay(self) -> bool:
        """Returns whether the request may fall back, or wait beyond ordinary lag."""
        if self.is_paid is None:
            now_s = clock.monotonic()
            self.is_paid = self.budget.pays(self.priority, now_s)
            if not self.is_binding:
                self.wait_end_s = now_s + self.budget.waiting.left_s(now_s)
        return self.is_paid

    def asking_end_s(self) -> float:
        """Returns when to give up on a primary that is asked now."""
        now_s = clock.monotonic()
        left_s = self.budget.asking_s(self.priority, now_s)
        return math.inf if self.is_binding else now_s + FREE_S + left_s

    def charge_asking(self, began_s: float, ended_s: float, *, has_failed: bool = False) -> None:
        """Pays for the time that a primary has taken. A failure is never ordinary."""
        self.budget.asking.charge(began_s + self._free_s * (not has_failed), ended_s)

    def charge_waiting(self, began_s: float, ended_s: float) -> None:
        """Pays for the time that the replica has taken."""
        self.budget.waiting.charge(began_s + self._free_s, ended_s)

    @property
    def _free_s(self) -> float:
        """A read that has waited in spite of a refusal pays in full, so a loop cannot crawl."""
        return 0.0 if self.is_script or self.is_paid is False else FREE_S
