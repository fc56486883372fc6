"""Converts the state to and from the rows of a snapshot, and computes its digest.

A row is a list of `None`, `bool`, `int`, `str`, `bytes` and lists of those. The first row is the
head, with the format version, the revision and the cluster time. The last row is the end, with a
digest of all others. A snapshot is encoded row by row, so that no step takes long. Rows keep every
order that matters. Indexes that can be computed from other rows are left out, and built again when
the snapshot is loaded.

A snapshot has one row for a whole run. A digest has one for each of its members, so it does not
depend on which requests form runs.
"""

from __future__ import annotations

import hashlib
import itertools
import sys
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, TypeVar

from rendezvous_raft.cluster.core import results as r
from rendezvous_raft.cluster.core.commands import KEYED_ID_BYTES, RUNS_VERSION, NewBranch, Scope
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.memory import Answer, Page
from rendezvous_raft.cluster.core.model import (
    Branch,
    Coverage,
    GroupMember,
    LookUp,
    Request,
    State,
    WaitLease,
)
from rendezvous_raft.cluster.core.packing import (
    Packed,
    branch_ids_of,
    plain_numbers_of,
    templates_of,
    unpack,
)
from rendezvous_raft.cluster.core.past import Backlog, Commit, Expiry, IdRange, Past, Place
from rendezvous_raft.cluster.core.request import without_regions
from rendezvous_raft.cluster.core.results import CloseOutcome, Result
from rendezvous_raft.cluster.core.runs import Column, Run, numbers, place_in
from rendezvous_raft.cluster.core.shards import Retired, Sharding, shard_fields, shard_from
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.protocol.shard_map import ShardMap
from rendezvous_raft.types import BranchKind, RequestId, Revision, Service

FORMAT_VERSION = 1
ROW_LENGTH = 1_000
"""The most ids or branches in one row."""

_T = TypeVar("_T")
_REVISION_AND_SEQUENCE = slice(10, 12)
"""Their place in `_branch_fields`."""
_KINDS = {kind.value: kind for kind in BranchKind}

Row = list[object]
"""One row of a snapshot: its kind, followed by its fields."""


class SnapshotError(ValueError):
    """The rows are damaged or incomplete, or this version cannot read them."""


class _Watch:
    """Keeps what requests were before the machine changes them, until it is closed."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._changed = _Changed()
        machine.watchers.append(self._preserve)

    def _preserve(self, request: Request, branch: Branch | None) -> None:
        if isinstance(request, Run):
            if request not in self._changed.runs:
                self._changed.runs[request] = request.copy()
            return
        before = self._changed.requests.get(request.sequence)
        if before is None:
            before = self._changed.requests[request.sequence] = _Before.of(request)
        if branch is not None:
            if branch.sequence not in before.branches:
                before.branches[branch.sequence] = _branch_fields(branch)
        elif before.dependants is None:
            before.dependants = _dependant_fields(request)

    def close(self) -> None:
        """Ends the capture. Calling it again does nothing."""
        if self._preserve in self._machine.watchers:
            self._machine.watchers.remove(self._preserve)


class Capture(_Watch):
    """Captures the current state, and turns it into rows while the state machine continues.

    Requests are most of the state, so they are not copied. Before the machine changes a request, it
    calls the capture, which then keeps what will change. That costs the same for a large request as
    for a small one. Everything else is copied at the beginning, which takes less than a microsecond
    per request. Call `close` when no more rows are needed. Several captures can be open at the same
    time.
    """

    def __init__(self, machine: StateMachine) -> None:
        super().__init__(machine)
        self._parts = _Parts(machine.state)

    def rows(self) -> Iterator[Row]:
        """Yields all rows of the captured state. Pause between rows as needed."""
        return _framed(self._parts, self._changed)

    @property
    def revision(self) -> Revision:
        """The revision of the captured state."""
        return self._parts.revision

    def content(self) -> Iterator[Row]:
        """Yields the rows between head and end, for a `Digest`."""
        return _content(self._parts, self._changed)


class PartCapture(_Watch):
    """Captures the counters, and one of several equal shares of each collection of the state.

    Members compare these rows. Results of commands and tombstones are left out: members that loaded
    snapshots of older releases have the same ones with other times, or on other pages.
    """

    def __init__(self, machine: StateMachine, part: int, parts: int) -> None:
        super().__init__(machine)
        state = machine.state

        def share(whole: Collection[_T]) -> list[_T]:
            start, end = len(whole) * part // parts, len(whole) * (part + 1) // parts
            return list(itertools.islice(whole, start, end))

        orders = state.settled_order, state.open_order, state.overdue_order
        self._orders = [[(key, order[key]) for key in share(order)] for order in orders]
        past = _PastParts(state.past).rows() if state.past else ()
        sizes = [len(order) for order in orders]
        copied: list[Row] = [
            ["head", state.revision, state.time_ms, state.version, *sizes],
            ["counters", state.request_sequence, state.branch_sequence],
            *map(_lease_row, share(state.leases.values())),
            *map(_member_row, share(state.group_members.values())),
            *(_sharding_rows(state.sharding) if state.sharding else ()),
            *_coverage_rows(state),
        ]
        copied.extend(["announced", key, *names] for key, names in state.announced.items() if names)
        self._others: Iterator[Row] = itertools.chain(
            copied,
            (["number", *item] for item in share(state.numbers.items())),
            (["look-up", key, *found] for key, found in share(state.look_ups.items())),
            itertools.islice((row for row in past if row[0] != "unjudged"), part, None, parts),
        )

    def rows(self) -> Iterator[Row]:
        """Yields the rows, once. A request's rows begin with its place, which decides expiry."""
        yield from self._others
        for number, order in enumerate(self._orders):
            for place, (request_id, stored) in enumerate(order):
                for row in _rows_of(request_id, stored, self._changed):
                    yield [number, place, *row]


@dataclass(slots=True, eq=False)
class _Before:
    """What a request was before it changed."""

    last_activity_ms: int
    branch_count: int
    is_revived: bool
    doubt: str
    branches: dict[int, Row] = field(default_factory=dict)
    """The fields of the branches that have changed, by sequence."""
    dependants: Row | None = None
    """None if they have not changed."""

    @classmethod
    def of(cls, request: Request) -> _Before:
        """Returns what a request is now."""
        return cls(
            request.last_activity_ms, len(request.branches), request.is_revived, request.doubt
        )


@dataclass(slots=True, eq=False)
class _Changed:
    """What the machine has changed since a capture began."""

    requests: dict[int, _Before] = field(default_factory=dict)
    """By sequence, because an id can be used again once its tombstone is gone."""
    runs: dict[Run, Run] = field(default_factory=dict)
    """A copy of each run from before its first change."""


class _Parts:
    """Copies of the parts of a state, in the order of their rows. Requests are not copied."""

    def __init__(self, state: State) -> None:
        self.revision = state.revision
        self.time_ms = state.time_ms
        self.version = state.version
        self.counters: Row = [
            "counters",
            state.version,
            state.request_sequence,
            state.branch_sequence,
        ]
        self.numbers: Row = [[prefix, number] for prefix, number in state.numbers.items()]
        self.requests = state.requests.copy()
        self.leases = [_lease_row(lease) for lease in state.leases.values()]
        self.members = [_member_row(member) for member in state.group_members.values()]
        self.expired_requests = list(state.expired_requests.pages)
        self.expired_branches = list(state.expired_branches.pages)
        self.look_ups = list(state.look_ups.items())
        self.announced = [(service, list(regions)) for service, regions in state.announced.items()]
        self.coverages = list(_coverage_rows(state))
        self.past = state.past and _PastParts(state.past)
        self.sharding = list(_sharding_rows(state.sharding)) if state.sharding else []
        self.answers = [*state.answers.entries, *state.keyed_answers.entries]


class _PastParts:
    """Copies of the parts of a `Past`."""

    def __init__(self, past: Past) -> None:
        ranges = list(past.forgotten), list(past.lost_range)
        self.head: Row = ["past", past.identity, past.begun_ms, *ranges]
        self.plain = (
            ("lost", list(past.lost.pages)),
            ("unjudged", list(past.unjudged.pages)),
            ("withdrawn", list(past.withdrawn.pages)),
            ("horizon", list(past.horizons.items())),
        )
        self.expiries = (("settlement", list(past.settlements)), ("loss", list(past.losses)))
        self.backlogs = [
            (_backlog_row(place, backlog), list(backlog.ids.pages))
            for place, backlog in past.backlogs.items()
        ]
        self.seen, self.ordered = past.seen.copy(), list(past.ordered)

    def rows(self) -> Iterator[Row]:
        """Yields the rows."""
        yield self.head
        for name, entries in self.plain:
            for entry in entries:
                yield [name, *entry]
        for name, expiries in self.expiries:
            for time_ms, requests, horizons in expiries:
                yield [name, time_ms, list(requests), [list(horizon) for horizon in horizons]]
        for row, pages in self.backlogs:
            yield row
            for page in pages:
                yield ["backlog ids", page.hashes]
        branch_ids, times = iter(self.seen), iter(self.seen.values())
        while some := list(itertools.islice(branch_ids, ROW_LENGTH)):
            yield ["seen", some, list(itertools.islice(times, ROW_LENGTH))]
        for service in self.ordered:
            yield ["ordered", service]


def _backlog_row(place: Place, backlog: Backlog) -> Row:
    progress = backlog.arrived_ms, backlog.proven_ms, backlog.sequence, backlog.examined
    return ["backlog", [*place[:3], place.commit.value], *backlog.facts(), *progress]


def rows(state: State) -> Iterator[Row]:
    """Yields the snapshot rows of a state, which must not change until the last one."""
    return _framed(_Parts(state), _Changed())


class Digest:
    """Computes the SHA-256 digest of a state, row by row.

    Two replicas at the same revision have the same digest. The digest leaves out the revision, the
    cluster time and the results of recent commands, so a command without effect does not change it.
    The digest at the end of a snapshot covers these too.
    """

    def __init__(self) -> None:
        self._hasher = hashlib.sha256()

    def add(self, row: Row) -> None:
        """Adds the next row of `Capture.content`."""
        if row[0] != "result":
            self._hasher.update(_bytes_of(row))

    def in_hexadecimal(self) -> str:
        """Returns the digest of the rows added so far."""
        return self._hasher.hexdigest()


def digest(state: State) -> str:
    """Returns the digest of a state. Goes through the whole state without a pause."""
    made = Digest()
    for row in _content(_Parts(state), _Changed()):
        made.add(row)
    return made.in_hexadecimal()


def _framed(parts: _Parts, changed: _Changed) -> Iterator[Row]:
    """Yields the head, the content, and an end with the digest of both."""
    hasher = hashlib.sha256()
    count = 0
    head: Row = ["head", FORMAT_VERSION, parts.revision, parts.time_ms]
    # Upgrade from 0.11.0: its members cannot read the row of a run.
    for row in itertools.chain(
        (head,), _content(parts, changed, in_runs=parts.version >= RUNS_VERSION)
    ):
        hasher.update(_bytes_of(row))
        count += 1
        yield row
    yield ["end", count + 1, hasher.hexdigest()]


class Loading:
    """Builds a state machine from the rows of a snapshot. Pause between rows as needed."""

    def __init__(self, limits: StateLimits | None = None) -> None:
        self._limits = limits
        self._state = State()
        self._hasher = hashlib.sha256()
        self._kind: object = None
        self._count = 0

    def add(self, row: Row) -> None:
        """Adds the next row. Raises `SnapshotError` if it is damaged or out of place."""
        if self._kind == "end":
            raise SnapshotError("rows after the end")
        self._kind = kind = _kind_of(row)
        self._count += 1
        if (kind == "head") != (self._count == 1):
            raise SnapshotError(f"row {self._count} is {kind!r}")
        if kind == "end":
            if row[1:] != [self._count, self._hasher.hexdigest()]:
                raise SnapshotError("the digest does not match the rows")
        else:
            self._hasher.update(_bytes_of(row))
            _load_row(self._state, row)

    def finish(self) -> StateMachine:
        """Returns the state machine. Takes about a microsecond per open branch.

        Raises:
            SnapshotError: the last row is missing.
        """
        if self._kind != "end":
            raise SnapshotError("the end is missing")
        _derive(self._state)
        return StateMachine(self._limits, self._state)


def load(source: Iterable[Row], limits: StateLimits | None = None) -> StateMachine:
    """Returns the state machine for the rows of a snapshot, without a pause.

    Raises:
        SnapshotError: the rows are damaged or incomplete, or have an unknown format version.
    """
    loading = Loading(limits)
    for row in source:
        loading.add(row)
    return loading.finish()


def _kind_of(row: object) -> object:
    if not isinstance(row, list) or not row:
        raise SnapshotError(f"{row!r} is not a row")
    return row[0]


def _bytes_of(row: Row) -> bytes:
    # `repr` would not do: the characters that it escapes depend on the version of Python.
    return ascii(row).encode()


def _content(parts: _Parts, changed: _Changed, *, in_runs: bool = False) -> Iterator[Row]:
    yield parts.counters
    if parts.numbers:  # without numbered ids, the digest is that of versions that had none
        yield ["numbers", parts.numbers]
    for request_id in parts.requests:
        stored: Any = parts.requests.stored(request_id)
        if not (in_runs and type(stored) is Run):
            yield from _rows_of(request_id, stored, changed)
        elif (run := changed.runs.get(stored, stored)).request_id == request_id:
            yield _run_row(run)
    for name, ids in zip(("settled", "open", "overdue"), parts.requests.orders(), strict=True):
        while some := list(itertools.islice(ids, ROW_LENGTH)):
            yield [name, some]
    yield from parts.leases
    yield from parts.members
    for page in parts.expired_requests:
        yield ["expired requests", *page]
    for page in parts.expired_branches:
        yield ["expired branches", *page]
    for service, regions in parts.announced:
        for start in range(0, len(regions), ROW_LENGTH):
            yield ["announced", service, regions[start : start + ROW_LENGTH]]
    yield from parts.coverages
    for branch_id, (request_id, service, time_ms, found) in parts.look_ups:
        yield ["look-up", branch_id, request_id, service, time_ms, list(found)]
    if parts.past:
        yield from parts.past.rows()
    yield from parts.sharding
    for answer in parts.answers:
        # Without a time, as in the first snapshots, it is 0.
        time = [answer.time_ms] if answer.time_ms else []
        yield ["result", answer.command_id, _result_fields(answer.result), *time]


def _coverage_rows(state: State) -> Iterator[Row]:
    for service, covered in state.coverages.items():
        for key, one in covered.items():
            yield ["coverage", service, *key, one.renewed_ms, one.is_live, one.arrived_ms]
    for service, sequence in state.narrowing.items():
        yield ["narrowing", service, sequence]


def _sharding_rows(sharding: Sharding) -> Iterator[Row]:
    shards = [*map(shard_fields, sharding.map.shards)]
    seal = [sharding.sealed_at, sharding.sealed_for]
    yield ["shard", sharding.name, sharding.map.version, shards, *seal, sharding.note]
    for name, count in sharding.parts_adopted.items():
        yield ["parts adopted", name, count]
    for name, retired in sharding.retired.items():
        yield ["retired", name, *retired]


def _lease_row(lease: WaitLease) -> Row:
    scope = _scope_fields(lease.scope)
    return ["lease", lease.lease_id, lease.request_id, lease.node, scope, lease.expires_ms]


def _member_row(member: GroupMember) -> Row:
    tags = list(member.tags)
    return ["member", member.subscriber_id, *member.key, tags, member.node, member.expires_ms]


def _rows_of(request_id: RequestId, stored: Request | Packed, changed: _Changed) -> Iterable[Row]:
    """Returns the rows of one request as it was, in whichever form the state has held it."""
    if isinstance(stored, tuple):
        row = _packed_row(request_id, stored)
        return (row,) if row else _request_rows(unpack(request_id, stored), {})
    if isinstance(stored, Run):
        return (_member_row_of(changed.runs.get(stored, stored), request_id),)
    return _request_rows(stored, changed.requests)


def _member_row_of(run: Run, request_id: RequestId) -> Row:
    """Returns what `_request_rows` yields for a member of a run, without a copy of that member."""
    place, branches = place_in(run.request_ids, request_id), []
    for one in run.columns:
        fields = _branch_fields(one)
        fields[0] = one.branch_ids[place]
        fields[_REVISION_AND_SEQUENCE] = one.revisions[place], one.sequences[place]
        branches.append(fields)
    head = request_id, run.at_ms, run.sequences[place], run.last_activity_ms
    return ["request", *head, [], branches]


def _run_row(run: Run) -> Row:
    """Returns the times and branches of the first member, and the ids and numbers of all."""
    head = [list(run.request_ids), run.sequences.tolist(), run.at_ms, run.last_activity_ms]
    branches = [[_branch_fields(one), *map(list, one.column)] for one in run.columns]
    return ["run", *head, branches]


def _packed_row(request_id: RequestId, packed: Packed) -> Row | None:
    """Returns what `_request_rows` yields for a packed request, or None if it has rarities.

    Most requests of a snapshot come this way, which builds no request and no branch.
    """
    numbers = plain_numbers_of(packed)
    if numbers is None:
        return None
    branches: list[Row] = []
    start = 3
    for branch_id, template in zip(branch_ids_of(packed), templates_of(packed), strict=True):
        regions = template.regions
        slots = len(regions) or 1
        fields: Row = [
            branch_id,
            template.service,
            template.tag,
            [*template.added] or template.kind._value_,
            [*regions],
            template.zone,
            "",
            template.monitored,
            template.locator,
            numbers[start],
            numbers[start + 1],
            numbers[start + 2],
            bytes((slots + 7) // 8),
            numbers[start + 3 : start + 3 + slots],
        ]
        if template.writer:
            fields.append(template.writer)
        branches.append(fields)
        start += 3 + slots
    return ["request", request_id, numbers[0], numbers[1], numbers[2], [], branches]


def _request_rows(request: Request, changed: dict[int, _Before]) -> Iterator[Row]:
    """Yields a request as it was. Branches beyond the first thousand have rows of their own."""
    before = changed.get(request.sequence)
    if before is None:
        is_plain = not (request.is_revived or request.doubt or request.dependants)
        if is_plain and len(request.branches) <= ROW_LENGTH:  # a fast path for most requests
            fields = [request.request_id, request.at_ms, request.sequence, request.last_activity_ms]
            yield ["request", *fields, [], [*map(_branch_fields, request.branches)]]
            return
        before = _Before.of(request)
    count, dependants = before.branch_count, before.dependants
    if dependants is None:
        dependants = _dependant_fields(request)
    head = [request.request_id, request.at_ms, request.sequence, before.last_activity_ms]
    yield ["request", *head, dependants, _part(request, changed, 0, count)]
    for start in range(ROW_LENGTH, count, ROW_LENGTH):
        yield ["branches", request.request_id, _part(request, changed, start, count)]
    if before.is_revived or before.doubt:
        yield ["revived", request.request_id, before.is_revived, before.doubt]


def _part(request: Request, changed: dict[int, _Before], start: int, count: int) -> list[Row]:
    # The request may have changed since the last row, so look again.
    before = changed.get(request.sequence)
    earlier = before.branches if before else {}
    part = request.branches[start : min(start + ROW_LENGTH, count)]
    return [earlier.get(branch.sequence) or _branch_fields(branch) for branch in part]


def _dependant_fields(request: Request) -> Row:
    return [[parent, list(children)] for parent, children in request.dependants.items()]


def _branch_fields(branch: Branch) -> Row:
    template = branch.template
    fields: Row = [
        branch.branch_id,
        template.service,
        template.tag,
        # Added regions take the place of the kind, which is regional then. `value` is slow.
        [*template.added] or template.kind._value_,
        list(template.regions),
        template.zone,
        branch.parent_branch_id,
        template.monitored,
        branch.locator,
        branch.at_ms,
        branch.revision,
        branch.sequence,
        # A mask can have 128 bits, but the integers of msgpack have at most 64.
        branch.open_mask.to_bytes((branch.slots + 7) // 8, "big"),
        branch.closed_at_ms and list(branch.closed_at_ms),
    ]
    if template.writer or branch.ended_by:  # without names, the row is that of earlier versions
        fields += template.writer, *branch.ended_by
    return fields


def _scope_fields(scope: Scope) -> Row:
    return [
        list(scope.services),
        scope.region,
        scope.tag,
        scope.zone,
        scope.waiter_service,
        scope.wait_dependencies,
    ]


def _result_fields(result: Result) -> Row:
    """Returns the fields of a result that the state keeps (`machine._REMEMBERED`)."""
    match result:
        case r.TimeAdvanced():
            return ["time", result.time_ms]
        case r.Rejected():
            return ["rejected", result.reason.value, result.detail]
        case r.RequestRegistered():
            return ["request", result.request_id, result.created]
        case r.BranchesRegistered():
            ids = list(result.branch_ids)
            return ["branches", result.request_id, ids, result.already_existed]
        case r.ManyRegistered():
            unusual = [[place, _result_fields(one)] for place, one in result.unusual]
            return ["many", result.first, unusual]
        case r.BranchesClosed():
            return ["closes", [outcome.value for outcome in result.outcomes]]
        case r.Nothing():
            return ["nothing"]
    raise TypeError(f"{type(result).__name__} is never remembered")


def _load_head(state: State, row: Row) -> None:
    _, version, *rest = row
    if version != FORMAT_VERSION:
        raise SnapshotError(f"format version {version!r} is not known")
    state.revision, state.time_ms = rest  # type: ignore[assignment]


def _load_row(state: State, row: Row) -> None:
    try:
        _load_row_unchecked(state, row)
    except (TypeError, ValueError, LookupError, AttributeError) as error:
        raise SnapshotError(f"row {row[:2]!r} cannot be read: {error}") from error


def _load_row_unchecked(state: State, row: Row) -> None:
    # This does not validate the content of the rows. The digest in the last row does.
    fields: list = row[1:]  # type: ignore[type-arg]
    match row[0]:
        case "head":
            _load_head(state, row)
        case "counters":
            state.version, state.request_sequence, state.branch_sequence = fields
        case "numbers":
            state.numbers.update((str(prefix), int(number)) for prefix, number in fields[0])
        case "request":
            _load_request(state, fields)
        case "run":
            _load_run(state, fields)
        case "branches":
            _load_branches(state, state.request_to_change(fields[0]), fields[1])
        case "settled":
            _load_order(state, state.settled_order, state.settled_order, fields[0])
        case "open":
            _load_order(state, state.open_order, state.open_order, fields[0])
        case "lease":
            lease_id, request_id, node, (services, *scope), expires_ms = fields
            lease_scope = Scope(tuple(services), *scope)
            state.add_lease(WaitLease(lease_id, request_id, node, lease_scope, expires_ms))
        case "member":
            subscriber_id, service, region, group, tags, node, expires_ms = fields
            key = (service, region, group)
            state.add_group_member(GroupMember(subscriber_id, key, tuple(tags), node, expires_ms))
        case "expired requests":
            state.expired_requests.add_page(Page(*fields))
        case "expired branches":
            state.expired_branches.add_page(Page(*fields))
        case "tombstone":  # written before tombstones were hashes
            request_id, expired_ms, branch_ids = fields
            state.expired_requests.add((request_id,), expired_ms)
            state.expired_branches.add(branch_ids, expired_ms)
        case "result":
            command_id, result = fields[:2]
            time_ms = fields[2] if len(fields) > 2 else 0
            is_keyed = len(command_id) == KEYED_ID_BYTES
            answers = state.keyed_answers if is_keyed else state.answers
            answers.add(Answer(time_ms, command_id, _load_result(result)))
        case kind:
            _load_evidence(state, kind, fields)


def _load_evidence(state: State, kind: object, fields: list[Any]) -> None:
    """Loads a row that only a state of `EVIDENCE_VERSION` or later has."""
    past = state.past
    match kind:
        case "overdue":
            _load_order(state, state.open_order, state.overdue_order, fields[0])
        case "revived":
            request = state.request_to_change(fields[0])
            request.is_revived, request.doubt = fields[1:]
            state.settle_if_closed(request)
        case "announced":
            for region in fields[1]:
                state.add_name(fields[0], region)
        case "coverage":
            service, region, tag, *facts = fields
            state.add_coverage(service, region, tag, Coverage(*facts))
        case "narrowing":
            state.narrowing[fields[0]] = fields[1]
        case "look-up":
            branch_id, request_id, service, time_ms, found = fields
            state.look_ups[branch_id] = LookUp(request_id, service, time_ms, tuple(found))
        case "past":
            identity, begun_ms, forgotten, lost_range = fields
            state.past = Past(identity, begun_ms, IdRange(*forgotten), IdRange(*lost_range))
        case "lost" if past:
            past.lost.add_page(Page(*fields))
        case "unjudged" if past:
            past.unjudged.add_page(Page(*fields))
        case "withdrawn" if past:
            past.withdrawn.add_page(Page(*fields))
        case "horizon" if past:
            past.horizons[fields[0]] = fields[1]
        case "settlement" if past:
            horizons = tuple((prefix, time_ms) for prefix, time_ms in fields[2])
            past.add_settlement(Expiry(fields[0], IdRange(*fields[1]), horizons))
        case "loss" if past:
            past.losses.append(Expiry(fields[0], IdRange(*fields[1])))
        case "backlog" if past:
            (service, tag, region, commit), requests, blurred, *numbers = fields
            place = Place(service, tag, region, Commit(commit))
            past.backlogs[place] = Backlog(IdRange(*requests), IdRange(*blurred), *numbers)
        case "backlog ids" if past and past.backlogs:
            next(reversed(past.backlogs.values())).ids.add_page(Page(0, fields[0]))
        case "seen" if past:
            for branch_id, seen_ms in zip(*fields, strict=True):
                past.seen[state.branches[branch_id].branch_id] = seen_ms  # shares the string
        case "ordered" if past:
            past.ordered[fields[0]] = None
        case _:
            _load_sharding(state, kind, fields)


def _load_sharding(state: State, kind: object, fields: list[Any]) -> None:
    """Loads a row that only a shard has."""
    match kind:
        case "shard":
            name, version, shards, sealed_at, sealed_for, note = fields
            shard_map = ShardMap(version, tuple(map(shard_from, shards)))
            state.sharding = Sharding(name, shard_map, sealed_at, sealed_for, note)
        case "parts adopted" if state.sharding:
            state.sharding.parts_adopted[fields[0]] = fields[1]
        case "retired" if state.sharding:
            state.sharding.retired[fields[0]] = Retired(*fields[1:])
        case _:
            raise ValueError(f"kind {kind!r} is not known")


def _load_request(state: State, fields: list) -> None:  # type: ignore[type-arg]
    request_id, at_ms, sequence, last_activity_ms, edges, branches = fields
    request = Request(request_id, at_ms, sequence, last_activity_ms)
    for parent, children in edges:
        for child in children:
            request.add_dependant(Service(sys.intern(parent)), Service(sys.intern(child)))
    state.add_request(request)
    state.put_open(request)
    _load_branches(state, request, branches)


def _load_run(state: State, fields: list[Any]) -> None:
    request_ids, sequences, at_ms, last_activity_ms, branches = fields
    first = Request(request_ids[0], at_ms, sequences[0], last_activity_ms)
    run = Run.like(first, tuple(request_ids), numbers(sequences))
    state.add_request(run)
    state.put_open(run)
    for of_first, branch_ids, revisions, own_sequences in branches:
        column = Column(tuple(branch_ids), numbers(revisions), numbers(own_sequences))
        _load_branch(state, run, of_first, (column,))
    state.settle_if_closed(run)


def _load_branches(state: State, request: Request, branches: list[list[Any]]) -> None:
    for fields in branches:
        _load_branch(state, request, fields)
    state.settle_if_closed(request)  # a later row has its place


def _load_branch(
    state: State, request: Request, fields: list[Any], columns: tuple[Column, ...] = ()
) -> None:
    branch_id, service, tag, kind, regions, *middle, open_mask, closed_at_ms = fields[:14]
    writer, *ended_by = fields[14:] or [""]
    zone, parent, monitored, locator, at_ms, revision, sequence = middle
    added = tuple(kind) if isinstance(kind, list) else ()
    kind = BranchKind.REGIONAL if added else _KINDS[kind]
    new = NewBranch(branch_id, service, tag, kind, tuple(regions), zone, parent, monitored, locator)
    shapes, additions = {branch_id: without_regions(new, added)}, {branch_id: added}
    (branch,) = state.add_branches(
        request, shapes, writer, at_ms, revision, sequence, additions, columns
    )
    branch.open_mask = int.from_bytes(open_mask, "big")
    branch.closed_at_ms = closed_at_ms and list(closed_at_ms)
    if ended_by:
        branch.ended_by = tuple(map(sys.intern, ended_by))
    if not branch.open_mask:
        del request.open_branches[branch_id]


def _load_order(
    state: State, source: dict[RequestId, Any], order: dict[RequestId, Any], ids: list[RequestId]
) -> None:
    """Moves requests to the end of an order. If one is missing, the digest will not match."""
    for request_id in ids:
        if request_id in source:
            stored = source.pop(request_id)
            order[state.requests.id_of(request_id, stored)] = stored


def _load_result(fields: list) -> Result:  # type: ignore[type-arg]
    match fields:
        case ["time", time_ms]:
            return r.TimeAdvanced(time_ms)
        case ["rejected", reason, detail]:
            return r.Rejected(r.Reason(reason), detail)
        case ["request", request_id, created]:
            return r.RequestRegistered(request_id, created)
        case ["branches", request_id, branch_ids, existed]:
            return r.BranchesRegistered(request_id, tuple(branch_ids), existed)
        case ["many", first, unusual]:
            results: list[Any] = [(place, _load_result(one)) for place, one in unusual]
            return r.ManyRegistered(first, tuple(results))
        case ["closes", outcomes]:
            return r.BranchesClosed(tuple(CloseOutcome(value) for value in outcomes))
        case ["nothing"]:
            return r.Nothing()
    raise ValueError(f"result {fields[:1]!r} is not known")


def _derive(state: State) -> None:
    """Builds the lists and counts of the open branches."""
    requests = dict.fromkeys((*state.open_order.values(), *state.overdue_order.values()))
    still_open = [branch for request in requests for branch in request.open_branches.values()]
    state.add_open(sorted(still_open, key=lambda branch: branch.sequence))
    state.request_order.sort()
    if state.past:
        state.past.weigh_backlogs()
