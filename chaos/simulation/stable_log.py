"""Tracks which entries of a node's log would survive a power loss.

It observes written frames, synced files and durable names. It does not rely on what the engine
believes to be durable. A *frame* is one record in a segment file: an entry, or a *cut*, which
removes the entries from an index on.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from rendezvous_raft.cluster.replication.raft.log.metadata import Epoch

_HEAD = struct.Struct("<IBQQ")
"""The start of a frame: the length of its payload, its kind, the index and the term."""
_NEW_LOG, _ENTRY, _CUT = 0, 1, 2


@dataclass(frozen=True, slots=True)
class WrittenEntry:
    """An entry as it was written to the log."""

    index: int
    term: int
    payload: bytes


@dataclass(slots=True)
class SegmentFile:
    """A file that is a segment of the log or can become one."""

    in_log: bool = False
    """Whether the file has the name of a segment."""
    synced_to: int = 0
    """Number of the last frame that was covered by a sync of this file."""
    named: bool = True
    """Whether the name of the file is durable."""


@dataclass(frozen=True, slots=True)
class _Frame:
    number: int
    file: SegmentFile
    kind: int
    index: int
    term: int


class StableLog:
    """The part of a log that the next process is certain to find.

    Args:
        lost: called with index and term of each durable entry that is removed.
    """

    def __init__(self, lost: Callable[[int, int], None] = lambda _index, _term: None) -> None:
        self._lost = lost
        self.base = 1
        """Index up to which a durable snapshot contains the state."""
        self.terms: list[int] = []
        """Terms of the durable entries after the base."""
        self.term = 0
        """The durable term of the member; `voted_for` is its vote in that term."""
        self.voted_for: str | None = None
        self.heard: dict[int, Epoch] = {}
        """The durable epochs of other directories, by their numbers."""
        self._frames: deque[_Frame] = deque()
        self._written = 0

    @property
    def last(self) -> int:
        """Returns the index up to which everything is durable, in entries or in a snapshot."""
        return self.base + len(self.terms)

    def holds(self, index: int, term: int) -> bool:
        """Returns whether an entry is durable, by itself or in a snapshot."""
        if index <= self.base:
            return True
        offset = index - self.base - 1
        return offset < len(self.terms) and self.terms[offset] == term

    def reset(self, base: int, terms: list[int]) -> None:
        """Replaces the content with what a new process recovered. All of it is durable."""
        self.base, self.terms = base, terms
        self._frames.clear()

    def written(self, file: SegmentFile, content: bytes) -> WrittenEntry | None:
        """Records bytes that were written after the header of a segment.

        Returns the entry, if any.
        """
        if len(content) < _HEAD.size:
            return None
        length, kind, index, term = _HEAD.unpack_from(content)
        if kind not in (_ENTRY, _CUT):
            return None
        self._written += 1
        self._frames.append(_Frame(self._written, file, kind, index, term))
        if kind == _CUT:
            return None
        return WrittenEntry(index, term, content[_HEAD.size : _HEAD.size + length])

    def restarted(self, file: SegmentFile, first_index: int) -> None:
        """Records a segment that starts a new log.

        Once it is durable, all earlier entries are removed.
        """
        self._written += 1
        self._frames.append(_Frame(self._written, file, _NEW_LOG, first_index, 0))

    def synced(self, file: SegmentFile) -> None:
        """Records the sync of a file."""
        file.synced_to = self._written
        self._advance()

    def names_synced(self) -> None:
        """Records that new names are durable."""
        self._advance()

    def snapshot_published(self, index: int, term: int) -> None:
        """Records a snapshot that is durable under its name."""
        if index <= self.base:
            return
        if self.holds(index, term):
            del self.terms[: index - self.base]
        else:
            self._report_lost(self._drop_from(index + 1))
            self.terms = []
        self.base = index

    def _advance(self) -> None:
        """Applies the frames that became durable, in order.

        An entry that is removed and stored again by the same sync is not lost.
        """
        frames = self._frames
        dropped: list[tuple[int, int]] = []
        # A frame is durable once its file has a durable name, and a sync has covered the frame.
        while frames and frames[0].file.named and frames[0].number <= frames[0].file.synced_to:
            frame = frames.popleft()
            offset = frame.index - self.base - 1
            if frame.kind in (_NEW_LOG, _CUT):
                dropped += self._drop_from(frame.index)
            elif offset == len(self.terms):
                self.terms.append(frame.term)
        self._report_lost(dropped)

    def _drop_from(self, index: int) -> list[tuple[int, int]]:
        """Removes the entries from an index on and returns their indexes and terms."""
        first = max(0, index - self.base - 1)
        dropped = list(enumerate(self.terms[first:], start=self.base + 1 + first))
        del self.terms[first:]
        return dropped

    def _report_lost(self, dropped: list[tuple[int, int]]) -> None:
        for index, term in dropped:
            if not self.holds(index, term):
                self._lost(index, term)
