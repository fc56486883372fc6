"""A request, its branches, and what similar branches share. `model.State` indexes them.

An application registers the same few kinds of branches again and again. So whatever follows from
the names and regions of a branch is worked out once, in a `Template`, and the regions themselves
are stored once, in a `RegionSet`. A branch adds one bit for each region.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from struct import Struct
from types import MappingProxyType
from typing import TypeAlias

from rendezvous_raft.cluster.core.commands import Close, NewBranch, content_of
from rendezvous_raft.types import (
    BranchId,
    BranchKind,
    Region,
    RequestId,
    Revision,
    Service,
    Tag,
    Zone,
)

REQUEST_BYTES = 650
"""Estimated memory of a request without branches, with its place in every index."""
BRANCH_BYTES = 487
"""Estimated memory of a branch with empty ids and no names, with its place in every index."""
NO_DEPENDANTS: Mapping[Service, dict[Service, None]] = MappingProxyType({})
"""Most requests have no dependants, and share this."""

WITHDRAWAL = ""
"""Stands in `Branch.ended_by` for a close of a monitored branch in all regions at once."""

_GLOBAL = BranchKind.GLOBAL  # reading a member from its enum is slow in Python 3.11


@dataclass(slots=True, eq=False)
class Place:
    """Where a region is in a combination. Monitors close one region at a time, and need this."""

    slot: int
    bit: int
    alone: tuple[Region]
    """The region in a tuple, as events have it."""


@dataclass(slots=True, eq=False)
class RegionSet:
    """A combination of regions. It compares by identity, so a look-up does not read its regions."""

    regions: tuple[Region, ...]
    """Sorted."""
    numbers: Struct
    """The layout of the numbers of a packed branch, which has a time for each region."""
    templates: int = 0
    """How many templates of the state have it."""
    places: dict[Region, Place] = field(default_factory=dict)
    """The results of `find`."""

    def find(self, region: Region) -> Place | None:
        """Returns the place of a region and keeps it in `places`, or None for another region."""
        slot = bisect_left(self.regions, region)
        if self.regions[slot : slot + 1] != (region,) or not region:
            return None
        alone = (self.regions[slot],)
        place = self.places[alone[0]] = Place(slot, 1 << slot, alone)
        return place


TemplateKey: TypeAlias = tuple[Service, Tag, Zone, str, RegionSet, bool, str, tuple[Region, ...]]
"""Service, tag, zone, the kind's value, regions, whether monitored, writer, and added regions."""


@dataclass(slots=True, eq=False)
class Template:
    """What all branches with the same key have in common. Only `branches` ever changes."""

    key: TemplateKey
    service: Service
    tag: Tag
    zone: Zone
    kind: BranchKind
    regions: tuple[Region, ...]
    """Those of `region_set`."""
    region_set: RegionSet
    monitored: bool
    writer: str
    locator: bytes
    """That of the first branch. Later branches share it if theirs is equal."""
    is_listed: bool
    """Whether subscribers get the branches."""
    full_mask: int
    """The mask of a branch that is open everywhere."""
    branch_bytes: int
    """The estimated memory of an unpacked branch, without its ids and its locator."""
    added: tuple[Region, ...] = ()
    """The regions that the writer did not list (`coverage.py`). Sorted."""
    branches: int = 0
    """How many branches of the state have it."""

    @property
    def lists_no_region(self) -> bool:
        """Whether the writer has listed no region, and so means all of them."""
        return self.kind is _GLOBAL or 0 < len(self.added) == len(self.regions)


@dataclass(slots=True, eq=False)
class Branch:
    """One write of a request, which becomes visible region by region."""

    branch_id: BranchId
    request_id: RequestId
    service: Service
    """That of the template. Almost every query reads it."""
    parent_branch_id: BranchId
    locator: bytes
    at_ms: int
    """The proposer's wall clock."""
    revision: Revision
    """The revision of the registration."""
    sequence: int
    """Position in the registration order of the whole cluster."""
    template: Template
    """What it shares with similar branches. Loops read it directly, which is faster."""
    open_mask: int
    """Bit i is set while `regions[i]` is open; bit 0 stands for a global or regionless branch."""
    closed_at_ms: list[int | None] | None = None
    """When each region was closed, in the order of `regions`. None until the first close."""
    ended_by: tuple[str, ...] = ()
    """Who has closed it in some region, apart from its monitors. See also `WITHDRAWAL`."""

    @property
    def request_ids(self) -> tuple[RequestId, ...]:
        """The requests that have this branch: one, unless they are a run (`runs.py`)."""
        return (self.request_id,)

    @property
    def branch_ids(self) -> tuple[BranchId, ...]:
        """The id of the branch in each of these requests."""
        return (self.branch_id,)

    @property
    def sequences(self) -> Sequence[int]:
        """The `sequence` of the branch in each of these requests."""
        return (self.sequence,)

    @property
    def tag(self) -> Tag:
        """The tag, or `""`."""
        return self.template.tag

    @property
    def kind(self) -> BranchKind:
        """Where the branch is open."""
        return self.template.kind

    @property
    def regions(self) -> tuple[Region, ...]:
        """Sorted. Empty unless the kind is REGIONAL."""
        return self.template.regions

    @property
    def zone(self) -> Zone:
        """The zone of its writer."""
        return self.template.zone

    @property
    def monitored(self) -> bool:
        """Whether monitors close the branch."""
        return self.template.monitored

    @property
    def writer(self) -> str:
        """Who registered it. Empty if that is not known, and then any client may withdraw it."""
        return self.template.writer

    @property
    def slots(self) -> int:
        """The number of bits that the mask uses."""
        return len(self.template.regions) or 1

    @property
    def is_listed(self) -> bool:
        """Whether subscribers get the branch."""
        return self.template.is_listed

    def is_open_in(self, region: Region) -> bool:
        """Returns whether the branch is open in a region, or in any region for `""` (S3).

        A global branch is open in every region until it is closed.
        """
        if not self.open_mask:
            return False
        if not region or self.template.kind is _GLOBAL:
            return True
        slot = self.slot_of(region)
        return slot is not None and bool(self.open_mask >> slot & 1)

    def slot_of(self, region: Region) -> int | None:
        """Returns the position of a region in `regions`, or None if the branch does not have it."""
        regions = self.template.regions
        slot = bisect_left(regions, region)
        return slot if slot < len(regions) and regions[slot] == region else None

    def open_regions(self) -> tuple[Region, ...]:
        """Returns the regions where it is open. Empty for a global or regionless branch."""
        regions = self.template.regions
        if self.closed_at_ms is None:
            return regions
        return tuple(r for i, r in enumerate(regions) if self.open_mask >> i & 1)

    def close(self, bits: int, at_ms: int) -> tuple[Region, ...]:
        """Clears these bits, which must be set, and returns their regions."""
        self.open_mask ^= bits
        regions = self.template.regions
        if bits == self.template.full_mask:  # a fast path for closing everything at once
            self.closed_at_ms = [at_ms] * self.slots
            return regions
        times = self.closed_at_ms = self.closed_at_ms or [None] * self.slots
        closed: list[Region] = []
        while bits:
            slot = (bits & -bits).bit_length() - 1  # the lowest bit
            bits &= bits - 1
            times[slot] = at_ms
            closed.append(regions[slot])
        return tuple(closed)

    def as_registered(self) -> NewBranch:
        """Returns what the writer has registered, without the added regions."""
        return without_regions(NewBranch(self.branch_id, *content_of(self)), self.template.added)

    def has_content_of(self, new: NewBranch) -> bool:
        """Returns whether a registration has the same content as this branch (semantics G2)."""
        return content_of(self.as_registered() if self.template.added else self) == content_of(new)

    def bits_of(self, close: Close) -> int:
        """Returns the bits of the mask that a close refers to, or 0 for an unknown region (W4)."""
        if close.all_regions:
            return self.template.full_mask
        if not close.region:
            return self.template.full_mask if self.template.lists_no_region else 0
        slot = self.slot_of(close.region)
        return 0 if slot is None else 1 << slot


def without_regions(new: NewBranch, added: tuple[Region, ...]) -> NewBranch:
    """Returns a branch without the regions that were added to it."""
    if not added:
        return new
    listed = tuple(region for region in new.regions if region not in added)
    return replace(new, kind=new.kind if listed else _GLOBAL, regions=listed)


@dataclass(slots=True, eq=False)
class UsedNames:
    """The names that the first branches of a request use. Queries read more branches as needed."""

    branches_read: int = 0
    services: dict[Service, None] = field(default_factory=dict)
    regions: dict[Region, None] = field(default_factory=dict)
    """With `ALL_REGIONS` if there is a global branch."""
    tags: dict[tuple[Service, Tag], None] = field(default_factory=dict)
    """Each tag with its service, and also with `""`."""
    templates: dict[Template, None] = field(default_factory=dict)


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
    dependants: Mapping[Service, dict[Service, None]] = field(default_factory=lambda: NO_DEPENDANTS)
    """For each service, the services that registered a branch under one of its branches."""
    used: UsedNames | None = None
    """Kept only for a request with many branches."""
    is_revived: bool = False
    """Whether earlier branches have expired, so that `dependants` may be incomplete."""
    doubt: str = ""
    """An `evidence.Doubt`, if one of those branches may have been open."""

    @property
    def request_ids(self) -> tuple[RequestId, ...]:
        """The requests that this object stands for: one, unless it is a run (`runs.py`)."""
        return (self.request_id,)

    @property
    def sequences(self) -> Sequence[int]:
        """The `sequence` of each of these requests."""
        return (self.sequence,)

    def add_dependant(self, parent: Service, child: Service) -> None:
        """Records that a service registered a branch under one of another (semantics 3.1)."""
        if not isinstance(self.dependants, dict):
            self.dependants = {}
        self.dependants.setdefault(parent, {})[child] = None
