"""Reads the entries that the shims add to the stream of a service, and paces the reading."""

from __future__ import annotations

from typing import Any

from rendezvous_raft.types import BranchId

FEED_BATCH_MAX = 500
FEED_PAUSE_S = 0.004
FEED_PAUSE_PER_ENTRY_S = 0.0015
FEED_PAUSE_MAX_S = 0.030
"""See `feed_pause_s`."""
_READ_BYTES = 1 << 30
_LINES_PER_ENTRY = 8
_HEADS = ([b"*1", b"*2"], [b"%1"])
"""How an answer with one stream begins, in RESP 2 and 3."""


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
    """Reads the answer to an XREAD of one stream. Returns its entries' ids, and their branches.

    redis-py takes fifty calls to parse an entry, which would be a third of the work of a monitor.
    So it only gets the answers that are incomplete, or have anything but the entries of shims.
    """
    if (reader := getattr(connection, "_reader", None)) is not None:  # there is no public way
        received = await reader.read(_READ_BYTES)
        if usual := usual_entries(received):
            return usual
        if reader.at_eof():
            raise ConnectionError("the server has closed the connection")
        reader.feed_data(received)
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


def usual_entries(received: bytes) -> tuple[list[bytes], list[BranchId]] | None:
    """Parses exactly one answer whose entries each have only the field `branch`, else None."""
    lines = received.split(b"\r\n")
    head = next((one for one in _HEADS if lines[: len(one)] == one), None)
    if head is None or lines.pop() or len(lines) < len(head) + 3 + _LINES_PER_ENTRY:
        return None
    name_size, name, count, *lines = lines[len(head) :]
    entry_ids, branches = lines[2::_LINES_PER_ENTRY], lines[7::_LINES_PER_ENTRY]
    is_usual = (
        (name_size, count) == (b"$%d" % len(name), b"*%d" % len(branches))
        and len(lines) == _LINES_PER_ENTRY * len(branches)
        and set(lines[3::_LINES_PER_ENTRY]) == {b"*2"}
        and set(lines[4::_LINES_PER_ENTRY]) == {b"$6"}
        and set(lines[5::_LINES_PER_ENTRY]) == {b"branch"}
        and lines[6::_LINES_PER_ENTRY] == [b"$%d" % len(branch) for branch in branches]
    )
    return (entry_ids, [_branch_id(one) for one in branches if one]) if is_usual else None


def _branch_id(value: bytes) -> BranchId:
    # Anybody can add an entry. An error here would break the feed until the stream is trimmed.
    return BranchId(value.decode(errors="replace"))
