"""What the calls of the clients return: immutable values.

Durations are in seconds, and times are aware `datetime`s in UTC. `revision` counts the changes that
the answering node had applied: the result is true as of that revision. `cluster_identity` says to
which cluster the revision belongs, in 16 hex digits; it is empty if the node does not know it yet.
The names of the fields are those of the service definition in `proto/`, except that `global` is
called `is_global`.
"""

from __future__ import annotations

import datetime as dt
import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.types import BranchKind, Role, Standing, Status, Verdict, WaitOutcome

if TYPE_CHECKING:
    from rendezvous_raft.tls.protection import SecurityStatus


@dataclass(frozen=True, slots=True)
class RegisterRequestResult:
    """The result of `register_request`."""

    request_id: str
    created: bool
    """False: the request existed already, perhaps because of an earlier attempt of this call."""
    revision: int
    cluster_identity: str = ""


@dataclass(frozen=True, slots=True)
class UnannouncedName:
    """A service or region that no monitor has announced. `str` gives a sentence for people."""

    service: str
    region: str
    """Empty: the service is the unknown name. Otherwise `service` may be empty."""
    nearest: str
    """The most similar known name. Empty: there is none."""

    def __str__(self) -> str:
        parts = (("service", self.service), ("region", self.region))
        place = " in ".join(f"the {kind} {name!r}" for kind, name in parts if name)
        hint = f" (nearest known name: {self.nearest!r})" if self.nearest else ""
        return f"no monitor has announced {place}{hint}"


@dataclass(frozen=True, slots=True)
class RegisterBranchResult:
    """The result of `register_branch`."""

    request_id: str
    branch_id: str
    """Store this id with the data, so that the monitor can find it."""
    already_existed: bool
    """True: the branch existed already, perhaps because of an earlier attempt of this call."""
    revision: int
    cluster_identity: str = ""
    unannounced: tuple[UnannouncedName, ...] = ()
    """Names that no monitor has announced, at most 4. They are probably mistyped."""
    node_time: dt.datetime | None = None
    """The clock of the node, if the time in the branch id is far from it."""


@dataclass(frozen=True, slots=True)
class RegisterBranchesResult:
    """The result of `register_branches`."""

    request_id: str
    branch_ids: tuple[str, ...]
    """Ids in the order of the call."""
    already_existed: bool
    """True: all of the branches existed already."""
    revision: int
    cluster_identity: str = ""
    unannounced: tuple[UnannouncedName, ...] = ()
    """Names that no monitor has announced, at most 4. They are probably mistyped."""
    node_time: dt.datetime | None = None
    """The clock of the node, if the time in the branch id is far from it."""


@dataclass(frozen=True, slots=True)
class CloseBranchResult:
    """The result of `close_branch`."""

    closed: bool
    """True: this call closed the branch in at least one region."""
    already_closed: bool
    """True: the branch was closed there before, possibly by an earlier attempt of this call."""
    revision: int
    cluster_identity: str = ""


@dataclass(frozen=True, slots=True)
class CloseResult:
    """The result of one close of `close_branches`."""

    closed: bool
    """True: this call closed the branch in at least one region."""
    already_closed: bool
    """True: the branch was closed there before, possibly by an earlier attempt of this call."""
    failure: RendezvousError | None
    """Why this close failed. The other closes of the call are not affected."""


@dataclass(frozen=True, slots=True)
class CloseBranchesResult:
    """The result of `close_branches`."""

    results: tuple[CloseResult, ...]
    """One result for each close, in the order of the call."""
    revision: int
    cluster_identity: str = ""


@dataclass(frozen=True, slots=True)
class OpenBranch:
    """A branch that was still open when a wait timed out."""

    branch_id: str
    service: str
    """Empty if the branch is required but not registered yet."""
    tag: str
    zone: str
    regions: tuple[str, ...]
    """Regions in which the branch is open. Empty for a global branch."""
    age: float
    """Seconds since the registration, estimated from the clocks of two nodes."""
    registered: bool
    """False: the wait requires the branch, but no node knows it yet."""


@dataclass(frozen=True, slots=True)
class WaitResult:
    """The result of `wait_request`."""

    outcome: WaitOutcome
    prevented_inconsistency: bool
    """True: the wait was blocked and then released. Without it, the caller would have read before
    the write was visible."""
    timed_out: bool
    """True: a branch was still open at the end of the timeout. The caller may not see all writes of
    the request."""
    blocked_for: float
    """Seconds for which the wait was blocked."""
    revision: int
    open_branches: tuple[OpenBranch, ...]
    """After a timeout: up to 10 of the branches that are still open."""
    known: bool
    """False: the request has never used the given service, region or tag. Check their spelling."""
    cluster_identity: str = ""
    unregistered_branches: tuple[str, ...] = ()
    """Required branches that are not registered yet, although their data is visible. They stay in
    the context, so that later waits require them too."""
    unannounced: tuple[UnannouncedName, ...] = ()
    """Names that no monitor has announced, at most 4. They are probably mistyped."""
    expired: bool = False
    """True: the request has expired with all of its branches closed."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of `check_request`."""

    status: Status
    tagged: Mapping[str, Status]
    """Status of each tag. Empty unless the call had `detailed=True`."""
    regions: Mapping[str, Status]
    """Status of each region. Empty unless the call had `detailed=True`."""
    revision: int
    cluster_identity: str = ""


@dataclass(frozen=True, slots=True)
class RegionStatuses:
    """The result of `check_request_by_regions`."""

    statuses: Mapping[str, Status]
    """Status of each region that the request has ever used."""
    revision: int
    cluster_identity: str = ""


@dataclass(frozen=True, slots=True)
class Dependencies:
    """The result of `fetch_dependencies`: services with open branches."""

    direct: tuple[str, ...]
    """Services that depend on the given one directly."""
    indirect: tuple[str, ...]
    """Services that depend on it through others."""
    revision: int
    cluster_identity: str = ""


@dataclass(frozen=True, slots=True)
class RegionStatus:
    """The status of a branch in one region."""

    region: str
    """Empty for a branch without regions."""
    status: Status
    closed_at: dt.datetime | None
    """None while the branch is open."""
    subscribers: int = 0
    """Subscriptions on the answering node that receive the branch, while it is open. If no node has
    one, no monitor will close the branch."""


@dataclass(frozen=True, slots=True)
class BranchDescription:
    """Everything that the cluster knows about a branch."""

    branch_id: str
    service: str
    tag: str
    zone: str
    parent_branch_id: str
    kind: BranchKind
    regions: tuple[RegionStatus, ...]
    monitored: bool
    locator: bytes
    registered_at: dt.datetime
    status: Status
    verdict: Verdict | None = None
    """Whether the branch blocks a wait with the given scope, and if not, why. None: the call had no
    scope, or the node is newer than this client and gave a reason that it does not know."""
    writer: str = ""
    """Name of the client that registered it. Empty: the cluster has not recorded that."""
    ended_by: tuple[str, ...] = ()
    """Names of those who have closed it in some region, apart from its monitors."""


@dataclass(frozen=True, slots=True)
class ScopeDescription:
    """The branches that a wait looks at. The fields are arguments of `wait_request`."""

    services: tuple[str, ...] = ()
    """Empty: all services."""
    region: str = ""
    """Empty: all regions."""
    tag: str = ""
    """Empty: all tags."""
    zone: str | None = None
    """The wait ignores branches of this zone. None: it ignores none. Empty: the root zone."""
    waiter_service: str = ""
    wait_dependencies: bool = False


@dataclass(frozen=True, slots=True)
class WaiterDescription:
    """A wait that is blocked on a request.

    A node knows its own waits. It knows waits on other nodes only if they have a lease, and then
    not all of these fields.
    """

    node: str
    """The node that serves the wait."""
    scope: ScopeDescription
    blocked_for: float | None
    """Seconds since the wait was blocked. None: another node serves it."""
    leased: bool = False
    """True: the wait has a lease, which tells all nodes about it. Waits have one if other waits may
    have to ignore their zone or service, to prevent a deadlock."""
    held_by: tuple[str, ...] = ()
    """Ids of the first 10 branches that block the wait."""
    held_by_more: bool = False
    """True: more than these 10 branches block it."""
    missing_branches: tuple[str, ...] = ()
    """Ids that the wait requires and that are not registered. Empty if another node serves it."""
    awaits_registration: bool = False
    """True: the wait first needs a service, region or tag that the request has not used yet. False
    if another node serves it."""
    lease_ends_in: float | None = None
    """Seconds until the lease ends if the other node does not renew it. None: the answering node
    serves the wait."""


@dataclass(frozen=True, slots=True)
class RequestDescription:
    """The result of `describe_request`: a request as one node knows it."""

    request_id: str
    status: Status
    registered_at: dt.datetime
    branches: tuple[BranchDescription, ...]
    """One page of the branches, in the order of their registration. A page ends when its branches
    have 1,000 regions together."""
    branches_total: int
    """Number of all branches."""
    waiters: tuple[WaiterDescription, ...]
    """Up to 100 blocked waits: those of the answering node, then those of others with a lease."""
    revision: int
    node: str = ""
    """The answering node. Ask the others too if you need all waits and subscriptions."""
    node_region: str = ""
    """Region of that node."""
    answered_at: dt.datetime | None = None
    """Time of the answer, by the clock of that node. None: it did not say."""
    branches_open: int = 0
    """Number of all open branches."""
    expires_in: float = 0.0
    """Seconds until the cluster drops the request, unless it changes or somebody waits for it."""
    missing_branches: tuple[str, ...] = ()
    """Those `required_branches` of the call that are not registered in the request."""
    cluster_identity: str = ""
    next_page_token: str = ""
    """Pass it as `page_token` to get the next branches. Empty: there are no more."""


@dataclass(frozen=True, slots=True)
class RequestSummary:
    """A request in the results of `list_requests` and `iter_requests`."""

    request_id: str
    status: Status
    branches: int
    """Number of all branches."""
    branches_open: int
    """Number of open branches."""
    services: tuple[str, ...]
    """Services that the request has used."""
    registered_at: dt.datetime


@dataclass(frozen=True, slots=True)
class RequestPage:
    """The result of `list_requests`."""

    requests: tuple[RequestSummary, ...]
    """The requests. There may be none although more pages follow."""
    next_page_token: str
    """Pass it as `page_token` to get the next page. Empty: this is the last page."""
    revision: int
    cluster_identity: str = ""
    understood_fields: tuple[str, ...] = ()
    """The arguments that the node has applied. The client has checked them."""
    is_service_unknown: bool = False
    """Whether no request uses the service, and no monitor has announced it. It may be mistyped."""
    nearest_service: str = ""
    """A known service that is similar to the unknown one. Empty: there is none."""


class SubscriptionEventKind(enum.Enum):
    """What an event of a subscription says."""

    OPEN = "open"
    """The branch is open in the region."""
    CLOSED = "closed"
    """The branch is no longer open in the region: somebody closed it, or its request expired."""
    SYNCED = "synced"
    """The subscription has delivered all branches that were open at `revision`."""


@dataclass(frozen=True, slots=True)
class SubscriptionEvent:
    """An event that `subscribe` yields."""

    kind: SubscriptionEventKind
    branch_id: str
    """Empty for SYNCED."""
    request_id: str
    tag: str
    locator: bytes
    """Where the data is, as the writer registered it."""
    registered_at: dt.datetime | None
    """None for SYNCED, or if the node did not say."""
    revision: int
    is_global: bool
    """True: a global branch. Close it with an empty region."""
    cluster_identity: str = ""
    """Identity of the cluster to which the revision belongs: 16 hex digits. Empty: not known."""


@dataclass(frozen=True, slots=True)
class MemberDescription:
    """A member of the cluster, as the answering node sees it."""

    name: str
    region: str
    grpc_address: str
    http_address: str
    role: Role | None
    """None: the answering node does not know it."""
    connected: bool
    """Whether the answering node has a connection to the member. True for itself."""
    match_index: int
    """If the leader answers: the last log index that the member is known to have. Otherwise 0."""
    standing: Standing | None
    """Whether the member votes. None: the answering node does not say."""
    raft_address: str
    problem: str = ""
    """Why the answering node cannot reach the member. Empty while it can."""


@dataclass(frozen=True, slots=True)
class ClusterDescription:
    """The result of `cluster_status`: what one node knows about itself and the cluster."""

    name: str
    region: str
    role: Role | None
    term: int
    leader: str
    """Name of the leader. Empty: the node knows none."""
    revision: int
    commit_index: int
    """Highest log index that the node knows to be committed."""
    applied_index: int
    """Highest log index that the node has applied."""
    log_entries: int
    """Number of entries in the node's log."""
    members: tuple[MemberDescription, ...]
    version: str
    """Version of the node's software."""
    durability: str
    """Where the node keeps its data: `disk` or `memory`."""
    requests: int
    """Number of requests that the node holds, also those without open branches."""
    branches_open: int
    """Number of open branches."""
    waits_in_progress: int
    """Number of waits that are blocked on the node."""
    pid: int
    """Process id of the node."""
    not_member: bool = False
    """True: the node does not belong to the cluster, or does not belong to it yet."""
    unneeded_elections: int = 0
    """Elections that the node began, since it was started, although it could reach the leader."""
    cluster_identity: str = ""
    """Identity of the cluster: 16 hex digits. Empty: the node does not know it yet."""
    waiting: str = ""
    """Why the node is not a member of a cluster yet. Empty: it is one."""
    halted: str = ""
    """Why the node has halted. Empty: it has not."""
    read_only: str = ""
    """Why the node accepts no writes, for example a full disk. Empty: it accepts them."""
    ready: bool = False
    """True: the node can serve clients. Nodes older than this field never say so."""
    failed_checks: tuple[str, ...] = ()
    """The checks that keep the node from being ready, such as `disk: no space left`."""
    preferred_leader_regions: tuple[str, ...] = ()
    """The regions in which the node wants the leader, the best first. Empty: in any."""
    preferred_leader_notes: tuple[str, ...] = ()
    """What is wrong with these regions, and why the leader is not in a better one."""
    security: SecurityStatus | None = None
    """How the node is protected, and when certificates expire. None: the node does not say."""
    diverged: str = ""
    """How the node's history or state differs from the cluster's. Empty: no difference is known."""
    disk_warnings: tuple[str, ...] = ()
    """Signs of a failing disk, which do not keep the node from serving."""
    memory_problem: str = ""
    """Why the state is too large for the cluster or for the node. Empty: it fits."""
    call_warnings: tuple[str, ...] = ()
    """The kinds of calls that have kept failing on the node in the last minute."""
    lag_warnings: tuple[str, ...] = ()
    """Services whose branches stay open. A warning holds only if every ready member reports it."""


@dataclass(frozen=True, slots=True)
class InitClusterResult:
    """The result of `init_cluster`."""

    silent: tuple[str, ...]
    """Names of the members that do not answer."""
    cluster_identity: str
    """Identity of the new cluster: 16 hex digits. Empty: none was created."""


@dataclass(frozen=True, slots=True)
class DigestResult:
    """The result of `digest`. Nodes at the same revision have the same digest."""

    revision: int
    digest: str
    """SHA-256 of the state, in hexadecimal."""
    cluster_identity: str = ""


@dataclass(frozen=True, slots=True)
class SnapshotResult:
    """The result of `take_snapshot`."""

    revision: int
    index: int
    """Last log index that the snapshot includes."""
    size_bytes: int
    cluster_identity: str = ""


@dataclass(frozen=True, slots=True)
class SnapshotPart:
    """A part of the file that `save_snapshot` returns."""

    data: bytes
    """The next bytes of the file. The last part has none."""
    revision: int
    """Revision of the state in the file."""
    cluster_identity: str
    """Identity of the cluster: 16 hex digits. Empty: it has none."""
    sha256: str
    """SHA-256 of the whole file, in hexadecimal. Only the last part has it."""
