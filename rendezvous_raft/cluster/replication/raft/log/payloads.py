"""What a Raft log entry can contain, and the membership as bytes.

The first byte of a payload is its kind. PySyncObj defined the first two. A no-op can carry a
*note*. A member ignores a note that it does not know.
"""

from __future__ import annotations

import struct
from typing import Any, NamedTuple

import msgpack

from rendezvous_raft.cluster.replication.machines import Row
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import NodeName, Region, Standing

COMMANDS, NO_OP, MEMBERSHIP = b"\x00", b"\x01", b"\x02"
"""A batch of commands, the first entry of a new leader, and a change of the members."""

FORMAT_VERSION = 1
"""Version of the encoded membership."""
_ROW_KIND = "membership"
"""Kind of the first row of a snapshot. The rows after it are the state."""
_ROW_TYPES = [str, str, str, str, str, str, int]
"""The types in the row of a member."""


class MembershipError(ValueError):
    """The bytes are not a membership that this version can read."""


class Leader(NamedTuple):
    """The note in the first entry of a term (`lineage.py`)."""

    run: int
    """The random id of the leader's process."""


class Check(NamedTuple):
    """Asks each member for the digest of a part of its state at this entry (`state_checks.py`)."""

    version: int
    """The leader's `MachineKind.check_version`."""
    part: int
    parts: int


class Verdict(NamedTuple):
    """Names the digest that counts, after members have reported different ones."""

    checked: int
    """The index of the `Check`."""
    digest: int
    has_majority: int
    """1 if a majority of the voters has this digest; 0 if it counts as that of the leader."""


Note = Leader | Check | Verdict
_NOTES: dict[bytes, type[Note]] = {b"L": Leader, b"C": Check, b"V": Verdict}


def encode_note(note: Note) -> bytes:
    """Returns a no-op with a note: a letter, and 64 bits for each field."""
    letter = next(letter for letter, kind in _NOTES.items() if isinstance(note, kind))
    return NO_OP + letter + struct.pack(f"<{len(note)}Q", *note)


def note_in(payload: bytes) -> Note | None:
    """Returns the note of an entry, or None if it has none that this version knows."""
    kind = _NOTES.get(payload[1:2]) if payload[:1] == NO_OP else None
    if kind is None or len(payload) != 2 + 8 * len(kind._fields):
        return None
    return kind(*struct.unpack(f"<{len(kind._fields)}Q", payload[2:]))


def encode_membership(membership: Membership) -> bytes:
    """Returns a membership as bytes: versioned msgpack.

    The identity of the cluster is only there if it is known, which it is not in the oldest logs.
    """
    rows = [
        (
            member.name,
            member.region,
            member.raft_address,
            member.grpc_address,
            member.http_address,
            member.standing.value,
            member.incarnation,
        )
        for member in membership.members
    ]
    identity = (membership.identity,) if membership.identity else ()
    encoded: bytes = msgpack.packb((FORMAT_VERSION, rows, *identity))
    return encoded


def decode_membership(encoded: bytes) -> Membership:
    """Reads the bytes of `encode_membership`.

    Raises:
        MembershipError: they are damaged, or from a later version.
    """
    try:
        version, rows, *identity = msgpack.unpackb(encoded)
        if version != FORMAT_VERSION:
            raise MembershipError(f"the membership has the unknown version {version!r}")
        membership = Membership(tuple(_member(*row) for row in rows), *identity)
        if type(membership.identity) is not int:
            raise TypeError("the identity is not a number")
        return membership
    except MembershipError:
        raise
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise MembershipError(f"not a membership: {error}") from error


def membership_row(membership: Membership) -> Row:
    """Returns the first row of a snapshot."""
    return [_ROW_KIND, encode_membership(membership)]


def membership_in_row(row: Row | None) -> Membership:
    """Reads the membership from the first row of a snapshot.

    Raises:
        MembershipError: the row contains something else.
    """
    match row:
        case [str(kind), bytes(encoded)] if kind == _ROW_KIND:
            return decode_membership(encoded)
        case _:
            raise MembershipError(f"a snapshot begins with {row!r} instead of the membership")


def _member(*row: Any) -> MemberConfig:
    if [type(value) for value in row] != _ROW_TYPES:
        raise TypeError(f"{row!r:.100} is not a member")
    name, region, raft_address, grpc_address, http_address, standing, incarnation = row
    return MemberConfig(
        name=NodeName(name),
        region=Region(region),
        raft_address=raft_address,
        grpc_address=grpc_address,
        http_address=http_address,
        standing=Standing(standing),
        incarnation=incarnation,
    )
