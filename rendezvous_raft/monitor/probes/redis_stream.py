"""Reads the entries that the shims add to the stream of a service, and paces the reading."""

from __future__ import annotations

from typing import Any

from rendezvous_raft.types import BranchId

FEED_BATCH_MAX = 500
FEED_PAUSE_S = 0.004
FEED_PAUSE_PER_ENTRY_S = 0.0015
FEED_PAUSE_MAX_S = 0.030
"""See `feed_pause_s`."""


def feed_pause_s(entries: int, *, waited_s: float) -> float:
    """Returns the pause after an answer of XREAD with so many entries.

    An answer and the call that closes its branches cost as much as twenty branches. After a single
    entry, the pause ends when the monitor may send the next closes anyway. Many entries mean many
    writes, so it grows, and they share the cost. A backlog is read without a pause, and so
    are rare writes: each has its own answer anyway.
    """
    if not 0 < entries < FEED_BATCH_MAX or (entries == 1 and waited_s > FEED_PAUSE_S):
        return 0.0
    return min(FEED_PAUSE_S + FEED_PAUSE_PER_ENTRY_S * (entries - 1), FEED_PAUSE_MAX_S)


async def read_entries(connection: Any) -> tuple[list[bytes], list[BranchId]]:
    """Reads the answer to an XREAD of one stream. Returns its entries' ids, and their branches."""
    answer = await connection.read_response()
    if not answer:
        return [], []
    entries = next(iter(answer.values())) if isinstance(answer, dict) else answer[0][1]
    return [entry_id for entry_id, _ in entries], [
        _branch_id(fields[at + 1])
        for _, fields in entries
        for at in range(0, len(fields), 2)
        if fields[at] == b"branch" and fields[at + 1]
    ]


def _branch_id(value: bytes) -> BranchId:
    # Anybody can add an entry. An error here would break the feed until the stream is trimmed.
    return BranchId(value.decode(errors="replace"))
