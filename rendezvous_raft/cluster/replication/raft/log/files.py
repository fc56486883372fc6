"""The file system port: all reads and writes of a member's files go through it.

Tests use a file system in memory that forgets unsynced data. Callers rely on these rules of POSIX:

- Bytes are durable after `fdatasync`. Before it, any part of them may be on disk.
- A created, renamed or removed name is durable after `fsync_dir` of its directory.
- After a *failed* sync, the state of the disk is unknown. The kernel may mark pages as clean that
never
  reached the disk.
"""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from rendezvous_raft.base.system import syncing

_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
"""No space on the disk or in the quota, no free descriptor in the process or the system, no memory
in the kernel."""
_ZEROS = bytes(1024 * 1024)


class StorageError(OSError):
    """The files of this node are unusable. The message names the file, and the offset if known."""


class DamagedError(StorageError):
    """Bytes that were synced have changed or are missing. The node must rejoin the cluster."""

    def __init__(self, path: Path, offset: int, problem: str) -> None:
        super().__init__(f"{path}: damaged at offset {offset}: {problem}")
        self.path = path
        self.offset = offset


class DirectoryInUse(StorageError):
    """Another process uses the data directory. A later attempt may succeed."""


class DiskFull(StorageError):
    """The disk is full, or the system lacks descriptors or memory. Nothing was changed.

    A later attempt may succeed.
    """


def is_full(error: OSError) -> bool:
    """Returns whether an error is a shortage that may pass, and not a broken disk."""
    return error.errno in _FULL


@contextmanager
def disk_full_as_refusal(what: str) -> Iterator[None]:
    """Turns a shortage that the operating system reports into `DiskFull`. `what` names the file."""
    try:
        yield
    except OSError as error:
        if not is_full(error):
            raise
        raise DiskFull(f"{what}: {error}") from error


class Closeable(Protocol):
    """Something that must be closed."""

    def close(self) -> None:
        """Releases it. A second call does nothing."""
        ...


class OpenFile(Closeable, Protocol):
    """A file that is open for reading and writing. Every method can raise `OSError`."""

    def read_at(self, offset: int, size: int) -> bytes:
        """Returns `size` bytes, or fewer at the end of the file."""
        ...

    def write_at(self, offset: int, content: bytes) -> None:
        """Writes all bytes to the kernel's cache. After an error, any part may be written."""
        ...

    def size(self) -> int:
        """Returns the size of the file in bytes."""
        ...

    def allocate(self, size: int) -> None:
        """Extends the file with zeros to `size` bytes, and reserves the space."""
        ...

    def fdatasync(self) -> None:
        """Makes everything durable that was written before the call. Blocks until it is on disk."""
        ...


class FileLayer(Protocol):
    """A file system. Every method can raise `OSError`."""

    def create(self, path: Path) -> OpenFile:
        """Creates an empty file. Replaces a file with the same name."""
        ...

    def open(self, path: Path) -> OpenFile:
        """Opens an existing file."""
        ...

    def rename(self, source: Path, target: Path) -> None:
        """Renames a file atomically. Replaces a file with the new name."""
        ...

    def unlink(self, path: Path) -> None:
        """Removes a file, if it exists."""
        ...

    def listdir(self, directory: Path) -> list[str]:
        """Returns the names in a directory, sorted."""
        ...

    def mkdir(self, directory: Path) -> None:
        """Creates a directory that only its owner can access (0700), with its parents."""
        ...

    def fsync_dir(self, directory: Path) -> None:
        """Makes the names in a directory durable. Blocks until they are on disk.

        `DiskFull` means that the sync did not begin. It can be repeated, unlike a failed one.
        """
        ...

    def lock(self, path: Path) -> Closeable:
        """Locks a file until it is closed. Raises `BlockingIOError` if it is locked."""
        ...


class RealFile:
    """An `OpenFile` of the operating system."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def read_at(self, offset: int, size: int) -> bytes:
        """See `OpenFile`."""
        content = os.pread(self._descriptor, size, offset)
        if len(content) in (0, size):
            return content
        parts = [content]
        while content:  # one call reads at most 2 GiB, and may read less
            offset, size = offset + len(content), size - len(content)
            content = os.pread(self._descriptor, size, offset)
            parts.append(content)
        return b"".join(parts)

    def write_at(self, offset: int, content: bytes) -> None:
        """See `OpenFile`."""
        written = os.pwrite(self._descriptor, content, offset)
        while written < len(content):
            written += os.pwrite(self._descriptor, content[written:], offset + written)

    def size(self) -> int:
        """See `OpenFile`."""
        return os.fstat(self._descriptor).st_size

    def allocate(self, size: int) -> None:
        """See `OpenFile`. Writes zeros if the system cannot reserve space."""
        if hasattr(os, "posix_fallocate"):  # macOS lacks it
            try:
                os.posix_fallocate(self._descriptor, 0, size)
                return
            except OSError as error:
                if error.errno not in syncing.UNSUPPORTED:
                    raise
        for offset in range(self.size(), size, len(_ZEROS)):
            self.write_at(offset, _ZEROS[: size - offset])

    def fdatasync(self) -> None:
        """See `OpenFile`."""
        syncing.sync_content(self._descriptor)

    def close(self) -> None:
        """See `Closeable`."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


class RealFiles:
    """The `FileLayer` of the operating system."""

    def create(self, path: Path) -> OpenFile:
        """See `FileLayer`."""
        self.unlink(path)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        return RealFile(os.open(path, flags, mode=0o600))

    def open(self, path: Path) -> OpenFile:
        """See `FileLayer`."""
        return RealFile(os.open(path, os.O_RDWR | os.O_CLOEXEC))

    def rename(self, source: Path, target: Path) -> None:
        """See `FileLayer`."""
        source.rename(target)

    def unlink(self, path: Path) -> None:
        """See `FileLayer`."""
        path.unlink(missing_ok=True)

    def listdir(self, directory: Path) -> list[str]:
        """See `FileLayer`."""
        return sorted(path.name for path in directory.iterdir())

    def mkdir(self, directory: Path) -> None:
        """See `FileLayer`."""
        if not directory.is_dir():
            directory.parent.mkdir(parents=True, exist_ok=True)
            directory.mkdir(mode=0o700)

    def fsync_dir(self, directory: Path) -> None:
        """See `FileLayer`."""
        with disk_full_as_refusal(str(directory)):
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            syncing.sync(descriptor)
        finally:
            os.close(descriptor)

    def lock(self, path: Path) -> Closeable:
        """See `FileLayer`. The operating system releases the lock when the process ends."""
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mode=0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            raise
        return RealFile(descriptor)


class ReadOnlyFiles(RealFiles):
    """A `FileLayer` for tools that must not change anything: every change raises `OSError`.

    It opens files only for reading, so a user without write permission can use the tools.
    """

    def open(self, path: Path) -> OpenFile:
        """See `FileLayer`."""
        return RealFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def create(self, path: Path) -> OpenFile:
        """Fails."""
        raise _read_only(path)

    def rename(self, source: Path, target: Path) -> None:
        """Fails."""
        raise _read_only(f"{source} to {target}")

    def unlink(self, path: Path) -> None:
        """Fails."""
        raise _read_only(path)

    def mkdir(self, directory: Path) -> None:
        """Fails."""
        raise _read_only(directory)

    def fsync_dir(self, directory: Path) -> None:
        """Fails: tools that only read never need it."""
        raise _read_only(directory)

    def lock(self, path: Path) -> Closeable:
        """Takes a shared lock on an existing file."""
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            raise
        return RealFile(descriptor)


def _read_only(path: Path | str) -> OSError:
    return OSError(errno.EROFS, os.strerror(errno.EROFS), str(path))
