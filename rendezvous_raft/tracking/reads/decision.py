"""Decides what a read does next, from its evidence, the policy and the time. It does no I/O.

*Evidence* is proof that the server of a read has the writes that the read needs. `read_wait.py`
calls `decide` whenever a read lacks evidence. `decide` answers three questions in order:

1. Can waiting still bring the evidence? Then the read waits.
2. If not, does the policy accept a read without evidence? Then the read proceeds, or else it fails.
3. Is the primary a better place for the read? Then the read falls back, and is decided again there.

Two invariants hold for every input. No action lets a read pass as fresh, so times and guesses about
a cause never stand in for evidence. And a read that would fail never cuts short a wait that could
succeed.

For example, a replica lacks a marker. With the default rule, the read gets `WAIT` until its
timeout, and then `FAIL`. With the rule of `rendezvous init`, the read gets `FALL_BACK` at once. If
fallback is impossible, that read gets `WAIT`, and then `PROCEED`.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from rendezvous_raft.tracking.gaps import EvidenceGap, Trait

RECENT_S = 60.0
"""A read that prefers the primary does not wait for a write in the user's cookie once the write is
this old. Otherwise a stuck replica would stall the user's pages until the cookie expires. It is
also the longest time by which a stuck replica delays a queue."""


class Action(Enum):
    """What a read does next."""

    WAIT = auto()
    FALL_BACK = auto()
    PROCEED = auto()
    """The read may return stale data, and increments `rendezvous_reads_without_evidence_total`."""
    FAIL = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """What a read knows about the writes of one request."""

    gap: EvidenceGap
    is_cookie: bool = False
    """Whether the writes are those of the user's earlier request, which a cookie names."""
    has_monitors: bool = False
    """Whether a node answers, and the report of a monitor would close the gap."""
    can_fall_back: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """What the rules file says about a read that lacks evidence."""

    rule_proceeds: bool = False
    """Whether the datastore's rule has `on_timeout = "proceed"`."""
    request_proceeds: bool = False
    """Whether all reads of the request fail open, whatever the datastore's rule says."""
    prefers_primary: bool = False
    """Whether the rule allows fallback, with `when_late = "primary"`."""
    primary_after_s: float = 0.0
    """How long a request waits for the replica before its reads fall back."""

    @property
    def never_fails(self) -> bool:
        """Whether the rule both falls back and fails open, like those of `rendezvous init`."""
        return self.rule_proceeds and self.prefers_primary


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """A request's time limit, and how much of it is used, in seconds."""

    limit_s: float
    left_s: float
    waited_s: float = 0.0
    """How long all reads of the request have waited."""
    age_s: float = 0.0
    """The time since the youngest missing write began. 0: not known."""
    has_paused: bool = False
    """Whether this read has waited at all."""


def decide(evidence: Evidence, policy: Policy, timing: Timing) -> Action:
    """Returns a read's next step. If a fallback fails, ask again without `can_fall_back`."""
    if _is_worth_waiting(evidence, policy, timing):
        action = Action.WAIT
    else:
        action = Action.PROCEED if is_accepted(evidence, policy) else Action.FAIL
    if not (evidence.can_fall_back and policy.prefers_primary):
        return action
    has_waited_enough = action is not Action.WAIT or timing.waited_s >= policy.primary_after_s
    is_due = Trait.MISSING in evidence.gap.traits and has_waited_enough
    # The primary is better than a read that may be stale, but a transaction cannot change servers.
    is_last_resort = action is Action.PROCEED and evidence.gap is not EvidenceGap.OLD_SNAPSHOT
    return Action.FALL_BACK if is_due or is_last_resort else action


def is_accepted(evidence: Evidence, policy: Policy) -> bool:
    """Returns whether the read may go ahead with its gap."""
    if evidence.is_cookie or policy.request_proceeds or Trait.HARMLESS in evidence.gap.traits:
        return True
    return policy.never_fails if evidence.gap is EvidenceGap.REFUSED else policy.rule_proceeds


def _is_worth_waiting(evidence: Evidence, policy: Policy, timing: Timing) -> bool:
    needs_monitors = evidence.gap in {EvidenceGap.CANNOT_CHECK, EvidenceGap.OVERFLOW}
    if Trait.FINAL in evidence.gap.traits or (needs_monitors and not evidence.has_monitors):
        return False
    if evidence.has_monitors and not timing.has_paused:
        return True  # The monitors get one chance, however little time is left.
    if timing.left_s <= 0:
        return False
    return not (is_accepted(evidence, policy) and _is_futile(evidence, policy, timing))


def _is_futile(evidence: Evidence, policy: Policy, timing: Timing) -> bool:
    """Returns whether a wait would probably end without evidence, and only delay the read."""
    gap = evidence.gap
    no_check = gap in {EvidenceGap.CHECK_FAILED, EvidenceGap.NO_TABLE} and not evidence.has_monitors
    if gap is EvidenceGap.UNCOMMITTED or no_check:
        return True
    if gap is EvidenceGap.OVERDUE and (policy.rule_proceeds or policy.request_proceeds):
        return True
    if not policy.prefers_primary:
        return False
    if evidence.is_cookie and timing.age_s >= RECENT_S:
        return True
    if gap is EvidenceGap.LOST:
        # The marker may only be delayed, because some are written after their data. So reads still
        # wait until the write is as old as the time limit.
        return timing.age_s >= timing.limit_s
    if gap is EvidenceGap.DETACHED:
        return policy.never_fails
    return gap in {EvidenceGap.NO_TABLE, EvidenceGap.OVERFLOW}
