"""Makes one command of several registrations.

`RegisterMany` means exactly what its parts mean, one after the other. It is shorter in the log,
and quicker to decode and to apply, because its branches share their names and sets of regions.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import accumulate, groupby
from operator import attrgetter
from typing import NamedTuple, Protocol

from rendezvous_raft.cluster.core.commands import CONTENT_FIELDS, NewBranch, RegisterMany
from rendezvous_raft.types import BranchId, CommandId, RequestId

ID_OVERHEAD_BYTES = 4
"""What an id takes in the log besides its characters."""
SHAPE_OVERHEAD_BYTES = 16

# The hash of an enum member is slow, so this takes its value.
_shape_of = attrgetter(*("kind._value_" if name == "kind" else name for name in CONTENT_FIELDS))
_id_of = attrgetter("branch_id")


class Registration(Protocol):
    """Branches of one request, to be registered all or none."""

    @property
    def request_id(self) -> RequestId:
        """The request."""
        ...

    @property
    def branches(self) -> tuple[NewBranch, ...]:
        """At least one."""
        ...

    @property
    def branch_ids(self) -> tuple[BranchId, ...]:
        """The id of each branch. Empty if `branches` has the ids."""
        ...


def merge(
    command_id: CommandId,
    registrations: Iterable[Registration],
    *,
    at_ms: int,
    caller: str,
    bytes_max: int,
) -> RegisterMany:
    """Returns a command with the first registrations: as many as take about `bytes_max`, or one."""
    request_ids: list[RequestId] = []
    counts: list[int] = []
    branch_ids: list[BranchId] = []
    shape_numbers: list[int] = []
    shapes: list[NewBranch] = []
    numbers: dict[object, int] = {}
    size_bytes = 0
    previous: tuple[NewBranch, ...] = ()
    own_numbers: list[int] = []
    for registration in registrations:
        request_id, branches = registration.request_id, registration.branches
        branch_count, shape_count = len(branch_ids), len(shapes)
        if branches is not previous:  # the calls of a series share their branches
            previous, own_numbers = branches, []
            for new in branches:
                number = numbers.setdefault(_shape_of(new), len(shapes))
                if number == len(shapes):
                    shapes.append(with_id(new, BranchId("")))
                    size_bytes += _bytes_of_shape(new)
                own_numbers.append(number)
        own_ids = registration.branch_ids or tuple(map(_id_of, branches))
        branch_ids += own_ids
        shape_numbers += own_numbers
        size_bytes += len(request_id) + len("".join(own_ids))
        size_bytes += ID_OVERHEAD_BYTES * (1 + len(own_ids))
        if size_bytes > bytes_max and request_ids:
            del branch_ids[branch_count:], shape_numbers[branch_count:], shapes[shape_count:]
            break
        request_ids.append(request_id)
        counts.append(len(branches))
    columns = tuple(request_ids), tuple(counts), tuple(branch_ids), tuple(shape_numbers)
    return RegisterMany(command_id, *columns, tuple(shapes), at_ms, caller)


def of_run(
    command_id: CommandId,
    request_ids: tuple[RequestId, ...],
    branch_ids: tuple[BranchId, ...],
    branches: tuple[NewBranch, ...],
    *,
    at_ms: int,
    caller: str,
) -> RegisterMany:
    """Returns a command that registers the same branches under other ids for each request."""
    count, width = len(request_ids), len(branches)
    shapes = tuple(with_id(new, BranchId("")) for new in branches)
    columns = request_ids, (width,) * count, branch_ids, tuple(range(width)) * count
    return RegisterMany(command_id, *columns, shapes, at_ms, caller)


def bytes_of(command: RegisterMany) -> int:
    """Returns about how much of a log entry a command takes."""
    ids = command.request_ids + command.branch_ids
    of_shapes = sum(map(_bytes_of_shape, command.shapes))
    return len("".join(ids)) + ID_OVERHEAD_BYTES * len(ids) + of_shapes


def bytes_at_most(registrations: Iterable[Registration]) -> int:
    """Returns how much `merge` counts for registrations if they share no shape."""
    size_bytes = 0
    for one in registrations:
        ids = one.request_id, *(one.branch_ids or map(_id_of, one.branches))
        size_bytes += len("".join(ids)) + ID_OVERHEAD_BYTES * len(ids)
        size_bytes += sum(map(_bytes_of_shape, one.branches))
    return size_bytes


def without(command: RegisterMany, place: int) -> RegisterMany:
    """Returns the command without one registration. The others keep their places."""
    counts, branch_ids, numbers = command.counts, command.branch_ids, command.shape_numbers
    start = sum(counts[:place])
    end = start + counts[place]
    return replace(
        command,
        counts=(*counts[:place], 0, *counts[place + 1 :]),
        branch_ids=branch_ids[:start] + branch_ids[end:],
        shape_numbers=numbers[:start] + numbers[end:],
    )


class Stretch(NamedTuple):
    """Neighbouring registrations of a `RegisterMany` that differ only in their ids."""

    place: int
    """That of the first one in the command."""
    request_ids: tuple[RequestId, ...]
    branch_ids: tuple[BranchId, ...]
    """The branches of each registration in turn."""
    shapes: tuple[NewBranch, ...]
    """Those of one registration. Empty: the registrations were withdrawn."""

    def cut(self, start: int, end: int) -> Stretch:
        """Returns some of the registrations."""
        width = len(self.shapes)
        branch_ids = self.branch_ids[start * width : end * width]
        return Stretch(self.place + start, self.request_ids[start:end], branch_ids, self.shapes)

    def columns(self) -> tuple[tuple[BranchId, ...], ...]:
        """Returns for each shape its branch in each registration."""
        width = len(self.shapes)
        return tuple(self.branch_ids[start::width] for start in range(width))


def stretches(command: RegisterMany) -> Iterator[Stretch]:
    """Yields all registrations of a command in their order."""
    numbers, counts = command.shape_numbers, command.counts
    keys: Iterable[tuple[int, ...]]
    if counts.count(1) == len(counts):
        keys = zip(numbers)
    else:
        keys = (
            numbers[end - count : end]
            for end, count in zip(accumulate(counts), counts, strict=True)
        )
    place = start = 0
    for key, neighbours in groupby(keys):
        count = len([*neighbours])
        end, shapes = start + count * len(key), tuple(map(command.shapes.__getitem__, key))
        request_ids = command.request_ids[place : place + count]
        yield Stretch(place, request_ids, command.branch_ids[start:end], shapes)
        place, start = place + count, end


def with_id(new: NewBranch, branch_id: BranchId) -> NewBranch:
    """Returns the same branch under another id.

    This runs for each shape of a batch, so it names the fields. `content_of` would take almost
    twice as long, and `replace` several times as long.
    """
    return NewBranch(
        branch_id,
        new.service,
        new.tag,
        new.kind,
        new.regions,
        new.zone,
        new.parent_branch_id,
        new.monitored,
        new.locator,
    )


def _bytes_of_shape(new: NewBranch) -> int:
    texts = "".join((new.service, new.tag, new.zone, new.parent_branch_id, *new.regions))
    return len(texts.encode()) + len(new.locator) + 2 * len(new.regions) + SHAPE_OVERHEAD_BYTES
