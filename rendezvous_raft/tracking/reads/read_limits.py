"""Says how long one read may still wait, and charges its wait to the request.

A *budget* sums the waits of all reads of a request (`wait_budget.py`), and a read may wait for what
that sum leaves of the limit.

| the read waits for | limit | budget |
|---|---|---|
| the request's writes, or a fresh read's checkpoint | the rule's `timeout` | `budget` |
| the cookie's writes, or an unasked checkpoint | `cookie_timeout` | `cookie_budget`, or `budget` |
| a script's checkpoint, which is *optional* | `PATIENCE_S`, at most the `timeout` | none |

No read fails for the last two kinds. A caller's deadline can shorten each (`call_deadlines.py`),
and so can the budget of the process for unasked checkpoints (`freshness_budget.py`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from rendezvous_raft.base.system import clock
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import Session
from rendezvous_raft.context.deadline import seconds_to_deadline
from rendezvous_raft.protocol import horizon
from rendezvous_raft.tracking.checkpoints.checkpoint_queue import GRACE_S
from rendezvous_raft.tracking.checkpoints.required_checkpoints import CheckpointCause
from rendezvous_raft.tracking.checkpoints.ticket import FREE_S
from rendezvous_raft.tracking.read_source import RuleSettings
from rendezvous_raft.tracking.reads.decision import Policy, Timing
from rendezvous_raft.tracking.reads.required_writes import CheckpointWrites, RequiredWrites
from rendezvous_raft.tracking.reads.wait_budget import SharedReadState, WaitBudget

PATIENCE_S = 2.0
"""How long a script's read waits for its checkpoint, so that a stuck replica cannot stall it."""


class ReadLimits:
    """The time limits of one read for the data of one rule."""

    def __init__(self, session: Session, shared: SharedReadState, rule: RuleSettings) -> None:
        self.session, self._shared, self.rule = session, shared, rule
        self._cookie_limit_s = session.needs.earlier.patience_s if session.needs.earlier else None
        self.has_cookie = self._cookie_limit_s is not None
        self.proceeds = session.needs.proceeds or rule.on_timeout == "proceed"
        """Whether the read fails open, by its rule or because all reads of its request do."""
        self.began_s: float = clock.monotonic()
        self._reserve_s = 0.0
        """How long before the caller's deadline the read must stop waiting."""
        if (left_s := seconds_to_deadline(session)) < math.inf:
            end_s = shared.budget.end_s(session, math.inf, self.began_s, proceeds=self.proceeds)
            self._reserve_s = self.began_s + left_s - end_s if end_s < math.inf else 0.0

    def is_cookie(self, required: RequiredWrites) -> bool:
        """Returns whether the writes come from the user's cookie, or are treated as if they did."""
        is_earlier = self.has_cookie and required.session is not self.session
        cause = required.cause
        return is_earlier or bool(cause and cause.reason and not is_optional(required))

    def fails_open(self, required: RequiredWrites) -> bool:
        """Returns whether the read may give up on these writes early. A mere doubt always may."""
        return self.proceeds or bool(required.cause and required.cause.is_doubt)

    def policy(self, required: RequiredWrites) -> Policy:
        """Returns what `decide` needs to know of the rule and the request, for these writes."""
        is_doubt = self.fails_open(required) and required.cause is not None
        return Policy(
            rule_proceeds=self.rule.on_timeout == "proceed",
            request_proceeds=self.session.needs.proceeds or is_doubt,
            prefers_primary=self.rule.when_late == "primary",
            primary_after_s=self.rule.primary_after,
        )

    def limit_s(self, required: RequiredWrites) -> float:
        """Returns the time limit for these writes."""
        if is_optional(required):
            return min(self.rule.timeout, PATIENCE_S)
        limit_s = self._cookie_limit_s if self.is_cookie(required) else None
        return self.rule.timeout if limit_s is None else limit_s

    def waited_s(self) -> float:
        """Returns how long this read has waited."""
        return clock.monotonic() - self.began_s

    def left_s(self, required: RequiredWrites) -> float:
        """Returns how long the read may still wait for these writes. It may be negative."""
        # The deadline moves or ends if another task sends a part of the response meanwhile.
        allowed_s = seconds_to_deadline(self.session) - self._reserve_s
        return min(self._left_of_limit_s(required), allowed_s)

    def grace_s(self, required: RequiredWrites) -> float:
        """Returns how long the read may wait for a marker with which it has released a write.

        A read that would fail gets its whole limit again, because its wait so far was in vain.
        """
        may_go_ahead = self.proceeds or self.is_cookie(required)
        allowed_s = seconds_to_deadline(self.session) - self._reserve_s
        return min(FREE_S if may_go_ahead else max(self.limit_s(required), FREE_S), allowed_s)

    def lag_allowance_s(self, required: CheckpointWrites) -> float:
        """Returns how long after its commit a checkpoint may take before the read falls back.

        An unasked checkpoint waits out ordinary lag. Otherwise a little lag would send all reads of
        API clients to the primary. A loop of reads gets that time only once.
        """
        if required.cause is CheckpointCause.FRESH:
            return GRACE_S
        # A fallback takes at least two round trips, so it would not relieve a slow primary.
        ordinary_s = max(FREE_S, 2 * (required.checkpoint.ended_s - required.checkpoint.began_s))
        spent_s = self._budget(required).spent_s(self.began_s)
        return max(GRACE_S, min(ordinary_s - spent_s, self.left_s(required)))

    def is_cut_short(self, required: RequiredWrites) -> bool:
        """Returns whether the caller's deadline has ended the wait before its limit."""
        return self.left_s(required) <= 0 < self._left_of_limit_s(required)

    def describe_end(self, required: RequiredWrites) -> str:
        """Returns which limit has ended the wait, for a message."""
        if self._left_of_limit_s(required) > 0:
            return "the caller's deadline allows no longer wait"
        limit = f"its {self.limit_s(required):g} s for the writes of {self.rule.service}"
        return f"the request has used up {limit}"

    def timing(
        self, required: RequiredWrites, lacking: Iterable[str], *, has_paused: bool
    ) -> Timing:
        """Returns what `decide` needs to know of the time, given the missing markers."""
        budgets = self._shared.budget, self._shared.cookie_budget
        return Timing(
            limit_s=self.limit_s(required),
            left_s=self.left_s(required),
            waited_s=sum(one.spent_s(self.began_s) for one in budgets) + self.waited_s(),
            age_s=age_s(lacking),
            has_paused=has_paused,
        )

    def charge(self, all_required: Iterable[RequiredWrites], *, has_evidence: bool) -> None:
        """Charges the time of this read to the request's wait budgets."""
        now_s = clock.monotonic()
        # The many short waits of a script must not add up to a warning about a healthy replica.
        free_s = GRACE_S if self.session.is_lasting else 0.0 if self.proceeds else FREE_S
        is_ordinary_lag = has_evidence and now_s - self.began_s < free_s
        # Reads fall back once the budgets add up to `primary_after`. With that setting, even short
        # waits must count, or a request with many of them would never fall back.
        if not is_ordinary_lag or self.rule.primary_after:
            for budget in {self._budget(one) for one in all_required if not is_optional(one)}:
                budget.charge(self.began_s, now_s)

    def _left_of_limit_s(self, required: RequiredWrites) -> float:
        now_s = clock.monotonic()
        allowed_s = required.ticket.wait_end_s - now_s if required.ticket else math.inf
        # Without a request, each read is a piece of work, whose limit counts from its checkpoint.
        if isinstance(required, CheckpointWrites) and required.cause.reason is Reason.NO_REQUEST:
            return min(required.checkpoint.ended_s + self.limit_s(required) - now_s, allowed_s)
        spent_s = self._budget(required).spent_s(self.began_s) + self.waited_s()
        return min(self.limit_s(required) - spent_s, allowed_s)

    def _budget(self, required: RequiredWrites) -> WaitBudget:
        """Returns the budget that a wait for these writes uses up."""
        # If reads fail closed, a cookie must not use up `budget`, which would cause an error.
        is_apart = self.is_cookie(required) and not self.proceeds
        return self._shared.cookie_budget if is_apart else self._shared.budget


def is_optional(required: RequiredWrites) -> bool:
    """Returns whether this is the checkpoint of a startup read, which nobody has asked for."""
    return required.cause is CheckpointCause.STARTUP


def age_s(branch_ids: Iterable[str]) -> float:
    """Returns the age of the youngest branch id, or 0 if an id contains no time.

    The age depends on the writer's clock, so it may shorten a wait but is never evidence.
    """
    ulids = [horizon.split(one)[1] for one in branch_ids]
    return clock.time() - horizon.time_ms(max(ulids)) / 1_000 if ulids and all(ulids) else 0.0
