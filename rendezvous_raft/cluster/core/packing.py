"""The packed form of a settled request, and the mappings that hide it and runs from readers.

Most requests of a state are settled, and hardly anybody asks for them again. A packed request is
one tuple:

    (numbers, branch id, template, branch id, template, ..., rarities)

`numbers` has every time, revision and sequence number. The times of branches count from that of the
request, and take 4 bytes each. Locators that differ from those of the templates follow the numbers.
The branch ids are the strings that the index of branches holds anyway. Few requests have
`rarities`: parents, dependants, callers that closed a branch, or doubts. The others end without
that element.

The form exists only in memory. Snapshots and digests have the unpacked content, so replicas need
not agree on which requests are packed. A packed request never changes. Readers get an unpacked
copy, and the machine replaces the packed form before a change.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias, TypeVar, overload

from rendezvous_raft.cluster.core.request import (
    NO_DEPENDANTS,
    REQUEST_BYTES,
    Branch,
    Request,
    Template,
)
from rendezvous_raft.cluster.core.runs import Run, RunBranch, place_in
from rendezvous_raft.cluster.core.sequences import RequestOrder
from rendezvous_raft.types import BranchId, RequestId, Service

Packed: TypeAlias = tuple[Any, ...]
"""A settled request without its id."""
DefaultT = TypeVar("DefaultT")

_HEAD = struct.Struct("3q")
"""`at_ms`, `sequence` and `last_activity_ms` of the request."""
_TIME_SPAN_MS = 2**31
"""How far the times of a branch can be from that of its request: 24 days."""
_SHARED = -1
"""Stands for the length of a locator that is the template's."""

PACKED_BRANCHES_MAX = 32
"""A request with more branches stays unpacked, because each read would unpack all of them."""
PACKED_REQUEST_BYTES = 285
PACKED_BRANCH_BYTES = 190
"""Estimated memory of a packed request and branch without ids, locators and times of closes. It
includes their places in a `dict` that has just grown."""
RARITIES_BYTES = 200
RARE_BRANCH_BYTES = 16
RARE_OBJECT_BYTES = 64
"""Estimated memory of the rarities, of each branch in them, and of each text or tuple there."""


class _Rarities(NamedTuple):
    is_revived: bool
    doubt: str
    dependants: tuple[tuple[Service, tuple[Service, ...]], ...]
    of_branches: tuple[Any, ...]
    """The parent and `ended_by` of each branch in turn."""


def branch_layout(slots: int) -> struct.Struct:
    """Returns the layout of the numbers of a branch that has so many times of closes.

    They are `revision`, `sequence`, the locator's distance from the end of the bytes and its
    length, `at_ms`, and the times of the closes.
    """
    return struct.Struct(f"=2qHh{1 + slots}i")


def bytes_saved(request: Request) -> int:
    """Returns by how much the estimated memory of a settled request falls when it is packed.

    The result depends only on what snapshots contain, so all replicas get the same. It is 0 for a
    request that must stay unpacked. For a run, it is that of one member.
    """
    if len(request.branches) > PACKED_BRANCHES_MAX:
        return 0
    saved = REQUEST_BYTES - PACKED_REQUEST_BYTES - len(request.request_id)
    first_ms, end_ms = request.at_ms - _TIME_SPAN_MS, request.at_ms + _TIME_SPAN_MS
    has_rarities = request.is_revived or request.doubt or request.dependants
    for branch in request.branches:
        times: Any = branch.closed_at_ms or ()
        for time_ms in times:
            if not first_ms <= time_ms < end_ms:
                return 0
        if not first_ms <= branch.at_ms < end_ms:
            return 0
        saved += branch.template.branch_bytes - PACKED_BRANCH_BYTES - 4 * len(times)
        if branch.parent_branch_id or branch.ended_by:
            has_rarities = True
    return max(0, saved - _bytes_of_rarities(request)) if has_rarities else saved


def _bytes_of_rarities(request: Request) -> int:
    size_bytes = RARITIES_BYTES
    for children in request.dependants.values():
        size_bytes += 3 * RARE_OBJECT_BYTES + 8 * len(children)
    for branch in request.branches:
        objects = bool(branch.parent_branch_id) + bool(branch.ended_by)
        size_bytes += RARE_BRANCH_BYTES + RARE_OBJECT_BYTES * objects + 8 * len(branch.ended_by)
    return size_bytes


def pack(request: Request) -> Packed | None:
    """Returns the packed form of a settled request, or None if it must stay unpacked."""
    if len(request.branches) > PACKED_BRANCHES_MAX:
        return None
    fields: list[object] = [b""]
    has_rarities = bool(request.is_revived or request.doubt or request.dependants)
    locators, from_request = b"", (-request.at_ms).__add__
    try:
        numbers = _HEAD.pack(request.at_ms, request.sequence, request.last_activity_ms)
        for branch in request.branches:
            template, length = branch.template, _SHARED
            if branch.locator != template.locator:
                locators, length = branch.locator + locators, len(branch.locator)
            times: Any = (branch.at_ms, *(branch.closed_at_ms or ()))
            numbers += template.region_set.numbers.pack(
                branch.revision, branch.sequence, len(locators), length, *map(from_request, times)
            )
            fields += branch.branch_id, template
            if branch.parent_branch_id or branch.ended_by:
                has_rarities = True
    except struct.error:
        return None
    fields[0] = numbers + locators
    if has_rarities:
        fields.append(_rarities_of(request))
    return tuple(fields)


def _rarities_of(request: Request) -> _Rarities:
    dependants = [(parent, tuple(children)) for parent, children in request.dependants.items()]
    of_branches: list[object] = []
    for branch in request.branches:
        of_branches += branch.parent_branch_id, branch.ended_by
    return _Rarities(request.is_revived, request.doubt, tuple(dependants), tuple(of_branches))


def unpack(request_id: RequestId, packed: Packed) -> Request:
    """Returns a new request that is equal to the one that was packed."""
    at_ms, sequence, last_activity_ms = _HEAD.unpack_from(packed[0])
    branches, offset = [], _HEAD.size
    for position in range(1, len(packed) - 1, 2):
        branches.append(_branch_at(request_id, packed, position, offset))
        offset += packed[position + 1].region_set.numbers.size
    request = Request(request_id, at_ms, sequence, last_activity_ms, branches, {}, NO_DEPENDANTS)
    if not len(packed) % 2:
        request.is_revived, request.doubt, dependants, _ = packed[-1]
        if dependants:
            request.dependants = {parent: dict.fromkeys(some) for parent, some in dependants}
    return request


def unpack_branch(request_id: RequestId, packed: Packed, branch_id: BranchId) -> Branch:
    """Returns one branch of a packed request, without unpacking the others."""
    position, offset = 1, _HEAD.size
    while packed[position] != branch_id:
        offset += packed[position + 1].region_set.numbers.size
        position += 2
    return _branch_at(request_id, packed, position, offset)


def _branch_at(request_id: RequestId, packed: Packed, position: int, offset: int) -> Branch:
    template: Template = packed[position + 1]
    region_set = template.region_set
    numbers = packed[0]
    revision, sequence, distance, length, *times = region_set.numbers.unpack_from(numbers, offset)
    at_ms, *closed_at_ms = map(_HEAD.unpack_from(numbers)[0].__add__, times)
    locator = template.locator if length == _SHARED else numbers[-distance:][:length]
    parent_branch_id: Any = ""
    ended_by = ()
    if not len(packed) % 2:
        parent_branch_id, ended_by = packed[-1].of_branches[position - 1 : position + 1]
    # Positional arguments are much faster than keywords.
    return Branch(
        packed[position],
        request_id,
        template.service,
        parent_branch_id,
        locator,
        at_ms,
        revision,
        sequence,
        template,
        0,
        closed_at_ms,
        ended_by,
    )


def plain_numbers_of(packed: Packed) -> list[int] | None:
    """Returns the numbers of the request and of each branch in turn.

    Returns None if the request has rarities, or a locator that is not its template's.
    """
    if not len(packed) % 2:
        return None
    numbers, offset = [*_HEAD.unpack_from(packed[0])], _HEAD.size
    for template in templates_of(packed):
        layout = template.region_set.numbers
        revision, sequence, _, length, *times = layout.unpack_from(packed[0], offset)
        if length != _SHARED:
            return None
        at_ms, *closed_at_ms = map(numbers[0].__add__, times)
        numbers += at_ms, revision, sequence, *closed_at_ms
        offset += layout.size
    return numbers


def branch_ids_of(packed: Packed) -> tuple[BranchId, ...]:
    """Returns the id of each branch of a packed request."""
    return packed[1:-1:2]


def templates_of(packed: Packed) -> tuple[Template, ...]:
    """Returns the template of each branch of a packed request."""
    return packed[2::2]


class Requests(Mapping[RequestId, Request]):
    """The requests of a state by their id, in registration order.

    Packed requests and the members of runs come as copies. The three orders of the state hold the
    requests, so this needs no separate table.
    """

    __slots__ = ("_open", "_order", "_overdue", "_settled")

    def __init__(
        self,
        order: RequestOrder,
        *,
        settled: dict[RequestId, Request | Packed],
        still_open: dict[RequestId, Request],
        overdue: dict[RequestId, Request],
    ) -> None:
        self._order, self._settled, self._open, self._overdue = order, settled, still_open, overdue

    def stored(self, request_id: RequestId) -> Request | Packed | None:
        """Returns a request in the form that it has now, which may be its run. None: absent."""
        return (
            self._open.get(request_id)
            or self._settled.get(request_id)
            or self._overdue.get(request_id)
        )

    def id_of(self, request_id: RequestId, stored: Request | Packed) -> RequestId:
        """Returns the very string that the state holds as a request's id. A copy costs memory."""
        if isinstance(stored, Request):
            return stored.request_ids[place_in(stored.request_ids, request_id)]
        return self._order.id_at(_HEAD.unpack_from(stored[0])[1])

    def get_open(self, request_id: RequestId) -> Request | None:
        """Returns a request if it has an open branch, or its run, which has the same names."""
        return self._open.get(request_id) or self._overdue.get(request_id)

    def count_branches(self, request_id: RequestId) -> int:
        """Returns how many branches a request has, without unpacking it. 0 if it is absent."""
        stored = self.stored(request_id)
        if isinstance(stored, tuple):
            return (len(stored) - 1) // 2
        return 0 if stored is None else len(stored.branches)

    def doubt_of(self, request_id: RequestId) -> str | None:
        """Returns the `doubt` of a request, without unpacking it. None if it is absent."""
        stored = self.stored(request_id)
        if isinstance(stored, tuple):
            return "" if len(stored) % 2 else stored[-1].doubt
        return None if stored is None else stored.doubt

    @overload
    def get(self, request_id: RequestId, /) -> Request | None: ...
    @overload
    def get(self, request_id: RequestId, /, default: DefaultT) -> Request | DefaultT: ...
    def get(self, request_id: RequestId, /, default: object = None) -> object:
        """Returns a request, or `default`."""
        stored = self._open.get(request_id) or self._settled.get(request_id)
        if type(stored) is tuple:
            return unpack(request_id, stored)
        if type(stored) is Run:
            return stored.member(place_in(stored.request_ids, request_id))
        return stored or self._overdue.get(request_id, default)

    def __getitem__(self, request_id: RequestId) -> Request:
        request = self.get(request_id)
        if request is None:
            raise KeyError(request_id)
        return request

    def __contains__(self, request_id: object) -> bool:
        return (
            request_id in self._open or request_id in self._settled or request_id in self._overdue
        )

    def lacks_all(self, request_ids: Sequence[RequestId]) -> bool:
        """Returns whether the state has none of these requests."""
        orders = self._open, self._settled, self._overdue
        return all(order.keys().isdisjoint(request_ids) for order in orders)

    def __len__(self) -> int:
        return len(self._open) + len(self._settled) + len(self._overdue)

    def __iter__(self) -> Iterator[RequestId]:
        return iter(self._order)

    def copy(self) -> Requests:
        """Returns a mapping that keeps the current requests. It shares the unpacked ones."""
        return Requests(
            self._order.copy(),
            settled=self._settled.copy(),
            still_open=self._open.copy(),
            overdue=self._overdue.copy(),
        )

    def orders(self) -> tuple[Iterator[RequestId], ...]:
        """Returns the ids of the settled, open and overdue requests, each in their order."""
        return iter(self._settled), iter(self._open), iter(self._overdue)


class Branches(Mapping[BranchId, Branch]):
    """The branches of a state by their id. Those of packed requests and of runs are copies."""

    __slots__ = ("_index", "_settled")

    def __init__(
        self, index: dict[BranchId, Branch | RequestId], settled: dict[RequestId, Any]
    ) -> None:
        self._index, self._settled = index, settled

    @overload
    def get(self, branch_id: BranchId, /) -> Branch | None: ...
    @overload
    def get(self, branch_id: BranchId, /, default: DefaultT) -> Branch | DefaultT: ...
    def get(self, branch_id: BranchId, /, default: object = None) -> object:
        """Returns a branch, or `default`."""
        found = self._index.get(branch_id)
        if isinstance(found, str):
            return unpack_branch(found, self._settled[found], branch_id)
        if type(found) is RunBranch:
            return found.member(place_in(found.branch_ids, branch_id))
        return found or default

    def request_of(self, branch_id: BranchId) -> RequestId | None:
        """Returns the request of a branch without making a copy. None: the branch is absent."""
        found = self._index.get(branch_id)
        if type(found) is RunBranch:
            return found.request_ids[place_in(found.branch_ids, branch_id)]
        return found.request_id if isinstance(found, Branch) else found

    def __getitem__(self, branch_id: BranchId) -> Branch:
        branch = self.get(branch_id)
        if branch is None:
            raise KeyError(branch_id)
        return branch

    def __contains__(self, branch_id: object) -> bool:
        return branch_id in self._index

    def __len__(self) -> int:
        return len(self._index)

    def __iter__(self) -> Iterator[BranchId]:
        return iter(self._index)
