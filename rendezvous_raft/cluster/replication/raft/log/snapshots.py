"""Snapshot files.

    header    a block: cluster, kind of machine, index and term of the last entry, lineage
    chunk     length u32 · number of rows u32 · CRC32C u32 · the rows in msgpack
    end       0 u32 · number of all rows u32 · CRC32C u32 of the file up to here

A file is written under a temporary name, synced, and then renamed. A file with the name of a
snapshot is therefore complete, unless it was damaged later. Members send each other these bytes
unchanged. A member keeps the newest two snapshots, and those that followers are receiving.

A backup (`rendezvous snapshot save`) is a file in the same format.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from rendezvous_raft.cluster.replication.machines import (
    METADATA_STORE,
    AnyKind,
    Machine,
    Row,
    cluster_fields,
    cluster_in,
)
from rendezvous_raft.cluster.replication.raft.log.blocks import (
    BLOCK_BYTES_MAX,
    crc32c,
    pack_block,
    unpack_block,
)
from rendezvous_raft.cluster.replication.raft.log.files import (
    DamagedError,
    FileLayer,
    OpenFile,
    StorageError,
    disk_full_as_refusal,
)
from rendezvous_raft.cluster.replication.raft.log.lineage import (
    Lineage,
    read_lineage,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import check_identity, check_machine
from rendezvous_raft.protocol.consensus import ROWS_AT_ONCE

CHUNK_BYTES = 64 * 1024
GENERATIONS_KEPT = 2
"""Two, in case the newest one is damaged."""
SUFFIX = ".snapshot"
WRITING_NAME = "snapshot.tmp"
INSTALLING_NAME = "install.tmp"

_NAME = re.compile(rf"(\d{{20}})-(\d{{20}}){re.escape(SUFFIX)}")
_MAGIC = b"RVZSNAP\0"
_CHUNK = struct.Struct("<III")
_CRC = struct.Struct("<I")


class SnapshotDamaged(DamagedError):
    """A snapshot file is damaged."""


class SnapshotGone(StorageError):
    """The snapshot file was removed. Start again with the newest one."""


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """A durable snapshot of the state after the entry at `index`."""

    index: int
    term: int
    size_bytes: int
    path: Path


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """The header of a snapshot file."""

    cluster_id: str
    index: int
    term: int
    end: int
    """The offset of the first chunk."""
    crc: int
    """The checksum of everything before it."""
    identity: int = 0
    """The identity of the cluster; 0 in files of versions that knew none."""
    machine: str = METADATA_STORE
    """The kind of state machine."""
    lineage: Lineage = ()
    """Empty in backups, in the first snapshot of a cluster, and in files of older versions."""


class Chunk(NamedTuple):
    """A chunk whose checksum was correct."""

    offset: int
    rows: int
    packed: bytes


def encode_snapshot(rows: Iterable[Row], rows_at_once: int = ROWS_AT_ONCE) -> Iterator[bytes]:
    """Yields the chunks of a snapshot file. Each takes a few milliseconds.

    A chunk ends after `CHUNK_BYTES` bytes or `rows_at_once` rows.

    Raises:
        OverflowError, TypeError, ValueError: msgpack cannot encode a row.
    """
    return filter(None, encode_row_by_row(rows, rows_at_once))


def encode_row_by_row(rows: Iterable[Row], rows_at_once: int) -> Iterator[bytes | None]:
    """Yields the chunks of `encode_snapshot`, and None after each row that completes no chunk."""
    packer = msgpack.Packer(autoreset=False)
    count = 0
    for row in rows:
        packer.pack(row)
        count += 1
        if count >= rows_at_once or packer.getbuffer().nbytes >= CHUNK_BYTES:
            yield _chunk(packer.bytes(), count)
            packer.reset()
            count = 0
        else:
            yield None
    if count:
        yield _chunk(packer.bytes(), count)


def _chunk(packed: bytes, count: int) -> bytes:
    return _CHUNK.pack(len(packed), count, crc32c(packed)) + packed


class SnapshotFrame:
    """Makes the bytes of a snapshot file: `header`, then each chunk, then `end`."""

    def __init__(
        self,
        cluster_id: str,
        identity: int,
        index: int,
        term: int,
        machine: str = METADATA_STORE,
        lineage: Lineage = (),
    ) -> None:
        fields = {**cluster_fields(cluster_id, machine), "index": index, "term": term}
        if identity:
            fields["identity"] = identity
        if lineage:
            fields["lineage"] = lineage
        self.header = pack_block(_MAGIC, fields)
        self._crc = crc32c(self.header)
        self._rows = 0

    def add(self, chunk: bytes) -> bytes:
        """Returns a chunk of `encode_snapshot`, after counting it for the end."""
        self._rows += _CHUNK.unpack_from(chunk)[1]
        self._crc = crc32c(chunk, self._crc)
        return chunk

    def end(self) -> bytes:
        """Returns what follows the last chunk."""
        end = struct.pack("<II", 0, self._rows)
        return end + _CRC.pack(crc32c(end, self._crc))


class SnapshotWriter:
    """Writes one snapshot file. Its methods block, so they run in the sync worker."""

    def __init__(self, store: SnapshotStore, index: int, term: int, lineage: Lineage = ()) -> None:
        self._store = store
        self._index = index
        self._term = term
        self._frame = store.frame(index, term, lineage)
        self._offset = 0
        self._file = store.files.create(store.directory / WRITING_NAME)

    def write(self, chunks: Iterable[bytes]) -> None:
        """Appends and syncs chunks of `encode_snapshot`."""
        if not self._offset:
            self._write(self._frame.header)
        for chunk in chunks:
            self._write(self._frame.add(chunk))
        self._file.fdatasync()

    def complete(self) -> None:
        """Completes the file, durably, but leaves it under its temporary name."""
        self.write(())
        self._write(self._frame.end())
        self._file.fdatasync()
        self._file.close()

    def finish(self) -> SnapshotFile:
        """Completes the file and gives it its final name, durably."""
        self.complete()
        temporary = self._store.directory / WRITING_NAME
        return self._store.publish(temporary, self._index, self._term, self._offset)

    def abort(self) -> None:
        """Removes the unfinished file."""
        self._file.close()
        self._store.files.unlink(self._store.directory / WRITING_NAME)

    def _write(self, content: bytes) -> None:
        self._file.write_at(self._offset, content)
        self._offset += len(content)


class SnapshotInstall:
    """A snapshot that the leader sends in pieces."""

    def __init__(
        self,
        file: OpenFile,
        *,
        index: int,
        term: int,
        finish: Callable[[SnapshotInstall], Awaitable[SnapshotFile]],
        abort: Callable[[], None],
    ) -> None:
        self.index = index
        self.term = term
        self.received = 0
        """Number of bytes received so far, which is the next expected offset."""
        self.file = file
        self._finish = finish
        self._abort = abort

    def write(self, offset: int, content: bytes) -> None:
        """Writes the piece at `offset`, which must be equal to `received`. Does not block.

        Raises:
            ValueError: it is not the next piece; nothing was written.
            DiskFull: nothing was written. Try again later, or abort.
        """
        if offset != self.received:
            raise ValueError(f"offset {offset} instead of {self.received}")
        with disk_full_as_refusal("a snapshot that arrives"):
            self.file.write_at(offset, content)
        self.received += len(content)

    async def finish(self) -> SnapshotFile:
        """Verifies the file, makes it the newest snapshot, and begins an empty log after it.

        Raises:
            SnapshotDamaged: the file is damaged. It was removed, and the log did not change.
            DiskFull: there is no room for the snapshot or for a new log. In the second case the
                snapshot stays; see `DurableLog.received_snapshot`.
        """
        return await self._finish(self)

    def abort(self) -> None:
        """Removes the received pieces."""
        self.file.close()
        self._abort()


class SnapshotStore:
    """The snapshots in a directory."""

    def __init__(
        self,
        files: FileLayer,
        directory: Path,
        cluster_id: str,
        identity: int = 0,
        machine: str = METADATA_STORE,
    ) -> None:
        self.files = files
        self.directory = directory
        self.identity = identity
        """The identity of the cluster; 0 until it is known."""
        self._cluster_id = cluster_id
        self._machine = machine
        self._kept: list[SnapshotFile] = []

    @property
    def newest(self) -> SnapshotFile | None:
        """The snapshot that a restart would load."""
        return self._kept[-1] if self._kept else None

    def recover(self) -> None:
        """Finds the snapshots and verifies the newest one. Raises `StorageError`."""
        self._kept += find_snapshots(self.files, self.directory)
        if self.newest is not None:
            for _ in self._chunks(self.newest):
                """Reading a chunk verifies it."""

    def __contains__(self, snapshot: SnapshotFile) -> bool:
        return snapshot in self._kept

    def forget(self, snapshot: SnapshotFile) -> None:
        """Forgets a snapshot whose file the caller removes."""
        self._kept.remove(snapshot)

    def clean(self) -> None:
        """Removes obsolete snapshots and unfinished files."""
        for name in (WRITING_NAME, INSTALLING_NAME):
            self.files.unlink(self.directory / name)
        for path in self.take_obsolete():
            self.files.unlink(path)

    def take_obsolete(self, in_use: Collection[SnapshotFile] = ()) -> list[Path]:
        """Forgets all snapshots except the newest two and those in use. Returns their files."""
        old, newest = self._kept[:-GENERATIONS_KEPT], self._kept[-GENERATIONS_KEPT:]
        self._kept = [*(snapshot for snapshot in old if snapshot in in_use), *newest]
        return [snapshot.path for snapshot in old if snapshot not in in_use]

    def frame(self, index: int, term: int, lineage: Lineage = ()) -> SnapshotFrame:
        """Returns what makes the bytes of a new file."""
        return SnapshotFrame(self._cluster_id, self.identity, index, term, self._machine, lineage)

    def publish(self, temporary: Path, index: int, term: int, size_bytes: int) -> SnapshotFile:
        """Gives a synced file its final name, durably. Blocks."""
        path = self.directory / f"{index:020d}-{term:020d}{SUFFIX}"
        self.files.rename(temporary, path)
        self.files.fsync_dir(self.directory)
        return SnapshotFile(index, term, size_bytes, path)

    def add(self, snapshot: SnapshotFile) -> None:
        """Adds a published file."""
        others = [kept for kept in self._kept if kept.path != snapshot.path]
        self._kept = sorted([*others, snapshot], key=lambda kept: kept.index)

    def read(self, snapshot: SnapshotFile, offset: int, size: int) -> bytes:
        """Returns a part of the file; empty at its end. Raises `SnapshotGone` or `DiskFull`."""
        with disk_full_as_refusal("a snapshot for a follower"):
            try:
                file = self.files.open(snapshot.path)
            except FileNotFoundError as error:
                raise SnapshotGone(f"{snapshot.path} was removed") from error
            try:
                return file.read_at(offset, size)
            finally:
                file.close()

    def verify_temporary(self, index: int, term: int, size_bytes: int) -> Iterator[None]:
        """Verifies a received file, one chunk per step. Raises `SnapshotDamaged`."""
        received = SnapshotFile(index, term, size_bytes, self.directory / INSTALLING_NAME)
        return self.verify(received)

    def verify(self, snapshot: SnapshotFile) -> Iterator[None]:
        """Verifies a file, one chunk per step. Raises `SnapshotDamaged` or another `OSError`."""
        for _ in self._chunks(snapshot):
            yield

    def lineage_of(self, snapshot: SnapshotFile) -> Lineage:
        """Returns the lineage in the header. Raises `SnapshotDamaged` or `DiskFull`."""
        with disk_full_as_refusal(str(snapshot.path)):
            file = self.files.open(snapshot.path)
        with closing(file):
            return read_header(file, snapshot.path).lineage

    def rows(self, snapshot: SnapshotFile) -> Iterator[Row]:
        """Yields the rows. The file is verified only when the iterator has ended.

        Raises:
            SnapshotDamaged: naming file and offset.
        """
        for rows in self.rows_in_chunks(snapshot):
            yield from rows

    def rows_in_chunks(self, snapshot: SnapshotFile) -> Iterator[list[Row]]:
        """Yields the rows of each chunk."""
        for chunk in self._chunks(snapshot):
            yield rows_of(chunk, snapshot.path)

    def _chunks(self, snapshot: SnapshotFile) -> Iterator[Chunk]:
        """Yields the chunks, and raises an error at the first damage."""
        with disk_full_as_refusal(str(snapshot.path)):
            file = self.files.open(snapshot.path)
        try:
            header = read_header(file, snapshot.path)
            check_machine(header.machine, self._machine, snapshot.path)
            check_header(header, snapshot, self._cluster_id, self.identity)
            yield from read_chunks(file, header, snapshot.path)
        finally:
            file.close()


def find_snapshots(files: FileLayer, directory: Path) -> list[SnapshotFile]:
    """Returns the files with the name of a snapshot, oldest first, without verifying them."""
    found = []
    for match in filter(None, map(_NAME.fullmatch, files.listdir(directory))):
        path = directory / match[0]
        file = files.open(path)
        try:
            found.append(SnapshotFile(int(match[1]), int(match[2]), file.size(), path))
        finally:
            file.close()
    return found


def read_header(file: OpenFile, path: Path) -> SnapshotHeader:
    """Reads the header of a snapshot file. Raises `SnapshotDamaged` or `StorageError`."""
    content = file.read_at(0, BLOCK_BYTES_MAX)
    try:
        fields, end = unpack_block(_MAGIC, content, path)
    except DamagedError as error:
        raise SnapshotDamaged(path, error.offset, "the header is damaged") from error
    read: Any = fields
    cluster_id, machine = cluster_in(fields)
    try:
        lineage = read_lineage(fields.get("lineage", ()))
    except ValueError as error:
        raise SnapshotDamaged(path, 0, str(error)) from error
    return SnapshotHeader(
        cluster_id,
        read["index"],
        read["term"],
        end=end,
        crc=crc32c(content[:end]),
        identity=read.get("identity", 0),
        machine=machine,
        lineage=lineage,
    )


def read_chunks(file: OpenFile, header: SnapshotHeader, path: Path) -> Iterator[Chunk]:
    """Yields the verified chunks of a snapshot file. Raises `SnapshotDamaged`.

    The whole file is verified only when the iterator has ended.
    """
    offset, crc, total = header.end, header.crc, 0
    size = file.size()
    while True:
        head = file.read_at(offset, _CHUNK.size)
        if len(head) < _CHUNK.size:
            raise SnapshotDamaged(path, offset, "the end is missing")
        length, count, chunk_crc = _CHUNK.unpack(head)
        if not length:
            break
        if length > size - offset:  # a damaged length must not cost gigabytes of memory
            raise SnapshotDamaged(path, offset, "the chunk is longer than the file")
        packed = file.read_at(offset + _CHUNK.size, length)
        if len(packed) < length or crc32c(packed) != chunk_crc:
            raise SnapshotDamaged(path, offset, "the chunk does not match its checksum")
        crc = crc32c(packed, crc32c(head, crc))
        yield Chunk(offset, count, packed)
        total += count
        offset += _CHUNK.size + length
    if count != total or chunk_crc != crc32c(head[: -_CRC.size], crc):
        raise SnapshotDamaged(path, offset, "the file does not match its checksum")
    if size != offset + _CHUNK.size:
        raise SnapshotDamaged(path, offset + _CHUNK.size, "the file is longer than expected")


def rows_of(chunk: Chunk, path: Path) -> list[Row]:
    """Returns the rows of a verified chunk. Raises `SnapshotDamaged`."""
    unpacker = msgpack.Unpacker(max_buffer_size=len(chunk.packed), strict_map_key=False)
    unpacker.feed(chunk.packed)
    try:
        rows: list[Row] = list(unpacker)
    except (ValueError, msgpack.UnpackException) as error:
        raise SnapshotDamaged(path, chunk.offset, f"the rows cannot be read: {error}") from error
    if len(rows) != chunk.rows:
        problem = f"{len(rows)} rows instead of {chunk.rows}"
        raise SnapshotDamaged(path, chunk.offset, problem)
    return rows


def check_commands(kind: AnyKind, machine: Machine, path: Path) -> None:
    """Raises `StorageError` if the state may contain commands that this version does not know.

    Otherwise an older version would vote and acknowledge entries until one made it halt.
    """
    state_version = kind.version_in_use(machine)
    if state_version > kind.command_version:
        raise StorageError(
            f"{path}: the cluster uses commands of version {state_version}, but this software only"
            f" knows versions up to {kind.command_version}; install a newer version of Rendezvous"
        )


def check_header(
    header: SnapshotHeader, snapshot: SnapshotFile, cluster_id: str, identity: int
) -> None:
    """Raises `StorageError` if a file is not the snapshot that its name, or its sender, claims."""
    if header.cluster_id != cluster_id:
        raise StorageError(f"{snapshot.path}: belongs to cluster {header.cluster_id!r}")
    check_identity(header.identity, identity, snapshot.path)
    if (header.index, header.term) != (snapshot.index, snapshot.term):
        problem = f"this is the snapshot at entry {header.index} of term {header.term}"
        raise SnapshotDamaged(snapshot.path, 0, problem)
