"""The reasons for which a read lacks evidence, and all that follows from each of them.

*Evidence* is proof that the server of a read has the writes that the read needs. A *gap* is one way
to lack it. The table in `EvidenceGap` gives each gap its label in the metric, its cause in a span,
its remedy in the log, and the traits by which `decision.py` chooses the read's next step.

A gap with a remedy affects every request until an operator acts, as a missing marker table does. A
process logs such a gap once an hour.

A *checkpoint* is a marker without data on the primary. A replica that shows a checkpoint has all
earlier commits.
"""

from __future__ import annotations

from enum import Enum, Flag, auto
from typing import Self

from rendezvous_raft.base.system.tracing import Cause
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.errors import DeadlineExceeded, RendezvousError, VisibilityUnknown
from rendezvous_raft.protocol.markers import MARKER_TABLE
from rendezvous_raft.tracking.read_source import StaleSnapshot


class Trait(Flag):
    """How a gap affects a read's next step."""

    NONE = 0
    MISSING = auto()
    """The read falls back after `primary_after`, even if it could keep waiting."""
    FINAL = auto()
    """No wait can close the gap."""
    HARMLESS = auto()
    """The gap causes no error, whatever the policy says."""


_NO_PRIMARY = (
    "For a checkpoint, the process must reach the primary. Where checkpoints are rows, its"
    f" user needs SELECT, INSERT and DELETE on {MARKER_TABLE}. If the application"
    " does not name the primary, set `primary` in the rule"
)
_RELEASE = (
    "Its marker will probably not arrive, and its data may be gone. If this goes on, end the"
    " waits with `rendezvous monitor release`"
)
_SEPARATE_RULES = (
    "The database was copied or restored from that of the write. If both stay in use, give each"
    " a rule with its own `service` and `servers`. If a tool replicates one to the other, set"
    ' when_late = "wait"'
)
_CHECK_REPLICATION = "Check the replication. It has stopped, or lags by more than the timeout"
_COMMIT_FIRST = (
    "The transaction of the write was still open when this call was made. If the call needs"
    " the write, commit first"
)
_UNLOCK_FIRST = (
    "The caller may hold a table lock on the primary, so a wait could block it forever. Commit"
    " first, or send such reads to the primary"
)
_CREATE_TABLE = (
    f"Create the table {MARKER_TABLE} with `rendezvous init --apply-schema` or `rendezvous"
    " monitor schema`, and keep migrations such as Alembic's from dropping it. If the database"
    " is not that of the service, set `servers` in the rule"
)
_REPAIR_CONTEXT = (
    "A checkpoint repairs a full context, unless that comes from an open transaction."
    f" {_NO_PRIMARY}"
)
_SAVE_BUDGET = (
    "Reads see only their caller's own writes while checkpoints are expensive. Check the replica's"
    " lag and the primary, or put reads that must be fresh into a `fresh()` block; see"
    " docs/fresh-reads.md"
)
_ALLOW_INFO = (
    "Allow INFO for the writers and readers of Redis, or give each primary a rule with its own"
    " `service` and `servers`"
)


class EvidenceGap(Enum):
    """Why a read has no evidence for the writes of one request."""

    reason: Reason
    """The label in `rendezvous_reads_without_evidence_total`, unless a node's error names one."""
    cause: Cause
    """What a span calls the gap, unless `MissingWrites.cause` knows more."""
    traits: Trait
    remedy: str
    """What an operator can do."""

    LAGGING = Reason.TIMEOUT, Cause.LAG, Trait.MISSING, ""
    """The server lacks a marker."""
    LOST = Reason.TIMEOUT, Cause.LOST_WRITE, Trait.MISSING, _RELEASE
    """The server will probably never get a committed marker, as after a restore or an eviction."""
    DETACHED = Reason.TIMEOUT, Cause.OTHER_DATA, Trait.MISSING, _SEPARATE_RULES
    """The server is a copy of the writer's database, and does not seem to replicate it."""
    OVERDUE = Reason.TIMEOUT, Cause.LAG, Trait.MISSING, _CHECK_REPLICATION
    """The server is so far behind that this read should not wait. See `stuck_replicas.py`."""
    UNCOMMITTED = Reason.TIMEOUT, Cause.OPEN_TRANSACTION, Trait.MISSING, _COMMIT_FIRST
    """The marker's transaction is open, and its owner waits for this read."""
    OWN_LOCKS = Reason.OWN_TRANSACTION, Cause.OPEN_TRANSACTION, Trait.FINAL, _UNLOCK_FIRST
    """What the read would wait for may follow a lock of its caller. See `Source.follows_locks`."""
    OLD_SNAPSHOT = Reason.OLD_SNAPSHOT, Cause.OPEN_TRANSACTION, Trait.FINAL, ""
    """The transaction of the read is older than a write."""
    UNCONFIRMED = Reason.TIMEOUT, Cause.LAG, Trait.NONE, ""
    """The monitors or another marker check have yet to confirm a write."""
    CHECK_FAILED = Reason.CANNOT_KNOW, Cause.MARKER_CHECK, Trait.NONE, ""
    """A marker check has failed, and the next one probably will."""
    NO_TABLE = Reason.CANNOT_KNOW, Cause.MARKER_CHECK, Trait.NONE, _CREATE_TABLE
    """The server has no marker table."""
    CANNOT_CHECK = Reason.CANNOT_KNOW, Cause.MARKER_CHECK, Trait.NONE, ""  # noqa: PIE796
    """No marker check on this connection can succeed."""
    NO_CHECKPOINT = Reason.NO_CHECKPOINT, Cause.CHECKPOINT, Trait.MISSING | Trait.FINAL, _NO_PRIMARY
    """The read needs a checkpoint, and no primary has accepted one."""
    BUDGET = Reason.OWN_WRITES, Cause.BUDGET, Trait.FINAL | Trait.HARMLESS, _SAVE_BUDGET
    """The read has given up a checkpoint that nobody has asked for. See `freshness_budget.py`."""
    DISTANT = Reason.DISTANT_PRIMARY, Cause.BUDGET, Trait.FINAL | Trait.HARMLESS, ""
    """A page view takes no checkpoint, because the replica exists to save that round trip."""
    OVERFLOW = Reason.CANNOT_KNOW, Cause.UNKNOWN_WRITES, Trait.NONE, _REPAIR_CONTEXT
    """The context was full, and lacks the ids of some writes."""
    UNKNOWN = Reason.CANNOT_KNOW, Cause.UNKNOWN_WRITES, Trait.FINAL, ""
    """Neither the context nor a node says what was written."""
    REFUSED = Reason.UNAVAILABLE, Cause.CLUSTER, Trait.FINAL, ""
    """A node has refused the question, for example for an unknown service."""
    NO_NODE = Reason.UNAVAILABLE, Cause.CLUSTER, Trait.FINAL | Trait.HARMLESS, ""
    """The server has all that the context names, and no node says whether there is more."""
    UNWATCHED = Reason.UNWATCHED_SERVER, Cause.OTHER_DATA, Trait.FINAL | Trait.HARMLESS, ""
    """The server lacks a write that the monitors have found, and may hold other data."""
    NAMELESS = Reason.CANNOT_KNOW, Cause.OTHER_DATA, Trait.FINAL | Trait.HARMLESS, _ALLOW_INFO
    """The server lacks a write and seems to hold other data. That is not certain, because the name
    of its primary, or of the writer's server, is not known."""

    def __new__(cls, reason: Reason, cause: Cause, traits: Trait, remedy: str) -> Self:
        """Numbers the gaps, so that two with equal columns stay different."""
        gap = object.__new__(cls)
        gap._value_ = len(cls.__members__)  # tidy: allow private-names: `enum` documents it
        gap.reason, gap.cause, gap.traits, gap.remedy = reason, cause, traits, remedy
        return gap

    def error(self, text: str) -> RendezvousError:
        """Returns the error that a read raises if it fails closed, and logs if it fails open."""
        kind: type[RendezvousError] = VisibilityUnknown
        if self.reason in {Reason.TIMEOUT, Reason.OLD_SNAPSHOT}:
            kind = DeadlineExceeded if self.reason is Reason.TIMEOUT else StaleSnapshot
        return kind(f"nothing was read: {text}", details={"evidence": self.reason.value})
