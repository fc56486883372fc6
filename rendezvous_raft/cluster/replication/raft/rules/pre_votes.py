"""Lets only one of several crossing candidates pass the pre-vote, so that the vote cannot split.

Between regions, the survivors of a leader all ask before they hear each other. Three rules decide:

1. A member that asks refuses worse candidates, and gives up for a better one. Better means by the
   log, then by the name. A member that grants a pre-vote postpones its own attempt.
2. A grant names its *rivals*: the other candidates that got one from the same member. It counts
   once those rivals have granted too, and so have given up. Any two majorities share a member, so
   the second candidate to get that member's grant has to wait for the first.
3. Every wait ends, because a candidate may be dead, or may send but not hear. A member *passes
   over* the best candidate that had its time and did not win. That candidate still gets grants, but
   holds the member back no more.

Nothing here affects safety, because a pre-vote binds nobody. Times are monotonic seconds, and
`step_s` is the time for one request and its answer.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from rendezvous_raft.types import NodeName

SUPPORT_STEPS = 2
"""How long a member waits for a candidate: one step for the pre-vote, one to begin the term."""


class Rank(NamedTuple):
    """Orders candidates. The greater one is better."""

    last_term: int
    last_index: int
    name: NodeName


class PreVotes:
    """The pre-votes that one member has asked for and granted, since its last leader or term."""

    def __init__(self) -> None:
        self.is_asking = False
        self._contested_until_s = -math.inf
        """Until when this member's attempt refuses worse candidates, and waits for its rivals."""
        self._grants: dict[NodeName, Sequence[NodeName]] = {}
        """Who would vote for this member, with the rivals that each one named."""
        self._supported_until_s: dict[NodeName, float] = {}
        self._favourite: tuple[Rank, float] | None = None
        """The best candidate that got a grant, and the end of its time."""
        self._passed_over: set[NodeName] = set()

    # As a candidate

    def ask(self, *, now_s: float, step_s: float) -> None:
        """Begins an attempt of this member."""
        self._pass_over(now_s)
        self.is_asking, self._grants = True, {}
        self._contested_until_s = now_s + step_s

    def granted_by(self, voter: NodeName, rivals: Sequence[NodeName]) -> None:
        """Records a grant for the attempt of this member."""
        self._grants[voter] = rivals

    def supporters(self, now_s: float) -> list[NodeName]:
        """Returns the members whose grants count now."""
        if not self._is_contested(now_s):
            return list(self._grants)
        settled = self._passed_over.union(self._grants)
        return [voter for voter, rivals in self._grants.items() if settled.issuperset(rivals)]

    def due_s(self, now_s: float) -> float:
        """Returns when grants begin to count without their rivals; infinite if they do already."""
        return self._contested_until_s if self._is_contested(now_s) else math.inf

    def _is_contested(self, now_s: float) -> bool:
        return self.is_asking and now_s < self._contested_until_s

    # As a voter

    def refuses(self, candidate: Rank, *, own: Rank, now_s: float) -> bool:
        """Returns whether the attempt of this member goes before that of a candidate."""
        is_first = own > candidate or candidate.name in self._passed_over
        return is_first and self._is_contested(now_s)

    def support(self, candidate: Rank, *, now_s: float, step_s: float) -> float | None:
        """Records a grant to a candidate, and gives up the attempt of this member.

        Returns:
            When this member may ask again. None if it passes the candidate over, and carries on.
        """
        self._pass_over(now_s)
        if candidate.name in self._passed_over:
            return None
        self.is_asking = False
        until_s = self._supported_until_s[candidate.name] = now_s + SUPPORT_STEPS * step_s
        if self._favourite is None or candidate > self._favourite[0]:
            self._favourite = (candidate, until_s)
        return until_s

    def rivals_of(self, candidate: NodeName, now_s: float) -> list[NodeName]:
        """Returns the other candidates that may still be counting a grant of this member."""
        supported = self._supported_until_s.items()
        return [name for name, until_s in supported if name != candidate and now_s < until_s]

    def _pass_over(self, now_s: float) -> None:
        """Gives up the favourite after its time. The others may have failed only by yielding."""
        if self._favourite is not None and now_s >= self._favourite[1]:
            name, self._favourite = self._favourite[0].name, None
            self._passed_over.add(name)
            del self._supported_until_s[name]
