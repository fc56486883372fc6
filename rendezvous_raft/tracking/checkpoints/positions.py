"""Lets a position in a primary's log stand for a checkpoint, so that reading writes nothing.

A position gets an id like that of a marker, and the datastore's marker check compares it with what
the replica has applied. So waits, fallbacks and the search for stuck replicas treat both alike. No
context ever names such an id.
"""

from __future__ import annotations

from collections.abc import Iterable

from rendezvous_raft.base.system import clock
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import IdFactory

_SIGN = "#"
"""Begins the id of a position. No branch id has this character."""
_ids = IdFactory(now_ms=clock.time_ms)


def as_id(position: str) -> str:
    """Returns a new id for a position. The ULID at its end tells the checkpoint's age."""
    return f"{_SIGN}{position}-{_ids.request_id()}"


def split(branch_ids: Iterable[str]) -> tuple[dict[str, str], list[str]]:
    """Returns the position of each id that has one, and the other ids."""
    positions: dict[str, str] = {}
    markers: list[str] = []
    for one in branch_ids:
        if one.startswith(_SIGN):
            positions[one] = one[len(_SIGN) : -horizon.ULID_LENGTH - 1]
        else:
            markers.append(one)
    return positions, markers
