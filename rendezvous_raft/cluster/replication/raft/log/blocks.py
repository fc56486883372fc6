"""Blocks: the versioned map with a checksum at the beginning of every file of a node."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from pathlib import Path

import google_crc32c
import msgpack

from rendezvous_raft.cluster.replication.raft.log.files import DamagedError, StorageError

FORMAT_VERSION = 1
"""Version of all files in a data directory."""

_HEAD = struct.Struct("<8sHH")  # magic, version, bytes of the fields
_CRC = struct.Struct("<I")
BLOCK_BYTES_MAX = 4096


def crc32c(content: bytes, before: int = 0) -> int:
    """Returns the CRC32C of `content`, continuing from the checksum `before`."""
    return int(google_crc32c.extend(before, content))


def pack_block(magic: bytes, fields: Mapping[str, object]) -> bytes:
    """Returns fields as a block. Raises `ValueError` if they are too long."""
    packed: bytes = msgpack.packb(fields)
    if _HEAD.size + len(packed) + _CRC.size > BLOCK_BYTES_MAX:
        raise ValueError(f"{len(packed)} bytes are too long for a block")
    block = _HEAD.pack(magic, FORMAT_VERSION, len(packed)) + packed
    return block + _CRC.pack(crc32c(block))


def unpack_block(magic: bytes, content: bytes, path: Path) -> tuple[dict[str, object], int]:
    """Returns the fields of the block at the start of `content`, and its length.

    Raises:
        DamagedError: there is no such block, or its checksum is wrong.
        StorageError: another version of this software wrote it.
    """
    if len(content) < _HEAD.size:
        raise DamagedError(path, 0, "the header is missing")
    found, version, length = _HEAD.unpack_from(content)
    end = _HEAD.size + length
    if len(content) < end + _CRC.size:
        raise DamagedError(path, 0, "the header is cut off")
    (crc,) = _CRC.unpack_from(content, end)
    if found != magic or crc != crc32c(content[:end]):
        raise DamagedError(path, 0, "the header does not match its checksum")
    if version != FORMAT_VERSION:
        raise StorageError(f"{path}: unknown format version {version}")
    fields: dict[str, object] = msgpack.unpackb(content[_HEAD.size : end])
    return fields, end + _CRC.size
