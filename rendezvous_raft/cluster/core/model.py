"""The replicated state and its indexes. It has no rules: only `machine.py` decides on changes.

Replicas must be equal to the last byte, so the order of everything that is iterated must follow
from the log. Use a `dict` or a `list` for it, never a `set`.

A request or a branch that a method gets may stand for a whole run (`runs.py`).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from sys import intern
from typing import Any, NamedTuple, TypeAlias

from rendezvous_raft.cluster.core.commands import NewBranch, Scope
from rendezvous_raft.cluster.core.memory import Answers, ExpiredIds
from rendezvous_raft.cluster.core.packing import (
    Branches,
    Packed,
    Requests,
    branch_layout,
    bytes_saved,
    pack,
    unpack,
)
from rendezvous_raft.cluster.core.past import Past, prefix_of
from rendezvous_raft.cluster.core.request import (
    BRANCH_BYTES,
    REQUEST_BYTES,
    Place,
    RegionSet,
    Template,
    TemplateKey,
)
from rendezvous_raft.cluster.core.request import Branch as Branch  # noqa: PLC0414 (exported)
from rendezvous_raft.cluster.core.request import Request as Request  # noqa: PLC0414 (exported)
from rendezvous_raft.cluster.core.runs import Column, Places, Run, RunBranch
from rendezvous_raft.cluster.core.sequences import (
    BLOCK_LEN as BLOCK_LEN,  # noqa: PLC0414 (exported)
)
from rendezvous_raft.cluster.core.sequences import (
    InSequence as InSequence,  # noqa: PLC0414 (exported)
)
from rendezvous_raft.cluster.core.sequences import RequestOrder
from rendezvous_raft.cluster.core.shards import Sharding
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

TEMPLATE_BYTES = 600
"""Estimated memory of a template, with its key and the queue that its service may need."""
UNPACKED_MAX = 1_000
"""The most recently settled requests stay unpacked: waits and further writes come soon."""
UNPACKED_BYTES_MAX = 1_000_000
"""The most memory that packing those requests would save."""
LEASE_BYTES = 1_000
"""Estimated memory of a wait lease, group member, look-up, announced name or coverage."""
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

_intern: Callable[[str], Any] = intern
_REGIONAL = BranchKind.REGIONAL  # reading a member from its enum is slow in Python 3.11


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
    """The search of monitors for a branch that is not registered (T7), or lacks a region (A4)."""

    request_id: RequestId
    service: Service
    time_ms: int
    """The cluster time of the last question or answer."""
    found: tuple[Region, ...] = ()
    """The regions in which a monitor has found it."""


@dataclass(slots=True, eq=False)
class Coverage:
    """A monitor's promise that all writes of a service and tag reach its region (`coverage.py`)."""

    renewed_ms: int
    """The cluster time at which a node last had such a monitor."""
    is_live: bool = True
    arrived_ms: int = 0
    """When the latest write began that has arrived in commit order, by the wall clock."""


@dataclass(slots=True, eq=False)
class State:
    """The whole replicated state."""

    revision: Revision = Revision(0)
    time_ms: int = 0
    """The cluster time: the sum of all pulses since the cluster was created."""
    version: int = 1
    """The newest version of commands that may be proposed."""
    request_sequence: int = 0
    branch_sequence: int = 0
    numbers: dict[str, int] = field(default_factory=dict)
    """The next request number for each prefix (`RegisterNumbered`). It never decreases."""
    settled_order: dict[RequestId, Request | Packed] = field(default_factory=dict)
    """The settled requests, least recently changed first."""
    open_order: dict[RequestId, Request] = field(default_factory=dict)
    """The open requests that are not overdue, least recently changed first."""
    overdue_order: dict[RequestId, Request] = field(default_factory=dict)
    """The requests that stay only for their open monitored branches, oldest first."""
    request_order: RequestOrder = field(default_factory=RequestOrder)
    """The ids of all requests, for reading them page by page, by status and by service."""
    requests: Requests = field(init=False)
    """The requests of all three orders, for reading. To change one, use `request_to_change`."""
    request_count: int = 0
    """`len(requests)`, but faster."""
    branch_index: dict[BranchId, Branch | RequestId] = field(default_factory=dict)
    """Each branch, or that of its run, or the id of its request if that is packed."""
    branches: Branches = field(init=False)
    """The same branches, for reading."""
    queues: dict[Service, InSequence] = field(default_factory=dict)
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
    """None until `BeginPast`. Stored logs have expiries before it, which prove nothing."""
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
    coverages: dict[Service, dict[tuple[Region, Tag], Coverage]] = field(default_factory=dict)
    """A service without a coverage has no entry."""
    coverage_count: int = 0
    narrowing: dict[Service, int] = field(default_factory=dict)
    """The services whose open branches may have added regions without a live coverage, each with
    the sequence of the last branch that was examined."""
    answers: Answers = field(default_factory=Answers)
    """The results of the commands of the last minute, for repeated proposals."""
    keyed_answers: Answers = field(default_factory=Answers)
    """The results of commands whose id is from an idempotency key, for retries by clients."""
    templates: dict[TemplateKey, Template] = field(default_factory=dict)
    region_sets: dict[tuple[Region, ...], RegionSet] = field(default_factory=dict)
    bytes_of_requests: int = 0
    """The estimated memory of the requests, their branches and their regions, all unpacked."""
    bytes_saved: int = 0
    """What that estimate loses if the settled requests count as packed. An unpacked branch counts
    the names of its template and a packed one does not, so this charges them once."""
    branches_open: int = 0
    _open_by_region: dict[Region, int] = field(default_factory=dict)
    _uncounted: dict[RegionSet | tuple[Region, ...], int] = field(default_factory=dict)
    """What `_open_by_region` lacks, for each combination of regions."""
    _to_pack: deque[tuple[RequestId, int]] = field(default_factory=deque)
    """The requests that settled last, and what packing saves. Some may be open again, or gone."""
    _bytes_to_save: int = 0
    """The sum of these numbers."""
    _last_regions: tuple[Region, ...] | None = None
    _last_region_set: RegionSet | None = None
    """The result of the last look-up in `region_sets`, which has to read every region."""

    def __post_init__(self) -> None:
        self.requests = Requests(
            self.request_order,
            settled=self.settled_order,
            still_open=self.open_order,
            overdue=self.overdue_order,
        )
        self.branches = Branches(self.branch_index, self.settled_order)

    @property
    def open_by_region(self) -> dict[Region, int]:
        """The number of open branches per region. Global and regionless ones are under `""`."""
        self._count_uncounted()
        return self._open_by_region

    @property
    def size_bytes(self) -> int:
        """The estimated memory of the state. Cheap.

        Nodes refuse registrations when it gets too large. It depends neither on the version of
        Python nor on which requests this replica has packed, so all replicas get the same.
        """
        saved = self.bytes_saved - UNPACKED_BYTES_MAX
        for ids in self.expired_requests, self.expired_branches:
            saved += ids.size_bytes - ids.size_with_buckets_bytes
        return self.unpacked_size_bytes - max(0, saved)

    @property
    def unpacked_size_bytes(self) -> int:
        """The estimate before packing. It is never lower."""
        return (
            self.bytes_of_requests
            + self.expired_requests.size_bytes
            + self.expired_branches.size_bytes
            + self.answers.size_bytes
            + self.keyed_answers.size_bytes
            + LEASE_BYTES * (len(self.leases) + len(self.group_members))
            + LEASE_BYTES * (len(self.look_ups) + self.announced_count + self.coverage_count)
            + (self.past.size_bytes if self.past else 0)
        )

    def add_request(self, request: Request) -> None:
        """Adds a request without branches. The caller puts it into one of the orders."""
        count = len(request.request_ids)
        self.request_count += count
        self.request_order.add(request)
        self.bytes_of_requests += REQUEST_BYTES * count

    def separate(self, run: Run, places: Places) -> Request:
        """Takes one member, or at least `RUN_MIN`, out of a run. Changes no content or order."""
        if places == range(len(run.request_ids)):
            return run
        taken, others = run.take(places)
        order: dict[RequestId, Any] = self.open_order if run.open_branches else self.settled_order
        for request in taken, *others:
            for request_id in request.request_ids:
                order[request_id] = request
            for branch in request.branches:
                for branch_id in branch.branch_ids:
                    self.branch_index[branch_id] = branch
                if branch.open_mask and branch.template.is_listed:
                    self.queues[branch.service].replace(branch)
        for request in others if not run.open_branches else ():
            self._pack_later(request, bytes_saved(request))
        return taken

    def request_to_change(self, request_id: RequestId) -> Request:
        """Moves a request, or its whole run, to the end of the open order. Returns no copy.

        Call `settle_if_closed` after a change that may leave it without an open branch.
        """
        stored = self.settled_order.get(request_id)
        if stored is None:
            request = self.take_open(request_id)
        else:
            if isinstance(stored, Request):
                request = stored
            else:
                request = unpack(self.requests.id_of(request_id, stored), stored)
                for branch in request.branches:
                    self.branch_index[branch.branch_id] = branch
            self._take_settled(request)
            self.request_order.mark_open(request)
        self.put_open(request)
        return request

    def take_open(self, request_id: RequestId) -> Request:
        """Takes a request with an open branch out of its order, or its whole run. Returns that."""
        order = self.open_order
        request = order.get(request_id)
        if request is None:
            return self.overdue_order.pop(request_id)
        for one in request.request_ids:
            del order[one]
        return request

    def _take_settled(self, request: Request) -> None:
        for request_id in request.request_ids:
            del self.settled_order[request_id]
        self.bytes_saved -= bytes_saved(request) * len(request.request_ids)

    def put_open(self, request: Request) -> None:
        """Puts a request that is in no order at the end of the open ones."""
        order = self.open_order
        for request_id in request.request_ids:
            order[request_id] = request

    def settle_if_closed(self, request: Request) -> None:
        """Moves a request from the open order to the settled one, unless it has an open branch."""
        if not request.open_branches:
            self.add_settled(self.take_open(request.request_id))

    def add_settled(self, request: Request) -> None:
        """Puts a request that is in no order at the end of the settled ones. Change it no more."""
        request.open_branches.clear()  # frees its table
        settled, request_ids = self.settled_order, request.request_ids
        for request_id in request_ids:
            settled[request_id] = request
        self.request_order.mark_settled(request)
        saved = bytes_saved(request)
        self.bytes_saved += saved * len(request_ids)
        if type(request) is not Run:  # a run is as small as packed requests
            self._pack_later(request, saved)

    def _pack_later(self, request: Request, saved: int) -> None:
        """Packs earlier requests of about the same size, so that no command has to pack many."""
        settled, to_pack = self.settled_order, self._to_pack
        if saved:
            to_pack.append((request.request_id, saved))
            self._bytes_to_save += saved
        while len(to_pack) > UNPACKED_MAX or self._bytes_to_save > UNPACKED_BYTES_MAX:
            request_id, saved = to_pack.popleft()
            self._bytes_to_save -= saved
            earlier = settled.get(request_id)
            if type(earlier) is Request and (packed := pack(earlier)):
                settled[request_id] = packed
                for branch in earlier.branches:
                    self.branch_index[branch.branch_id] = request_id

    def add_branches(
        self,
        request: Request,
        shapes: dict[BranchId, NewBranch],
        writer: str,
        at_ms: int,
        revision: Revision,
        sequence: int,
        additions: Mapping[BranchId, tuple[Region, ...]] | None = None,
        columns: Sequence[Column] = (),
    ) -> list[Branch]:
        """Adds branches that are open everywhere to their request and to the index of branches.

        `sequence` is that of the first branch. `additions` has the regions that a branch gets
        beyond those of its shape. For a run, these arguments describe the first member, and each
        shape needs a column. The caller passes the result to `add_open`.
        """
        request_id, still_open = request.request_id, request.open_branches
        count = len(request.request_ids)
        index, templates, size_bytes = self.branch_index, self.templates, 0
        regions, region_set = self._last_regions, self._last_region_set
        added: list[Branch] = []
        for branch_id, new in shapes.items():
            more = additions.get(branch_id, ()) if additions else ()
            own = tuple(sorted(new.regions + more)) if more else new.regions
            if own is not regions or region_set is None:
                regions = self._last_regions = own
                region_set = self.region_sets.get(regions) or self._add_region_set(regions)
                self._last_region_set = region_set
            # The hash of an enum member is slow, and so is its property `value`.
            kind = (_REGIONAL if more else new.kind)._value_
            key = new.service, new.tag, new.zone, kind, region_set, new.monitored, writer, more
            template = templates.get(key) or self._add_template(key, new.locator)
            template.branches += count
            parent_id, locator = new.parent_branch_id, new.locator
            # Positional arguments are much faster than keywords.
            branch = Branch(
                branch_id,
                request_id,
                template.service,
                parent_id,
                template.locator if locator == template.locator else locator,
                at_ms,
                revision,
                sequence,
                template,
                template.full_mask,
            )
            if columns:
                branch = RunBranch.like(branch, request.request_ids, columns[len(added)])
                index.update(dict.fromkeys(branch.branch_ids, branch))
            index[branch_id] = still_open[branch_id] = branch
            added.append(branch)
            size_bytes += template.branch_bytes + len(branch_id) + len(parent_id) + len(locator)
            sequence += 1
        self.bytes_of_requests += size_bytes * count
        self.request_order.add_services(request, added)
        if request.branches:
            request.branches += added
        else:
            request.branches = added.copy()  # the copy has no spare room
        return added

    def _add_region_set(self, regions: tuple[Region, ...]) -> RegionSet:
        regions = tuple(map(_intern, regions))
        made = self.region_sets[regions] = RegionSet(regions, branch_layout(len(regions) or 1))
        self.bytes_of_requests += bytes_of_regions(regions)
        return made

    def _add_template(self, key: TemplateKey, locator: bytes) -> Template:
        service, tag, zone, writer = map(_intern, (*key[:3], key[6]))
        kind, region_set, monitored = BranchKind(key[3]), key[4], key[5]
        added, count = tuple(map(_intern, key[7])), len(region_set.regions)
        key = service, tag, zone, kind.value, region_set, monitored, writer, added
        names_bytes = bytes_of_names(service, tag, zone)
        region_set.templates += 1
        self.bytes_of_requests += TEMPLATE_BYTES
        self.bytes_saved -= names_bytes
        made = self.templates[key] = Template(
            key,
            service,
            tag,
            zone,
            kind,
            region_set.regions,
            region_set,
            monitored,
            writer,
            locator,
            is_listed=monitored and kind is not BranchKind.REGIONLESS,
            full_mask=(1 << count) - 1 or 1,
            branch_bytes=BRANCH_BYTES + names_bytes + 8 * count,  # 8 for each close
            added=added,
        )
        return made

    def remove_regions(self, branch: Branch, gone: tuple[Region, ...]) -> None:
        """Takes added regions, in which it is open, from a branch. It must have another region."""
        old, times = branch.template, branch.closed_at_ms
        slots = [slot for slot, region in enumerate(old.regions) if region not in gone]
        regions = tuple(old.regions[slot] for slot in slots)
        region_set = self.region_sets.get(regions) or self._add_region_set(regions)
        added = tuple(region for region in old.added if region not in gone)
        key = (*old.key[:4], region_set, old.monitored, old.writer, added)
        new = branch.template = self.templates.get(key) or self._add_template(key, branch.locator)
        branch.open_mask = sum((branch.open_mask >> slot & 1) << i for i, slot in enumerate(slots))
        branch.closed_at_ms = times and [times[slot] for slot in slots]
        self._count(gone, -1)
        self.bytes_of_requests += new.branch_bytes - old.branch_bytes
        new.branches += 1
        old.branches -= 1
        if not old.branches:
            self._drop_template(old)

    def _drop_template(self, template: Template) -> None:
        del self.templates[template.key]
        self.bytes_of_requests -= TEMPLATE_BYTES
        self.bytes_saved += bytes_of_names(template.service, template.tag, template.zone)
        region_set = template.region_set
        region_set.templates -= 1
        if not region_set.templates:
            del self.region_sets[region_set.regions]
            self.bytes_of_requests -= bytes_of_regions(region_set.regions)
            self._last_region_set = None

    def link_to_parent(self, request: Request, branch: Branch) -> None:
        """Records that the service of a branch depends on that of its parent (semantics 3.1)."""
        parent = self.branches.get(branch.parent_branch_id)
        # A later branch can only reuse the id of a parent that has expired.
        if parent is None or parent.sequence > branch.sequence:
            request.is_revived = True
        elif parent.service != branch.service:
            request.add_dependant(parent.service, branch.service)

    def add_open(self, branches: list[Branch]) -> None:
        """Counts open branches, and queues the monitored ones. They must be the newest."""
        uncounted = self._uncounted
        listed: dict[Service, list[Branch]] = {}
        for branch in branches:
            template, count = branch.template, len(branch.branch_ids)
            regions = template.region_set if branch.closed_at_ms is None else branch.open_regions()
            uncounted[regions] = uncounted.get(regions, 0) + count
            self.branches_open += count
            if template.is_listed:
                listed.setdefault(branch.service, []).append(branch)
        for service, some in listed.items():
            if service not in self.queues:
                self.queues[service] = InSequence()
            self.queues[service].add(some)
        if len(uncounted) > UNCOUNTED_MAX:
            self._count_uncounted()

    def remove_open(self, branch: Branch) -> None:
        """Undoes `add_open`, but for the counts of regions, which change close by close."""
        branch_ids = branch.branch_ids
        self.branches_open -= len(branch_ids)
        if self.past is not None and self.past.seen:
            for branch_id in branch_ids:
                self.past.seen.pop(branch_id, None)
        if branch.template.is_listed and self.queues[branch.service].remove(branch):
            del self.queues[branch.service]

    def close_place(self, branch: Branch, place: Place, at_ms: int) -> tuple[Region, ...]:
        """Does what `Branch.close` and `count_regions` do, faster, for one region that is open."""
        branch.open_mask ^= place.bit
        if branch.closed_at_ms is None:
            branch.closed_at_ms = [None] * len(branch.template.regions)
        branch.closed_at_ms[place.slot] = at_ms
        self._count(place.alone, -len(branch.branch_ids))
        return place.alone

    def count_regions(self, branch: Branch, regions: tuple[Region, ...], step: int) -> None:
        """Adds `step` to the counts of the regions in which a branch was opened or closed.

        Most branches have the same regions, which are counted together when somebody asks.
        """
        counted = branch.template.region_set if regions is branch.regions else regions
        self._count(counted, step * len(branch.branch_ids))

    def _count(self, regions: RegionSet | tuple[Region, ...], step: int) -> None:
        self._uncounted[regions] = self._uncounted.get(regions, 0) + step
        if len(self._uncounted) > UNCOUNTED_MAX:
            self._count_uncounted()

    def _count_uncounted(self) -> None:
        counts = self._open_by_region
        for key, difference in self._uncounted.items():
            regions = key.regions if isinstance(key, RegionSet) else key
            for region in regions or (ALL_REGIONS,):
                if count := counts.get(region, 0) + difference:
                    counts[region] = count
                elif region in counts:
                    del counts[region]
        self._uncounted.clear()

    def drop_request(self, request: Request) -> None:
        """Removes a request, its branches and its leases from every index.

        It may be the copy of a packed request, but not that of a run's member.
        """
        request_ids, index = request.request_ids, self.branch_index
        count = len(request_ids)
        for branch in request.open_branches.values():
            self.remove_open(branch)
            self.count_regions(branch, branch.open_regions(), -1)
        for branch in request.branches:
            for branch_id in branch.branch_ids:
                del index[branch_id]
            self.bytes_of_requests -= bytes_of_branch(branch) * count
            branch.template.branches -= count
            if not branch.template.branches:
                self._drop_template(branch.template)
        for request_id in request_ids if self.leases_by_request else ():
            for lease in list(self.leases_by_request.get(request_id, {}).values()):
                self.drop_lease(lease)
        self.request_order.remove(request)
        self.request_count -= count
        self.bytes_of_requests -= REQUEST_BYTES * count
        if request.open_branches:
            self.take_open(request.request_id)
        else:
            self._take_settled(request)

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

    def add_coverage(self, service: Service, region: Region, tag: Tag, coverage: Coverage) -> None:
        """Adds a coverage that the state does not have, in an announced region."""
        self.coverages.setdefault(service, {})[region, tag] = coverage
        self.coverage_count += 1

    def drop_name(self, service: Service, region: Region) -> None:
        """Undoes `add_name`, and `add_coverage` for each tag."""
        covered = self.coverages.get(service, {})
        for key in [key for key in covered if key[0] == region]:
            del covered[key]
            self.coverage_count -= 1
        if not covered:
            self.coverages.pop(service, None)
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
    return branch.template.branch_bytes + ids


def bytes_of_regions(regions: tuple[Region, ...]) -> int:
    """Returns the estimated memory of a combination of regions."""
    return 40 + bytes_of_names(*regions) + (8 + REGION_BYTES) * len(regions)  # 40: their tuple


def bytes_of_names(*names: str) -> int:
    """Returns the memory of texts in Python 3.11. `getsizeof` would differ between the nodes."""
    return sum(49 + len(name) if name.isascii() else 76 + 4 * len(name) for name in names)
