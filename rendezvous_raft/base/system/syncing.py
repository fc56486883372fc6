"""Makes files durable with the calls that this operating system has.

On macOS, `fsync` only hands the bytes to the drive, which may keep them in its cache and write them
in any order. `F_FULLFSYNC` also empties that cache.
"""

from __future__ import annotations

import errno
import os
import sys

if sys.platform != "win32":  # the commands for backups and certificates need no POSIX
    import fcntl

UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS, errno.ENOTTY)
"""How file systems say that they do not have a call."""


def sync(descriptor: int) -> None:
    """Blocks until a file or directory is on disk, with all its attributes."""
    if not _sync_fully(descriptor):
        os.fsync(descriptor)


def sync_content(descriptor: int) -> None:
    """Blocks until the bytes and the size of a file are on disk. It can be faster than `sync`."""
    if not _sync_fully(descriptor):
        getattr(os, "fdatasync", os.fsync)(descriptor)


def _sync_fully(descriptor: int) -> bool:
    """Calls `F_FULLFSYNC`. Returns False if the system or the file system does not have it."""
    if sys.platform == "win32":
        return False
    command = getattr(fcntl, "F_FULLFSYNC", None)
    if command is None:
        return False
    try:
        fcntl.fcntl(descriptor, command)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise  # after a failed sync, another one may succeed although the bytes are lost
        return False
    return True
