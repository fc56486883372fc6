"""Remembers the markers that reads have given up on, and measures a replica's lag with them.

A *missed* marker is one that a read has given up on. If the replica still lacks a marker that a
read began to wait for 5 s ago, the replica lags by at least 5 s. `stuck_replicas.py` decides from
that lag whether further reads wait.

Each read compares the markers with what its own connection shows. So a healthy replica behind the
same address is not mistaken for the stuck one. Threads share the markers without a lock: a race can
only forget one.
"""

from __future__ import annotations

import json
import math
import mmap
import zlib
from collections.abc import Collection, Iterable
from functools import cache
from itertools import takewhile
from typing import NamedTuple

from rendezvous_raft.base.system import clock
from rendezvous_raft.tracking.reads.decision import RECENT_S

KEPT_FACTOR = 3
"""A marker is kept for this many times `RECENT_S`, the longest lag that a rule asks about. Until
then, it can cost each blocked read one more marker check."""
_SLOTS, _SLOT_BYTES = 64, 4_096


class Lag(NamedTuple):
    """What the missed markers say about the server of one connection."""

    least_s: float = 0.0
    """The server lags by at least this time."""
    most_s: float = math.inf
    """The server has what a read missed this long ago."""
    is_moving: bool = False
    """Whether the server has applied a missed marker since it fell behind."""


class _Missed(NamedTuple):
    since_s: float
    """When the read that gave up on the marker began to wait."""
    written_s: float
    """When its write began, by the writer's clock, and at the latest `since_s`."""
    branch_id: str


@cache
def memory_for_jobs() -> mmap.mmap:
    """Returns the memory that this process shares with those that it forks after the first call.

    A worker that forks for each job calls this first. Each job then knows what the last one missed.
    """
    return mmap.mmap(-1, _SLOTS * _SLOT_BYTES)


class MissedMarkers:
    """The markers that reads have recently missed on one replica, under a rule's `timeout`."""

    def __init__(self, name: str, timeout_s: float) -> None:
        self._name, self._kept_s = name, KEPT_FACTOR * max(RECENT_S, timeout_s)
        self._missed: list[_Missed] = []
        """The newest is first."""
        self._slot: slice | None = None
        """The part of `memory_for_jobs` with a copy of the markers. None: they are not shared."""

    def add(self, branch_id: str, since_s: float, age_s: float) -> None:
        """Adds a committed marker that the replica has lacked from `since_s` until now.

        One marker for each second is enough, and fewer as they get older. That keeps about twenty.
        """
        now_s, latest_s = clock.monotonic(), -math.inf
        new = _Missed(since_s, min(since_s, now_s - age_s), branch_id)
        kept: dict[tuple[int, float], _Missed] = {}
        for one in sorted([*self._recent(), new]):
            # An old write that is read late is left out. It arrives before the ones that were
            # missed earlier, and the replica would then seem to have caught up.
            if one.written_s >= latest_s:
                period_s = 1 << (int(now_s - one.since_s) // 4).bit_length()
                latest_s = kept.setdefault((period_s, one.since_s // period_s), one).written_s
        self._store(reversed(kept.values()))

    def forget(self, branch_ids: Collection[str]) -> None:
        """Removes markers that no replica can get."""
        self._store(one for one in self._missed if one.branch_id not in branch_ids)

    def ids(self) -> list[str]:
        """Returns the ids of all missed markers."""
        return [one.branch_id for one in self._recent()]

    def oldest_lacking(self, found: Collection[str]) -> str:
        """Returns the marker from which `lag` is measured, or an empty text."""
        return lacking[-1].branch_id if (lacking := _lacking(self._recent(), found)) else ""

    def lag(self, found: Collection[str]) -> Lag:
        """Returns the lag of a server that has the markers in `found`."""
        recent = self._recent()
        if not (lacking := _lacking(recent, found)):
            return Lag()
        since_s, applied = lacking[-1].since_s, recent[len(lacking) :]
        now_s = clock.monotonic()
        least_s, most_s = now_s - since_s, now_s - applied[0].since_s if applied else math.inf
        # Reads that give up one after another leave markers that are about one lag apart. A much
        # older marker is left over from an earlier incident.
        return Lag(least_s, most_s, is_moving=most_s <= 2.5 * least_s)

    def share_with_jobs(self) -> None:
        """Takes over the markers of the worker's last job, and passes changes on to the next."""
        if self._slot is not None:
            return
        start = zlib.crc32(self._name.encode()) % _SLOTS * _SLOT_BYTES
        self._slot = slice(start, start + _SLOT_BYTES)
        checksum, _, text = memory_for_jobs()[self._slot].rstrip().partition(b" ")
        # Another process may be writing, or another replica may have the same slot.
        if checksum == self._checksum(text) and not self._missed:
            self._missed = [_Missed(*one) for one in json.loads(text)]

    def _recent(self) -> list[_Missed]:
        first_s = clock.monotonic() - self._kept_s
        return [one for one in self._missed if one.since_s > first_s]

    def _store(self, missed: Iterable[_Missed]) -> None:
        self._missed = list(missed)
        if self._slot is not None:
            text = json.dumps(self._missed).encode()
            record = self._checksum(text) + b" " + text
            memory_for_jobs()[self._slot] = record[:_SLOT_BYTES].ljust(_SLOT_BYTES)

    def _checksum(self, text: bytes) -> bytes:
        return b"%d" % zlib.crc32(self._name.encode() + text)


def _lacking(missed: Iterable[_Missed], found: Collection[str]) -> list[_Missed]:
    """Returns the markers after the newest one in `found`. An older missing one must be lost."""
    return list(takewhile(lambda one: one.branch_id not in found, missed))
