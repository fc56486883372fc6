"""Simulates a file system in memory that loses unsynced data at a power loss.

It is stricter than real file systems. Content is safe only after `fdatasync`, and names only after
`fsync_dir`. A power loss keeps a random part of the unsynced writes, in any order. Tests can also
make calls fail, crash the process before a call (`Crash`), limit the space, and damage files.

    files = MemoryFiles()
    ...                             # a process writes
    files = files.power_loss(rng)   # what the next process finds; `files.kill()` loses nothing

Calls from several threads are safe.
"""

from __future__ import annotations

import copy
import errno
import os
import random
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from rendezvous_raft.cluster.replication.raft.log.files import (
    Closeable,
    OpenFile,
    disk_full_as_refusal,
)

SECTOR_BYTES = 512
"""A disk writes a sector completely or not at all."""


class Crash(Exception):
    """The simulated process ended before this call. No product code catches this exception."""


@dataclass(slots=True)
class _Content:
    """The content of a file: what processes see, and what survives a power loss."""

    path: Path
    """The newest name of the file."""
    cached: bytearray = field(default_factory=bytearray)
    stable: bytearray = field(default_factory=bytearray)
    pending: list[tuple[int, bytes]] = field(default_factory=list)

    def write(self, offset: int, content: bytes) -> None:
        _put(self.cached, offset, content)
        self.pending.append((offset, content))

    def sync(self) -> None:
        for offset, content in self.pending:
            _put(self.stable, offset, content)
        self.pending.clear()

    def tear_last_write(self, rng: random.Random) -> None:
        """Keeps only a random beginning of the last write."""
        offset, content = self.pending.pop()
        self.pending.append((offset, content[: rng.randrange(len(content) + 1)]))
        self.cached = bytearray(self.stable)
        for start, piece in self.pending:
            _put(self.cached, start, piece)

    def after_power_loss(self, path: Path, rng: random.Random, share: float) -> _Content:
        image = bytearray(self.stable)
        for offset, content in self.pending:
            for start, piece in _sectors(offset, content):
                if rng.random() < share:
                    _put(image, start, piece)
        return _Content(path, bytearray(image), image)


@dataclass(frozen=True, slots=True)
class _NameChange:
    """Names that one call added (with their file) and removed (None). All take effect together."""

    names: dict[Path, _Content | None]

    def apply(self, names: dict[Path, _Content]) -> None:
        for path, content in self.names.items():
            if content is None:
                names.pop(path, None)
            else:
                names[path] = content


@dataclass(slots=True)
class _Disk:
    """The files and names that survive a process."""

    names: dict[Path, _Content] = field(default_factory=dict)
    stable_names: dict[Path, _Content] = field(default_factory=dict)
    changes: list[_NameChange] = field(default_factory=list)
    """Changes of names since the directory was synced."""
    directories: dict[Path, bool] = field(default_factory=dict)
    """Directories that were created here, and whether their own names are durable."""

    def change(self, names: dict[Path, _Content | None]) -> None:
        change = _NameChange(names)
        change.apply(self.names)
        self.changes.append(change)

    def sync_names(self, directory: Path) -> None:
        others = []
        for change in self.changes:
            if any(path.parent == directory for path in change.names):
                change.apply(self.stable_names)
            else:
                others.append(change)
        self.changes = others
        for path in self.directories:
            self.directories[path] |= path.parent == directory

    def after_power_loss(self, rng: random.Random) -> _Disk:
        share_bytes = rng.choice((0.0, 0.5, 0.9, 1.0))
        share_names = rng.choice((0.0, 0.5, 1.0))
        names = dict(self.stable_names)
        for change in self.changes:
            if rng.random() < share_names:
                change.apply(names)
        images = {
            path: content.after_power_loss(path, rng, share_bytes)
            for path, content in names.items()
            if self.directories.get(path.parent, True)
        }
        directories = {path: True for path, stable in self.directories.items() if stable}
        return _Disk(images, dict(images), directories=directories)


class MemoryFiles:
    """Implements `FileLayer` in memory.

    Args:
        room_bytes: space for all files together; None for no limit.
    """

    def __init__(self, *, room_bytes: int | None = None, disk: _Disk | None = None) -> None:
        self.room_bytes = room_bytes
        self.calls: list[str] = []
        """Every call that changed or synced something, with the name of the file."""
        self.crash_at: int | None = None
        """Number of the call, counted from 0, before which the process crashes."""
        self.before_call: list[Callable[[str], None]] = []
        """Callbacks that get each call, in the form of `calls`, before it takes effect."""
        self.failing: Callable[[str], int | None] = lambda _call: None
        """Returns the `errno` with which a call should fail, or None. Tests replace it.

        It also gets `open NAME` before a file or a directory is opened."""
        self._disk = disk or _Disk()
        self._locked: dict[Path, bool] = {}
        self._mutex = threading.RLock()

    def kill(self) -> MemoryFiles:
        """Returns what the next process finds after a kill: every write, synced or not."""
        disk = self._disk
        paths = (*disk.names, *disk.stable_names, *disk.directories)
        shared = {id(path): path for path in paths}  # Paths are immutable, and slow to copy.
        return MemoryFiles(room_bytes=self.room_bytes, disk=copy.deepcopy(disk, shared))

    def power_loss(self, rng: random.Random) -> MemoryFiles:
        """Returns what the next process finds after a power loss.

        All synced data is there, and a random part of the other writes.
        """
        return MemoryFiles(room_bytes=self.room_bytes, disk=self._disk.after_power_loss(rng))

    def tear_last_write(self, path: Path, rng: random.Random) -> None:
        """Keeps only a part of the last write to a file, which must still be unsynced.

        This is the state after a process was killed during the write.
        """
        self._disk.names[path].tear_last_write(rng)

    # Inspecting and damaging

    def paths(self) -> list[Path]:
        """Returns the paths of all files, sorted."""
        return sorted(self._disk.names)

    def content(self, path: Path) -> bytes:
        """Returns the content that processes read."""
        return bytes(self._disk.names[path].cached)

    def used_bytes(self) -> int:
        """Returns the size of all files together."""
        return sum(len(content.cached) for content in self._disk.names.values())

    def unsynced(self, path: Path) -> list[tuple[int, bytes]]:
        """Returns offset and bytes of each write to a file since its last sync."""
        return list(self._disk.names[path].pending)

    def has_lost(self, path: Path) -> bool:
        """Returns whether a file has content or a name that no later sync will make durable.

        A failed sync leaves a file in this state. So does a name that is not durable yet.
        """
        content = self._disk.names[path]
        image = bytearray(content.stable)
        for offset, written in content.pending:
            _put(image, offset, written)
        return image != content.cached or self._disk.stable_names.get(path) is not content

    def flip_bit(self, path: Path, bit: int) -> None:
        """Flips one bit, in the cache and on the disk."""
        for content in self._images(path):
            content[bit // 8] ^= 1 << (bit % 8)

    def zero(self, path: Path, offset: int, size: int) -> None:
        """Overwrites a range with zeros, like a disk that lost a sector."""
        for content in self._images(path):
            end = min(offset + size, len(content))
            content[offset:end] = bytes(max(0, end - offset))

    def cut(self, path: Path, size: int) -> None:
        """Removes the rest of a file from `size` on."""
        for content in self._images(path):
            del content[size:]

    def lose(self, path: Path) -> None:
        """Removes a file, even after it was synced."""
        for names in (self._disk.names, self._disk.stable_names):
            names.pop(path, None)

    def _images(self, path: Path) -> tuple[bytearray, bytearray]:
        content = self._disk.names[path]
        content.sync()
        return content.cached, content.stable

    # The file layer

    def create(self, path: Path) -> OpenFile:
        """See `FileLayer`."""
        with self.call("create", path):
            content = _Content(path)
            self._disk.change({path: content})
            return _MemoryFile(self, content)

    def open(self, path: Path) -> OpenFile:
        """See `FileLayer`."""
        with self._mutex:
            self._fail_if_due(f"open {path.name}")
            if path not in self._disk.names:
                raise FileNotFoundError(errno.ENOENT, "no such file", str(path))
            return _MemoryFile(self, self._disk.names[path])

    def rename(self, source: Path, target: Path) -> None:
        """See `FileLayer`."""
        with self.call("rename", target):
            content = self._disk.names[source]
            content.path = target
            self._disk.change({source: None, target: content})

    def unlink(self, path: Path) -> None:
        """See `FileLayer`."""
        if path in self._disk.names:
            with self.call("unlink", path):
                self._disk.change({path: None})

    def listdir(self, directory: Path) -> list[str]:
        """See `FileLayer`."""
        with self._mutex:
            return sorted(path.name for path in self._disk.names if path.parent == directory)

    def mkdir(self, directory: Path) -> None:
        """See `FileLayer`."""
        if directory not in self._disk.directories:
            with self.call("mkdir", directory):
                self._disk.directories[directory] = False

    def fsync_dir(self, directory: Path) -> None:
        """See `FileLayer`."""
        with disk_full_as_refusal(str(directory)):
            self._fail_if_due(f"open {directory.name}")
        with self.call("fsync_dir", directory):
            self._disk.sync_names(directory)

    def lock(self, path: Path) -> Closeable:
        """See `FileLayer`. `kill` and `power_loss` return files without the lock."""
        with self._mutex:
            if path in self._locked:
                raise BlockingIOError(errno.EWOULDBLOCK, "locked", str(path))
            self._locked[path] = True
        return _MemoryLock(self, path)

    def unlock(self, path: Path) -> None:
        """Releases a lock."""
        with self._mutex:
            self._locked.pop(path, None)

    def call(self, name: str, path: Path) -> threading.RLock:
        """Records a call, runs the hooks of the test, and returns the lock that serialises calls.

        Use it as `with files.call(...)`.
        """
        call = f"{name} {path.name}"
        for callback in self.before_call:
            callback(call)
        with self._mutex:
            if self.crash_at is not None and len(self.calls) >= self.crash_at:
                raise Crash(f"before call {self.crash_at}: {call}")
            self.calls.append(call)
            self._fail_if_due(call)
        return self._mutex

    def _fail_if_due(self, call: str) -> None:
        error = self.failing(call)
        if error is not None:
            raise OSError(error, os.strerror(error), call)

    def check_room(self, growth: int) -> None:
        """Raises ENOSPC if the files cannot grow by `growth` bytes."""
        if self.room_bytes is not None and self.used_bytes() + growth > self.room_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class _MemoryFile:
    """Implements `OpenFile` for a `MemoryFiles`."""

    def __init__(self, files: MemoryFiles, content: _Content) -> None:
        self._files = files
        self._content = content
        self._closed = False

    def read_at(self, offset: int, size: int) -> bytes:
        self._check_open()
        return bytes(self._content.cached[offset : offset + size])

    def write_at(self, offset: int, content: bytes) -> None:
        self._check_open()
        try:
            with self._files.call("write", self._content.path):
                self._files.check_room(offset + len(content) - self.size())
                self._content.write(offset, content)
        except OSError:
            # Kernels may write a part of the content before they report the error.
            self._content.write(offset, content[: len(content) // 2])
            raise

    def size(self) -> int:
        return len(self._content.cached)

    def allocate(self, size: int) -> None:
        self._check_open()
        with self._files.call("allocate", self._content.path):
            self._files.check_room(size - self.size())
            self._content.write(size, b"")

    def fdatasync(self) -> None:
        self._check_open()
        try:
            with self._files.call("fdatasync", self._content.path):
                self._content.sync()
        except OSError:
            # Linux marks the pages as clean although they never reached the disk.
            self._content.pending.clear()
            raise

    def close(self) -> None:
        self._closed = True

    def _check_open(self) -> None:
        if self._closed:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF), str(self._content.path))


class _MemoryLock:
    def __init__(self, files: MemoryFiles, path: Path) -> None:
        self._files = files
        self._path = path

    def close(self) -> None:
        self._files.unlock(self._path)


def _put(target: bytearray, offset: int, content: bytes) -> None:
    if len(target) < offset:
        target.extend(bytes(offset - len(target)))
    target[offset : offset + len(content)] = content


def _sectors(offset: int, content: bytes) -> Iterator[tuple[int, bytes]]:
    """Splits a write into pieces that a disk writes completely or not at all."""
    end = offset + len(content)
    start = offset
    while True:
        stop = min(end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
        yield start, content[start - offset : stop - offset]
        start = stop
        if start >= end:
            return
