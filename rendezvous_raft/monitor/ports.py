"""Defines what a monitor needs: a metadata service, a probe for its datastore, and an observer.

The monitor owns these interfaces. `sdk.py` implements the metadata service with the SDK, and
`probes/` has one probe per datastore. Tests use fakes.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from rendezvous_raft.client.arguments import CloseSpec
from rendezvous_raft.client.descriptions import SubscriptionEvent
from rendezvous_raft.client.results import CloseResult
from rendezvous_raft.types import BranchId, Region, Service, Tag


class ProbeError(Exception):
    """The datastore could not tell whether a branch is visible. Probe again after a pause (V15)."""


class ProbeMisconfigured(ProbeError):
    """The datastore must not be probed as configured. Correct the configuration; do not retry."""


class MarkersNotListed(Exception):
    """The datastore is not prepared to list its markers. The message says how to prepare it."""


@dataclass(frozen=True, slots=True)
class PendingBranch:
    """A branch to probe for."""

    branch_id: BranchId
    locator: bytes = b""
    """Where the data is, as its writer said."""


@dataclass(frozen=True, slots=True)
class EndpointReport:
    """What one endpoint contributed to a probe. Metrics and the back-off use it."""

    endpoint: str
    """Host and port, or a path. Never contains a password."""
    seconds: float
    visible: int
    absent: int
    failed: int
    error: ProbeError | None = None
    """Why the endpoint did not answer at all. None if it answered."""


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """Says for each branch whether it is visible, absent (not visible yet) or failed (V3)."""

    visible: frozenset[BranchId]
    """May include branches that the probe was not asked for: those that a newer write has replaced
    (V6)."""
    absent: frozenset[BranchId]
    failed: Mapping[BranchId, ProbeError] = field(default_factory=dict)
    reports: tuple[EndpointReport, ...] = ()
    """One report per endpoint. If a report has an error, that endpoint caused the failures;
    otherwise each failure concerns a single branch."""


class Probe(Protocol):
    """Finds out which branches are visible in one region. Only reads, so it is repeatable (V5)."""

    @property
    def datastore(self) -> str:
        """Kind of datastore, used as a metric label."""
        ...

    @property
    def batch_max(self) -> int:
        """Largest number of branches in one `find_many` call."""
        ...

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Every replica that serves reads in the region (V2), without passwords."""
        ...

    async def check(self) -> tuple[str, ...]:
        """Checks the datastore's settings once, and returns warnings for the operator.

        Raises:
            ProbeMisconfigured: The datastore must not be probed as configured.
            ProbeError: The datastore does not answer. Try again later.
        """
        ...

    async def find_many(self, pending: Sequence[PendingBranch]) -> ProbeResult:
        """Probes for at most `batch_max` branches. The caller cancels it when it takes too long.

        Raises:
            ProbeError: The datastore could not tell about any of the branches.
        """
        ...

    async def close(self) -> None:
        """Closes the connections to the datastore. Can be called twice."""
        ...


@runtime_checkable
class FollowingProbe(Probe, Protocol):
    """A probe whose datastore has a change feed, from which monitors learn of writes at once (M7).

    The feed may miss branches and repeat them, because `find_many` finds the rest.
    """

    def follow(self, endpoint: str, service: Service) -> AsyncGenerator[Sequence[BranchId], None]:
        """Yields the branches of a service that are visible at one of the endpoints.

        It first yields those that the feed still has, and then new ones at once. While there are
        none, it yields an empty sequence at least every two seconds, to show that the feed still
        works. It ends if there is no feed.

        Raises:
            ProbeError: The feed broke, or the monitor may not read it. Follow it again later.
        """
        ...


@runtime_checkable
class OrderedProbe(Probe, Protocol):
    """A probe that knows whether a visible write proves those that committed before it (M14)."""

    @property
    def replicates_in_order(self) -> bool:
        """Whether every endpoint applies all commits of the database in their order."""
        ...


@dataclass(frozen=True, slots=True)
class Marker:
    """A marker in a datastore, whether its branch is open or not."""

    branch_id: BranchId
    written_at_s: float | None
    """Unix time, by the clock of the writer. None if the marker does not say."""


@runtime_checkable
class ListingProbe(Probe, Protocol):
    """A probe whose datastore can list its markers, for `rendezvous monitor audit` (V19)."""

    def list_markers(self) -> AsyncGenerator[Sequence[Marker], None]:
        """Yields all markers of the first endpoint, of any service, in batches.

        Raises:
            MarkersNotListed: The datastore lacks an index that only this method needs.
            ProbeError: The datastore did not answer, or it does not allow this.
        """
        ...


@dataclass(frozen=True, slots=True)
class Selection:
    """Which branches a monitor watches."""

    service: Service
    region: Region
    tags: tuple[Tag, ...] = ()
    """Only branches with one of these tags. Empty selects all."""
    group: str = ""
    """Monitors with the same group share the branches. Empty gives this monitor all of them."""
    shard: str = ""
    """Only the branches of this shard. The monitor sets it for each of its subscriptions."""
    partial: bool = False
    """Whether only the writes that list the region reach it."""


class MetadataService(Protocol):
    """The part of the metadata service that a monitor uses."""

    def subscribe(self, selection: Selection) -> AsyncGenerator[SubscriptionEvent, None]:
        """Yields the open branches, then `SYNCED`, then changes as they happen (U1).

        Raises:
            RendezvousError: The stream broke. Subscribe again.
        """
        ...

    async def close_branches(
        self,
        closes: Sequence[CloseSpec],
        *,
        timeout_s: float,
        await_registration_s: float = 0.0,
        may_delay: bool = False,
    ) -> Sequence[CloseResult]:
        """Closes a batch of branches, and returns one answer per close, in order (W5).

        Blocks up to `await_registration_s` for branches that are not registered yet. With
        `may_delay`, the monitor closes every write of its service as soon as a feed reports it, so
        the service need not hurry to store registrations and closes (W8).

        Raises:
            RendezvousError: The call failed as a whole.
        """
        ...


@runtime_checkable
class ShardedService(MetadataService, Protocol):
    """A metadata service that may have several shards."""

    async def shards(self) -> tuple[str, ...]:
        """Returns the names of the shards; the last known ones if no node answers."""
        ...


@runtime_checkable
class ReleasingService(MetadataService, Protocol):
    """A metadata service whose nearest node can release its readers without a commit (R6.5)."""

    async def release_branches(
        self, closes: Sequence[CloseSpec], *, timeout_s: float
    ) -> Sequence[CloseResult]:
        """Tells that node of visible branches of one shard. An empty answer means "accepted".

        Raises:
            RendezvousError: The call failed as a whole.
        """
        ...

    def are_closes_diverted(self, request_id: str) -> bool:
        """Returns whether the closes of a request may go to another node at present."""
        ...

    def is_busy(self) -> bool:
        """Returns whether calls have lately waited for the CPU of the service's nodes."""
        ...


class MonitorObserver:
    """Receives events of one monitor, and ignores them. Overrides must be fast and not raise."""

    def endpoint_probed(self, report: EndpointReport) -> None:
        """An endpoint took part in a probe."""

    def became_visible(self, lag_s: float) -> None:
        """A branch was found visible, `lag_s` after its registration."""

    def superseded(self, count: int) -> None:
        """A probe also found `count` pending branches that it was not asked for."""

    def feed_changed(self, endpoint: str, *, works: bool) -> None:
        """The change feed of an endpoint works, or has failed."""

    def feed_missed(self) -> None:
        """A branch was closed that the change feeds had not reported."""

    def batch_sent(self, size: int) -> None:
        """A batch of closes was sent."""

    def closes_answered(self, result: str, count: int) -> None:
        """Some closes were answered. `result` is the value of a `closer.CloseVerdict`."""

    def close_acknowledged(self, lag_s: float) -> None:
        """A branch was closed, `lag_s` after it was found visible."""

    def resubscribed(self, reason: str) -> None:
        """The stream ended, and the monitor subscribes again.

        `reason` is the code of an error, or `ended`.
        """
