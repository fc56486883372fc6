"""What a Raft log entry can contain, and the membership as bytes.

The first byte of a payload is its kind. PySyncObj defined the first two.
"""

from __future__ import annotations

from typing import Any

import msgpack

from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.replication.machines import Row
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


def encode_membership(membership: Membership) -> bytes:
    """Returns a membership as bytes: versioned msgpack.

    The identity of the cluster is only there if it is known, because versions before it cannot read
    a membership with a third element.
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
