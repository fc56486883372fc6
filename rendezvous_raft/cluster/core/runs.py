"""Runs: requests that arrived together, and still differ only in their ids and numbers.

A busy cluster gets hundreds of similar registrations in one command, and monitors then close them
together. So the state keeps them as one `Run`, which is a `Request` with columns of ids. The fields
that it inherits describe its first member, and hold for all others too. A rule reads these fields
once, and the indexes then loop over `request_ids` and `branch_ids`. A lone request is a run of one:
it has the same attributes.

A change that concerns only some members first takes them out (`Run.take`). So all members of a run
are always in the same state, and a stuck branch keeps no other member in memory.

Runs change no content. Digests have a row for each request, and readers get a copy of the member
that they ask for. So replicas need not agree on which requests form a run.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias, TypeVar, cast

from rendezvous_raft.cluster.core.request import NO_DEPENDANTS, Branch, Request
from rendezvous_raft.types import BranchId, RequestId, Revision

RUN_MIN = 4
"""The fewest members of a run. Fewer would take more memory than packed requests."""
RUN_BRANCHES_MAX = 8
"""The most branches of a member, because each reader of a member copies all of them."""

Numbers: TypeAlias = "array[int]"
Places: TypeAlias = range | list[int]
"""Positions in the columns of a run, without duplicates."""
ColumnT = TypeVar("ColumnT", bound="tuple[Any, ...] | array[int]")
IdT = TypeVar("IdT", bound=str)


def numbers(values: Sequence[int] = ()) -> Numbers:
    """Returns a column of revisions or sequence numbers."""
    return array("q", values)


class Column(NamedTuple):
    """One branch of each member of a run."""

    branch_ids: tuple[BranchId, ...]
    revisions: Numbers
    sequences: Numbers


def numbered_columns(
    columns: tuple[tuple[BranchId, ...], ...], revision: int, sequence: int
) -> list[Column]:
    """Numbers new branches as if their members were registered in turn, from these numbers on."""
    count, width = len(columns[0]), len(columns)
    revisions, end = numbers(range(revision, revision + count)), sequence + count * width
    return [
        Column(branch_ids, revisions, numbers(range(first, end, width)))
        for first, branch_ids in enumerate(columns, sequence)
    ]


@dataclass(slots=True, eq=False)
class RunBranch(Branch):
    """The same branch of all members of a run. Columns are replaced, and never changed in place."""

    request_ids: tuple[RequestId, ...] = ()
    branch_ids: tuple[BranchId, ...] = ()
    revisions: Numbers = field(default_factory=numbers)
    sequences: Numbers = field(default_factory=numbers)

    @classmethod
    def like(cls, branch: Branch, request_ids: tuple[RequestId, ...], column: Column) -> RunBranch:
        """Returns branches that are in the same state as `branch`."""
        return cls(
            column.branch_ids[0],
            request_ids[0],
            branch.service,
            branch.parent_branch_id,
            branch.locator,
            branch.at_ms,
            Revision(column.revisions[0]),
            column.sequences[0],
            branch.template,
            branch.open_mask,
            branch.closed_at_ms and branch.closed_at_ms.copy(),
            branch.ended_by,
            request_ids,
            *column,
        )

    @property
    def column(self) -> Column:
        """The ids and numbers."""
        return Column(self.branch_ids, self.revisions, self.sequences)

    def requests_of(self, branch_ids: tuple[BranchId, ...]) -> tuple[RequestId, ...]:
        """Returns the members that have these branches."""
        return _pick(self.request_ids, places_in(self.branch_ids, branch_ids))

    def member(self, place: int) -> Branch:
        """Returns a copy of the branch of one member."""
        return Branch(
            self.branch_ids[place],
            self.request_ids[place],
            self.service,
            self.parent_branch_id,
            self.locator,
            self.at_ms,
            Revision(self.revisions[place]),
            self.sequences[place],
            self.template,
            self.open_mask,
            self.closed_at_ms and self.closed_at_ms.copy(),
            self.ended_by,
        )


@dataclass(slots=True, eq=False)
class Run(Request):
    """Requests in the same state. None of them has dependants, was revived, or is in doubt.

    The ids of a column have the same length, and either all or none of them contain a time
    (`past.are_of_one_kind`). So each member counts the same memory, and the largest id is the
    latest.
    """

    request_ids: tuple[RequestId, ...] = ()
    sequences: Numbers = field(default_factory=numbers)

    @classmethod
    def like(cls, request: Request, request_ids: tuple[RequestId, ...], sequences: Numbers) -> Run:
        """Returns a run with the times of `request`, and without branches."""
        return cls(
            request_ids[0],
            request.at_ms,
            sequences[0],
            request.last_activity_ms,
            [],
            {},
            NO_DEPENDANTS,
            request_ids=request_ids,
            sequences=sequences,
        )

    @property
    def columns(self) -> list[RunBranch]:
        """The branches."""
        return cast("list[RunBranch]", self.branches)

    def member(self, place: int) -> Request:
        """Returns a copy of one member."""
        branches = [one.member(place) for one in self.columns]
        return Request(
            self.request_ids[place],
            self.at_ms,
            self.sequences[place],
            self.last_activity_ms,
            branches,
            {one.branch_id: one for one in branches if one.open_mask},
            NO_DEPENDANTS,
        )

    def members(self) -> Iterator[Request]:
        """Yields a copy of each member."""
        return map(self.member, range(len(self.request_ids)))

    def part(self, places: Places) -> Run:
        """Returns a copy of some members, in the order of `places`."""
        return self._cut(lambda column: _pick(column, places))

    def copy(self) -> Run:
        """Returns an equal run, which later changes of this one do not affect."""
        return self._cut(lambda column: column)

    def take(self, places: Places) -> tuple[Request, list[Request]]:
        """Removes some members. Returns them, and the others if they are too few for a run.

        A single member comes as a request. If the run is too short afterwards, discard it.
        """
        taken = self.member(places[0]) if len(places) == 1 else self.part(places)
        count = len(self.request_ids)
        if isinstance(places, range) and count - len(places) >= RUN_MIN:
            self._become(self._cut(lambda all_: all_[: places.start] + all_[places.stop :]))
            return taken, []
        gone = set(places)
        others = [place for place in range(count) if place not in gone]
        if len(others) < RUN_MIN:
            return taken, [*map(self.member, others)]
        self._become(self.part(others))
        return taken, []

    def _cut(self, cut: Callable[[Any], Any]) -> Run:
        run = Run.like(self, cut(self.request_ids), cut(self.sequences))
        for own in self.columns:
            branch = RunBranch.like(own, run.request_ids, Column(*map(cut, own.column)))
            run.branches.append(branch)
            if branch.open_mask:
                run.open_branches[branch.branch_id] = branch
        return run

    def _become(self, other: Run) -> None:
        """Takes over the members of another run. The indexes keep referring to these objects."""
        self.request_id, self.sequence = other.request_id, other.sequence
        self.request_ids, self.sequences = other.request_ids, other.sequences
        for own, new in zip(self.columns, other.columns, strict=True):
            own.request_id, own.request_ids = new.request_id, new.request_ids
            own.branch_id, own.revision, own.sequence = new.branch_id, new.revision, new.sequence
            own.branch_ids, own.revisions, own.sequences = new.column
        self.open_branches = {one.branch_id: one for one in self.branches if one.open_mask}


def place_in(column: Sequence[Any], wanted: object) -> int:
    """Returns the position of an id or a number. Most columns are sorted, but none has to be."""
    place = bisect_left(column, wanted)
    return place if place < len(column) and column[place] == wanted else column.index(wanted)


def places_in(column: tuple[IdT, ...], ids: tuple[IdT, ...]) -> Places:
    """Returns the position of each id."""
    start = place_in(column, ids[0])
    if column[start : start + len(ids)] == ids:
        return range(start, start + len(ids))
    places = dict(zip(column, range(len(column)), strict=True))
    return [places[one] for one in ids]


def end_of_stretch(find: Callable[[IdT], object], ids: Sequence[IdT], start: int) -> int:
    """Returns where the ids from `start` on end for which `find` returns the same object."""
    found, end, count = find(ids[start]), start + 1, len(ids)
    while end < count and find(ids[end]) is found:
        end += 1
    return end


def _pick(column: ColumnT, places: Places) -> ColumnT:
    if isinstance(places, range):
        return cast("ColumnT", column[places.start : places.stop])
    picked = [column[place] for place in places]
    return cast("ColumnT", tuple(picked) if isinstance(column, tuple) else numbers(picked))
