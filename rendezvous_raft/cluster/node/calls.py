"""The arguments and answers of `Node`. Durations are in seconds."""

from __future__ import annotations

import math
from typing import ClassVar, Protocol

from rendezvous_raft.cluster.core.commands import Close, CloseRun, NewBranch, Scope
from rendezvous_raft.cluster.core.model import Branch
from rendezvous_raft.cluster.core.queries import RequestFilter
from rendezvous_raft.types import (
    ALL_REGIONS,
    BranchId,
    BranchKind,
    CommandId,
    Consistency,
    Ending,
    Region,
    RequestId,
    Revision,
    Service,
    Status,
    Tag,
    Verdict,
    WaitOutcome,
    Zone,
    value,
)


@value
class Freshness:
    """How up to date the local replica must be before it answers a read (semantics G3)."""

    consistency: Consistency = Consistency.LINEARIZABLE
    min_revision: Revision = Revision(0)
    cluster_identity: int = 0
    """The cluster to which `min_revision` and the caller's request belong. 0 if not known."""


@value
class BranchRegistration:
    """Registers branches of one request (W2, W3). The caller chooses all ids."""

    request_id: RequestId
    branches: tuple[NewBranch, ...]
    await_registration_s: float = 0.0
    may_delay: bool = False
    """Whether nobody waits for the answer (W8)."""
    caller: str = ""
    """The name to store as the writer. Empty: none."""
    branch_ids: tuple[BranchId, ...] = ()
    """If given, they replace the ids in `branches`, which the calls of a series can then share."""
    is_admitted: bool = False
    """Whether `Shedding.admit` has already counted it."""


@value
class NumberedRegistration:
    """Registers a request or branches whose ids the state machine numbers (5.4).

    See `core.commands.RegisterNumbered` for the meaning of empty ids.
    """

    request_id: RequestId
    prefix: str
    branches: tuple[NewBranch, ...] = ()
    command_id: CommandId | None = None
    """The same for every attempt of a call, so that a retry gets the first result. None for a new
    id."""
    caller: str = ""
    """As in `BranchRegistration`."""
    may_delay: ClassVar[bool] = False
    """The caller always waits, because it needs the ids."""
    branch_ids: ClassVar[tuple[BranchId, ...]] = ()
    """The state machine chooses them."""
    is_admitted: ClassVar[bool] = False


class CloseGuard(Protocol):
    """Knows which closes a caller may send."""

    def allows(self, close: Close, branch: Branch | None) -> bool | None:
        """Returns whether the caller may send it; None if that depends on the unknown branch."""
        ...

    def monitors(self, service: Service, region: Region) -> bool:
        """Returns whether the caller is a monitor of this service in this region."""
        ...

    def monitors_by_id(self, close: Close) -> bool:
        """The same for the region of a close, and the service that its branch id names."""
        ...


@value
class BranchClosing:
    """Closes branches (W4, W5)."""

    closes: tuple[Close, ...] | CloseRun
    await_registration_s: float = 0.0
    command_id: CommandId | None = None
    """As in `NumberedRegistration`. Do not use it together with `await_registration_s`."""
    may_delay: bool = False
    """Whether nobody waits for the answer, and the sender follows a change feed (W8)."""
    guard: CloseGuard | None = None
    """A close that it refuses has no effect, and the outcome `REGION_NOT_OF_BRANCH`."""
    caller: str = ""
    """The name to store with the branches that are closed (`endings.py`). Empty: none."""


@value
class WaitQuery:
    """Waits until nothing in a scope is open (R1)."""

    request_id: RequestId
    scope: Scope
    timeout_s: float
    """Counts from the start of the call. The caller applies the maximum. 0: look once."""
    required_branches: tuple[BranchId, ...] = ()
    await_registration_s: float = 0.0
    freshness: Freshness = Freshness()
    await_place: bool = False
    """Whether `await_registration_s` waits until each service was used in the region, and not only
    somewhere (`queries.recognise`)."""
    continues: bool = False
    """Whether the caller waits again after a timeout, which is then no outcome to report."""
    cut_off_patience_s: float = math.inf
    """After this time from its start, it does not stay blocked on a node that is cut off."""
    is_literal: bool = False
    """Whether only the branches in its scope block it, as in the original (`oversights.py`)."""


@value
class OpenBranch:
    """A branch that blocks a wait."""

    branch_id: BranchId
    service: Service
    tag: Tag
    zone: Zone
    regions: tuple[Region, ...]
    age_s: float
    """An estimate, because it compares the wall clocks of two nodes."""
    registered: bool


@value
class UnannouncedName:
    """A service, or a region, that no monitor has announced (N2, N3)."""

    service: Service
    region: Region
    """Empty: the service is the unknown name. Otherwise the service may be empty."""
    nearest: str
    """The most similar known name. Empty if there is none."""


@value
class WaitAnswer:
    """How a wait ended."""

    outcome: WaitOutcome
    blocked_for_s: float
    revision: Revision
    open_branches: tuple[OpenBranch, ...]
    known: bool
    """False if the scope names a service, region or tag that the request never used."""
    unregistered: tuple[BranchId, ...] = ()
    """Required branches that are not registered yet, although their data is visible."""
    only_gave_way: bool = False
    """Whether rule S5 released it, and no write had become visible while it was blocked."""
    expired: bool = False
    """Whether the request has expired with everything closed (T1)."""

    @property
    def was_released(self) -> bool:
        """Whether it was blocked and then released. The original system calls that prevented."""
        return self.outcome is WaitOutcome.BLOCKED

    @property
    def prevented(self) -> bool:
        """Whether the wait has prevented an inconsistency (R2)."""
        return self.was_released and not self.only_gave_way


@value
class CheckAnswer:
    """The status of a scope (C1). `tagged` and `regions` are None without `detailed`."""

    status: Status
    tagged: dict[Tag, Status] | None
    regions: dict[Region, Status] | None
    revision: Revision


@value
class RecognitionAnswer:
    """Which parts of a scope the request has ever used (`queries.Recognition`)."""

    place: bool
    tag: bool
    waiter_service: bool
    revision: Revision


@value
class RegionsAnswer:
    """The status of each region that the request has ever used (C2)."""

    statuses: dict[Region, Status]
    revision: Revision


@value
class DependenciesAnswer:
    """The services with open branches that depend on the given service (D1)."""

    direct: tuple[Service, ...]
    indirect: tuple[Service, ...]
    revision: Revision


@value
class DescriptionQuery:
    """Describes a request (Q1). With a scope, each branch says whether it blocks such a wait."""

    request_id: RequestId
    scope: Scope | None = None
    required_branches: tuple[BranchId, ...] = ()
    """The branches that such a wait requires."""
    open_only: bool = False
    """Whether to leave out closed branches."""
    freshness: Freshness = Freshness()
    await_registration_s: float = 0.0
    """How long a watch waits for a request that is not registered yet."""
    position: int = 0
    """The first branch to describe, as `RequestDescription.next_position`. 0: the oldest."""
    is_lean: bool = False
    """Whether to leave out waits, times, subscribers, closers, and services outside the scope."""


@value
class RegionDescription:
    """The status of a branch in one region. `closed_at_ms` is None while it is open."""

    region: Region
    status: Status
    closed_at_ms: int | None
    subscribers: int = 0
    """Subscriptions on this node that cover the branch, while it is open and monitored."""
    ending: Ending | None = None


@value
class BranchDescription:
    """One branch, described for people."""

    branch_id: BranchId
    service: Service
    tag: Tag
    zone: Zone
    parent_branch_id: BranchId
    kind: BranchKind
    regions: tuple[RegionDescription, ...]
    monitored: bool
    locator: bytes
    registered_at_ms: int
    status: Status
    verdict: Verdict | None = None
    """None if the query had no scope."""
    position: int = 0
    """The number of branches of the request that were registered before it."""
    writer: str = ""
    ended_by: tuple[str, ...] = ()


@value
class WaiterDescription:
    """A wait that is blocked on this node, or on another node that holds a lease for it."""

    node: str
    scope: Scope
    blocked_for_s: float | None
    """None for a wait on another node."""
    leased: bool = False
    """Whether it has a lease, which tells all nodes about it (R7)."""
    held_by: tuple[BranchId, ...] = ()
    """The first branches that block it, in registration order."""
    held_by_more: bool = False
    missing_branches: tuple[BranchId, ...] = ()
    """Required branches that are not registered. Always empty for a wait on another node."""
    awaits_registration: bool = False
    """Whether it waits for a service, region or tag that the request never used (R4). Always False
    for a wait on another node."""
    lease_ends_in_s: float | None = None
    """For a wait on another node: the cluster time until its lease ends, unless it is renewed."""


@value
class BlockedWait:
    """The waits on this node that wait for the same, and why they are blocked."""

    request_id: RequestId
    count: int
    first: WaiterDescription
    holders: tuple[BranchDescription, ...]
    """The first branches of `first.held_by`, each with some regions in which it blocks them."""
    has_more_regions: bool = False
    """Whether one of these branches blocks them in further regions."""


@value
class RequestDescription:
    """A request with its branches and waits, as one node sees them (Q1)."""

    request_id: RequestId
    status: Status
    registered_at_ms: int
    branches: tuple[BranchDescription, ...]
    branches_total: int
    waiters: tuple[WaiterDescription, ...]
    revision: Revision
    node: str = ""
    node_region: Region = ALL_REGIONS
    answered_at_ms: int = 0
    branches_open: int = 0
    expires_in_s: float = 0.0
    """The cluster time until the request may expire if it does not change and has no waits (L2)."""
    missing_branches: tuple[BranchId, ...] = ()
    """The required branches of the query that are not registered."""
    next_position: int | None = None
    """Where the next description continues, or None if this one has the last branches."""
    cut_off: str = ""
    """Why this node is cut off from its cluster, if it is."""


@value
class ListQuery:
    """The question for one page of a list of requests."""

    wanted: RequestFilter
    page_size: int
    position: int = 0
    """`next_position` of the previous page. 0: the first page."""
    freshness: Freshness = Freshness()


@value
class RequestSummary:
    """One request in a list."""

    request_id: RequestId
    status: Status
    branches: int
    branches_open: int
    services: tuple[Service, ...]
    registered_at_ms: int
    position: int = 0
    """With this position, a list continues after this request."""


@value
class RequestPage:
    """One page of a list of requests. `next_position` is None on the last page.

    Another page may have no requests.
    """

    requests: tuple[RequestSummary, ...]
    next_position: int | None
    revision: Revision
    is_service_unknown: bool = False
    """Whether no request uses the service of the filter, and no monitor has announced it."""
    nearest_service: str = ""
    """A known service that is similar to the unknown one, if there is any."""


@value
class SubscriptionKey:
    """Selects the branches that a subscriber gets."""

    service: Service
    region: Region
    """Empty: branches that are open in any region. A closed region is then reported, too."""
    tags: tuple[Tag, ...] = ()
    group: str = ""
    resume_revision: Revision = Revision(0)
    cluster_identity: int = 0
    """The cluster to which `resume_revision` belongs. 0 if not known."""
    announces: bool = True
    """False for a subscriber that only observes, and closes nothing (N1)."""
    covers: bool = True
    """Whether all writes of the service and tags reach the region, if it announces them (A1)."""
    looks_up: bool = True
    """Whether it also gets branches that are not registered (T7)."""
    needs_leader: bool = False
    """Whether a node that is cut off ends the stream. The original's clients know one node only."""
    newest_first: bool = False
    """Whether the list begins with the newest branch, and changes may overtake it (U1.5)."""
    takes_runs: bool = False
    """Whether it gets one `RunOfBranches` in place of many similar events."""


@value
class BranchIsOpen:
    """Tells a subscriber that a monitored branch is open in its region."""

    branch_id: BranchId
    request_id: RequestId
    tag: Tag
    locator: bytes
    registered_at_ms: int
    is_global: bool
    revision: Revision


@value
class BranchIsClosed:
    """Tells a subscriber that a branch was closed in its region, or that its request expired."""

    branch_id: BranchId
    request_id: RequestId
    is_global: bool
    revision: Revision


@value
class RunOfBranches:
    """Tells a subscriber the same about a branch of several requests."""

    first: BranchIsOpen | BranchIsClosed
    """The event of the first branch. Each further open branch has the next revision."""
    branch_ids: tuple[BranchId, ...]
    request_ids: tuple[RequestId, ...]

    def event_at(self, place: int) -> BranchIsOpen | BranchIsClosed:
        """Returns the event of one branch."""
        first, ids = self.first, (self.branch_ids[place], self.request_ids[place])
        if isinstance(first, BranchIsClosed):
            return BranchIsClosed(*ids, first.is_global, first.revision)
        revision = Revision(first.revision + place)
        return BranchIsOpen(
            *ids, first.tag, first.locator, first.registered_at_ms, first.is_global, revision
        )

    def cut(self, start: int, end: int) -> RunOfBranches:
        """Returns the events of some of the branches."""
        ids = self.branch_ids[start:end], self.request_ids[start:end]
        return RunOfBranches(self.event_at(start), *ids)


@value
class Synced:
    """Tells a subscriber that it has got every branch that was open at `revision` and still is."""

    revision: Revision


SubscriptionEvent = BranchIsOpen | BranchIsClosed | RunOfBranches | Synced
