"""The results of the calls that describe branches, requests and clusters, and `MemberSpec`.

Registering, closing and waiting need none of these classes, and creating them is slow. So they are
apart from `results.py`, whose conventions they follow, and a client loads them at their first use.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from rendezvous_raft.types import (
    BranchKind,
    Ending,
    Role,
    Standing,
    Status,
    SubscriptionEventKind,
    Verdict,
)

if TYPE_CHECKING:
    from rendezvous_raft.tls.protection import SecurityStatus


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
    ending: Ending | None = None
    """How the branch was closed, if that does not show that the data has arrived. None: it is open,
    or its close was an ordinary one."""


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
    cut_off: str = ""
    """Why the answering node is cut off from its cluster. Empty: it is not. The description may
    then be out of date, and the node has sent its subscribers and most waits to other nodes."""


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
    """Deprecated: the arguments that were set. Every node applies all of them."""
    is_service_unknown: bool = False
    """Whether no request uses the service, and no monitor has announced it. It may be mistyped."""
    nearest_service: str = ""
    """A known service that is similar to the unknown one. Empty: there is none."""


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
class MemberSpec:
    """A node to add to the cluster. Other machines must be able to reach its `host:port`s."""

    name: str
    region: str
    raft_address: str
    """Address for the other members."""
    grpc_address: str
    """Address for clients."""
    http_address: str
    """Address for health checks and metrics."""
    non_voter: bool = False
    """True: the node only receives the log. False: it becomes a voter once it has caught up."""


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
    """True: the node can serve clients."""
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
    shed_services: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The services whose registrations the node has refused in the last seconds to shed load, each
    with the cause: `queue` or `memory`. An empty name: services that it does not count separately.
    """
    command_version: int = 0
    """The format of the log's commands that the cluster has activated. 0: the node does not say."""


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
