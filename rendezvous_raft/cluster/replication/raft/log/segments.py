"""The bytes of the log's files.

A segment is a file of fixed size that initially contains zeros. Its first 4096 bytes are the
header. Frames follow in the order in which they were written, and zeros fill the rest.

    frame     length u32 · kind u8 · index u64 · term u64 · payload · crc u32

Numbers are little-endian; `length` is the length of the payload. The checksum (CRC32C) of a frame
continues that of the previous frame, and the first one continues that of the header. A frame is
therefore valid only after exactly the frames after which it was written.

    ENTRY     a Raft entry: index, term, payload CUT       removes the entries from `index` on,
    because they conflict with the leader's log. They stay
              in the file before the CUT, so no crash can bring them back without it
    MARK      says that everything before a position (segment = index, offset = term) is on disk.
    The
              payload has the header's CRC and the CRC before the mark, so that a mark can be
              verified without the frames before it

A mark starts at a block boundary, with zeros before it. Losing one block can therefore never remove
a mark together with the bytes that it covers. Marks tell damage from a torn tail: bytes that do not
verify were never acknowledged and can be cut, unless a later mark says that they were on disk. The
newest mark is repeated in a separate file (`durable_end.py`), for damage that removes the end of
the log with all its marks.

The header of a segment contains the end of the previous one (`after`, and the CRC there). If
`after` is 0, a new log begins here because a snapshot was installed, and all earlier segments are
void.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

from rendezvous_raft.cluster.replication.raft.log.blocks import (
    BLOCK_BYTES_MAX,
    crc32c,
    pack_block,
    unpack_block,
)
from rendezvous_raft.cluster.replication.raft.log.files import FileLayer
from rendezvous_raft.cluster.replication.raft.log.metadata import (
    Owner,
    check_owner,
    owner_fields,
    owner_in,
)

BLOCK_BYTES = 4096
"""The unit in which kernels write and disks lose data."""
HEADER_BYTES = BLOCK_BYTES
MARK_ROOM_BYTES = 2 * BLOCK_BYTES
"""Space that stays free after each frame: for the marks of the current and the next sync."""

_NAME = re.compile(r"(\d{12})\.log")
_MAGIC = b"RVZWAL\0\0"
_HEAD = struct.Struct("<IBQQ")
_CRC = struct.Struct("<I")
_MARK = struct.Struct("<II")
_ZERO_BLOCK = bytes(BLOCK_BYTES)
FRAME_BYTES = _HEAD.size + _CRC.size
"""Size of a frame without payload."""
_KIND_OFFSET = 4


class Kind(IntEnum):
    """The kinds of frames."""

    ENTRY = 1
    CUT = 2
    MARK = 3


class Spot(NamedTuple):
    """A position in the log: segment number and offset. Later positions are greater."""

    segment: int
    offset: int


@dataclass(slots=True)
class Frame:
    """A frame whose checksum was correct."""

    kind: int
    index: int
    term: int
    payload: bytes
    end: int
    """Offset after the frame."""
    crc: int


@dataclass(frozen=True, slots=True)
class Header:
    """The first block of a segment."""

    number: int
    first_index: int
    """Index of the first entry that was written after the segment was created."""
    size_bytes: int
    after: int
    """Offset at which the previous segment ended; 0 if a new log begins here."""
    chain: int
    """Checksum at that offset."""


def segment_path(directory: Path, number: int) -> Path:
    """Returns the path of a segment."""
    return directory / f"{number:012d}.log"


def segment_numbers(names: Iterable[str]) -> list[int]:
    """Returns the numbers of the segments among the names in a directory, sorted."""
    return sorted(int(match[1]) for match in filter(None, map(_NAME.fullmatch, names)))


def aligned(offset: int) -> int:
    """Returns the first block boundary at or after an offset."""
    return -(-offset // BLOCK_BYTES) * BLOCK_BYTES


def pack_header(header: Header, owner: Owner) -> tuple[bytes, int]:
    """Returns the header's bytes, and the checksum that the first frame continues."""
    block = pack_block(
        _MAGIC,
        {
            **owner_fields(owner),
            "number": header.number,
            "first_index": header.first_index,
            "size": header.size_bytes,
            "after": header.after,
            "chain": header.chain,
        },
    )
    return block, crc32c(block)


def unpack_header(content: bytes, owner: Owner, path: Path) -> tuple[Header, int]:
    """Reads the bytes of `pack_header`. Raises `StorageError`."""
    fields, end = unpack_block(_MAGIC, content[:BLOCK_BYTES_MAX], path)
    check_owner(owner_in(fields), owner, path)
    read: Any = fields
    header = Header(read["number"], read["first_index"], read["size"], read["after"], read["chain"])
    return header, crc32c(content[:end])


def owner_of_segment(content: bytes, path: Path) -> Owner:
    """Returns the owner of a segment from its first block. Raises `StorageError`."""
    return owner_in(unpack_block(_MAGIC, content[:BLOCK_BYTES_MAX], path)[0])


def pack_frame(
    kind: Kind, *, index: int, term: int, payload: bytes, chain: int
) -> tuple[bytes, int]:
    """Returns a frame's bytes and its checksum; `chain` is the checksum before it."""
    head = _HEAD.pack(len(payload), kind, index, term)
    crc = crc32c(payload, crc32c(head, chain))
    return b"".join((head, payload, _CRC.pack(crc))), crc


def pack_mark(synced: Spot, *, seed: int, chain: int) -> tuple[bytes, int]:
    """Returns a mark's bytes and its checksum; `seed` is the checksum of the header."""
    payload = _MARK.pack(seed, chain)
    return pack_frame(
        Kind.MARK, index=synced.segment, term=synced.offset, payload=payload, chain=chain
    )


def frames(content: bytes, seed: int) -> Iterator[Frame]:
    """Yields the frames of a segment, up to the first bytes that do not verify."""
    offset, chain = HEADER_BYTES, seed
    while frame := _frame_at(content, offset, chain) or _mark_behind(content, offset, chain):
        yield frame
        offset, chain = frame.end, frame.crc


def marks_from(content: bytes, offset: int, seed: int) -> Iterator[Spot]:
    """Yields the positions in all marks from an offset on, even after damaged frames."""
    for start in range(aligned(max(offset, HEADER_BYTES)), len(content) - FRAME_BYTES, BLOCK_BYTES):
        if content[start + _KIND_OFFSET] == Kind.MARK:
            chain = _chain_before_mark(content, start, seed)
            frame = None if chain is None else _frame_at(content, start, chain)
            if frame is not None:
                yield Spot(frame.index, frame.term)


def written_end(content: bytes) -> int:
    """Returns the offset after the last byte that is not zero."""
    end = len(content)
    while content[end - BLOCK_BYTES : end] == _ZERO_BLOCK:
        end -= BLOCK_BYTES
    start = max(0, end - BLOCK_BYTES)
    return start + len(content[start:end].rstrip(b"\0"))


def _frame_at(content: bytes, offset: int, chain: int) -> Frame | None:
    body = offset + _HEAD.size
    if body > len(content):
        return None
    length, kind, index, term = _HEAD.unpack_from(content, offset)
    end = body + length
    if kind not in _KINDS or end + _CRC.size > len(content):
        return None
    (crc,) = _CRC.unpack_from(content, end)
    if crc32c(content[offset:end], chain) != crc:
        return None
    return Frame(kind, index, term, content[body:end], end + _CRC.size, crc)


def _mark_behind(content: bytes, offset: int, chain: int) -> Frame | None:
    """Returns the mark at the next block boundary, if there are only zeros before it."""
    start = aligned(offset)
    if content[offset:start].strip(b"\0"):
        return None
    frame = _frame_at(content, start, chain)
    return frame if frame is not None and frame.kind == Kind.MARK else None


def _chain_before_mark(content: bytes, start: int, seed: int) -> int | None:
    body = start + _HEAD.size
    if body + _MARK.size > len(content):
        return None
    found, chain = _MARK.unpack_from(content, body)
    return int(chain) if found == seed else None


PROBE_NAME = "probe"
"""Name of a file that is created to test for free space, and removed at once."""


@dataclass(frozen=True, slots=True)
class LogDirectory:
    """Where a log is, and whose it is."""

    files: FileLayer
    path: Path
    owner: Owner
    segment_bytes: int

    def __post_init__(self) -> None:
        """Checks the size of the segments."""
        if self.segment_bytes % HEADER_BYTES or self.segment_bytes < 4 * HEADER_BYTES:
            raise ValueError("segment_bytes must be a multiple of 4096, and at least 16384")

    def check_space(self) -> None:
        """Creates and removes a file as long as a segment. Raises `OSError` if the disk is full."""
        path = self.path / PROBE_NAME
        file = self.files.create(path)
        try:
            file.allocate(self.segment_bytes)
        finally:
            file.close()
            self.files.unlink(path)


_KINDS = frozenset(Kind)
