"""The packed form of a settled request, and the mappings that hide that form from readers.

Most requests of a state are settled, and hardly anybody asks for them again. A packed request is
one tuple:

    (numbers, branch id, template, branch id, template, ..., rarities)

`numbers` has every time, revision and sequence number. The times of branches count from that of the
request, and take 4 bytes each. The branch ids are the strings that the index of branches holds
anyway. Few requests have `rarities`: parents, dependants, locators of their own, callers that
closed a branch, or doubts. The others end without that element.

The form exists only in memory. Snapshots and digests have the unpacked content, so replicas need
not agree on which requests are packed. A packed request never changes. Readers get an unpacked
copy, and the machine replaces the packed form before a change.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, TypeAlias, TypeVar, overload

from rendezvous_raft.core.request import NO_DEPENDANTS, Branch, Request, Template
from rendezvous_raft.core.sequences import RequestOrder
from rendezvous_raft.types import BranchId, RequestId, Service

Packed: TypeAlias = tuple[Any, ...]
"""A settled request without its id."""
DefaultT = TypeVar("DefaultT")

_HEAD = struct.Struct("3q")
"""`at_ms`, `sequence` and `last_activity_ms` of the request."""


class _Rarities(NamedTuple):
    is_revived: bool
    doubt: str
    dependants: tuple[tuple[Service, tuple[Service, ...]], ...]
    of_branches: tuple[Any, ...]
    """The parent, the locator and `ended_by` of each branch in turn."""


def branch_layout(slots: int) -> struct.Struct:
    """Returns the layout of `revision`, `sequence`, `at_ms` and so many times of closes."""
    return struct.Struct(f"=2q{1 + slots}i")


def pack(request: Request) -> Packed | None:
    """Returns the packed form of a settled request, or None if a number does not fit into it."""
    fields: list[object] = [b""]
    has_rarities = bool(request.is_revived or request.doubt or request.dependants)
    try:
        numbers = _HEAD.pack(request.at_ms, request.sequence, request.last_activity_ms)
        for branch in request.branches:
            template = branch.template
            times: Any = (branch.at_ms, *(branch.closed_at_ms or ()))
            numbers += template.region_set.numbers.pack(
                branch.revision, branch.sequence, *map((-request.at_ms).__add__, times)
            )
            fields += branch.branch_id, template
            if branch.parent_branch_id or branch.ended_by or branch.locator != template.locator:
                has_rarities = True
    except struct.error:
        return None
    fields[0] = numbers
    if has_rarities:
        fields.append(_rarities_of(request))
    return tuple(fields)


def _rarities_of(request: Request) -> _Rarities:
    dependants = [(parent, tuple(children)) for parent, children in request.dependants.items()]
    of_branches: list[object] = []
    for branch in request.branches:
        of_branches += branch.parent_branch_id, branch.locator, branch.ended_by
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
    revision, sequence, *times = region_set.numbers.unpack_from(packed[0], offset)
    at_ms, *closed_at_ms = map(_HEAD.unpack_from(packed[0])[0].__add__, times)
    parent_branch_id: Any = ""
    locator, ended_by = template.locator, ()
    if not len(packed) % 2:
        first = position // 2 * 3
        parent_branch_id, locator, ended_by = packed[-1].of_branches[first : first + 3]
    # Positional arguments are much faster than keywords.
    return Branch(
        packed[position],
        request_id,
        template.service,
        template.tag,
        template.kind,
        region_set.regions,
        template.zone,
        parent_branch_id,
        template.monitored,
        locator,
        at_ms,
        revision,
        sequence,
        template,
        0,
        closed_at_ms,
        template.writer,
        ended_by,
    )


def plain_numbers_of(packed: Packed) -> list[int] | None:
    """Returns the numbers of the request and of each branch in turn, or None if it has rarities."""
    if not len(packed) % 2:
        return None
    numbers, offset = [*_HEAD.unpack_from(packed[0])], _HEAD.size
    for template in templates_of(packed):
        layout = template.region_set.numbers
        revision, sequence, *times = layout.unpack_from(packed[0], offset)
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
    """The requests of a state by their id, in registration order. Packed ones come as copies.

    The three orders of the state hold the requests, so this needs no separate table.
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
        """Returns a request in the form that it has now, or None."""
        return (
            self._open.get(request_id)
            or self._settled.get(request_id)
            or self._overdue.get(request_id)
        )

    def get_open(self, request_id: RequestId) -> Request | None:
        """Returns a request if it has an open branch. Such a request is never packed."""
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
    """The branches of a state by their id. Those of packed requests come as copies."""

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
        return found or default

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
