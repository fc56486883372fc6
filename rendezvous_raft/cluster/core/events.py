"""The events that applying a command causes. Nodes use them to wake waits and subscribers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TypeAlias

from rendezvous_raft.cluster.core.commands import Scope
from rendezvous_raft.types import (
    BranchId,
    LeaseId,
    Region,
    RequestId,
    Revision,
    Service,
    Tag,
    value,
)


@value
class RequestOpened:
    """A request was registered.

    Fields:
        request_id: the new request.
    """

    request_id: RequestId


@value
class BranchOpened:
    """A branch was registered.

    Fields:
        request_id, branch_id, service, tag: identify the branch.
        regions: the regions where it is open. Empty for a global or regionless branch.
        is_global: whether it is open in every region.
        monitored: whether subscribers get the branch.
        locator: where the data is, for the monitors.
        at_ms: the proposer's wall clock at registration.
        revision: the revision of the registration.
    """

    request_id: RequestId
    branch_id: BranchId
    service: Service
    tag: Tag
    regions: tuple[Region, ...]
    is_global: bool
    monitored: bool
    locator: bytes
    at_ms: int
    revision: Revision


@value
class BranchClosed:
    """A branch was closed in some or all of its regions, or has lost added ones (A3).

    Fields:
        request_id, branch_id, service, tag: identify the branch.
        regions: the regions where it was closed. Empty for a global or regionless branch.
        is_global: whether the branch was open in every region.
        monitored: whether subscribers got the branch.
    """

    request_id: RequestId
    branch_id: BranchId
    service: Service
    tag: Tag
    regions: tuple[Region, ...]
    is_global: bool
    monitored: bool


@value
class RequestSettled:
    """The last open branch of a request was closed."""

    request_id: RequestId


@value
class ExpiredBranch:
    """A monitored branch that was still open when its request was dropped.

    Fields:
        branch_id, service, tag: identify the branch.
        regions: the regions where it was still open. Empty for a global branch.
        is_global: whether it was open in every region.
        sequence: its position in the registration order of the whole cluster.
    """

    branch_id: BranchId
    service: Service
    tag: Tag
    regions: tuple[Region, ...]
    is_global: bool
    sequence: int


@value
class RequestExpired:
    """A request was dropped because it was inactive for too long.

    Fields:
        request_id: the request.
        settled: whether it had no open branch.
        branches: its monitored branches that were still open.
    """

    request_id: RequestId
    settled: bool
    branches: tuple[ExpiredBranch, ...]


@value
class WaitLeaseRenewed:
    """The lease of a wait began or was renewed, so rule S5 may release other waits.

    Fields:
        request_id, lease_id: identify the lease.
        scope: what its wait waits for.
        begun: whether the lease is new.
    """

    request_id: RequestId
    lease_id: LeaseId
    scope: Scope
    begun: bool


@value
class WaitLeaseEnded:
    """The lease of a wait on this request ended."""

    request_id: RequestId


@value
class GroupChanged:
    """A member joined or left a subscription group, so branches may have new owners.

    Fields:
        service, region, group: identify the group.
    """

    service: Service
    region: Region
    group: str


@value
class LookUpAsked:
    """Monitors are to look for a branch that is not registered, or lacks their regions.

    Fields:
        request_id, branch_id, service: identify the branch.
        regions: the regions where it has not been found yet.
        at_ms: the proposer's wall clock.
        tag, locator: those of a registered branch. The tag is None for any other.
    """

    request_id: RequestId
    branch_id: BranchId
    service: Service
    regions: tuple[Region, ...]
    at_ms: int
    tag: Tag | None = None
    locator: bytes = b""


@value
class LookUpEnded:
    """Monitors can stop looking for a branch: it was found or registered, or nobody asks any more.

    Fields:
        request_id, branch_id, service: identify the branch.
        regions: where it was found, or is no longer sought. Empty: it has ended everywhere.
        tag: as in `LookUpAsked`.
    """

    request_id: RequestId
    branch_id: BranchId
    service: Service
    regions: tuple[Region, ...]
    tag: Tag | None = None


RequestEvent: TypeAlias = (
    RequestOpened | BranchOpened | BranchClosed | RequestSettled | RequestExpired
)


@value
class RunChanged:
    """The same has happened to several requests, one after the other (`runs.py`).

    Fields:
        events: what has happened to the first request. The revision of a `BranchOpened` is one
            higher for each further request.
        request_ids: all of the requests.
        columns: for each branch that the events name, its id in each request.
    """

    events: tuple[RequestEvent, ...]
    request_ids: tuple[RequestId, ...]
    columns: tuple[tuple[BranchId, ...], ...] = ()

    def branch_ids(self, event: BranchOpened | BranchClosed) -> tuple[BranchId, ...]:
        """Returns the branches for which an event of the first request stands."""
        return next(column for column in self.columns if column[0] == event.branch_id)

    def singly(self) -> Iterator[RequestEvent]:
        """Yields the events of each request in turn."""
        for place, request_id in enumerate(self.request_ids):
            for event in self.events:
                own = replace(event, request_id=request_id)
                if isinstance(own, BranchOpened):
                    own = replace(own, revision=Revision(own.revision + place))
                if isinstance(own, BranchOpened | BranchClosed):
                    own = replace(own, branch_id=self.branch_ids(own)[place])
                yield own


Event: TypeAlias = (
    RequestEvent
    | RunChanged
    | WaitLeaseRenewed
    | WaitLeaseEnded
    | GroupChanged
    | LookUpAsked
    | LookUpEnded
)
