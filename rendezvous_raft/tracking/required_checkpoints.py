"""Chooses whether a read needs a new checkpoint. It does no I/O and reads no clock.

A checkpoint is an empty write on the primary. A replica that has it also has every earlier commit.
`read_wait.py` calls this module for a read that needs writes which no context names. `strictest_of`
says after which moment the checkpoint must begin, and `choose` says where the read gets it.

A *fresh* read must see all commits before the start of its request or `fresh()` block.

The invariant: a read never relies on a checkpoint, or on a snapshot of the primary, that began
before that moment. For example, a fresh request's first read writes a checkpoint, and its second
read reuses it. Then a response arrives with an unreadable context. The called service may have
written, so the third read needs a new checkpoint.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from rendezvous_raft.context import Session
from rendezvous_raft.tracking.checkpoints import Checkpoint
from rendezvous_raft.tracking.read_source import RuleSettings


class CheckpointCause(Enum):
    """Why a read needs writes that no context names. The strictest cause comes first."""

    FRESH = auto()
    """A fresh request or block has begun."""
    CONTEXT = auto()
    """A full or unreadable context has arrived."""
    CLAIM = auto()
    """The server lacks a write that an unverified caller has named (`context/claims.py`)."""
    COOKIE = auto()
    """An incomplete cookie has arrived. No read fails because of a cookie."""
    STARTUP = auto()
    """A script or a starting server reads outside of any request (`startup_reads.py`)."""


class RequiredCheckpoint(NamedTuple):
    """A read needs all that was committed before a moment."""

    cause: CheckpointCause
    since_s: float


class ServerState(NamedTuple):
    """What a read knows about its server."""

    now_s: float
    is_primary: bool | None = None
    """None: the read has not asked."""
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


class CheckpointChoice(Enum):
    """Where a read gets its checkpoint."""

    ASK_ROLE = auto()
    """Find out whether the server is the primary, and choose again."""
    NONE = auto()
    """The server is the primary, and has every commit."""
    KNOWN = auto()
    """Reuse the request's last checkpoint."""
    FALL_BACK = auto()
    """Fall back to the primary without a checkpoint. If that fails, continue as for `NEW`."""
    NEW = auto()
    """Take a checkpoint from the server's `CheckpointQueue`."""


def fresh_since_s(session: Session, rule: RuleSettings) -> float | None:
    """Returns the moment up to which a read needs all commits. None: the read is not fresh."""
    if session.fresh_block is not None:
        return session.fresh_block.began_s
    return session.handling.began_s if rule.fresh and rule.is_fresh_for(session) else None


def strictest_of(requirements: Sequence[RequiredCheckpoint]) -> RequiredCheckpoint:
    """Returns one requirement that covers all: the strictest cause, with the latest moment."""
    cause = min((one.cause for one in requirements), key=lambda one: one.value)
    return RequiredCheckpoint(cause, max(one.since_s for one in requirements))


def choose(requirement: RequiredCheckpoint, state: ServerState) -> CheckpointChoice:
    """Returns where a read gets the checkpoint that it requires."""
    since_s, snapshot_s, known = requirement.since_s, state.snapshot_s, state.known
    # The primary needs no checkpoint, unless the read's snapshot is older than `since_s`.
    if not state.has_fallen_back and (snapshot_s is None or snapshot_s > since_s):
        if state.is_primary is None:
            return CheckpointChoice.ASK_ROLE
        if state.is_primary:
            return CheckpointChoice.NONE
    # A snapshot could never show a newer checkpoint, so its reads reuse even an old one.
    in_snapshot = snapshot_s is not None
    if known and known.serves(since_s) and (known.is_recent(state.now_s) or in_snapshot):
        return CheckpointChoice.KNOWN
    would_fall_back = state.falls_back_at_once and (state.has_fallen_back or state.is_lagging)
    if would_fall_back and requirement.cause is CheckpointCause.FRESH:
        return CheckpointChoice.FALL_BACK
    return CheckpointChoice.NEW
