"""What the state knows about requests that it no longer holds (semantics T1 to T6).

It cannot remember every request that ended well. So it remembers those that did not: a request is
*lost* if it was dropped with an open branch. A request that is neither in the state nor lost has no
registered branch that is open, whatever its age.

Ids of the SDK are ULIDs, which begin with the time of their creation. One time can therefore stand
for any number of ids. Other ids are called *chosen*. Like `model.py`, this module only keeps the
books; `machine.py` decides when they change.
"""

from __future__ import annotations

import re
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from rendezvous_raft.core.memory import ExpiredIds
from rendezvous_raft.protocol.limits import ULID_LENGTH, ULID_PATTERN, branch_prefix, ulid_time_ms
from rendezvous_raft.protocol.shard_map import HOME, shard_of

ULID_LEN = ULID_LENGTH
HORIZONS_MAX = 10_000
"""Services that have a horizon. The one whose horizon has not moved for longest loses it."""
NOTE_BYTES = 300
"""Estimated memory of one horizon, or of the note about one expiry."""

prefix_of = branch_prefix
_ULID = re.compile(ULID_PATTERN)


def time_in(ulid: str) -> int:
    """Returns the time in a ULID in milliseconds since the epoch, or 0 for a chosen id.

    A request id may name a shard after its ULID.
    """
    if len(ulid) > ULID_LEN and shard_of(ulid) != HOME:
        ulid = ulid[:ULID_LEN]
    return ulid_time_ms(ulid) if _ULID.fullmatch(ulid) else 0


def split_branch_id(branch_id: str) -> tuple[str, int]:
    """Returns the prefix and the time of the id `<service>-<ULID>`, or `("", 0)` for another."""
    time_ms = time_in(branch_id[-ULID_LEN:])
    return (branch_id[:-ULID_LEN], time_ms) if time_ms else ("", 0)


class IdRange(NamedTuple):
    """The ULIDs from one time to another, and perhaps all chosen ids. The default is empty."""

    first_ms: int = 0
    last_ms: int = 0
    has_chosen: bool = False

    @classmethod
    def of(cls, times_ms: list[int]) -> IdRange:
        """Returns the smallest range with these results of `time_in`."""
        timed = [time_ms for time_ms in times_ms if time_ms]
        return cls(min(timed, default=0), max(timed, default=0), len(timed) < len(times_ms))

    def joined(self, other: IdRange) -> IdRange:
        """Returns the smallest range that contains both."""
        ends = IdRange.of([self.first_ms, self.last_ms, other.first_ms, other.last_ms])
        return ends._replace(has_chosen=self.has_chosen or other.has_chosen)

    def covers(self, time_ms: int) -> bool:
        """Returns whether it contains the ids with this result of `time_in`."""
        return self.first_ms <= time_ms <= self.last_ms if time_ms else self.has_chosen


class Expiry(NamedTuple):
    """What remains of the requests that one command dropped, once their hashes are gone."""

    time_ms: int
    """The cluster time of the command."""
    requests: IdRange
    horizons: tuple[tuple[str, int], ...] = ()
    """For each prefix, the latest time in the id of a closed branch."""


@dataclass(slots=True, eq=False)
class Past:
    """The memory of dropped requests. A state has none before the command `BeginPast`."""

    identity: str
    """The cluster that keeps it. A restored state has that of another cluster."""
    begun_ms: int = 0
    """Ids up to this time may have been used where this memory could not see them."""
    forgotten: IdRange = field(default_factory=IdRange)
    """Contains every settled request whose tombstone has ended."""
    lost_range: IdRange = field(default_factory=IdRange)
    """Contains every lost request that is not in `lost`."""
    lost: ExpiredIds = field(default_factory=ExpiredIds)
    """The lost requests, as far as there is room."""
    unjudged: ExpiredIds = field(default_factory=ExpiredIds)
    """The tombstones from before `BeginPast`, which do not say how their requests ended."""
    withdrawn: ExpiredIds = field(default_factory=ExpiredIds)
    """The branches of watched services that were closed everywhere at once, as far as there is
    room. A writer does that after a rollback, which says nothing about the replicas."""
    horizons: dict[str, int] = field(default_factory=dict)
    """For each prefix, the latest time in the id of a closed branch whose tombstone has ended."""
    settlements: deque[Expiry] = field(default_factory=deque)
    """What enters `forgotten` and `horizons` when its tombstones end. Oldest first."""
    losses: deque[Expiry] = field(default_factory=deque)
    """What enters `lost_range` when its hashes must make room. Oldest first."""
    _horizons_to_come: int = 0

    @property
    def size_bytes(self) -> int:
        """The estimated memory."""
        notes = len(self.horizons) + len(self.settlements) + self._horizons_to_come
        return (
            self.lost_bytes + self.withdrawn_bytes + self.unjudged.size_bytes + NOTE_BYTES * notes
        )

    @property
    def lost_bytes(self) -> int:
        """The estimated memory of the lost requests. All replicas estimate the same."""
        return self.lost.size_bytes + NOTE_BYTES * len(self.losses)

    @property
    def withdrawn_bytes(self) -> int:
        """The same for the withdrawn branches."""
        return self.withdrawn.size_bytes + NOTE_BYTES * len(self.withdrawn.pages)

    def add_settlement(self, settlement: Expiry) -> None:
        """Notes requests that were dropped with everything closed."""
        self.settlements.append(settlement)
        self._horizons_to_come += len(settlement.horizons)

    def advance_horizons(self, before_ms: int) -> None:
        """Takes over what the tombstones from `before_ms` or earlier have said."""
        while self.settlements and self.settlements[0].time_ms <= before_ms:
            settlement = self.settlements.popleft()
            self._horizons_to_come -= len(settlement.horizons)
            self.forgotten = self.forgotten.joined(settlement.requests)
            self.move_horizons(settlement.horizons)

    def move_horizons(self, later: tuple[tuple[str, int], ...]) -> None:
        """Moves the horizon of each prefix to its time, unless it is later already."""
        horizons = self.horizons
        for prefix, time_ms in later:
            horizons[prefix] = max(time_ms, horizons.pop(prefix, 0))
            if len(horizons) > HORIZONS_MAX:
                del horizons[next(iter(horizons))]

    def can_shrink(self, bytes_max: int, tombstones: ExpiredIds) -> bool:
        """Returns whether `shrink` has something to do."""
        return self.withdrawn_bytes > max(0, bytes_max) or self._can_blur(bytes_max, tombstones)

    def shrink(self, bytes_max: int, tombstones: ExpiredIds) -> None:
        """Drops the oldest page of `withdrawn`, and of `lost`, if that set is too large."""
        if self.withdrawn_bytes > max(0, bytes_max):
            self.withdrawn.forget(self.withdrawn.pages[0].time_ms, 1)
        if self._can_blur(bytes_max, tombstones):
            self._blur()

    def _can_blur(self, bytes_max: int, tombstones: ExpiredIds) -> bool:
        """Returns whether the oldest hashes of lost requests must go, and may.

        They outlive their tombstones, because a tombstone alone says that all was closed.
        """
        if self.lost_bytes <= bytes_max or not self.lost.pages:
            return False
        return not tombstones.has_from(self.lost.pages[0].time_ms)

    def _blur(self) -> None:
        """Replaces the oldest page of lost requests by a range that contains them."""
        time_ms = self.lost.pages[0].time_ms
        while self.losses and self.losses[0].time_ms <= time_ms:
            self.lost_range = self.lost_range.joined(self.losses.popleft().requests)
        self.lost.forget(time_ms, 1)
