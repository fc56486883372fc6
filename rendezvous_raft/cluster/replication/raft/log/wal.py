"""The write-ahead log, open for writing.

`Wal` appends frames to the newest segment and starts the next one when it is full. Writes go to the
kernel's cache and do not block; `take_unsynced` tells the sync worker what to make durable. Only
the creation of a segment blocks, if there is no spare one. `segments.py` describes the bytes, and
`recovery.py` reads them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from rendezvous_raft.cluster.replication.raft.log.durable_end import DurableEnd
from rendezvous_raft.cluster.replication.raft.log.files import OpenFile, is_full
from rendezvous_raft.cluster.replication.raft.log.segments import (
    FRAME_BYTES,
    HEADER_BYTES,
    MARK_ROOM_BYTES,
    Header,
    Kind,
    LogDirectory,
    Spot,
    aligned,
    pack_frame,
    pack_header,
    pack_mark,
    segment_path,
)
from rendezvous_raft.cluster.replication.raft.log.sync_worker import SyncWorker

SPARE_SLICE_BYTES = 1024 * 1024
"""How much of a spare segment the worker writes between two syncs of the log."""
SPARE_NAME = "spare"
"""Every process creates its own. The file of an earlier process may contain frames, if the name of
the segment was not durable."""


@dataclass(frozen=True, slots=True)
class Segment:
    """One file of the log."""

    number: int
    first_index: int
    size_bytes: int
    path: Path


@dataclass(frozen=True, slots=True)
class End:
    """The end of the log, where writing continues."""

    file: OpenFile
    size_bytes: int
    offset: int
    seed: int
    chain: int
    next_index: int
    frames_end: Spot
    """The position after the last frame that is not a mark."""
    vouched: Spot
    """The position in the newest mark."""


@dataclass(frozen=True, slots=True)
class Unsynced:
    """What must be synced to make everything durable that was written so far."""

    files: Sequence[OpenFile]
    """Oldest first. All except the last are full and must be closed afterwards."""
    new_names: bool
    spot: Spot
    """The position up to which the log will be durable."""


class Wal:
    """A log that is open for writing. Call its methods only on the event loop."""

    def __init__(self, log_dir: LogDirectory, segments: list[Segment], end: End) -> None:
        self._log_dir = log_dir
        self._segments = segments
        self._full: list[OpenFile] = []
        self._new_names = False
        self._vouched = self._synced = end.vouched
        self.durable_end = DurableEnd(log_dir)
        self.spare: OpenFile | None = None
        """A synced file of `segment_bytes` zeros, named `SPARE_NAME`."""
        self._continue(end)

    def _continue(self, end: End) -> None:
        self._file: OpenFile = end.file
        self._size: int = end.size_bytes
        self._offset: int = end.offset
        self._touched: int = end.offset
        self._seed: int = end.seed
        self._chain: int = end.chain
        self._next_index: int = end.next_index
        self._frames_end: Spot = end.frames_end

    @classmethod
    def begin(cls, log_dir: LogDirectory, *, number: int, first_index: int) -> Wal:
        """Creates an empty log. Raises `OSError`."""
        header = Header(number, first_index, log_dir.segment_bytes, after=0, chain=0)
        segment, end = _create_segment(log_dir, header, None)
        wal = cls(log_dir, [segment], end)
        wal._new_names = True
        return wal

    @property
    def next_index(self) -> int:
        """The index of the next entry."""
        return self._next_index

    @property
    def newest_segment(self) -> int:
        """The number of the segment in use."""
        return self._segments[-1].number

    @property
    def size_bytes(self) -> int:
        """The size of all segments on disk."""
        return sum(segment.size_bytes for segment in self._segments)

    def append(self, payload: bytes, index: int, term: int) -> None:
        """Appends an entry. If it raises `OSError`, nothing was changed."""
        if index != self._next_index:
            raise ValueError(f"entry {index} instead of {self._next_index}")
        self._add(Kind.ENTRY, index, term, payload)
        self._next_index = index + 1

    def truncate_from(self, index: int) -> None:
        """Removes the entries from `index` on. If it raises `OSError`, nothing was changed."""
        if index > self._next_index:
            raise ValueError(f"cannot cut at {index}: the log ends before {self._next_index}")
        self._add(Kind.CUT, index, 0, b"")
        self._next_index = index

    def restart(self, first_index: int) -> list[Path]:
        """Begins a new log without entries. If it raises `OSError`, nothing was changed.

        Returns:
            The files of the old log. Remove them after the new one is durable.
        """
        self._begin_segment(first_index, after=0, chain=0, frame_bytes=0)
        void = [segment.path for segment in self._segments[:-1]]
        del self._segments[:-1]
        return void

    def drop_before(self, index: int, newest_stored: int) -> list[Path]:
        """Drops segments whose entries all come before `index`, and returns their files.

        The segment that the stored metadata names must stay, or the log would look damaged.
        """
        dropped: list[Path] = []
        while (
            len(self._segments) > 1
            and self._segments[1].first_index <= index
            and self._segments[0].number < newest_stored
        ):
            dropped.append(self._segments.pop(0).path)
        return dropped

    def mark(self, synced: Spot) -> None:
        """Writes a mark: everything before `synced` is on disk. The next sync makes it durable."""
        start = aligned(self._offset)
        if synced <= self._vouched:
            return
        self._synced = synced
        self.durable_end.write(synced)
        if start + FRAME_BYTES + 8 > self._size:
            return
        frame, crc = pack_mark(synced, seed=self._seed, chain=self._chain)
        try:
            self._write(bytes(start - self._offset) + frame)
        except OSError as error:
            if not is_full(error):
                raise
            return  # the next mark covers this one
        self._chain, self._vouched = crc, synced

    def take_unsynced(self) -> Unsynced:
        """Returns what to sync now. The next call returns only what was written after this one."""
        files = (*self._full, self._file)
        unsynced = Unsynced(files, self._new_names, self._frames_end)
        self._full.clear()
        self._new_names = False
        return unsynced

    def store_commit_index(self, index: int) -> None:
        """Writes the commit index beside the copy of the newest mark. Does not sync."""
        self.durable_end.commit_index = index
        self.durable_end.write(self._synced)

    def close(self) -> None:
        """Closes the files without a sync."""
        self.durable_end.close()
        for file in (*self._full, self._file, self.spare):
            if file is not None:
                file.close()

    def _add(self, kind: Kind, index: int, term: int, payload: bytes) -> None:
        length = FRAME_BYTES + len(payload)
        if aligned(self._offset + length) + MARK_ROOM_BYTES > self._size:
            self._begin_segment(self._next_index, self._offset, self._chain, frame_bytes=length)
        frame, crc = pack_frame(kind, index=index, term=term, payload=payload, chain=self._chain)
        self._write(frame)
        self._chain = crc
        self._frames_end = Spot(self.newest_segment, self._offset)

    def _write(self, content: bytes) -> None:
        end = self._offset + len(content)
        if end < self._touched:  # a failed write may have left bytes there
            content += bytes(self._touched - end)
        self._touched = max(self._touched, end)
        self._file.write_at(self._offset, content)
        self._offset = end

    def _begin_segment(self, first_index: int, after: int, chain: int, frame_bytes: int) -> None:
        needed = aligned(HEADER_BYTES + frame_bytes) + MARK_ROOM_BYTES
        size = max(self._log_dir.segment_bytes, needed)
        header = Header(self.newest_segment + 1, first_index, size, after, chain)
        spare = self.spare if size == self._log_dir.segment_bytes else None
        segment, end = _create_segment(self._log_dir, header, spare)
        if spare is not None:
            self.spare = None
        self._new_names = True
        self._full.append(self._file)
        self._segments.append(segment)
        self._continue(end)


def _create_segment(
    log_dir: LogDirectory, header: Header, spare: OpenFile | None
) -> tuple[Segment, End]:
    """Creates a segment. If it raises `OSError`, there is no new file."""
    path = segment_path(log_dir.path, header.number)
    content, seed = pack_header(header, log_dir.owner)
    if spare is not None:
        # The header comes first, so that every file with the name of a segment has one.
        spare.write_at(0, content)
        log_dir.files.rename(log_dir.path / SPARE_NAME, path)
        file = spare
    else:
        file = log_dir.files.create(path)
        try:
            file.allocate(header.size_bytes)
            file.write_at(0, content)
        except OSError:
            file.close()
            log_dir.files.unlink(path)
            raise
    end = End(
        file,
        header.size_bytes,
        offset=HEADER_BYTES,
        seed=seed,
        chain=seed,
        next_index=header.first_index,
        frames_end=Spot(header.number, HEADER_BYTES),
        vouched=Spot(0, 0),
    )
    return Segment(header.number, header.first_index, header.size_bytes, path), end


class SpareSegment:
    """Prepares the file of the next segment, so that starting it does not block."""

    def __init__(self, log_dir: LogDirectory, wal: Wal, worker: SyncWorker) -> None:
        self._log_dir = log_dir
        self._wal = wal
        self._worker = worker
        self._task: asyncio.Task[None] | None = None
        self._wanted_behind = 0

    def prepare(self) -> None:
        """Starts to create a spare segment if there is none. Tries once for each segment."""
        newest = self._wal.newest_segment
        making = self._task is not None and not self._task.done()
        if self._wal.spare is None and not making and self._wanted_behind != newest:
            self._wanted_behind = newest
            self._task = self._worker.watch(self._make())

    def retry(self) -> None:
        """Tries again, because the disk has room again."""
        self._wanted_behind = 0
        self.prepare()

    async def close(self) -> None:
        """Stops the creation of an unfinished file."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _make(self) -> None:
        """Fills the file with zeros, because syncing reserved blocks takes twice as long."""
        files, size = self._log_dir.files, self._log_dir.segment_bytes
        path = self._log_dir.path / SPARE_NAME
        try:
            file = await self._worker.run(files.create, path)
            try:
                await self._worker.run(file.allocate, size)
                for offset in range(0, size, SPARE_SLICE_BYTES):
                    zeros = min(SPARE_SLICE_BYTES, size - offset)
                    await self._worker.run(_write_zeros, file, offset, zeros)
            except BaseException:
                await self._worker.run(file.close)
                await self._worker.run(files.unlink, path)
                raise
        except OSError as error:
            if not is_full(error):
                raise
            # If there is still no room later, creating the segment itself reports it.
        else:
            self._wal.spare = file


def _write_zeros(file: OpenFile, offset: int, size: int) -> None:
    file.write_at(offset, bytes(size))
    file.fdatasync()
