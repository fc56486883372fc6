"""The rule that says when a write is lost, so that its readers can be released.

A writer may die before its commit, and a failover may drop a committed write. The marker then never
arrives. To *release* such a write, a reader or a monitor commits the marker on the primary, without
data. All readers and monitors then find the marker as usual.

The invariant: a release needs positive evidence for two claims.

1. The server took the write, or is the successor of the server that did (`Relation`).
2. The write's transaction has ended (`Transaction`).

Whatever the write has committed then precedes the marker, so the release is safe even if the data
exists. A missing marker, a writable server and a context that mentions no open transaction are no
evidence. For example, a former primary that has restarted takes writes, lacks the markers of the
new primary, and has none of its sessions. But it neither took those writes nor came after their
server, so it gets no row.

`sql_release.py` and `redis_release.py` collect the evidence. MongoDB's terms need no query.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import NamedTuple

LOST = (
    "The write {branch_id} never committed, or a failover, restore or eviction has lost it or its"
    " marker. Its data may be gone. Readers stop waiting for it, and read the current state"
)
RELEASED_AT_ONCE_MAX = 100
"""Bounds the statements of one attempt, and their length."""

Report = Callable[[Sequence[str]], None]
"""Logs and counts lost writes. A release calls it once its markers may commit, because a commit can
succeed after its caller has timed out or died, and nobody else would then notice the loss."""


class MissingWrite(NamedTuple):
    """A write that may be lost, with what its reader or monitor knows about it."""

    branch_id: str
    origin: str = ""
    """Names the writer's database, as the context or the branch's locator does."""
    is_closed: bool = False
    """Whether the cluster says that the write's branch is closed."""
    may_be_open: bool = True
    """False if a context names the write, and reports no open transaction."""


class Relation(Enum):
    """What a primary is to the server that took a write."""

    SAME = auto()
    SUCCESSOR = auto()
    """It has replicated that server, or has restarted with its data, and replicates no longer."""
    OTHER = auto()
    """It took other writes at that time, as a former primary or another shard does."""
    UNKNOWN = auto()


class Transaction(Enum):
    """What a primary shows of a write's transaction."""

    ENDED = auto()
    LEFT_BEHIND = auto()
    """It has ended with its server, unless a pooler or a retry has moved it to this successor."""
    UNKNOWN = auto()


class Verdict(Enum):
    """Whether a write that a primary lacks is lost."""

    PROVEN = auto()
    """Readers and monitors release the write."""
    UNPROVEN = auto()
    """Only `rendezvous monitor release` does, on the operator's word."""
    OTHER_SERVER = auto()
    """Nobody releases the write on this server."""


def judge(write: MissingWrite, relation: Relation, transaction: Transaction) -> Verdict:
    """Returns whether a write may be released on a primary that lacks its marker."""
    if relation is Relation.OTHER:
        return Verdict.OTHER_SERVER
    is_left_behind = transaction is Transaction.LEFT_BEHIND and not write.may_be_open
    has_ended = write.is_closed or is_left_behind or transaction is Transaction.ENDED
    return Verdict.PROVEN if has_ended and relation is not Relation.UNKNOWN else Verdict.UNPROVEN


def reporting_once(report_one: Callable[[str], None]) -> Report:
    """Returns a `Report` that skips recent writes, because a release that fails is repeated."""
    recent: deque[str] = deque(maxlen=10 * RELEASED_AT_ONCE_MAX)

    def report(branch_ids: Sequence[str]) -> None:
        for one in branch_ids:
            if one not in list(recent):
                recent.append(one)
                report_one(one)

    return report
