"""Defines the workload of the crash points: everything that can happen to a member's files.

The workload has phases. Each phase is one process, which ends by a kill or a power loss. Every run
makes the same file operations in the same order, so that a test can crash it at any of them.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from chaos.crash_points.lives import SEGMENT_BYTES, Life, payloads, seeded_rng, turns_until
from rendezvous_raft.cluster.replication.raft.log.durable_log import DiskFull

PATIENT_TURNS = 400
"""Enough iterations for a worker that makes one file operation in each."""


@dataclass(frozen=True, slots=True)
class Phase:
    """One process of the workload."""

    name: str
    script: Callable[[Life], Awaitable[None]]
    loses_power: int | None = None
    """Seed of a power loss after the phase; None if the process is only killed."""


async def _write(life: Life) -> None:
    """Writes entries, segments, terms, a log conflict and snapshots, and removes old files."""
    rng = seeded_rng(7)
    life.open()
    life.set_term(1, "n1")
    await life.sync()
    for payload in payloads(rng, 8):
        life.append(payload)
        await life.rest(1)
    await life.sync()
    life.set_term(2, None)
    life.append(b"of term 2")
    life.append(b"x" * 40_000)  # larger than a segment
    await life.rest()
    life.truncate_from(8)
    life.set_term(3, "n2")
    for payload in payloads(rng, 6):
        life.append(payload)
        await life.rest(1)
    await life.rest(PATIENT_TURNS)
    await life.save_snapshot(9)
    for payload in payloads(rng, 6):
        life.append(payload)
        await life.sync()
    life.set_term(4, "n1")
    life.truncate_from(life.model.log.last_index)
    await life.save_snapshot(14)
    life.append(b"after the second")
    await life.sync()
    await life.save_snapshot(15)
    await life.rest(PATIENT_TURNS)
    await life.close()


async def _fall_behind(life: Life) -> None:
    """Restarts a member that is behind and installs snapshots of the leader."""
    life.open()
    life.set_term(5, None)
    life.append(b"doomed", 5)
    life.append(b"doomed too", 5)
    await life.install(life.model.log.last_index + 10, 5)
    for number in range(12):
        life.append(b"later %d" % number + bytes(2000), 6)
        await life.sync()
    await life.save_snapshot(life.model.log.last_index - 3)
    await life.install(life.model.log.last_index + 5, 6)
    for number in range(6):
        life.append(b"behind the second install %d" % number, 6)
    await life.sync()
    # The snapshot ends at an entry that this log has only in another term.
    await life.install(life.model.log.last_index - 2, 7)
    life.append(b"behind the third install", 7)
    await life.rest(PATIENT_TURNS)
    await life.close()


async def _lose_elections(life: Life) -> None:
    """Changes terms and resolves log conflicts. A power loss then hits unsynced segments."""
    life.open()
    for term in range(8, 12):
        life.set_term(term, None)
        await life.rest(1)
        life.set_term(term, f"n{term % 3 + 1}")
        kept = life.model.log.last_index + 1
        for number in range(4):
            life.append(b"of %d in term %d" % (number, term) + bytes(4000))
            await life.rest(1)
        await life.sync()
        if term % 2:
            life.truncate_from(kept + 1)  # across several segments
    life.set_term(12, "n3")
    await life.sync()
    for number in range(24):  # fills three segments without a sync
        life.append(b"hope %d" % number + bytes(4000))


async def _fill_disk(life: Life) -> None:
    """Fills the disk. Entries and snapshots are refused, votes are stored. Then frees space."""
    life.open()
    life.set_term(life.model.term + 1, "n1")
    life.append(b"the last that fits easily")
    await life.rest(PATIENT_TURNS)
    life.files.room_bytes = life.files.used_bytes()
    while life.log.read_only is None:
        with contextlib.suppress(DiskFull):
            life.append(b"x" * 3000)
    for term in range(life.model.term + 1, life.model.term + 3):
        life.set_term(term, "n2")
        await life.sync()
    life.files.room_bytes = life.files.used_bytes()
    await _refused(life.save_snapshot(life.model.log.last_index - 2))
    await _refused(life.install(life.model.log.last_index + 7, life.model.term))
    life.files.room_bytes = life.files.used_bytes() + 4 * SEGMENT_BYTES + 1024 * 1024
    if not life.log.try_recover():
        raise AssertionError("the log does not accept entries although there is space")
    for payload in payloads(seeded_rng(8), 5):
        life.append(payload)
        await life.rest(1)
    await life.sync()
    await life.save_snapshot(life.model.log.last_index - 2)
    life.files.room_bytes = life.files.used_bytes()
    life.append(b"fits into the segment")
    life.set_term(life.model.term + 1, None)
    await life.sync()
    life.set_term(life.model.term + 1, "n1")


async def _fail_sync(life: Life) -> None:
    """Makes a sync fail. The kernel then reports lost pages as clean."""
    life.open()
    _make_room(life)
    for number in range(3):
        life.append(b"before the fault %d" % number)
        await life.sync()
    life.files.failing = _fails_to_sync
    life.set_term(life.model.term + 1, "n2")
    for number in range(3):
        life.append(b"unsynced %d" % number + bytes(9000))
    await turns_until(lambda: life.failure)


def _fails_to_sync(call: str) -> int | None:
    return errno.EIO if call.startswith("fdatasync") else None


async def _refused(attempt: Awaitable[object]) -> None:
    try:
        await attempt
    except DiskFull:
        return
    raise AssertionError("the full disk accepted a snapshot")


async def _restart_full(life: Life) -> None:
    """Starts on a full disk, gets space again, and closes in the regular way."""
    life.files.room_bytes = life.files.used_bytes() + 100
    life.open()
    await life.rest(PATIENT_TURNS)
    _make_room(life)
    for payload in payloads(seeded_rng(9), 8):
        life.append(payload)
        await life.sync()
    await life.save_snapshot(life.model.log.last_index)
    life.append(b"the end")
    await life.close()


async def _restart_after_failure(life: Life) -> None:
    """Recovers after the failed sync and writes further entries."""
    life.open()
    for payload in payloads(seeded_rng(10), 6):
        life.append(payload)
        await life.sync()
    await life.close()


WORKLOAD = (
    Phase("write", _write),
    Phase("fall behind", _fall_behind),
    Phase("lose elections", _lose_elections, loses_power=3),
    Phase("fill disk", _fill_disk, loses_power=5),
    Phase("restart with a full disk", _restart_full),
    Phase("fail sync", _fail_sync),
    Phase("restart after a failed sync", _restart_after_failure),
)


async def exercise(life: Life) -> None:
    """Uses a recovered log like a member: votes, removes an entry, and appends others."""
    _make_room(life)
    life.set_term(life.model.term + 1, "n3")
    last = life.model.log.last_index
    if last > life.model.snapshot_index:
        life.truncate_from(last)
    for number in range(3):
        life.append(b"again %d" % number)
    await life.sync()
    _make_room(life)  # the new term may have used the reserve of a full disk
    life.append(b"into the next segment" + bytes(SEGMENT_BYTES // 2))
    life.append(b"and the one after it" + bytes(SEGMENT_BYTES // 2))
    await life.sync()


def _make_room(life: Life) -> None:
    life.files.room_bytes = None
    if not life.log.try_recover():
        raise AssertionError("the log does not accept entries although there is space")
