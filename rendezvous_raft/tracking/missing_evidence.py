"""The errors that say why a read has no evidence, and the remedies that go with them.

`read_wait.py` raises such an error if the read fails closed, and logs it if the read fails open.
Some causes, such as a missing marker table, affect every request until an operator acts. A process
logs such a cause once an hour, with its entry of `REMEDIES`.

*Evidence* is proof that the server of a read has the writes that the read needs. A *checkpoint* is
a marker without data on the primary. A replica that shows a checkpoint has all earlier commits.
"""

from __future__ import annotations

from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.errors import DeadlineExceeded, RendezvousError, VisibilityUnknown
from rendezvous_raft.protocol.markers import MARKER_TABLE
from rendezvous_raft.tracking.decision import EvidenceGap
from rendezvous_raft.tracking.read_source import StaleSnapshot

OWN_TRANSACTION = "no replica has an uncommitted write. Send such reads to the primary"
UNWATCHED = "The monitors have found it. If the server is a replica, add it to their endpoints"
NOT_PROVEN_STUCK = (
    "Reads keep waiting, because the primary cannot confirm that replication is stuck"
)
NOT_ON_PRIMARY = (
    "The primary lacks it too. If its transaction has ended, run `rendezvous monitor release`"
)
_NO_PRIMARY = (
    "For a checkpoint, the process must reach the primary as a user who may write markers. In SQL,"
    f" that takes SELECT, INSERT and DELETE on {MARKER_TABLE}. If the application does not name the"
    " primary, set `primary` in the rule"
)
REMEDIES = {
    EvidenceGap.LOST: (
        "Its marker will probably not arrive, and its data may be gone. If this goes on, end the"
        " waits with `rendezvous monitor release`"
    ),
    EvidenceGap.DETACHED: (
        "The database was copied or restored from that of the write. If both stay in use, give each"
        " a rule with its own `service` and `servers`. If a tool replicates one to the other, set"
        ' when_late = "wait"'
    ),
    EvidenceGap.OVERDUE: "Check the replication. It has stopped, or lags by more than the timeout",
    EvidenceGap.UNCOMMITTED: (
        "The transaction of the write was still open when this call was made. If the call needs"
        " the write, commit first"
    ),
    EvidenceGap.NO_TABLE: (
        f"Create the table {MARKER_TABLE} with `rendezvous init --apply-schema` or `rendezvous"
        " monitor schema`, and keep migrations such as Alembic's from dropping it. If the database"
        " is not that of the service, set `servers` in the rule"
    ),
    EvidenceGap.OVERFLOW: (
        "A checkpoint repairs a full context, unless that comes from an open transaction."
        f" {_NO_PRIMARY}"
    ),
    EvidenceGap.NAMELESS: (
        "Allow INFO for the writers and readers of Redis, or give each primary a rule with its own"
        " `service` and `servers`"
    ),
    EvidenceGap.NO_CHECKPOINT: _NO_PRIMARY,
}
"""What an operator can do about each cause that affects many requests."""


def missing(server: str, branch_id: str, detail: str) -> RendezvousError:
    """Returns the error for a write that has not reached the server in time."""
    return DeadlineExceeded(
        f"nothing was read: {server} lacks the write {branch_id}{detail}",
        details={"evidence": Reason.TIMEOUT.value},
    )


def unseen(server: str, branch_id: str, cause: object, reason: Reason) -> RendezvousError:
    """Returns the error for a write whose marker cannot be checked on the server."""
    return VisibilityUnknown(
        f"nothing was read: {server} cannot show the write {branch_id}: {cause}",
        details={"evidence": reason.value},
    )


def no_checkpoint(server: str, cause: object) -> RendezvousError:
    """Returns the error for a read that needs a checkpoint, and could not get one."""
    return VisibilityUnknown(
        f"nothing was read: no checkpoint shows that {server} is up to date: {cause}",
        details={"evidence": Reason.NO_CHECKPOINT.value},
    )


def stale(server: str, branch_id: str) -> RendezvousError:
    """Returns the error for a transaction whose snapshot is older than a required write."""
    return StaleSnapshot(
        f"nothing was read: the transaction on {server} does not show the write {branch_id},"
        " because its snapshot is older. Begin a new transaction, or use READ COMMITTED",
        details={"evidence": Reason.OLD_SNAPSHOT.value},
    )


def unwatched(server: str, branch_id: str) -> RendezvousError:
    """Returns the error for a server that lacks a write which the monitors have seen elsewhere."""
    return VisibilityUnknown(
        f"{server} lacks the write {branch_id}. {UNWATCHED}. If it has other data, leave it out of"
        " `servers` in the rule",
        details={"evidence": Reason.UNWATCHED_SERVER.value},
    )
