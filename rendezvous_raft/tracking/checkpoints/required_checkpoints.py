"""Decides whether a read needs a checkpoint, and where it gets one. It does no I/O.

A checkpoint is the primary's position, or an empty write there. A replica that has it also has
every earlier commit.

**Every call and task takes a checkpoint, and another one after news.** So a situation that nobody
has foreseen costs a round trip, and not a stale read. `required_checkpoint` says after which moment
the checkpoint must begin, and `choose` says where the read gets it. Neither reads a clock.

The application can *ask* for a checkpoint, with `fresh()` or in a rule. All others are *unasked*,
and `freshness_budget.py` bounds the price of those that no known write needs.

The invariant: a read never relies on a checkpoint, or on a snapshot of the primary, that began
before that moment. For example, a fresh request's first read writes a checkpoint, and its second
read reuses it. Then a response arrives with an unreadable context. The called service may have
written, so the third read needs a new checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, IntEnum, auto
from typing import NamedTuple, Self

from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import Session
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.tracking.checkpoints.checkpoint_queue import Checkpoint
from rendezvous_raft.tracking.read_source import RuleSettings


class CheckpointCause(IntEnum):
    """Why a read needs writes that no context names. The strictest cause comes first."""

    reason: Reason | None
    """Set if no read ever fails for this checkpoint. It is the label of a read that has none."""
    is_doubt: bool
    """Whether the cause does not prove that a write is missing. `fresh = false` opts out."""

    FRESH = None, False
    """A fresh request or block has begun."""
    CONTEXT = None, False
    """A full or unreadable context has arrived."""
    CLAIM = None, False
    """An unverified caller has named a write (`context/claims.py`)."""
    COOKIE = Reason.COOKIE, False
    """The user's cookie is known to lack writes."""
    RECORD = Reason.TIMEOUT, False
    """The caller's records stand in for a checkpoint (`own_records.py`)."""
    NO_CONTEXT = Reason.NO_CONTEXT, True
    """Nothing says that the context is complete (`ReadNeeds.since_s`)."""
    NO_NODE = Reason.UNAVAILABLE, True
    """No node has said whether a parallel service has written."""
    NO_REQUEST = Reason.NO_REQUEST, True
    """A server reads outside of a request, after its end, or in a stream (`unbound_reads.py`)."""
    STARTUP = Reason.NO_REQUEST, False
    """A script or a starting server reads. Its checkpoints have no fallback."""
    NEWS = Reason.OWN_WRITES, True
    """The context looks complete, but others may have written (`ReadNeeds.news_s`)."""

    def __new__(cls, reason: Reason | None, is_doubt: bool) -> Self:  # noqa: FBT001 - a row
        """Numbers the causes in their order."""
        cause = int.__new__(cls, number := len(cls.__members__) + 1)
        cause._value_ = number  # tidy: allow private-names: `enum` documents it
        cause.reason, cause.is_doubt = reason, is_doubt
        return cause


_MERE_DOUBTS = CheckpointCause.NO_CONTEXT, CheckpointCause.NEWS


class RequiredCheckpoint(NamedTuple):
    """A read needs all that was committed before a moment."""

    cause: CheckpointCause
    since_s: float


class ServerState(NamedTuple):
    """What a read knows about its server."""

    now_s: float
    snapshot_s: float | None = None
    """When the read's transaction took its snapshot. None: the read has no snapshot yet."""
    known: Checkpoint | None = None
    """The request's last checkpoint for this server. It may have failed."""
    has_fallen_back: bool = False
    """Whether a read of this request has just fallen back from the server."""
    is_lagging: bool = False
    """Whether reads of other requests have just fallen back in spite of their checkpoints."""
    falls_back_at_once: bool = False
    """Whether the rule prefers the primary to any wait."""

    def suffices_as_primary(self, since_s: float) -> bool:
        """Returns whether the read would need no checkpoint if its server were the primary."""
        return not self.has_fallen_back and (self.snapshot_s is None or self.snapshot_s > since_s)


class CheckpointChoice(Enum):
    """Where a read gets its checkpoint."""

    KNOWN = auto()
    """Reuse the request's last checkpoint."""
    FALL_BACK = auto()
    """Fall back to the primary without a checkpoint. If that fails, continue as for `NEW`."""
    NEW = auto()
    """Take a checkpoint from the server's `CheckpointQueue`."""


def required_checkpoint(
    session: Session,
    rule: RuleSettings,
    found: Iterable[RequiredCheckpoint] = (),
    *,
    in_snapshot: bool = False,
) -> RequiredCheckpoint | None:
    """Returns the strictest cause with the latest moment, or None if the read needs no checkpoint.

    `found` has the requirements that only the read itself can find out, such as a silent node.
    A read `in_snapshot` ignores news and fallbacks, because it has chosen to see no later commits.
    """
    needs, wanted = session.needs, list(found)
    if session.fresh_block is not None:
        wanted.append(RequiredCheckpoint(CheckpointCause.FRESH, session.fresh_block.began_s))
    elif rule.fresh and rule.is_fresh_for(session):
        wanted.append(RequiredCheckpoint(CheckpointCause.FRESH, session.handling.began_s))
    # A script's reads have their own moments in `found`.
    is_script = session.is_lasting and session.handling.quiet_s == 0 and not session.fresh_block
    since_s = needs.unknown_s if in_snapshot else needs.since_s
    if since_s is not None and not is_script:
        is_cut = needs.earlier and needs.earlier.is_cut
        cause = CheckpointCause.COOKIE if is_cut else CheckpointCause.NO_CONTEXT
        wanted.append(RequiredCheckpoint(cause, since_s))
    if needs.news_s is not None:
        news_s = session.handling.began_s if in_snapshot else needs.news_s
        wanted.append(RequiredCheckpoint(CheckpointCause.NEWS, news_s))
    if not wanted:
        return None
    strictest = wanted[0]
    if len(wanted) > 1:
        strictest = RequiredCheckpoint(min(wanted).cause, max(one.since_s for one in wanted))
    return None if rule.fresh is False and strictest.cause.is_doubt else strictest


def stand_ins(
    session: Session, rule: RuleSettings, requirement: RequiredCheckpoint | None
) -> set[str]:
    """Returns the request's committed markers that can stand for a checkpoint, being later."""
    writes, prefix = session.writes, branch_prefix(rule.service)
    is_mere_doubt = requirement and requirement.cause in _MERE_DOUBTS
    if not (is_mere_doubt and writes.later) or writes.others_open:
        return set()
    committed = (writes.markers.keys() & writes.later) - writes.open.keys()
    return {one for one in committed if one[: one.rfind("-") + 1] == prefix}


def choose(requirement: RequiredCheckpoint, state: ServerState) -> CheckpointChoice:
    """Returns where a read gets the checkpoint that its server does not make unnecessary."""
    # A snapshot could never show a newer checkpoint, so its reads reuse even an old one.
    known, in_snapshot = state.known, state.snapshot_s is not None
    if (
        known
        and known.serves(requirement.since_s)
        and (known.is_recent(state.now_s) or in_snapshot)
    ):
        return CheckpointChoice.KNOWN
    would_fall_back = state.falls_back_at_once and (state.has_fallen_back or state.is_lagging)
    if would_fall_back and requirement.cause is not CheckpointCause.STARTUP:
        return CheckpointChoice.FALL_BACK
    return CheckpointChoice.NEW
