"""What a read has found out on one server, for the data of one rule.

A verdict has no effect by itself. `read.py` drops the verdicts on a server that has not answered
the read in the end, and raises or counts the problems of the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rendezvous_raft.base.system.tracing import Cause
from rendezvous_raft.client.evidence import Reason, reason_of
from rendezvous_raft.context.claims import is_unverified
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.tracking.checkpoints.required_checkpoints import CheckpointCause
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.reads.decision import Evidence, is_accepted
from rendezvous_raft.tracking.reads.read_limits import ReadLimits
from rendezvous_raft.tracking.reads.required_writes import CheckpointWrites, RequiredWrites

_TELLING = CheckpointCause.COOKIE, CheckpointCause.NO_NODE
"""The causes that say more to an operator than the fate of their checkpoint does."""


class Problem(NamedTuple):
    """Writes for which a read has no evidence, and waits no longer."""

    service: str
    required: RequiredWrites
    gap: EvidenceGap
    error: RendezvousError
    reason: Reason
    """The label under which the read is counted."""
    is_fatal: bool
    """Whether the policy makes the read fail."""

    @classmethod
    def of(
        cls, required: RequiredWrites, gap: EvidenceGap, error: RendezvousError, limits: ReadLimits
    ) -> Problem:
        """Applies the policy of the read to a gap."""
        is_cookie, cause = limits.is_cookie(required), required.cause
        # A visitor can cause a checkpoint for claims, or a short deadline, but not an alert.
        is_hurried = is_unverified(limits.session) and limits.is_cut_short(required)
        if gap is EvidenceGap.OWN_LOCKS:
            reason = gap.reason
        elif is_hurried or cause is CheckpointCause.CLAIM:
            reason = Reason.CONTEXT_LOST
        elif cause and cause.reason and (cause in _TELLING or not _has_tried(required)):
            reason = cause.reason
        elif cause and cause.reason:  # The alert must see what has gone wrong, for every caller.
            reason = gap.reason
        else:
            reason = Reason.COOKIE if is_cookie else reason_of(error) or gap.reason
        is_fatal = not is_accepted(Evidence(gap=gap, is_cookie=is_cookie), limits.policy(required))
        return cls(limits.rule.service, required, gap, error, reason, is_fatal)

    @property
    def mildness(self) -> int:
        """0 for a known write, 1 for an unasked checkpoint, and 2 if own writes are visible."""
        if self.reason.sees_own_writes:
            return 2
        return int(bool(self.required.cause and self.required.cause.reason))


@dataclass(slots=True)
class Verdict:
    """The end of a read's wait on one server."""

    service: str
    problems: Sequence[Problem]
    has_needs: bool
    """Whether the read has needed any write at all."""
    has_delayed: bool = False
    """Whether the wait has taken long enough for a span."""
    cause: Cause | None = None
    """What has blocked the read, or else its slowest step. Only a traced read needs to know."""
    is_guess: bool = True
    """Whether the cause of another verdict of the read is a better one."""
    has_tried_fallback: bool = False
    misses_own_transaction: bool = False
    """Whether the server is a replica of data that the request has not committed yet."""
    remember: Callable[[], object] = bool
    """Spares later reads on the connection the problems that no wait can solve."""

    @property
    def is_fatal(self) -> bool:
        """Whether the read must not run on this server."""
        return any(one.is_fatal for one in self.problems)


def _has_tried(required: RequiredWrites) -> bool:
    """Returns False for a checkpoint that the read's datastore or rule cannot offer at all."""
    return isinstance(required, CheckpointWrites) and required.queue is not None


def cause_of(gap: EvidenceGap, error: RendezvousError | None) -> Cause:
    """Returns what a span calls a gap. The error of a wait at a node says more than its gap."""
    reason = error and reason_of(error)
    if gap.cause is Cause.UNKNOWN_WRITES and reason in {Reason.UNAVAILABLE, Reason.TIMEOUT}:
        return Cause.LAG if reason is Reason.TIMEOUT else Cause.CLUSTER
    return gap.cause
