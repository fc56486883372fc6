"""Chooses the checkpoint of a read. Like `decision.py`, it does no I/O and reads no clock.

`strictest_of` says after which moment the checkpoint must begin, and `choose` says where the read gets
such a checkpoint. One invariant holds for every input: a read never relies on a checkpoint, or on a
snapshot of the primary, that began before the latest of its causes.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from rendezvous_raft.tracking.checkpoints import Checkpoint


class CheckpointCause(Enum):
    """Why a read needs writes that no context names. The strictest cause comes first."""

    FRESH = auto()
    """A fresh request or block has begun."""
    CONTEXT = auto()
    """A full or unreadable context has arrived."""
    COOKIE = auto()
    """An incomplete cookie has arrived. No read fails because of a cookie."""
    STARTUP = auto()
    """The read belongs to no request, and would otherwise be counted. See `startup_reads.py`."""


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
    """When the transaction of the read has fixed its snapshot. None: it has not."""
    known: Checkpoint | None = None
    """The request's last checkpoint for this server. It may have failed."""
    has_fallen_back: bool = False
    """Whether a read of this request has just left the server."""
    is_lagging: bool = False
    """Whether the reads of other requests have just left it in spite of their checkpoints."""
    falls_back_at_once: bool = False
    """Whether the rule prefers the primary to any wait."""


class CheckpointChoice(Enum):
    """Where a read gets its checkpoint."""

    ASK_ROLE = auto()
    """Find out whether the server is the primary, and choose again."""
    NONE = auto()
    """The server is the primary, and has every commit."""
    KNOWN = auto()
    FALL_BACK = auto()
    """Move to the primary without a checkpoint. If the read cannot move, take a new one."""
    NEW = auto()


def strictest_of(requirements: Sequence[RequiredCheckpoint]) -> RequiredCheckpoint:
    """Returns the one demand that meets all: the strictest cause, with the latest moment."""
    cause = min((one.cause for one in requirements), key=lambda one: one.value)
    return RequiredCheckpoint(cause, max(one.since_s for one in requirements))


def choose(requirement: RequiredCheckpoint, state: ServerState) -> CheckpointChoice:
    """Returns how a read meets its demand."""
    since_s, snapshot_s, known = requirement.since_s, state.snapshot_s, state.known
    if not state.has_fallen_back and (snapshot_s is None or snapshot_s > since_s):
        if state.is_primary is None:
            return CheckpointChoice.ASK_ROLE
        if state.is_primary:
            return CheckpointChoice.NONE
    in_snapshot = snapshot_s is not None  # which could never show a newer checkpoint
    if known and known.serves(since_s) and (known.is_recent(state.now_s) or in_snapshot):
        return CheckpointChoice.KNOWN
    would_fall_back = state.falls_back_at_once and (state.has_fallen_back or state.is_lagging)
    if would_fall_back and requirement.cause is CheckpointCause.FRESH:
        return CheckpointChoice.FALL_BACK
    return CheckpointChoice.NEW
