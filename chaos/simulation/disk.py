"""Simulates the disk of one machine: its files, the time that calls take, and faults.

A `Disk` exists as long as its machine. It also tracks which log entries are durable (`StableLog`).
Each process on the machine gets its own `ProcessFiles`, which reject every call once the process is
dead.
"""

from __future__ import annotations

import asyncio
import errno
import random
import re
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from chaos.crash_points.memory_files import Crash, MemoryFiles
from chaos.simulation.loop import ProcessLoop
from chaos.simulation.scheduler import Scheduler
from chaos.simulation.stable_log import SegmentFile, StableLog, WrittenEntry
from rendezvous_raft.cluster.replication.raft.log.directory import LOCK_NAME
from rendezvous_raft.cluster.replication.raft.log.files import Closeable, OpenFile
from rendezvous_raft.cluster.replication.raft.log.metadata import FILE_NAME, MetadataFile, Owner
from rendezvous_raft.cluster.replication.raft.log.segments import HEADER_BYTES, Kind, unpack_header
from rendezvous_raft.cluster.replication.raft.log.snapshots import SUFFIX

T = TypeVar("T")

_SNAPSHOT = re.compile(rf"(\d{{20}})-(\d{{20}}){re.escape(SUFFIX)}")
_SEGMENT_SUFFIX = ".log"
_SEGMENT_MAGIC = b"RVZWAL"
_KIND_OFFSET = 4


@dataclass(frozen=True, slots=True)
class DiskSpeed:
    """Random duration of the calls that the worker thread makes, in seconds."""

    typical_s: float = 0.001
    spread: float = 0.5
    """Standard deviation of the logarithm of the duration."""

    def draw_s(self, rng: random.Random) -> float:
        """Returns a random duration for one call."""
        return self.typical_s * rng.lognormvariate(0.0, self.spread)


class NoThreads(Executor):
    """Takes the place of the executor. The simulated event loop runs the blocking calls itself."""


@dataclass(slots=True)
class _Call:
    """A call of the worker thread. It takes effect either at its start or at its end."""

    loop: ProcessLoop
    run: Callable[[], Any]
    future: asyncio.Future[Any]
    early: bool
    done: bool = False
    result: Any = None
    error: BaseException | None = None

    def take_effect(self) -> None:
        if self.done:
            return
        self.done = True
        try:
            self.result = self.run()
        except BaseException as error:  # noqa: BLE001 (passed on to the caller)
            self.error = error


class Disk:
    """The disk of one machine, across all its processes.

    Args:
        scheduler: the scheduler of the simulation.
        rng: decides durations and what a power loss leaves.
        owner: of the node on this machine.
        directory: the data directory of the node.
        speed: how long calls take.
        wrote: called with each entry that is written to the log.
        lost: called with index and term of each durable entry that is removed from the log.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        rng: random.Random,
        owner: Owner,
        directory: Path,
        speed: DiskSpeed,
        wrote: Callable[[WrittenEntry], None],
        lost: Callable[[int, int], None],
    ) -> None:
        self.memory = MemoryFiles()
        self.log = StableLog(lost)
        self._lost = lost
        self.syncs = 0
        self.failed_calls = 0
        self.full_calls = 0
        self.stalled_until_s = 0.0
        self.owner = owner
        self.directory = directory
        self._scheduler = scheduler
        self._rng = rng
        self.speed = speed
        self._wrote = wrote
        self._calls: deque[_Call] = deque()
        self._files: ProcessFiles | None = None

    # Processes

    def start_process(self) -> ProcessFiles:
        """Returns the files for a new process."""
        self._files = ProcessFiles(self)
        return self._files

    def kill(self, *, power: bool) -> None:
        """Ends the process. With `power`, unsynced data is lost too."""
        if self._files is not None:
            self._files.alive = False
        self._interrupt()
        if power:
            self.memory = self.memory.power_loss(self._rng)
        else:
            # The dead process makes no more calls, so the files need not be copied.
            self.memory.unlock(self.directory / LOCK_NAME)
            self.memory.failing = lambda _call: None
        self.stalled_until_s = 0.0

    def _interrupt(self) -> None:
        """Ends the current call of the worker: done, dropped, or stopped half-way."""
        if self._calls:
            call = self._calls[0]
            if not call.done and self._rng.random() < 0.67:
                if self._files is not None:
                    self._files.alive = True
                self.memory.crash_at = len(self.memory.calls) + self._rng.randrange(6)
                call.take_effect()
                self.memory.crash_at = None
                if self._files is not None:
                    self._files.alive = False
        self._calls.clear()

    def recovered(self, term: int, voted_for: str | None, base: int, terms: list[int]) -> None:
        """Records what a new process recovered. All of it is durable."""
        self.log.term, self.log.voted_for = term, voted_for
        self.log.reset(base, terms)

    def forget_log(self) -> None:
        """Forgets the durable log, because the directory was emptied or moved away."""
        self.log = StableLog(self._lost)

    def volatile_files(self) -> list[str]:
        """Returns the files that could still lose data which the last recovery relied on.

        Unsynced marks do not count: without them only less would be known to be durable.
        """

        def is_recovered(path: Path) -> bool:
            has_state = path.name == FILE_NAME or path.suffix in (_SEGMENT_SUFFIX, SUFFIX)
            return path.parent == self.directory and has_state

        def is_volatile(path: Path) -> bool:
            if self.memory.has_lost(path):
                return True
            return not all(_is_mark(content) for _, content in self.memory.unsynced(path))

        return [
            path.name for path in self.memory.paths() if is_recovered(path) and is_volatile(path)
        ]

    # Faults

    def fail_next(self, kind: str) -> None:
        """Makes the next call of a kind fail with an I/O error.

        `MemoryFiles.calls` lists the kinds.
        """

        def fail(call: str) -> int | None:
            if call.startswith(kind):
                self.failed_calls += 1
                self.memory.failing = lambda _call: None
                return errno.EIO
            return None

        self.memory.failing = fail

    def fill(self, left_bytes: int) -> None:
        """Limits the free space to `left_bytes`."""
        self.memory.room_bytes = self.memory.used_bytes() + left_bytes

    def free(self) -> None:
        """Removes the limit of the free space."""
        self.memory.room_bytes = None

    def stall(self, seconds: float) -> None:
        """Makes the disk hang: no call ends for `seconds`."""
        self.stalled_until_s = max(self.stalled_until_s, self._scheduler.now_s + seconds)

    # The worker thread

    def run_blocking(self, loop: ProcessLoop, call: Callable[[], T]) -> asyncio.Future[T]:
        """Queues a blocking call. Calls run one after another, and each takes time."""
        waiting = _Call(loop, call, loop.create_future(), early=self._rng.random() < 0.5)
        self._calls.append(waiting)
        if len(self._calls) == 1:
            self._begin()
        return waiting.future

    def _begin(self) -> None:
        call = self._calls[0]
        if call.early:
            call.take_effect()
        end_s = max(self._scheduler.now_s, self.stalled_until_s) + self.speed.draw_s(self._rng)
        self._scheduler.at(end_s, self._end, call, owner=call.loop)

    def _end(self, call: _Call) -> None:
        if self._scheduler.now_s < self.stalled_until_s:
            self._scheduler.at(self.stalled_until_s, self._end, call, owner=call.loop)
            return
        call.take_effect()
        self._calls.popleft()
        if call.error is None:
            if not call.future.done():
                call.future.set_result(call.result)
        elif not call.future.done():
            call.future.set_exception(call.error)
        if self._calls:
            self._begin()

    # Observations

    def entry_written(self, file: SegmentFile, content: bytes) -> None:
        """Records that bytes were written to a segment, after its header."""
        entry = self.log.written(file, content)
        if entry is not None:
            self._wrote(entry)

    def names_synced(self, *, metadata_too: bool, snapshots: list[tuple[int, int]]) -> None:
        """Records that the names in the directory are durable."""
        for index, term in snapshots:
            self.log.snapshot_published(index, term)
        self.log.names_synced()
        if metadata_too:
            metadata = MetadataFile(self.memory, self.directory).read(self.owner)
            self.log.term, self.log.voted_for = metadata.term, metadata.voted_for
            self.log.heard = dict(metadata.heard)


class ProcessFiles:
    """Implements `FileLayer` for one process on the disk."""

    def __init__(self, disk: Disk) -> None:
        self.alive = True
        self.disk = disk
        self._unnamed: dict[Path, SegmentFile] = {}
        self._new_snapshots: list[tuple[int, int]] = []
        self._metadata_renamed = False
        self._segments: dict[Path, SegmentFile] = {}

    def _memory(self) -> MemoryFiles:
        if not self.alive:
            raise Crash("the process has ended")
        return self.disk.memory

    def create(self, path: Path) -> OpenFile:
        """See `FileLayer`."""
        try:
            file = self._memory().create(path)
        except OSError as error:
            self.saw(error)
            raise
        return _ProcessFile(self, path, file, self._new_segment(path))

    def open(self, path: Path) -> OpenFile:
        """See `FileLayer`."""
        file = self._memory().open(path)
        segment = self._segments.get(path)
        if segment is None:
            in_log = path.suffix == _SEGMENT_SUFFIX
            segment = self._segments[path] = SegmentFile(in_log=in_log)
        return _ProcessFile(self, path, file, segment)

    def rename(self, source: Path, target: Path) -> None:
        """See `FileLayer`."""
        self._memory().rename(source, target)
        if target.name == FILE_NAME:
            self._metadata_renamed = True
        elif match := _SNAPSHOT.fullmatch(target.name):
            self._new_snapshots.append((int(match[1]), int(match[2])))
        elif target.suffix == _SEGMENT_SUFFIX:
            segment = self._segments.pop(source)
            segment.named, segment.in_log = False, True
            self._segments[target] = self._unnamed[target] = segment

    def unlink(self, path: Path) -> None:
        """See `FileLayer`."""
        self._memory().unlink(path)

    def listdir(self, directory: Path) -> list[str]:
        """See `FileLayer`."""
        return self._memory().listdir(directory)

    def mkdir(self, directory: Path) -> None:
        """See `FileLayer`."""
        self._memory().mkdir(directory)

    def fsync_dir(self, directory: Path) -> None:
        """See `FileLayer`."""
        self._memory().fsync_dir(directory)
        if directory != self.disk.directory:
            return
        for segment in self._unnamed.values():
            segment.named = True
        self._unnamed.clear()
        snapshots, self._new_snapshots = self._new_snapshots, []
        renamed, self._metadata_renamed = self._metadata_renamed, False
        self.disk.names_synced(metadata_too=renamed, snapshots=snapshots)

    def lock(self, path: Path) -> Closeable:
        """See `FileLayer`."""
        return self._memory().lock(path)

    def _new_segment(self, path: Path) -> SegmentFile:
        in_log = path.suffix == _SEGMENT_SUFFIX
        segment = SegmentFile(in_log=in_log, named=not in_log)
        self._segments[path] = segment
        if in_log:
            self._unnamed[path] = segment
        return segment

    def saw(self, error: OSError) -> None:
        """Counts a call that failed because the disk was full."""
        if error.errno == errno.ENOSPC:
            self.disk.full_calls += 1


class _ProcessFile:
    """Implements `OpenFile` for one process."""

    __slots__ = ("_file", "_path", "_process", "_segment")

    def __init__(
        self, process: ProcessFiles, path: Path, file: OpenFile, segment: SegmentFile
    ) -> None:
        self._process = process
        self._path = path
        self._file = file
        self._segment = segment

    def read_at(self, offset: int, size: int) -> bytes:
        self._check_alive()
        return self._file.read_at(offset, size)

    def write_at(self, offset: int, content: bytes) -> None:
        self._check_alive()
        try:
            self._file.write_at(offset, content)
        except OSError as error:
            self._process.saw(error)
            raise
        if not offset:
            if content.startswith(_SEGMENT_MAGIC):
                self._header_written(content)
        elif self._segment.in_log and offset >= HEADER_BYTES:
            self._process.disk.entry_written(self._segment, content)

    def _header_written(self, content: bytes) -> None:
        """Records the start of a new log. Its header names no previous segment."""
        header, _ = unpack_header(content, self._process.disk.owner, self._path)
        if not header.after:
            self._process.disk.log.restarted(self._segment, header.first_index)

    def size(self) -> int:
        self._check_alive()
        return self._file.size()

    def allocate(self, size: int) -> None:
        self._check_alive()
        try:
            self._file.allocate(size)
        except OSError as error:
            self._process.saw(error)
            raise

    def fdatasync(self) -> None:
        self._check_alive()
        self._file.fdatasync()
        self._process.disk.syncs += 1
        self._process.disk.log.synced(self._segment)

    def close(self) -> None:
        self._file.close()

    def _check_alive(self) -> None:
        if not self._process.alive:
            raise Crash("the process has ended")


def _is_mark(content: bytes) -> bool:
    frame = content.lstrip(b"\0")
    return len(frame) > _KIND_OFFSET and frame[_KIND_OFFSET] == Kind.MARK
