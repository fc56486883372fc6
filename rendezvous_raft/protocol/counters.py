"""The markers of instrumented writes in Redis: one counter stands for any number of writes.

The 26 characters at the end of such a branch id are a ULID with a meaning:

    shop-01KDE5R2AB 00 7XK3M9QZ2WDH4T
         time       sequence number, and the name of the counter

After the write, the key `rendezvous:counter:<name>` is set to the time and the sequence number. A
writer uses a counter for one write at a time, and only while the primary has the same replication
id. So the value only grows, and proves all earlier writes of the counter. Memory grows with the
number of concurrent writers, and not with the number of writes.

Shims store a key for each branch instead. One MGET looks for both kinds, and for the horizon.
"""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import marker_key

VALUE_LENGTH = 12
"""Characters of the time and the sequence number."""
NAME_LENGTH = horizon.ULID_LENGTH - VALUE_LENGTH
COUNTER = "counter:"
NOTE = "note:"
HORIZON = NOTE + "horizon"
"""After the prefix, the key with the time of the horizon. See `horizon.py`."""
ORIGIN = NOTE + "origin"
"""The key with an id of the data, which a primary shares with its replicas."""
REGISTRY = NOTE + "counters"
"""The sorted set of all counters by their age, with which writers find old ones."""
RECORD = NOTE + "caller:"
"""Precedes a caller's key. The value is the branch id of that caller's latest write."""
RECORD_TTL_S = 600
"""How long such a record stays, which bounds the memory. A browser's cookie lasts as long."""


def counter_of(branch_id: str, prefix: str) -> tuple[str, str]:
    """Returns the key of the counter that would prove a branch, and the value that it needs."""
    ulid = horizon.split(branch_id)[1]
    return key_of(ulid[VALUE_LENGTH:], prefix), ulid[:VALUE_LENGTH]


def key_of(name: str, prefix: str) -> str:
    """Returns the key of the counter with this name."""
    return prefix + COUNTER + name


def reach(needed: Sequence[tuple[str, str]], values: Sequence[object]) -> bool:
    """Returns whether counters with these values prove each result of `counter_of`."""
    if len(values) != len(needed):
        return False
    for (_, least), value in zip(needed, values, strict=True):
        if not (least and isinstance(value, bytes) and value >= least.encode()):
            return False
    return True


def keys_to_read(branch_ids: Sequence[str], prefix: str) -> list[str]:
    """Returns the keys whose values show whether the branches are visible."""
    counters = dict.fromkeys([counter_of(one, prefix)[0] for one in branch_ids])
    return [prefix + HORIZON, *counters, *[marker_key(one, prefix) for one in branch_ids]]


def visible(branch_ids: Sequence[str], prefix: str, values: dict[str, bytes | None]) -> list[str]:
    """Returns the branches that the values of `keys_to_read` prove."""
    found: list[str] = []
    rest: list[str] = []
    for branch_id in branch_ids:
        key, needed = counter_of(branch_id, prefix)
        is_counted = needed and (values[key] or b"") >= needed.encode()
        is_there = is_counted or values[marker_key(branch_id, prefix)] is not None
        (found if is_there else rest).append(branch_id)
    if rest:
        found += horizon.covered(rest, (values[prefix + HORIZON] or b"").decode("latin-1"))
    return found
