"""Encodes and decodes the log entries that contain commands.

An entry is a msgpack array `[version, origin, sequence]` followed by its commands, back to back.
Each command is one msgpack value, which only the state machine understands.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Generic

import msgpack

from rendezvous_raft.cluster.replication.machines import CodecError, CommandT
from rendezvous_raft.types import value

ENTRY_VERSION = 1


@value
class Entry(Generic[CommandT]):
    """The content of a log entry: one batch of commands from one node."""

    origin: bytes
    """Random id of the run of the node that made the batch. It recognises its own entries by it."""
    sequence: int
    """The number of the batch at its origin."""
    commands: tuple[CommandT, ...]


def encode_entry(origin: bytes, sequence: int, commands: Iterable[bytes]) -> bytes:
    """Returns an entry with commands that are already encoded."""
    header: bytes = msgpack.packb([ENTRY_VERSION, origin, sequence])
    return b"".join((header, *commands))


def read_entry(encoded: bytes, decode_command: Callable[[object], CommandT]) -> Entry[CommandT]:
    """Decodes an entry, and its commands with `MachineKind.decode_command`.

    Raises:
        CodecError: they are not an entry that this version understands.
    """
    try:
        unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=max(len(encoded), 1))
        unpacker.feed(encoded)
        # Iterating over the unpacker would silently ignore a truncated last value.
        unpack, tell, end = unpacker.unpack, unpacker.tell, len(encoded)
        version, origin, sequence = unpack()
        plain: list[object] = []
        while tell() < end:
            plain.append(unpack())
    except msgpack.exceptions.OutOfData as error:
        raise CodecError("the entry is cut off") from error
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise CodecError(f"not an entry: {error}") from error
    if version != ENTRY_VERSION:
        raise CodecError(f"unknown entry v{version!r}")
    if not isinstance(origin, bytes) or not isinstance(sequence, int):
        raise CodecError("the header of the entry has fields of other types")
    return Entry(origin, sequence, tuple(map(decode_command, plain)))
