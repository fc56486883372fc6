"""Branches and requests in registration order, which can be read from any position.

A `dict` can only be read from its beginning. So these classes keep one short block for each
interval of sequence numbers.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, dropwhile
from typing import TypeVar

from rendezvous_raft.core.request import Branch, Request
from rendezvous_raft.types import RequestId

BLOCK_LEN = 512
"""Sequence numbers per block of an `InSequence`."""
ID_BLOCK_LEN = 64
"""Sequence numbers per block of a `RequestOrder`. Removing an id searches its block."""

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


class RequestOrder:
    """The ids of requests in registration order. It keeps no sequence numbers, to save memory."""

    __slots__ = ("_blocks",)

    def __init__(self) -> None:
        self._blocks: dict[int, list[RequestId]] = {}

    def add(self, request: Request) -> None:
        """Adds a request. Its sequence number must be higher than all before."""
        number = request.sequence // ID_BLOCK_LEN
        block = self._blocks.get(number)
        if block is None:
            self._blocks[number] = [request.request_id]
        else:
            block.append(request.request_id)

    def remove(self, request: Request) -> None:
        """Removes a request."""
        number = request.sequence // ID_BLOCK_LEN
        block = self._blocks[number]
        block.remove(request.request_id)
        if not block:
            del self._blocks[number]

    def around(self, sequence: int) -> Iterator[RequestId]:
        """Yields the ids from the block of a sequence number on, so some may be earlier.

        Change nothing in the meantime.
        """
        blocks = _blocks_from(self._blocks, sequence // ID_BLOCK_LEN)
        return chain.from_iterable(blocks)

    def copy(self) -> RequestOrder:
        """Returns an equal order."""
        copied = RequestOrder()
        copied._blocks = {number: block.copy() for number, block in self._blocks.items()}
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
