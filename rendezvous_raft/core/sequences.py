"""Branches and requests in registration order, which can be read from any position.

A `dict` can only be read from its beginning. So these classes keep one short block for each
interval of sequence numbers.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, dropwhile
from typing import TypeVar

from rendezvous_raft.core.request import Branch, Request
from rendezvous_raft.types import RequestId, Service, Status

BLOCK_LEN = 512
"""Sequence numbers per block."""
_BITS = tuple(1 << offset for offset in range(BLOCK_LEN))

BlockT = TypeVar("BlockT")


class InSequence:
    """Branches in registration order."""

    __slots__ = ("_blocks",)

    def __init__(self) -> None:
        self._blocks: dict[int, dict[int, Branch]] = {}

    def __bool__(self) -> bool:
        return bool(self._blocks)

    def add(self, branch: Branch) -> None:
        """Adds a branch. Its sequence number must be higher than all before."""
        number = branch.sequence // BLOCK_LEN
        block = self._blocks.get(number)
        if block is None:
            block = self._blocks[number] = {}
        block[branch.sequence] = branch

    def remove(self, branch: Branch) -> bool:
        """Removes a branch. Returns whether it was the last one."""
        number = branch.sequence // BLOCK_LEN
        block = self._blocks[number]
        del block[branch.sequence]
        if not block:
            del self._blocks[number]
        return not self._blocks

    def after(self, sequence: int) -> Iterator[Branch]:
        """Yields the branches with a higher sequence number. Change nothing in the meantime."""
        blocks, first = self._blocks, sequence // BLOCK_LEN
        if first in blocks:
            yield from (one for one in blocks[first].values() if one.sequence > sequence)
        for block in _blocks_from(blocks, first + 1):
            yield from block.values()

    def before(self, sequence: int) -> Iterator[Branch]:
        """Yields the branches with a lower sequence number, newest first. 0 yields all of them.

        Change nothing in the meantime.
        """
        blocks = self._blocks
        if not sequence:
            sequence = (next(reversed(blocks), 0) + 1) * BLOCK_LEN
        last = sequence // BLOCK_LEN
        for number in dropwhile(last.__lt__, reversed(blocks)):
            yield from (one for one in reversed(blocks[number].values()) if one.sequence < sequence)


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
        """Adds an open request without services. Its sequence number must be the highest."""
        number = request.sequence // BLOCK_LEN
        block = self._blocks.get(number)
        if block is None:
            block = self._blocks[number] = RequestBlock(number * BLOCK_LEN, [], 0, 0, {})
        block.ids.append(request.request_id)
        block.present |= _BITS[request.sequence % BLOCK_LEN]

    def id_at(self, sequence: int) -> RequestId:
        """Returns the id of the request with a sequence number."""
        block = self._blocks[sequence // BLOCK_LEN]
        return block.ids[(block.present & _BITS[sequence % BLOCK_LEN] - 1).bit_count()]

    def add_services(self, sequence: int, branches: list[Branch]) -> None:
        """Records that the request with a sequence number has used the services of branches."""
        services, bit = self._blocks[sequence // BLOCK_LEN].services, _BITS[sequence % BLOCK_LEN]
        for branch in branches:
            services[branch.service] = services.get(branch.service, 0) | bit

    def mark_settled(self, sequence: int) -> None:
        """Records that the request with a sequence number has no open branch."""
        self._blocks[sequence // BLOCK_LEN].settled |= _BITS[sequence % BLOCK_LEN]

    def mark_open(self, sequence: int) -> None:
        """Undoes `mark_settled`."""
        self._blocks[sequence // BLOCK_LEN].settled &= ~_BITS[sequence % BLOCK_LEN]

    def remove(self, request: Request) -> None:
        """Removes a request."""
        number, bit = request.sequence // BLOCK_LEN, _BITS[request.sequence % BLOCK_LEN]
        block = self._blocks[number]
        del block.ids[(block.present & bit - 1).bit_count()]
        others = block.present = block.present ^ bit
        if not others:
            del self._blocks[number]
            return
        block.settled &= others
        services = block.services
        for branch in request.branches:
            if mask := services.get(branch.service, 0) & others:
                services[branch.service] = mask
            else:
                services.pop(branch.service, None)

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
