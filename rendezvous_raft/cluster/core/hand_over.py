"""Cuts the state of a sealed shard into parts for the home shard, and reads such parts.

A part is JSON: `[shard, identity, number, rows]`. The parts depend only on what the seal froze, so
every node of the shard makes the same ones, at any time. The format must not change: a transfer can
continue on a node of another version.

The home shard keeps running between two parts, so the order of the rows matters. A range comes
before the hashes that it outlives, and the hashes of lost requests after their tombstones.
Backlogs come first, so that a home shard that cannot read them adopts nothing.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from functools import reduce
from typing import Any, NamedTuple, TypeAlias

from rendezvous_raft.cluster.core.commands import BACKLOGS_VERSION, COVERAGE_VERSION, NewBranch
from rendezvous_raft.cluster.core.evidence import Doubt
from rendezvous_raft.cluster.core.memory import HASH_BYTES, ExpiredIds
from rendezvous_raft.cluster.core.model import Branch, State
from rendezvous_raft.cluster.core.past import Backlog, Commit, Expiry, IdRange, Past, Place
from rendezvous_raft.cluster.core.shards import Sharding
from rendezvous_raft.protocol.shard_map import shard_of
from rendezvous_raft.types import BranchKind, Region, RequestId

PART_BYTES = 64 * 1024
"""A part ends with the row that reaches this size. Applying it takes some milliseconds."""
BRANCHES_PER_ROW = 8
"""With the most and longest names of regions, they still fit into a command."""
HORIZONS_PER_ROW = 200
_NUMBER_MAX = 2**62
_SEEN = "!"
"""Ends the locator of a branch in `Past.seen`. It is no character of Base64."""
_LISTED, _ADDED = ".", "*"
"""If a branch has added regions, one of these for each region precedes its locator. They are no
characters of Base64 either, so a home shard before `COVERAGE_VERSION` takes all for listed."""
_ID_SETS = ("withdrawn", "expired requests", "expired branches", "lost")
_STORED_DOUBTS = ("", *(one for one in Doubt if one is not Doubt.CATCHING_UP))

Row: TypeAlias = list[object]


class HandedPast(NamedTuple):
    """Ranges and horizons. Either they count already, or when the tombstones end."""

    forgotten: IdRange
    lost_range: IdRange
    horizons: tuple[tuple[str, int], ...]
    is_pending: bool


class HandedIds(NamedTuple):
    """Hashes for one of the sets of `id_sets`."""

    name: str
    hashes: bytes


class HandedBacklog(NamedTuple):
    """A backlog, and some of its hashes."""

    place: Place
    backlog: Backlog
    hashes: bytes


class HandedBranch(NamedTuple):
    """A branch, and when it was closed in each region."""

    new: NewBranch
    at_ms: int
    closed_at_ms: list[int | None]
    writer: str = ""
    ended_by: tuple[str, ...] = ()
    is_seen: bool = False
    """Whether it is in `Past.seen`."""
    added: tuple[Region, ...] = ()
    """The regions of `new` that its writer did not list."""


class HandedRequest(NamedTuple):
    """A request with some of its branches."""

    request_id: RequestId
    at_ms: int
    is_revived: bool
    doubt: str
    is_continued: bool
    """Whether an earlier row had its first branches."""
    branches: list[HandedBranch]


class HandedEnd(NamedTuple):
    """The last row."""

    revision: int
    begun_ms: int
    adopter: int


Handed: TypeAlias = HandedPast | HandedIds | HandedBacklog | HandedRequest | HandedEnd


class Part(NamedTuple):
    """One part, as the home shard has read it."""

    shard: str
    identity: int
    number: int
    rows: list[Handed]

    @property
    def version(self) -> int:
        """The command version that a home shard needs to adopt it."""
        commits = [row.place.commit for row in self.rows if isinstance(row, HandedBacklog)]
        if Commit.UNLISTED in commits:
            return COVERAGE_VERSION
        return BACKLOGS_VERSION if commits else 1


def id_sets(state: State, past: Past) -> dict[str, ExpiredIds]:
    """Returns the sets of hashes that are handed over, in that order."""
    sets = past.withdrawn, state.expired_requests, state.expired_branches, past.lost
    return dict(zip(_ID_SETS, sets, strict=True))


def parts(state: State, part_bytes: int = PART_BYTES) -> Iterator[bytes]:
    """Yields the parts of a sealed shard. Pause between them as needed."""
    sharding, past = state.sharding, state.past
    if sharding is None or past is None or not sharding.sealed_at:
        raise ValueError("the shard is not sealed")
    head = f'["{sharding.name}",{int(past.identity or "0", 16)},'
    number, size, gathered = 0, 0, list[str]()
    for row in _rows(state, past, sharding):
        gathered.append(json.dumps(row, ensure_ascii=False, separators=(",", ":")))
        size += len(gathered[-1].encode())
        if size >= part_bytes or row[0] == "end":
            yield f"{head}{number},[{','.join(gathered)}]]".encode()
            number, size, gathered = number + 1, 0, []


def _rows(state: State, past: Past, sharding: Sharding) -> Iterator[Row]:
    for place, backlog in past.backlogs.items():
        for hashes in [page.hashes for page in backlog.ids.pages] or [b""]:
            yield ["backlog", place, backlog.facts(), b64encode(hashes).decode()]
    yield from _past_rows(past.forgotten, past.lost_range, past.horizons, is_pending=False)
    pending: dict[str, int] = {}
    for settlement in past.settlements:
        for prefix, time_ms in settlement.horizons:
            pending[prefix] = max(time_ms, pending.get(prefix, 0))
    yield from _past_rows(_joined(past.settlements), _joined(past.losses), pending, is_pending=True)
    for name, ids in id_sets(state, past).items():
        for page in ids.pages:
            yield ["ids", name, b64encode(page.hashes).decode()]
    for request in state.requests.values():
        head = [request.request_id, request.at_ms, request.is_revived, request.doubt]
        for start in range(0, len(request.branches) or 1, BRANCHES_PER_ROW):
            branches = request.branches[start : start + BRANCHES_PER_ROW]
            yield ["request", *head, start > 0, [_branch_fields(one, past) for one in branches]]
    yield ["end", sharding.sealed_at, past.begun_ms, sharding.sealed_for]


def _joined(expiries: Iterable[Expiry]) -> IdRange:
    return reduce(IdRange.joined, (expiry.requests for expiry in expiries), IdRange())


def _past_rows(
    forgotten: IdRange, lost: IdRange, horizons: dict[str, int], *, is_pending: bool
) -> Iterator[Row]:
    listed = list(horizons.items())
    for start in range(0, len(listed) or 1, HORIZONS_PER_ROW):
        yield ["past", forgotten, lost, listed[start : start + HORIZONS_PER_ROW], is_pending]


def _branch_fields(branch: Branch, past: Past) -> Row:
    # The names take the place of `true`, which the parts in stored logs may have.
    has_names = branch.monitored and (branch.writer or branch.ended_by)
    added = branch.template.added
    marks = "".join(_ADDED if one in added else _LISTED for one in added and branch.regions)
    return [
        [branch.branch_id, branch.service, branch.tag, branch.zone, branch.parent_branch_id],
        branch.kind.value,
        branch.regions,
        [branch.writer, *branch.ended_by] if has_names else branch.monitored,
        marks + b64encode(branch.locator).decode() + _SEEN * (branch.branch_id in past.seen),
        branch.at_ms,
        branch.closed_at_ms or [None] * branch.slots,
    ]


def read_part(encoded: bytes) -> Part | None:
    """Returns the content of a part, or None if it is damaged."""
    try:
        shard, identity, number, rows = json.loads(encoded.decode())
        found = [_read_row(row, shard) for row in rows]
        return Part(_text(shard), int(identity), _whole(number), found)
    except (ValueError, TypeError, OverflowError, RecursionError):
        return None


def _read_row(row: object, shard: str) -> Handed:
    match row:
        case ["past", forgotten, lost, list(horizons), bool(is_pending)]:
            found = tuple((_text(prefix), _whole(time_ms)) for prefix, time_ms in horizons)
            return HandedPast(_read_range(forgotten), _read_range(lost), found, is_pending)
        case ["ids", str(name), str(text)] if name in _ID_SETS:
            hashes = b64decode(text, validate=True)
            if not len(hashes) % HASH_BYTES:
                return HandedIds(name, hashes)
        case ["backlog", [service, tag, region, commit], [requests, blurred, *times], str(text)]:
            place = Place(_text(service), _text(tag), _text(region), Commit(_text(commit)))
            committed_ms, lead_ms = map(_whole, times)
            backlog = Backlog(_read_range(requests), _read_range(blurred), committed_ms, lead_ms)
            hashes = b64decode(text, validate=True)
            if not len(hashes) % HASH_BYTES:
                return HandedBacklog(place, backlog, hashes)
        case ["request", str(request_id), at_ms, bool(revived), doubt, bool(continued), list(some)]:
            if shard_of(request_id) == shard and doubt in _STORED_DOUBTS:
                branches = [*map(_read_branch, some)]
                return HandedRequest(
                    _text(request_id), _whole(at_ms), revived, _text(doubt), continued, branches
                )
        case ["end", revision, begun_ms, int(adopter)] if 0 <= adopter < 2**64:
            return HandedEnd(_whole(revision), _whole(begun_ms), adopter)
    raise ValueError("not a row")


def _read_range(fields: Any) -> IdRange:
    first_ms, last_ms, has_chosen = fields
    return IdRange(_whole(first_ms), _whole(last_ms), bool(has_chosen))


def _read_branch(fields: Any) -> HandedBranch:
    texts, kind, listed, monitored, locator, at_ms, closed = fields
    branch_id, service, tag, zone, parent = map(_text, texts)
    regions = tuple(map(_text, listed))
    if list(regions) != sorted(dict.fromkeys(regions)) or len(closed) != (len(regions) or 1):
        raise ValueError("the regions do not fit")
    content = BranchKind(kind), regions, zone, parent, bool(monitored), b64decode(locator)
    closed_at_ms = [None if time_ms is None else _whole(time_ms) for time_ms in closed]
    writer, *ended_by = map(_text, monitored) if isinstance(monitored, list) else ("",)
    new = NewBranch(branch_id, service, tag, *content)
    added = tuple(one for one, mark in zip(regions, locator, strict=False) if mark == _ADDED)
    names = writer, tuple(ended_by)
    return HandedBranch(new, _whole(at_ms), closed_at_ms, *names, _SEEN in locator, added)


def _text(value: object) -> Any:
    if not isinstance(value, str):
        raise TypeError("not text")
    value.encode()  # JSON allows lone surrogates, and snapshots do not
    return value


def _whole(value: object) -> int:
    if type(value) is not int or abs(value) > _NUMBER_MAX:
        raise TypeError("not a whole number")
    return value
