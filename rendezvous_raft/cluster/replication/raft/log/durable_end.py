"""A small file that repeats the newest mark: up to where the log is on disk.

A mark (`segments.py`) follows directly after the bytes that it covers. Damage that removes the end
of the log together with all marks there, such as a range of zeros, leaves a shorter log that looks
intact. This file is separate, and a log that ends before the position in it is refused.

The file also has the commit index, so that a restarted member applies the committed entries without
a leader, and never cuts them.

The file is overwritten after each sync of the log and each commit. No message waits until it is
synced itself. It therefore never claims too much, and after a power failure it may claim too
little. A missing or damaged file is ignored and written again.
"""

from __future__ import annotations

from typing import Any

from rendezvous_raft.cluster.replication.raft.log.blocks import (
    BLOCK_BYTES_MAX,
    pack_block,
    unpack_block,
)
from rendezvous_raft.cluster.replication.raft.log.files import OpenFile, StorageError, is_full
from rendezvous_raft.cluster.replication.raft.log.metadata import (
    check_owner,
    owner_fields,
    owner_in,
)
from rendezvous_raft.cluster.replication.raft.log.segments import LogDirectory, Spot

FILE_NAME = "end"
_MAGIC = b"RVZEND\0\0"
_SECTOR_BYTES = 512
"""Disks write a sector completely or not at all. The fields fit, unless a name is very long."""


class DurableEnd:
    """The file in a log directory. Only creating it blocks."""

    def __init__(self, log_dir: LogDirectory) -> None:
        self._log_dir = log_dir
        self._path = log_dir.path / FILE_NAME
        self._file: OpenFile | None = None
        self.commit_index = 0
        """What the next `write` stores as the commit index."""

    def read(self) -> Spot | None:
        """Returns the position, or None if the file is missing or damaged. Raises `OSError`."""
        fields = self._read_fields()
        return Spot(fields["segment"], fields["offset"]) if fields else None

    def read_commit_index(self) -> int:
        """Returns the commit index, or 0 if the file has none. Raises `OSError`."""
        return int(self._read_fields().get("commit", 0))

    def _read_fields(self) -> dict[str, Any]:
        try:
            file = self._log_dir.files.open(self._path)
        except FileNotFoundError:
            return {}
        try:
            fields, _ = unpack_block(_MAGIC, file.read_at(0, BLOCK_BYTES_MAX), self._path)
            check_owner(owner_in(fields), self._log_dir.owner, self._path)
        except StorageError:
            return {}
        finally:
            file.close()
        return fields

    def write(self, synced: Spot) -> None:
        """Writes the position up to which the log is on disk. Does nothing if the disk is full."""
        owner = self._log_dir.owner
        block = pack_block(
            _MAGIC,
            {
                **owner_fields(owner),
                "segment": synced.segment,
                "offset": synced.offset,
                **({"commit": self.commit_index} if self.commit_index else {}),
            },
        )
        try:
            if self._file is None:
                self._file = self._open()
            self._file.write_at(0, block.ljust(_SECTOR_BYTES, b"\0"))
        except OSError as error:
            if not is_full(error):
                raise
            # The next sync tries again.

    def sync(self) -> None:
        """Makes the file durable. Blocks."""
        if self._file is not None:
            self._file.fdatasync()

    def close(self) -> None:
        """Closes the file."""
        if self._file is not None:
            self._file.close()

    def _open(self) -> OpenFile:
        try:
            return self._log_dir.files.open(self._path)
        except FileNotFoundError:
            return self._log_dir.files.create(self._path)
