"""Reads a log after a restart or a crash.

Everything up to some position was synced, and may have been acknowledged. Of everything after it,
any part may be on disk. Recovery reads frames in order until one does not verify:

- If a mark or the metadata says that the bytes were on disk, they were *damaged* later. Recovery
  refuses the log.
- Otherwise they were never acknowledged. They are a *torn tail*, and recovery overwrites them with
  zeros, so that no part of them can be mistaken for a later frame.

A mark is written directly after the sync that it reports, but it becomes durable only with the next
sync. A separate file (`durable_end.py`) repeats it. One case therefore remains in doubt: a power
failure together with damage to the bytes of the last sync before it.

Recovery then makes durable what it read. The previous process may have ended without a sync, or
after a failed one, and the kernel may consider pages clean that never reached the disk. So recovery
writes everything again that no mark covers.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from rendezvous_raft.cluster.replication.raft.log.durable_end import DurableEnd
from rendezvous_raft.cluster.replication.raft.log.files import DamagedError, OpenFile, StorageError
from rendezvous_raft.cluster.replication.raft.log.segments import (
    HEADER_BYTES,
    Frame,
    Header,
    Kind,
    LogDirectory,
    Spot,
    frames,
    marks_from,
    segment_numbers,
    segment_path,
    unpack_header,
    written_end,
)
from rendezvous_raft.cluster.replication.raft.log.wal import End, Segment, Wal

LogEntry = tuple[bytes, int, int]
"""Payload, index and term of an entry."""


@dataclass(slots=True)
class Contents:
    """What a log contains."""

    first_index: int
    """The index of the first entry, or of the next one if there is none."""
    next_index: int
    entries: list[LogEntry] = field(default_factory=list)
    cut: str | None = None
    """A message about the torn tail that was cut, if there was one."""
    void: list[Path] = field(default_factory=list)
    """Segments from before the start of the log. Remove them after the metadata names its last
    segment."""

    def add(self, frame: Frame) -> bool:
        """Applies a frame. Returns False if it cannot follow the previous ones."""
        if frame.kind == Kind.ENTRY:
            if frame.index != self.next_index:
                return False
            self.entries.append((frame.payload, frame.index, frame.term))
            self.next_index = frame.index + 1
        elif frame.kind == Kind.CUT:
            if frame.index > self.next_index:
                return False
            # Segments with older entries may have been deleted, so a cut can reach below the first
            # one.
            self.first_index = min(self.first_index, frame.index)
            del self.entries[frame.index - self.first_index :]
            self.next_index = frame.index
        return True


@dataclass(slots=True)
class Scanned:
    """A segment that was read."""

    segment: Segment
    header: Header
    seed: int
    content: bytes
    """Empty if a mark covers the whole segment."""
    end: int = HEADER_BYTES
    """The offset after the last valid frame."""
    chain: int = 0


@dataclass(frozen=True, slots=True)
class Reading:
    """A log that was read but not repaired yet."""

    scanned: list[Scanned]
    """The segments of the log, oldest first; empty if there is no log yet."""
    contents: Contents
    vouched: Spot
    """The position up to which a mark, or the metadata, says that everything is on disk."""
    frames_end: Spot
    """The position after the last frame that is not a mark."""
    behind: list[int]
    """Segments after the end of the log, which were never synced."""


def recover(log_dir: LogDirectory, newest_segment: int, first_index: int) -> tuple[Wal, Contents]:
    """Opens the log of a directory, makes its contents durable, and returns both.

    Blocks. A directory without a log gets an empty one that begins at `first_index`.

    Args:
        log_dir: where the log is.
        newest_segment: the segment that the metadata names. It and all earlier ones were synced.
        first_index: the index of the first entry in a new log.

    Raises:
        DamagedError: synced bytes are damaged or missing; no file was changed.
        StorageError: another version or another node wrote the log.
    """
    reading = read_log(log_dir, newest_segment)
    _remove(log_dir, reading.behind)
    if not reading.scanned:
        contents = Contents(first_index, first_index)
        return Wal.begin(log_dir, number=1, first_index=first_index), contents
    last = reading.scanned[-1]
    end = End(
        _make_durable(log_dir, reading),
        last.header.size_bytes,
        offset=last.end,
        seed=last.seed,
        chain=last.chain,
        next_index=reading.contents.next_index,
        frames_end=reading.frames_end,
        vouched=reading.vouched,
    )
    return Wal(log_dir, [one.segment for one in reading.scanned], end), reading.contents


def read_log(log_dir: LogDirectory, newest_segment: int) -> Reading:
    """Reads the log of a directory, and decides whether its end is damaged or a torn tail.

    Changes nothing. `Contents.cut` describes the torn tail. Blocks.

    Args:
        log_dir: where the log is.
        newest_segment: the segment that the metadata names. It and all earlier ones were synced.

    Raises:
        DamagedError: synced bytes are damaged or missing.
        StorageError: another version or another node wrote the log.
    """
    return _Reader(log_dir, newest_segment).run()


def read_segment(log_dir: LogDirectory, number: int) -> Scanned:
    """Reads the header and the bytes of a segment, but not its frames.

    Raises:
        DamagedError: the header, or the size of the file, is wrong.
        StorageError: another version or another node wrote the log.
    """
    header, seed = _read_header(log_dir, number)
    path = segment_path(log_dir.path, number)
    file = log_dir.files.open(path)
    try:
        size = file.size()
        if size != header.size_bytes:
            problem = f"the file has {size} bytes instead of {header.size_bytes}"
            raise DamagedError(path, min(size, header.size_bytes), problem)
        content = file.read_at(0, size)
    finally:
        file.close()
    segment = Segment(number, header.first_index, size, path)
    return Scanned(segment, header, seed, content, chain=seed)


def _read_header(log_dir: LogDirectory, number: int) -> tuple[Header, int]:
    path = segment_path(log_dir.path, number)
    file = log_dir.files.open(path)
    try:
        header, seed = unpack_header(file.read_at(0, HEADER_BYTES), log_dir.owner, path)
    finally:
        file.close()
    if header.number != number:
        raise DamagedError(path, 0, f"the file contains segment {header.number}")
    return header, seed


def _remove(log_dir: LogDirectory, behind: list[int]) -> None:
    """Removes segments after the end of the log, durably, before their names are used again."""
    for number in behind:
        log_dir.files.unlink(segment_path(log_dir.path, number))
    if behind:
        log_dir.files.fsync_dir(log_dir.path)


def _make_durable(log_dir: LogDirectory, reading: Reading) -> OpenFile:
    """Writes everything again that no mark covers, and zeros after the end.

    Returns the last file, open.
    """
    vouched = reading.vouched
    for one in reading.scanned:
        if one.segment.number < vouched.segment:
            continue
        file = log_dir.files.open(one.segment.path)
        start = vouched.offset if one.segment.number == vouched.segment else 0
        written = max(one.end, written_end(one.content))
        sound = one.content[start : one.end]
        file.write_at(start, sound + bytes(written - one.end))
        file.fdatasync()
        if one is not reading.scanned[-1]:
            file.close()
    return file


class _Reader:
    def __init__(self, log_dir: LogDirectory, newest_segment: int) -> None:
        self._log_dir = log_dir
        self._newest = newest_segment
        self._numbers = segment_numbers(log_dir.files.listdir(log_dir.path))
        self._contents = Contents(0, 0)
        self._vouched = Spot(newest_segment, 0)
        self._frames_end = Spot(0, 0)

    def run(self) -> Reading:
        scanned = self._scan()
        last_number = scanned[-1].segment.number if scanned else 0
        end = DurableEnd(self._log_dir).read()
        if end is not None and end.segment > last_number:
            raise DamagedError(self._path(end.segment), 0, "the file is missing or unreadable")
        if scanned:
            self._judge_rest(scanned[-1], end)
            first_number = scanned[0].segment.number
            self._contents.void = [self._path(n) for n in self._numbers if n < first_number]
        behind = [number for number in self._numbers if number > last_number]
        return Reading(scanned, self._contents, self._vouched, self._frames_end, behind)

    def _scan(self) -> list[Scanned]:
        """Returns the log's segments, oldest first, up to the first invalid bytes."""
        scanned: list[Scanned] = []
        for number in self._live_numbers():
            synced = number <= self._newest
            try:
                one = read_segment(self._log_dir, number)
            except StorageError:
                if synced:
                    raise
                break
            if not one.header.after:
                scanned.clear()  # a new log begins here; earlier segments are void
            elif scanned and not self._continues(one, scanned[-1]):
                if synced:
                    raise _damage(scanned[-1])
                break
            if not scanned:
                self._contents = Contents(one.header.first_index, one.header.first_index)
                self._frames_end = Spot(number, HEADER_BYTES)
            self._replay(one)
            scanned.append(one)
            if number < self._vouched.segment:
                one.content = b""
        return scanned

    def _live_numbers(self) -> Iterator[int]:
        """Yields segment numbers from the start of the log. The last may be unsynced."""
        if self._newest and self._newest not in self._numbers:
            path = self._path(self._newest)
            raise DamagedError(path, 0, "the file is missing")
        number = max(self._newest, 1)
        while number - 1 in self._numbers and _read_header(self._log_dir, number)[0].after:
            number -= 1
        while number in self._numbers:
            yield number
            number += 1

    def _continues(self, one: Scanned, before: Scanned) -> bool:
        found = (one.header.after, one.header.chain, one.header.first_index)
        return found == (before.end, before.chain, self._contents.next_index)

    def _replay(self, one: Scanned) -> None:
        number = one.segment.number
        for frame in frames(one.content, one.seed):
            if frame.kind == Kind.MARK:
                self._vouched = max(self._vouched, Spot(frame.index, frame.term))
            elif self._contents.add(frame):
                self._frames_end = Spot(number, frame.end)
            else:
                problem = f"entry {frame.index} instead of {self._contents.next_index}"
                raise DamagedError(one.segment.path, one.end, problem)
            one.end, one.chain = frame.end, frame.crc

    def _judge_rest(self, last: Scanned, end: Spot | None) -> None:
        """Decides about the bytes after the last valid frame.

        Raises:
            DamagedError: they were synced once.
        """
        here = Spot(last.segment.number, last.end)
        said = list(marks_from(last.content, last.end, last.seed))
        if end is not None:
            said.append(end)
        behind = [number for number in self._numbers if number > last.segment.number]
        for number in behind:
            try:
                one = read_segment(self._log_dir, number)
            except StorageError:
                continue  # it was never synced, otherwise the metadata would name it
            said += marks_from(one.content, 0, one.seed)
        if any(spot > here for spot in said):
            raise _damage(last)
        torn = written_end(last.content) - last.end
        if torn > 0 or behind:
            self._contents.cut = (
                f"{last.segment.path}: cut at offset {last.end}: {max(torn, 0)} bytes and"
                f" {len(behind)} more segments were never synced"
            )

    def _path(self, number: int) -> Path:
        return segment_path(self._log_dir.path, number)


def _damage(one: Scanned) -> DamagedError:
    problem = "bytes that were synced no longer match their checksum"
    return DamagedError(one.segment.path, one.end, problem)
