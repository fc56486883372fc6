"""Branches and requests in registration order, which can be read from any position.

A `dict` can only be read from its beginning. So these classes keep one short block for each
interval of sequence numbers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, dropwhile, filterfalse
from operator import itemgetter
from typing import TypeVar

from rendezvous_raft.cluster.core.request import Branch, Request
from rendezvous_raft.cluster.core.runs import Run, RunBranch, place_in
from rendezvous_raft.types import RequestId, Service, Status

BLOCK_LEN = 512
"""Sequence numbers per block."""
_BITS = tuple(1 << offset for offset in range(BLOCK_LEN))
_WHOLE_BLOCK = (1 << BLOCK_LEN) - 1

BlockT = TypeVar("BlockT")


class InSequence:
    """Branches in registration order."""

    __slots__ = ("_blocks",)

    def __init__(self) -> None:
        self._blocks: dict[int, dict[int, Branch]] = {}

    def __bool__(self) -> bool:
        return bool(self._blocks)

    def add(self, branches: list[Branch]) -> None:
        """Adds branches. Their sequence numbers must be higher than all before."""
        blocks = self._blocks
        numbered = [(sequence, branch) for branch in branches for sequence in branch.sequences]
        if len(numbered) > 1:
            numbered.sort(key=itemgetter(0))  # runs take turns, and closes reorder their members
        for sequence, branch in numbered:
            block = blocks.get(sequence // BLOCK_LEN)
            if block is None:
                block = blocks[sequence // BLOCK_LEN] = {}
            block[sequence] = branch

    def replace(self, branch: Branch) -> None:
        """Puts a branch that has left its run in the place of that run."""
        for sequence in branch.sequences:
            self._blocks[sequence // BLOCK_LEN][sequence] = branch

    def remove(self, branch: Branch) -> bool:
        """Removes a branch. Returns whether it was the last one."""
        blocks = self._blocks
        for sequence in branch.sequences:
            block = blocks[sequence // BLOCK_LEN]
            del block[sequence]
            if not block:
                del blocks[sequence // BLOCK_LEN]
        return not blocks

    def after(self, sequence: int) -> Iterator[Branch]:
        """Yields the branches with a higher sequence number. Change nothing in the meantime."""
        for block in _blocks_from(self._blocks, sequence // BLOCK_LEN):
            yield from _singly(item for item in block.items() if item[0] > sequence)

    def before(self, sequence: int) -> Iterator[Branch]:
        """Yields the branches with a lower sequence number, newest first. 0 yields all of them.

        Change nothing in the meantime.
        """
        blocks = self._blocks
        if not sequence:
            sequence = (next(reversed(blocks), 0) + 1) * BLOCK_LEN
        last = sequence // BLOCK_LEN
        for number in dropwhile(last.__lt__, reversed(blocks)):
            yield from _singly(one for one in reversed(blocks[number].items()) if one[0] < sequence)


def _singly(numbered: Iterable[tuple[int, Branch]]) -> Iterator[Branch]:
    """Yields the branch with each sequence number. That of a run's member is a copy."""
    for sequence, branch in numbered:
        if isinstance(branch, RunBranch):
            yield branch.member(place_in(branch.sequences, sequence))
        else:
            yield branch


@dataclass(slots=True)
class RequestBlock:
    """The requests of one interval of sequence numbers. Bit i of a mask stands for `first + i`."""

    first: int
    ids: list[RequestId]
    """One for each bit of `present`, in the same order."""
    present: int
    settled: int
    services: dict[Service, int]
    """The requests that have used each service. No mask is 0."""

    def matching(self, status: Status | None, service: Service) -> int:
        """Returns the mask of the requests with a status and a service. None and `""` match all."""
        mask = self.services.get(service, 0) if service else self.present
        if mask and status is not None:
            return mask & ~self.settled if status is Status.OPEN else mask & self.settled
        return mask

    def read(self, mask: int, position: int, *, newest_first: bool) -> Iterator[RequestId]:
        """Yields the requests of a mask that come after a sequence number. 0 yields all of them."""
        if 0 <= (offset := position - self.first) < BLOCK_LEN and position:
            mask &= (1 << offset) - 1 if newest_first else -2 << offset
        while mask:
            bit = 1 << mask.bit_length() - 1 if newest_first else mask & -mask
            mask ^= bit
            yield self.ids[(self.present & bit - 1).bit_count()]


class RequestOrder:
    """The ids of requests in registration order, with an index of their statuses and services.

    The index has one bit for each request in each mask of its block. So a list skips a whole block
    without a match in one step, and the index needs hardly any memory. A bit also gives the
    position of its id: it is the number of lower bits in `present`.
    """

    __slots__ = ("_blocks",)

    def __init__(self) -> None:
        self._blocks: dict[int, RequestBlock] = {}

    def __iter__(self) -> Iterator[RequestId]:
        return chain.from_iterable(block.ids for block in self._blocks.values())

    def add(self, request: Request) -> None:
        """Adds an open request without services. Call `sort` unless its numbers are the highest."""
        blocks = self._blocks
        for request_id, sequence in zip(request.request_ids, request.sequences, strict=True):
            number, bit = sequence // BLOCK_LEN, _BITS[sequence % BLOCK_LEN]
            block = blocks.get(number)
            if block is None:
                block = blocks[number] = RequestBlock(number * BLOCK_LEN, [], 0, 0, {})
            if bit > block.present:
                block.ids.append(request_id)
            else:
                block.ids.insert((block.present & bit - 1).bit_count(), request_id)
            block.present |= bit

    def sort(self) -> None:
        """Puts the blocks in order. A snapshot has each run in one place, whatever lies between."""
        self._blocks = dict(sorted(self._blocks.items()))

    def id_at(self, sequence: int) -> RequestId:
        """Returns the id of the request with a sequence number."""
        block = self._blocks[sequence // BLOCK_LEN]
        return block.ids[(block.present & _BITS[sequence % BLOCK_LEN] - 1).bit_count()]

    def add_services(self, request: Request, branches: list[Branch]) -> None:
        """Records that a request has used the services of branches."""
        for block, mask in self._masks(request):
            services = block.services
            for branch in branches:
                services[branch.service] = services.get(branch.service, 0) | mask

    def mark_settled(self, request: Request) -> None:
        """Records that a request has no open branch."""
        for block, mask in self._masks(request):
            block.settled |= mask

    def mark_open(self, request: Request) -> None:
        """Undoes `mark_settled`."""
        for block, mask in self._masks(request):
            block.settled &= ~mask

    def remove(self, request: Request) -> None:
        """Removes a request."""
        for block, mask in self._masks(request):
            others = block.present ^ mask
            if not others:
                del self._blocks[block.first // BLOCK_LEN]
                continue
            if mask.bit_count() == 1:
                del block.ids[(block.present & mask - 1).bit_count()]
            else:
                block.ids = [*filterfalse(set(request.request_ids).__contains__, block.ids)]
            block.present = others
            block.settled &= others
            services = block.services
            for branch in request.branches:
                if left := services.get(branch.service, 0) & others:
                    services[branch.service] = left
                else:
                    services.pop(branch.service, None)

    def _masks(self, request: Request) -> list[tuple[RequestBlock, int]]:
        """Returns the bits of a request in each block that has any. A run can have several."""
        if not isinstance(request, Run):
            sequence = request.sequence
            return [(self._blocks[sequence // BLOCK_LEN], _BITS[sequence % BLOCK_LEN])]
        sequences = request.sequences
        first, last = min(sequences), max(sequences)
        if last - first + 1 == len(sequences):
            bits = (1 << len(sequences)) - 1
        else:
            bits = sum([1 << sequence - first for sequence in sequences])
        bits <<= first % BLOCK_LEN
        masks = []
        for number in range(first // BLOCK_LEN, last // BLOCK_LEN + 1):
            if mask := bits & _WHOLE_BLOCK:
                masks.append((self._blocks[number], mask))
            bits >>= BLOCK_LEN
        return masks

    def blocks(self, position: int = 0, *, newest_first: bool = False) -> Iterator[RequestBlock]:
        """Yields the blocks from that of a sequence number on. 0 yields all of them.

        Change nothing in the meantime.
        """
        blocks, number = self._blocks, position // BLOCK_LEN
        if not newest_first:
            return _blocks_from(blocks, number)
        numbers = dropwhile(number.__lt__, reversed(blocks)) if position else reversed(blocks)
        return map(blocks.__getitem__, numbers)

    def copy(self) -> RequestOrder:
        """Returns an equal order."""
        copied = RequestOrder()
        copied._blocks = {
            number: RequestBlock(b.first, b.ids.copy(), b.present, b.settled, b.services.copy())
            for number, b in self._blocks.items()
        }
        return copied


def _blocks_from(blocks: dict[int, BlockT], first: int) -> Iterator[BlockT]:
    # Looking up the next numbers avoids a walk over all earlier blocks. After a long gap, the walk
    # is shorter.
    last = next(reversed(blocks), first)
    looked_up_to = min(last, first + len(blocks))
    for number in range(first, looked_up_to + 1):
        if number in blocks:
            yield blocks[number]
    if looked_up_to < last:
        for number, block in blocks.items():
            if number > looked_up_to:
                yield block
