"""The replicated state and its indexes. It has no rules: only `machine.py` decides on changes.

Replicas must be equal to the last byte, so the order of everything that is iterated must follow
from the log. Use a `dict` or a `list` for it, never a `set`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from sys import getsizeof, intern
from typing import Generic, NamedTuple, TypeAlias, TypeVar, cast

from rendezvous_raft.core.commands import Close, NewBranch, Scope
from rendezvous_raft.core.memory import Answers, ExpiredIds
from rendezvous_raft.core.past import Past, prefix_of
from rendezvous_raft.core.shards import Sharding
from rendezvous_raft.types import (
    ALL_REGIONS,
    BranchId,
    BranchKind,
    LeaseId,
    Region,
    RequestId,
    Revision,
    Service,
    SubscriberId,
    Tag,
    Zone,
)

REQUEST_BYTES = 650
"""Estimated memory of a request without branches, with its place in every index."""
BRANCH_BYTES = 487
"""Estimated memory of a branch with empty ids and no names, with its place in every index."""
LEASE_BYTES = 1_000
"""Estimated memory of a wait lease, group member, look-up or announced name."""
REGION_BYTES = 100
"""Estimated memory of a region that only one combination of regions contains."""
UNCOUNTED_MAX = 256
"""Combinations of regions whose changes wait to be counted."""

BRANCH_REGION_TRANSITIONS = (
    ("", "RegisterBranches", "OPEN"),
    ("OPEN", "CloseBranches", "CLOSED"),
)
"""The states of one region of a branch: (from, command, to). `""` means not registered. A closed
region never opens again."""

REQUEST_TRANSITIONS = (
    ("", "RegisterRequest", "SETTLED"),
    ("", "RegisterBranches", "OPEN"),
    ("SETTLED", "RegisterBranches", "OPEN"),
    ("OPEN", "CloseBranches (last)", "SETTLED"),
    ("SETTLED", "ExpireRequests", "EXPIRED"),
    ("OPEN", "ExpireRequests", "EXPIRED"),
    ("EXPIRED", "RegisterBranches", "OPEN"),
    ("EXPIRED", "ExpireRequests (tombstone)", ""),
)
"""The states of a request: (from, command, to)."""

_REGIONLESS = BranchKind.REGIONLESS  # reading a member from its enum is slow in Python 3.11


@dataclass(slots=True, eq=False)
class Branch:
    """One write of a request, which becomes visible region by region."""

    branch_id: BranchId
    request_id: RequestId
    service: Service
    tag: Tag
    kind: BranchKind
    regions: tuple[Region, ...]
    """Sorted. Empty unless the kind is REGIONAL."""
    zone: Zone
    parent_branch_id: BranchId
    monitored: bool
    locator: bytes
    at_ms: int
    """The proposer's wall clock."""
    revision: Revision
    """The revision of the registration."""
    sequence: int
    """Position in the registration order of the whole cluster."""
    open_mask: int
    """Bit i is set while `regions[i]` is open; bit 0 stands for a global or regionless branch."""
    closed_at_ms: list[int | None] | None = None
    """When each region was closed, in the order of `regions`. None until the first close."""
    writer: str = ""
    """Who registered it. Empty if the cluster did not know, and then any client may withdraw it."""
    ended_by: tuple[str, ...] = ()
    """Who has closed it in some region, apart from its monitors."""

    @property
    def slots(self) -> int:
        """The number of bits that the mask uses."""
        return len(self.regions) or 1

    @property
    def is_listed(self) -> bool:
        """Whether subscribers get the branch."""
        return self.monitored and self.kind is not _REGIONLESS

    def is_open_in(self, region: Region) -> bool:
        """Returns whether the branch is open in a region, or in any region for `""` (S3).

        A global branch is open in every region until it is closed.
        """
        if not self.open_mask:
            return False
        if not region or self.kind is BranchKind.GLOBAL:
            return True
        slot = self.slot_of(region)
        return slot is not None and bool(self.open_mask >> slot & 1)

    def slot_of(self, region: Region) -> int | None:
        """Returns the position of a region in `regions`, or None if the branch does not have it."""
        regions = self.regions
        slot = bisect_left(regions, region)
        return slot if slot < len(regions) and regions[slot] == region else None

    def open_regions(self) -> tuple[Region, ...]:
        """Returns the regions where it is open. Empty for a global or regionless branch."""
        if self.closed_at_ms is None:
            return self.regions
        return tuple(r for i, r in enumerate(self.regions) if self.open_mask >> i & 1)

    def close(self, bits: int, at_ms: int) -> tuple[Region, ...]:
        """Clears these bits, which must be set, and returns their regions."""
        self.open_mask &= ~bits
        slots = self.slots
        if bits + 1 == 1 << slots:  # a fast path for closing everything at once
            self.closed_at_ms = [at_ms] * slots
            return self.regions
        if self.closed_at_ms is None:
            self.closed_at_ms = [None] * slots
        closed: list[Region] = []
        while bits:
            slot = (bits & -bits).bit_length() - 1  # the lowest bit
            bits &= bits - 1
            self.closed_at_ms[slot] = at_ms
            closed.append(self.regions[slot])
        return tuple(closed)

    def has_content_of(self, new: NewBranch) -> bool:
        """Returns whether a registration has the same content as this branch (semantics G2)."""
        return (
            self.service == new.service
            and self.tag == new.tag
            and self.kind is new.kind
            and self.regions == new.regions
            and self.zone == new.zone
            and self.parent_branch_id == new.parent_branch_id
            and self.monitored == new.monitored
            and self.locator == new.locator
        )

    def bits_of(self, close: Close) -> int:
        """Returns the bits of the mask that a close refers to, or 0 for an unknown region (W4)."""
        if close.all_regions:
            return (1 << self.slots) - 1
        if not close.region:
            return 1 if self.kind is BranchKind.GLOBAL else 0
        slot = self.slot_of(close.region)
        return 0 if slot is None else 1 << slot


@dataclass(slots=True, eq=False)
class UsedNames:
    """The names that the first branches of a request use. Queries read more branches as needed."""

    branches_read: int = 0
    services: dict[Service, None] = field(default_factory=dict)
    regions: dict[Region, None] = field(default_factory=dict)
    """With `ALL_REGIONS` if there is a global branch."""
    tags: dict[tuple[Service, Tag], None] = field(default_factory=dict)
    """Each tag with its service, and also with `""`."""


@dataclass(slots=True, eq=False)
class Request:
    """One end-to-end unit of work. It is settled while `open_branches` is empty."""

    request_id: RequestId
    at_ms: int
    sequence: int
    """Position in the registration order of the whole cluster."""
    last_activity_ms: int
    """The cluster time of the last change."""
    branches: list[Branch] = field(default_factory=list)
    open_branches: dict[BranchId, Branch] = field(default_factory=dict)
    dependants: dict[Service, dict[Service, None]] = field(default_factory=dict)
    """For each service, the services that registered a branch under one of its branches."""
    used: UsedNames | None = None
    """Kept only for a request with many branches."""
    is_revived: bool = False
    """Whether earlier branches have expired, so that `dependants` may be incomplete."""
    doubt: str = ""
    """An `evidence.Doubt`, if one of those branches may have been open."""


HiddenBranches: TypeAlias = tuple[Service, Zone | None]
"""The branches of a service, or with `""` for the service, those of a zone."""


@dataclass(slots=True, eq=False)
class WaitLease:
    """Tells all nodes about a blocked wait (semantics R7)."""

    lease_id: LeaseId
    request_id: RequestId
    node: str
    scope: Scope
    expires_ms: int
    """In cluster time."""
    renewed: Revision = Revision(0)
    """The revision at which it began or was last renewed. Snapshots leave it out: after one was
    installed, it is 0 until the next renewal."""

    @property
    def hides(self) -> HiddenBranches | None:
        """The branches that the lease can hide from other waits (S5), or None."""
        if not self.scope.services:
            return None if self.scope.zone is None else (Service(""), self.scope.zone)
        return (self.scope.waiter_service, None) if self.scope.waiter_service else None


GroupKey: TypeAlias = tuple[Service, Region, str]
"""Identifies a subscription group by its service, region and name."""


@dataclass(slots=True, eq=False)
class GroupMember:
    """A subscription that shares the branches of its service and region with others (U5)."""

    subscriber_id: SubscriberId
    key: GroupKey
    tags: tuple[Tag, ...]
    """The tags that it selects. Empty selects every tag."""
    node: str
    expires_ms: int
    """In cluster time."""


class LookUp(NamedTuple):
    """The search of monitors for a branch that a wait required before it was registered (T7)."""

    request_id: RequestId
    service: Service
    time_ms: int
    """The cluster time of the last question or answer."""
    found: tuple[Region, ...] = ()
    """The regions in which a monitor has found it."""


ItemT = TypeVar("ItemT", Branch, Request)
BLOCK_LEN = 512
"""Sequence numbers per block of an `InSequence`."""


class InSequence(Generic[ItemT]):
    """Branches or requests in registration order, which can be read from any position.

    A `dict` can only be read from its beginning. So this keeps one short `dict` for each interval
    of sequence numbers.
    """

    __slots__ = ("_blocks",)

    def __init__(self) -> None:
        self._blocks: dict[int, dict[int, ItemT]] = {}

    def __bool__(self) -> bool:
        return bool(self._blocks)

    def add(self, item: ItemT) -> None:
        """Adds an item. Its sequence number must be higher than all before."""
        number = item.sequence // BLOCK_LEN
        block = self._blocks.get(number)
        if block is None:
            block = self._blocks[number] = {}
        block[item.sequence] = item

    def remove(self, item: ItemT) -> None:
        """Removes an item."""
        number = item.sequence // BLOCK_LEN
        block = self._blocks[number]
        del block[item.sequence]
        if not block:
            del self._blocks[number]

    def after(self, sequence: int) -> Iterator[ItemT]:
        """Yields the items with a higher sequence number. Change nothing in the meantime."""
        blocks, first = self._blocks, sequence // BLOCK_LEN
        if first in blocks:
            yield from (item for item in blocks[first].values() if item.sequence > sequence)
        # Looking up the next numbers avoids a walk over all earlier blocks. After a long gap, the
        # walk is shorter.
        last = next(reversed(blocks), first)
        looked_up_to = min(last, first + len(blocks))
        for number in range(first + 1, looked_up_to + 1):
            if number in blocks:
                yield from blocks[number].values()
        if looked_up_to < last:
            for number, block in blocks.items():
                if number > looked_up_to:
                    yield from block.values()


@dataclass(slots=True, eq=False)
class RegionsInUse:
    """A combination of regions, and the number of branches that have it."""

    regions: tuple[Region, ...]
    branches: int = 0


@dataclass(slots=True, eq=False)
class State:
    """The whole replicated state."""

    revision: Revision = Revision(0)
    time_ms: int = 0
    """The cluster time: the sum of all pulses since the cluster was founded."""
    version: int = 1
    """The newest version of commands that may be proposed."""
    request_sequence: int = 0
    branch_sequence: int = 0
    numbers: dict[str, int] = field(default_factory=dict)
    """The next request number for each prefix (`RegisterNumbered`). It never decreases."""
    requests: dict[RequestId, Request] = field(default_factory=dict)
    """In registration order."""
    request_order: InSequence[Request] = field(default_factory=InSequence)
    """The same requests, for reading them page by page."""
    branches: dict[BranchId, Branch] = field(default_factory=dict)
    settled_order: dict[RequestId, None] = field(default_factory=dict)
    """The settled requests, least recently changed first."""
    open_order: dict[RequestId, None] = field(default_factory=dict)
    """The open requests that are not overdue, least recently changed first."""
    overdue_order: dict[RequestId, None] = field(default_factory=dict)
    """The requests that stay only for their open monitored branches, oldest first."""
    queues: dict[Service, InSequence[Branch]] = field(default_factory=dict)
    """For each service, the monitored branches that are open in any region."""
    leases: dict[LeaseId, WaitLease] = field(default_factory=dict)
    leases_by_request: dict[RequestId, dict[LeaseId, WaitLease]] = field(default_factory=dict)
    leases_hiding: dict[tuple[RequestId, HiddenBranches], dict[LeaseId, WaitLease]] = field(
        default_factory=dict
    )
    """The leases by the branches that they can hide from other waits."""
    group_members: dict[SubscriberId, GroupMember] = field(default_factory=dict)
    """The members of all groups, in the order in which they joined."""
    groups: dict[GroupKey, dict[SubscriberId, GroupMember]] = field(default_factory=dict)
    """The members by group. A group without members has no entry."""
    expired_requests: ExpiredIds = field(default_factory=ExpiredIds)
    expired_branches: ExpiredIds = field(default_factory=ExpiredIds)
    past: Past | None = None
    """None while an older member may apply the log. Expiry is then final, and proves nothing."""
    sharding: Sharding | None = None
    """None in a single cluster."""
    look_ups: dict[BranchId, LookUp] = field(default_factory=dict)
    """Least recently changed first."""
    announced: dict[Service, dict[Region, None]] = field(default_factory=dict)
    """The regions in which a monitor has subscribed to each service."""
    announced_regions: Counter[Region] = field(default_factory=Counter)
    """The number of announced services in each region."""
    announced_count: int = 0
    services_by_prefix: dict[str, tuple[Service, ...]] = field(default_factory=dict)
    """The announced services, by the prefix of their branch ids."""
    answers: Answers = field(default_factory=Answers)
    """The results of the commands of the last minute, for repeated proposals."""
    keyed_answers: Answers = field(default_factory=Answers)
    """The results of commands whose id is from an idempotency key, for retries by clients."""
    regions_in_use: dict[tuple[Region, ...], RegionsInUse] = field(default_factory=dict)
    """The combinations of regions. All branches with the same regions share one tuple."""
    bytes_of_requests: int = 0
    """The estimated memory of the requests, their branches and their regions."""
    branches_open: int = 0
    _open_by_region: dict[Region, int] = field(default_factory=dict)
    _uncounted: dict[tuple[Region, ...], int] = field(default_factory=dict)
    """What `_open_by_region` lacks, for each combination of regions."""

    @property
    def open_by_region(self) -> dict[Region, int]:
        """The number of open branches per region. Global and regionless ones are under `""`."""
        self._count_uncounted()
        return self._open_by_region

    @property
    def size_bytes(self) -> int:
        """The estimated memory of the state. Cheap.

        Nodes refuse registrations when it gets too large. It decides nothing in the state machine,
        so replicas on different versions of Python may estimate differently.
        """
        return (
            self.bytes_of_requests
            + self.expired_requests.size_bytes
            + self.expired_branches.size_bytes
            + self.answers.size_bytes
            + self.keyed_answers.size_bytes
            + LEASE_BYTES * (len(self.leases) + len(self.group_members))
            + LEASE_BYTES * (len(self.look_ups) + self.announced_count)
            + (self.past.size_bytes if self.past else 0)
        )

    def add_request(self, request: Request) -> None:
        """Adds a request without branches."""
        self.requests[request.request_id] = request
        self.request_order.add(request)
        self.bytes_of_requests += REQUEST_BYTES

    def add_branch(self, request: Request, branch: Branch) -> None:
        """Adds a branch to its request and to the index of all branches."""
        in_use = self.regions_in_use.get(branch.regions)
        if in_use is None:
            regions = cast("tuple[Region, ...]", tuple(map(intern, branch.regions)))
            in_use = self.regions_in_use[regions] = RegionsInUse(regions)
            self.bytes_of_requests += bytes_of_regions(regions)
        in_use.branches += 1
        branch.regions = in_use.regions
        self.bytes_of_requests += bytes_of_branch(branch)
        self.branches[branch.branch_id] = branch
        request.branches.append(branch)
        if branch.open_mask:
            request.open_branches[branch.branch_id] = branch

    def _drop_branch(self, branch: Branch) -> None:
        del self.branches[branch.branch_id]
        self.bytes_of_requests -= bytes_of_branch(branch)
        in_use = self.regions_in_use[branch.regions]
        in_use.branches -= 1
        if not in_use.branches:
            del self.regions_in_use[branch.regions]
            self.bytes_of_requests -= bytes_of_regions(branch.regions)

    def link_to_parent(self, request: Request, branch: Branch) -> None:
        """Records that the service of a branch depends on that of its parent (semantics 3.1)."""
        if branch.parent_branch_id:
            parent = self.branches.get(branch.parent_branch_id)
            if parent is None:
                request.is_revived = True
            elif parent.service != branch.service:
                request.dependants.setdefault(parent.service, {})[branch.service] = None

    def add_open(self, branch: Branch) -> None:
        """Counts an open branch, and adds it to the queue of its service if it is monitored."""
        self.branches_open += 1
        if branch.is_listed:
            queue = self.queues.get(branch.service)
            if queue is None:
                queue = self.queues[branch.service] = InSequence()
            queue.add(branch)

    def remove_open(self, branch: Branch) -> None:
        """Undoes `add_open`."""
        self.branches_open -= 1
        if branch.is_listed:
            queue = self.queues[branch.service]
            queue.remove(branch)
            if not queue:
                del self.queues[branch.service]

    def count_regions(self, regions: tuple[Region, ...], step: int) -> None:
        """Adds `step` to the counts of the regions in which a branch was opened or closed.

        Most branches have the same regions, which are counted together when somebody asks.
        """
        uncounted = self._uncounted
        uncounted[regions] = uncounted.get(regions, 0) + step
        if len(uncounted) > UNCOUNTED_MAX:
            self._count_uncounted()

    def _count_uncounted(self) -> None:
        counts = self._open_by_region
        for regions, difference in self._uncounted.items():
            for region in regions or (ALL_REGIONS,):
                if count := counts.get(region, 0) + difference:
                    counts[region] = count
                elif region in counts:
                    del counts[region]
        self._uncounted.clear()

    def drop_request(self, request: Request) -> None:
        """Removes a request, its branches and its leases from every index."""
        for branch in request.open_branches.values():
            self.remove_open(branch)
            self.count_regions(branch.open_regions(), -1)
        for branch in request.branches:
            self._drop_branch(branch)
        for lease in list(self.leases_by_request.get(request.request_id, {}).values()):
            self.drop_lease(lease)
        del self.requests[request.request_id]
        self.request_order.remove(request)
        self.bytes_of_requests -= REQUEST_BYTES
        self.leave_order(request.request_id)

    def leave_order(self, request_id: RequestId) -> None:
        """Removes a request from the order that it is in."""
        self.settled_order.pop(request_id, None)
        self.open_order.pop(request_id, None)
        self.overdue_order.pop(request_id, None)

    def is_announced(self, service: Service, region: Region) -> bool:
        """Returns whether a monitor has subscribed to a service in a region."""
        return region in self.announced.get(service, ())

    def add_name(self, service: Service, region: Region) -> None:
        """Adds a pair that is not announced to its indexes."""
        if service not in self.announced:
            self.announced[service] = {}
            prefix = prefix_of(service)
            self.services_by_prefix[prefix] = (*self.services_by_prefix.get(prefix, ()), service)
        self.announced[service][region] = None
        self.announced_regions[region] += 1
        self.announced_count += 1

    def drop_name(self, service: Service, region: Region) -> None:
        """Undoes `add_name`."""
        del self.announced[service][region]
        self.announced_count -= 1
        self.announced_regions[region] -= 1
        if not self.announced_regions[region]:
            del self.announced_regions[region]
        if not self.announced[service]:
            del self.announced[service]
            prefix = prefix_of(service)
            others = tuple(one for one in self.services_by_prefix.pop(prefix) if one != service)
            if others:
                self.services_by_prefix[prefix] = others

    def add_lease(self, lease: WaitLease) -> None:
        """Adds a lease to its indexes."""
        self.leases[lease.lease_id] = lease
        self.leases_by_request.setdefault(lease.request_id, {})[lease.lease_id] = lease
        if lease.hides is not None:
            key = (lease.request_id, lease.hides)
            self.leases_hiding.setdefault(key, {})[lease.lease_id] = lease

    def drop_lease(self, lease: WaitLease) -> None:
        """Removes a lease from its indexes."""
        del self.leases[lease.lease_id]
        if lease.hides is not None:
            key = (lease.request_id, lease.hides)
            del self.leases_hiding[key][lease.lease_id]
            if not self.leases_hiding[key]:
                del self.leases_hiding[key]
        of_request = self.leases_by_request[lease.request_id]
        del of_request[lease.lease_id]
        if not of_request:
            del self.leases_by_request[lease.request_id]

    def add_group_member(self, member: GroupMember) -> None:
        """Adds a group member to its two indexes."""
        self.group_members[member.subscriber_id] = member
        self.groups.setdefault(member.key, {})[member.subscriber_id] = member

    def drop_group_member(self, member: GroupMember) -> None:
        """Removes a group member from its two indexes."""
        del self.group_members[member.subscriber_id]
        of_group = self.groups[member.key]
        del of_group[member.subscriber_id]
        if not of_group:
            del self.groups[member.key]

    def group_members_named(self, subscriber_ids: Iterable[SubscriberId]) -> list[GroupMember]:
        """Returns the members with these ids, each once. Ignores unknown ids."""
        members = self.group_members
        return [members[name] for name in dict.fromkeys(subscriber_ids) if name in members]


def bytes_of_branch(branch: Branch) -> int:
    """Returns the estimated memory of a branch without what it shares with others."""
    ids = len(branch.branch_id) + len(branch.parent_branch_id) + len(branch.locator)
    # Names need not be ASCII. `getsizeof` would take several times as long.
    names = branch.service.__sizeof__() + branch.tag.__sizeof__() + branch.zone.__sizeof__()
    return BRANCH_BYTES + ids + names + 8 * len(branch.regions)  # `closed_at_ms` is that long


def bytes_of_regions(regions: tuple[Region, ...]) -> int:
    """Returns the estimated memory of a combination of regions."""
    return getsizeof(regions) + sum(map(getsizeof, regions)) + REGION_BYTES * len(regions)
