"""The interfaces that a node needs: a clock, a source of ids, an engine and an observer.

Deadlines are absolute, in seconds of `Clock.monotonic_s()`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

from rendezvous_raft.cluster.core.commands import Command
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.protocol import consensus
from rendezvous_raft.protocol.consensus import (
    HURRY_S,
    PARKED_REPORTED_MAX,
    REST_S,
    ROWS_AT_ONCE,
    Clock,
    ClusterStatus,
    MemberStatus,
    SnapshotInfo,
    SnapshotPart,
)
from rendezvous_raft.types import (
    BranchId,
    CommandId,
    LeaseId,
    RequestId,
    SubscriberId,
)

__all__ = [
    "HURRY_S",
    "PARKED_REPORTED_MAX",
    "REST_S",
    "ROWS_AT_ONCE",
    "AppliedListener",
    "Clock",
    "ClusterStatus",
    "IdSource",
    "MemberStatus",
    "NodeObserver",
    "Replicator",
    "SilentObserver",
    "SnapshotInfo",
    "SnapshotPart",
]

Replicator: TypeAlias = consensus.Replicator[StateMachine, Command, Applied]
"""The engine of the metadata store."""
AppliedListener = Callable[[Sequence[Applied]], None]


class IdSource(Protocol):
    """Makes ids that never repeat, not even after a restart of all nodes (semantics G2)."""

    def request_id(self) -> RequestId:
        """Returns a new request id."""
        ...

    def branch_id(self, service: str) -> BranchId:
        """Returns a new branch id. It begins with the service, so that people can recognise it."""
        ...

    def command_id(self) -> CommandId:
        """Returns a new command id."""
        ...

    def lease_id(self) -> LeaseId:
        """Returns a new lease id."""
        ...

    def subscriber_id(self) -> SubscriberId:
        """Returns a new id for a subscription in a group."""
        ...


class NodeObserver(Protocol):
    """Receives reports synchronously. Its methods must be cheap and must not raise."""

    def proposal_done(self, outcome: str, seconds: float, count: int = 1) -> None:
        """Reports the end of commands: `applied`, `rejected`, `cancelled` or an error code."""
        ...

    def wait_done(
        self, outcome: str, seconds: float, region: str, *, prevented: bool, count: int = 1
    ) -> None:
        """Reports the end of a wait, or of `count` equal ones.

        The outcome is `immediate`, `blocked`, `timed_out`, `cancelled` or an error code.
        """
        ...

    def branch_registered(self, service: str, count: int) -> None:
        """Reports branches that were registered, as this replica applied them."""
        ...

    def branch_closed(self, region: str, count: int) -> None:
        """Reports branches that were closed in a region, as this replica applied them."""
        ...

    def requests_expired(self, state: str, count: int) -> None:
        """Reports requests that expired, and whether they were `open` or `settled`."""
        ...

    def subscription_resync(self, reason: str) -> None:
        """Reports that a stream was ended, so that its subscriber has to subscribe again."""
        ...

    def limit_exceeded(self, limit: str) -> None:
        """Reports that a call was refused because of a limit in `limits.py`."""
        ...

    def registration_shed(self, service: str, cause: str, count: int = 1) -> None:
        """Reports that the admission control has refused a registration."""
        ...

    def digest_made(self, revision: int, digest: str) -> None:
        """Reports the digest of this node's state at a revision, in hex digits."""
        ...


class SilentObserver:
    """Ignores every report. Subclass it to receive only some of them."""

    def proposal_done(self, outcome: str, seconds: float, count: int = 1) -> None:
        """Ignored."""

    def wait_done(
        self, outcome: str, seconds: float, region: str, *, prevented: bool, count: int = 1
    ) -> None:
        """Ignored."""

    def branch_registered(self, service: str, count: int) -> None:
        """Ignored."""

    def branch_closed(self, region: str, count: int) -> None:
        """Ignored."""

    def requests_expired(self, state: str, count: int) -> None:
        """Ignored."""

    def subscription_resync(self, reason: str) -> None:
        """Ignored."""

    def limit_exceeded(self, limit: str) -> None:
        """Ignored."""

    def registration_shed(self, service: str, cause: str, count: int = 1) -> None:
        """Ignored."""

    def digest_made(self, revision: int, digest: str) -> None:
        """Ignored."""
