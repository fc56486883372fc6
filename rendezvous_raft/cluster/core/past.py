"""What the state knows about requests that it no longer holds (semantics T1 to T6).

It cannot remember every request that ended well. So it remembers those that did not: a request is
in a *backlog* for each place where it was open when it was dropped (`backlogs.py`). It is *lost* if
the state does not know these places. Any other absent request has no registered branch that is
open, whatever its age.

Ids of the SDK are ULIDs, which begin with the time of their creation. One time can therefore stand
for any number of ids. Other ids are called *chosen*. Like `model.py`, this module only keeps the
books; `machine.py` decides when they change.
"""

from __future__ import annotations

import enum
import re
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from rendezvous_raft.cluster.core.memory import ExpiredIds
from rendezvous_raft.protocol.horizon import AGE_MS
from rendezvous_raft.protocol.limits import ULID_LENGTH, ULID_PATTERN, branch_prefix, ulid_time_ms
from rendezvous_raft.protocol.shard_map import HOME, shard_of
from rendezvous_raft.types import BranchId, Region, Service, Tag

ULID_LEN = ULID_LENGTH
HORIZONS_MAX = 10_000
"""Services that have a horizon. The one whose horizon has not moved for longest loses it."""
NOTE_BYTES = 300
"""Estimated memory of one horizon, or of the note about one expiry."""
REGIONAL_STEP_MS = 30_000
"""How much cluster time before the end of a tombstone the horizon of a region may move."""
BACKLOG_BYTES = 2_000
"""Estimated memory of a backlog without its hashes."""
SEEN_BYTES = 80
"""Estimated memory of an entry of `Past.seen`."""
KEPT_IDS_MAX = 16
"""A backlog with so few hashes never loses them."""
ABSORBED_IDS_MAX = 200
"""A backlog that joins another one loses its hashes if it has more."""
ANY_TAG, NO_REGION = Tag("\n"), Region("\n")
"""All tags, and the region of a regionless branch. No real name has a control character."""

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


def are_of_one_kind(ids: Sequence[str], *, of_branches: bool) -> bool:
    """Returns whether ids have one length, and either are all chosen or differ only in a ULID.

    Their order as texts is then that of their times.
    """
    first = ids[0]
    if len(set(map(len, ids))) > 1:
        return False
    start = max(0, len(first) - ULID_LEN) if of_branches else 0
    if not time_in(first[start:]):
        return not any(time_in(one[start:]) for one in ids)
    like_first = f"{re.escape(first[:start])}{ULID_PATTERN}{re.escape(first[start + ULID_LEN :])}"
    return re.fullmatch(f"(?:{like_first})+", "".join(ids)) is not None


def horizon_key(prefix: str, region: Region) -> str:
    """Returns the key in `Past.horizons` of a horizon that holds in one region only."""
    return f"{prefix}\n{region}"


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
        return IdRange(ends.first_ms, ends.last_ms, self.has_chosen or other.has_chosen)

    def covers(self, time_ms: int) -> bool:
        """Returns whether it contains the ids with this result of `time_in`."""
        return self.first_ms <= time_ms <= self.last_ms if time_ms else self.has_chosen

    def meets(self, first_ms: int, last_ms: int) -> bool:
        """Returns whether it contains a ULID from one time to another."""
        return first_ms <= self.last_ms and self.first_ms <= last_ms


class Expiry(NamedTuple):
    """What remains of the requests that one command dropped, once their hashes are gone."""

    time_ms: int
    """The cluster time of the command."""
    requests: IdRange
    horizons: tuple[tuple[str, int], ...] = ()
    """For each prefix, the latest time in the id of a closed branch."""


class Commit(enum.StrEnum):
    """What the state knew about the commit of a write when it dropped its open branch."""

    SEEN = "seen"
    """A monitor had seen it in another region, with `Close.in_order`."""
    UNSEEN = "unseen"
    UNWATCHED = "unwatched"
    """No monitor gets the branch, so no order of commits says anything about it."""
    UNLISTED = "unlisted"
    """The branch was not open in the region, but lacked it (`coverage.py`)."""


class Place(NamedTuple):
    """What the writes of a backlog have in common."""

    service: Service
    tag: Tag
    region: Region
    """Where they were open. Empty for global branches."""
    commit: Commit


@dataclass(slots=True, eq=False)
class Backlog:
    """The requests that were dropped while they were open in one place. Times are wall clock."""

    requests: IdRange = field(default_factory=IdRange)
    """Contains all of them."""
    blurred: IdRange = field(default_factory=IdRange)
    """Contains those that are not in `ids`."""
    committed_ms: int = 0
    """All their writes had committed by then, if they ever do."""
    lead_ms: int = 0
    """The same for one request, as the time since that in its id."""
    arrived_ms: int = 0
    """When the latest write began that a monitor has seen in the place."""
    proven_ms: int = 0
    """The place has every write that had committed before then."""
    sequence: int = 0
    """That of the newest branch of the state when the backlog last grew."""
    examined: int = 0
    """No open branch up to this sequence holds up a proof."""
    ids: ExpiredIds = field(default_factory=ExpiredIds)
    """The ids of the requests, as far as there is room."""

    def facts(self) -> list[object]:
        """Returns the fields that mean the same in another shard, for a row."""
        return [list(self.requests), list(self.blurred), self.committed_ms, self.lead_ms]

    def blur(self) -> None:
        """Replaces the hashes by a range. A fast clock extends the range by an hour at most."""
        first_ms, last_ms, has_chosen = self.requests
        end_ms = self.committed_ms + AGE_MS
        reach = IdRange(min(first_ms, end_ms), min(last_ms, end_ms), has_chosen)
        self.blurred, self.ids = self.blurred.joined(reach), ExpiredIds()

    def absorb(self, other: Backlog) -> None:
        """Adds the requests of another backlog. What was proven must be proven again."""
        if len(other.ids) > ABSORBED_IDS_MAX:
            other = replace(other)
            other.blur()
        for page in other.ids.pages:
            self.ids.add_page(page)
        self.requests = self.requests.joined(other.requests)
        self.blurred = self.blurred.joined(other.blurred)
        self.committed_ms = max(self.committed_ms, other.committed_ms)
        self.lead_ms = max(self.lead_ms, other.lead_ms)
        self.sequence = max(self.sequence, other.sequence)
        self.arrived_ms = self.proven_ms = self.examined = 0


@dataclass(slots=True, eq=False)
class Past:
    """The memory of dropped requests. A state has none before the command `BeginPast`."""

    identity: str
    """The cluster that keeps it. A restored state has that of another cluster."""
    begun_ms: int = 0
    """Ids up to this time may have been used where this memory could not see them."""
    forgotten: IdRange = field(default_factory=IdRange)
    """Contains every request whose tombstone has ended, and that is not lost."""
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
    backlogs: dict[Place, Backlog] = field(default_factory=dict)
    backlog_ids_bytes: int = 0
    """The estimated memory of their hashes. Each registration asks for it."""
    seen: dict[BranchId, int] = field(default_factory=dict)
    """The open branches that were closed `in_order` in some region, and when, by the wall clock."""
    ordered: dict[Service, None] = field(default_factory=dict)
    """The services that have had such a close."""
    _horizons_to_come: int = 0

    @property
    def size_bytes(self) -> int:
        """The estimated memory."""
        notes = len(self.horizons) + len(self.settlements) + self._horizons_to_come
        size_bytes = self.lost_bytes + self.withdrawn_bytes + self.unjudged.size_bytes
        size_bytes += NOTE_BYTES * (notes + len(self.ordered)) + SEEN_BYTES * len(self.seen)
        return size_bytes + self.backlog_ids_bytes + BACKLOG_BYTES * len(self.backlogs)

    def weigh_backlogs(self) -> None:
        """Updates `backlog_ids_bytes`. Call it after a change of the backlogs."""
        sizes = (backlog.ids.size_with_buckets_bytes for backlog in self.backlogs.values())
        self.backlog_ids_bytes = sum(sizes)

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

    def add_regional_horizons(self, horizons: dict[str, int]) -> None:
        """Adds horizons to the first settlement of the current `REGIONAL_STEP_MS`.

        With each settlement of an hour, many services and regions would take too much memory.
        """
        settlements, at = self.settlements, -1
        step = settlements[at].time_ms // REGIONAL_STEP_MS
        while -at < len(settlements) and settlements[at - 1].time_ms // REGIONAL_STEP_MS == step:
            at -= 1
        first = settlements[at]
        merged = dict(first.horizons)
        for key, time_ms in horizons.items():
            merged[key] = max(time_ms, merged.get(key, 0))
        settlements[at] = first._replace(horizons=tuple(merged.items()))
        self._horizons_to_come += len(merged) - len(first.horizons)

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
        return (
            self.withdrawn_bytes > max(0, bytes_max)
            or self._can_blur(bytes_max, tombstones)
            or self._backlog_to_blur(bytes_max) is not None
        )

    def shrink(self, bytes_max: int, tombstones: ExpiredIds) -> None:
        """Drops the oldest page of `withdrawn`, and of `lost`, if that set is too large.

        Of the backlogs, the largest loses its hashes. So an outage does not blur the few requests
        that were open in healthy regions.
        """
        if backlog := self._backlog_to_blur(bytes_max):
            backlog.blur()
            self.weigh_backlogs()
        if self.withdrawn_bytes > max(0, bytes_max):
            self.withdrawn.forget(self.withdrawn.pages[0].time_ms, 1)
        if self._can_blur(bytes_max, tombstones):
            self._blur()

    def _backlog_to_blur(self, bytes_max: int) -> Backlog | None:
        if self.backlog_ids_bytes <= max(0, bytes_max):
            return None
        largest = max(self.backlogs.values(), key=lambda backlog: len(backlog.ids))
        return largest if len(largest.ids) > KEPT_IDS_MAX else None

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
