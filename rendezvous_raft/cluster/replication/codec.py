"""Encodes and decodes the commands of the metadata store.

A command is a msgpack array `[version, kind, command id, fields…]`. Versions are part of the
format: what this version does not know is a `CodecError`, and a node that meets one in its log
halts instead of guessing, for every guess would be a silent divergence.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from itertools import starmap
from operator import attrgetter, itemgetter
from typing import Any

import msgpack

from rendezvous_raft.cluster.core.commands import (
    BACKLOGS_VERSION,
    BATCHES_VERSION,
    COVERAGE_VERSION,
    EVIDENCE_VERSION,
    GROUPS_VERSION,
    RUNS_VERSION,
    SHARDS_VERSION,
    WRITERS_VERSION,
    ActivateVersion,
    AdoptPart,
    AnnounceNames,
    Barrier,
    BeginPast,
    BeginWait,
    Close,
    CloseBranches,
    CloseRun,
    Command,
    CopyShardMap,
    CoverRegions,
    EndWait,
    EvictRequests,
    ExpireRequests,
    ForgetNames,
    JoinGroup,
    LeaveGroups,
    LookUpBranches,
    NewBranch,
    Pulse,
    PutShard,
    RegisterBranches,
    RegisterMany,
    RegisterNumbered,
    RegisterRequest,
    RenewMembers,
    Scope,
    SealShard,
    SetShardNote,
    WantedBranch,
)
from rendezvous_raft.cluster.core.shards import shard_fields, shard_from
from rendezvous_raft.cluster.replication.entries import Entry, read_entry
from rendezvous_raft.cluster.replication.machines import CodecError
from rendezvous_raft.protocol.limits import LIMIT_RANGES
from rendezvous_raft.protocol.shard_map import ShardMap
from rendezvous_raft.types import BranchKind

COMMAND_VERSION = RUNS_VERSION
"""The highest command version that this software can apply. Each kind of command is encoded with
the version that introduced it, so an older version can read every command that it knows."""
WHOLE_MAX = 2**48
"""The largest number in a command: 8,900 years in milliseconds. Sums of larger ones would not fit
into a snapshot."""
_PULSE_MS_MAX = LIMIT_RANGES["pulse_elapsed_ms_max"][1]

_KIND_ORDER = (BranchKind.REGIONAL, BranchKind.GLOBAL, BranchKind.REGIONLESS)
"""The position of a kind is its code."""
_KINDS = dict(enumerate(_KIND_ORDER))
_last_regions: dict[int, tuple[str, ...]] = {}
"""The set of regions that was decoded last, by its size."""
_LAST_REGIONS_MAX = 64
_last_shapes: dict[int, tuple[object, tuple[NewBranch, ...]]] = {}
"""The fields and the branches that `_decode_shapes` saw last, by their number."""
_LAST_SHAPES_MAX = 4
"""Few, because an entry can take megabytes."""
_NO_SHAPES = None, ()
_monitored_of = itemgetter(7)
_in_order_of = attrgetter("in_order")


class _Packer(threading.local):
    """Making a packer takes longer than packing a command."""

    def __init__(self) -> None:
        self.pack = msgpack.Packer().pack


_packer = _Packer()


def decode_entry(encoded: bytes) -> Entry[Command]:
    """Decodes a log entry of the metadata store. Raises `CodecError`."""
    return read_entry(encoded, command_from)


def encode_command(command: Command) -> bytes:
    """Returns a command as one msgpack value."""
    kind, fields = _ENCODERS[type(command)](command)
    if caller := getattr(command, "caller", ""):
        kind, fields = f"{kind}-by", [*fields, caller]
    encoded: bytes = _packer.pack([_VERSIONS[kind], kind, command.command_id, *fields])
    return encoded


def decode_command(encoded: bytes) -> Command:
    """Decodes a command.

    Raises:
        CodecError: they are not a command that this version understands.
    """
    try:
        fields = msgpack.unpackb(encoded, use_list=False)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise CodecError(f"not a command: {error}") from error
    return command_from(fields)


def command_from(plain: object) -> Command:
    """Returns the command for an unpacked msgpack value. Raises `CodecError`."""
    if not isinstance(plain, tuple) or len(plain) < 3:
        raise CodecError("a command is an array of at least three")
    version, kind, command_id = plain[:3]
    decoders = _DECODERS.get(version) if isinstance(version, int) else None
    if decoders is None:
        raise CodecError(f"unknown command v{version!r}")
    decoder = decoders.get(kind) if isinstance(kind, str) else None
    if decoder is None or not isinstance(command_id, bytes):
        raise CodecError(f"unknown kind of command {kind!r} in v{version}")
    try:
        return decoder(*plain[2:])
    except (TypeError, ValueError, KeyError) as error:
        raise CodecError(f"fields of {kind!r} cannot be read: {error}") from error


def _text(value: object) -> Any:
    if not isinstance(value, str):
        raise TypeError(f"{value!r} is not text")
    return value


def _whole(value: object, highest: int = WHOLE_MAX) -> int:
    if type(value) is not int:
        raise TypeError(f"{value!r} is not a whole number")
    if not -WHOLE_MAX <= value <= highest:
        raise ValueError(f"{value} is higher than {highest}, or too low")
    return value


def _bytes(value: object) -> bytes:
    if not isinstance(value, bytes):
        raise TypeError(f"{value!r} is not bytes")
    return value


def _flag(value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError(f"{value!r} is not a flag")
    return value


def _texts(values: object) -> tuple[Any, ...]:
    if not isinstance(values, tuple):
        raise TypeError(f"{values!r} is not a list")
    for text in values:
        if type(text) is not str:
            _text(text)
    return values


def _regions(names: Any) -> tuple[Any, ...]:
    """Checks a set of regions once. Equal sets become one object, which is quick to look up.

    Hashing a hundred new strings takes twice as long as unpacking them. So the set is first
    compared with the last one of its size.
    """
    regions = _last_regions.get(len(names))
    if regions is None or regions != names:
        if len(_last_regions) >= _LAST_REGIONS_MAX:
            _last_regions.clear()
        regions = _last_regions[len(names)] = _texts(names)
    return regions


def _encode_scope(scope: Scope) -> list[object]:
    return [
        scope.services,
        scope.region,
        scope.tag,
        scope.zone,
        scope.waiter_service,
        scope.wait_dependencies,
    ]


def _decode_scope(fields: tuple[Any, ...]) -> Scope:
    services, region, tag, zone, waiter_service, wait_dependencies = fields
    return Scope(
        _texts(services),
        _text(region),
        _text(tag),
        None if zone is None else _text(zone),
        _text(waiter_service),
        _flag(wait_dependencies),
    )


def _encode_branch(branch: NewBranch) -> list[object]:
    return [
        branch.branch_id,
        branch.service,
        branch.tag,
        _KIND_ORDER.index(branch.kind),
        branch.regions,
        branch.zone,
        branch.parent_branch_id,
        branch.monitored,
        branch.locator,
    ]


def _decode_branch(fields: tuple[Any, ...]) -> NewBranch:
    branch_id, service, tag, kind, regions, zone, parent, monitored, locator = fields
    # No call for each field, because this decoder runs most often, on every node.
    are_texts = str is type(branch_id) is type(service) is type(tag) is type(zone) is type(parent)
    if not (are_texts and type(monitored) is bool and type(locator) is bytes):
        for text in (branch_id, service, tag, zone, parent):
            _text(text)
        _flag(monitored)
        raise TypeError("a locator is bytes")
    # Positional arguments are much faster than keywords here.
    return NewBranch(
        branch_id,
        service,
        tag,
        _KINDS[kind],
        _regions(regions),
        zone,
        parent,
        monitored,
        locator,
    )


def _decode_shapes(plain: Any) -> tuple[NewBranch, ...]:
    """Decodes branches without their final ids. An application repeats the same ones."""
    fields, shapes = _last_shapes.get(len(plain), _NO_SHAPES)
    # Whether a command is valid must not depend on earlier ones, but 1 equals True.
    if fields != plain or not {*map(type, map(_monitored_of, plain))} <= {bool}:
        shapes = tuple(map(_decode_branch, plain))
        if len(_last_shapes) >= _LAST_SHAPES_MAX:
            _last_shapes.clear()
        _last_shapes[len(plain)] = plain, shapes
    return shapes


def _decode_many(command_id: Any, *fields: Any) -> RegisterMany:
    request_ids, counts, branch_ids, numbers, shapes, at_ms, caller = fields
    if not (type(counts) is type(numbers) is tuple and {*map(type, counts + numbers)} <= {int}):
        raise TypeError("the counts and the numbers of shapes are lists of whole numbers")
    if not 0 < len(_texts(request_ids)) == len(counts) or min(counts + numbers) < 0:
        raise ValueError("each registration needs a request, and no number may be negative")
    if not sum(counts) == len(_texts(branch_ids)) == len(numbers):
        raise ValueError("each branch needs a registration, an id and a shape")
    if max(numbers, default=-1) >= len(shapes):
        raise ValueError("a branch has an unknown shape")
    shapes = _decode_shapes(shapes)
    return RegisterMany(
        command_id, request_ids, counts, branch_ids, numbers, shapes, _whole(at_ms), _text(caller)
    )


def _encode_closes(command: CloseBranches) -> tuple[str, list[object]]:
    closes = command.closes
    if isinstance(closes, CloseRun):
        how = closes.region, closes.all_regions, closes.in_order
        return "close-run", [closes.branch_ids, *how, command.at_ms]
    if any(map(_in_order_of, closes)):
        fields = [[x.branch_id, x.region, x.all_regions, x.in_order] for x in closes]
        return "ordered", [fields, command.at_ms]
    return "closes", [[[x.branch_id, x.region, x.all_regions] for x in closes], command.at_ms]


def _decode_ordered(command_id: Any, plain: Any, at_ms: Any, caller: Any) -> CloseBranches:
    for branch_id, region, all_regions, in_order in plain:
        are_texts = str is type(branch_id) is type(region)
        if not (are_texts and bool is type(all_regions) is type(in_order)):
            raise TypeError("a close has two texts and two flags")
    return CloseBranches(command_id, tuple(starmap(Close, plain)), _whole(at_ms), _text(caller))


def _decode_close_run(command_id: Any, *fields: Any) -> CloseBranches:
    branch_ids, region, all_regions, in_order, at_ms, caller = fields
    if not branch_ids:
        raise ValueError("a run of closes needs a branch")
    closes = CloseRun(_texts(branch_ids), _text(region), _flag(all_regions), _flag(in_order))
    return CloseBranches(command_id, closes, _whole(at_ms), _text(caller))


def _decode_closes(plain: Any) -> tuple[Close, ...]:
    for branch_id, region, all_regions in plain:
        if not (str is type(branch_id) is type(region) and type(all_regions) is bool):
            _texts((branch_id, region))
            _flag(all_regions)
    return tuple(starmap(Close, plain))


def _decode_activate(command_id: Any, version: object) -> ActivateVersion:
    if _whole(version) > COMMAND_VERSION:
        raise ValueError(f"version {version} is not supported here")
    return ActivateVersion(command_id, _whole(version))


_ENCODERS: dict[type, Callable[[Any], tuple[str, list[object]]]] = {
    RegisterRequest: lambda c: ("request", [c.request_id, c.at_ms]),
    RegisterBranches: lambda c: (
        "branches",
        [c.request_id, [*map(_encode_branch, c.branches)], c.at_ms],
    ),
    RegisterMany: lambda c: (
        "many",
        [
            *(c.request_ids, c.counts, c.branch_ids, c.shape_numbers),
            [*map(_encode_branch, c.shapes)],
            c.at_ms,
        ],
    ),
    RegisterNumbered: lambda c: (
        "numbered",
        [c.request_id, c.prefix, [*map(_encode_branch, c.branches)], c.at_ms],
    ),
    CloseBranches: _encode_closes,
    BeginWait: lambda c: (
        "begin-wait",
        [c.lease_id, c.request_id, c.node, _encode_scope(c.scope), c.ttl_ms],
    ),
    EndWait: lambda c: ("end-wait", [c.lease_id]),
    JoinGroup: lambda c: (
        "join-group",
        [c.subscriber_id, c.service, c.region, c.group, c.tags, c.node, c.ttl_ms],
    ),
    RenewMembers: lambda c: ("renew-members", [c.subscriber_ids, c.ttl_ms]),
    LeaveGroups: lambda c: ("leave-groups", [c.subscriber_ids]),
    Pulse: lambda c: ("pulse", [c.elapsed_ms]),
    ExpireRequests: lambda c: (
        "expire",
        [c.settled_ttl_ms, c.open_ttl_ms, c.tombstone_ttl_ms, c.keep, c.requests_max],
    ),
    EvictRequests: lambda c: (
        "evict",
        [c.idle_ms, c.keep, c.requests_max, c.tombstone_ttl_ms, c.lost_bytes_max],
    ),
    BeginPast: lambda c: ("begin-past", [c.identity, c.at_ms, c.started_ms, c.lifetime_ms]),
    LookUpBranches: lambda c: (
        "look-up",
        [[[b.branch_id, b.request_id, b.service] for b in c.branches], c.at_ms],
    ),
    AnnounceNames: lambda c: ("announce", [c.names]),
    CoverRegions: lambda c: ("cover", [c.names, c.at_ms]),
    ForgetNames: lambda c: ("forget-names", [c.service, c.region]),
    PutShard: lambda c: ("put-shard", [c.expected_version, shard_fields(c.shard), c.at_ms]),
    SetShardNote: lambda c: ("shard-note", [c.expected, c.note]),
    CopyShardMap: lambda c: (
        "shard-map",
        [c.shard_map.version, [*map(shard_fields, c.shard_map.shards)], c.identity],
    ),
    SealShard: lambda c: ("seal", [c.name]),
    AdoptPart: lambda c: ("adopt", [c.part, c.at_ms]),
    ActivateVersion: lambda c: ("activate", [c.version]),
    Barrier: lambda _: ("barrier", []),
}

_DECODERS_V1: dict[str, Callable[..., Command]] = {
    "request": lambda i, rid, at: RegisterRequest(i, _text(rid), _whole(at)),
    "branches": lambda i, rid, branches, at: RegisterBranches(
        i, _text(rid), tuple(map(_decode_branch, branches)), _whole(at)
    ),
    "numbered": lambda i, rid, prefix, branches, at: RegisterNumbered(
        i, _text(rid), _text(prefix), _decode_shapes(branches), _whole(at)
    ),
    "closes": lambda i, closes, at: CloseBranches(i, _decode_closes(closes), _whole(at)),
    "begin-wait": lambda i, lease, rid, node, scope, ttl: BeginWait(
        i, _text(lease), _text(rid), _text(node), _decode_scope(scope), _whole(ttl)
    ),
    "end-wait": lambda i, lease: EndWait(i, _text(lease)),
    "pulse": lambda i, elapsed: Pulse(i, _whole(elapsed, _PULSE_MS_MAX)),
    "expire": lambda i, settled, open_, stone, keep, bound: ExpireRequests(
        i, _whole(settled), _whole(open_), _whole(stone), _texts(keep), _whole(bound)
    ),
    "activate": _decode_activate,
    "barrier": lambda i: Barrier(i),
}
_DECODERS_V2: dict[str, Callable[..., Command]] = {
    "join-group": lambda i, member, service, region, group, tags, node, ttl: JoinGroup(
        i,
        _text(member),
        _text(service),
        _text(region),
        _text(group),
        _texts(tags),
        _text(node),
        _whole(ttl),
    ),
    "renew-members": lambda i, members, ttl: RenewMembers(i, _texts(members), _whole(ttl)),
    "leave-groups": lambda i, members: LeaveGroups(i, _texts(members)),
}
_DECODERS_V3: dict[str, Callable[..., Command]] = {
    "evict": lambda i, idle, keep, bound, stone, room: EvictRequests(
        i, _whole(idle), _texts(keep), _whole(bound), _whole(stone), _whole(room)
    ),
    "begin-past": lambda i, identity, at, started, lifetime: BeginPast(
        i, _text(identity), _whole(at), _whole(started), _whole(lifetime)
    ),
    "look-up": lambda i, branches, at: LookUpBranches(
        i, tuple([WantedBranch(*_texts(b)) for b in branches]), _whole(at)
    ),
    "announce": lambda i, names: AnnounceNames(
        i, tuple([(service, region) for service, region in map(_texts, names)])
    ),
    "forget-names": lambda i, service, region: ForgetNames(i, _text(service), _text(region)),
}
_DECODERS_V4: dict[str, Callable[..., Command]] = {
    "put-shard": lambda i, version, shard, at: PutShard(
        i, _whole(version), shard_from(shard), _whole(at)
    ),
    "shard-note": lambda i, expected, note: SetShardNote(i, _text(expected), _text(note)),
    "shard-map": lambda i, version, shards, identity: CopyShardMap(
        i, ShardMap(_whole(version), tuple(map(shard_from, shards))), _whole(identity, 2**64 - 1)
    ),
    "seal": lambda i, name: SealShard(i, _text(name)),
    "adopt": lambda i, part, at: AdoptPart(i, _bytes(part), _whole(at)),
}
_DECODERS_V5: dict[str, Callable[..., Command]] = {
    "branches-by": lambda i, rid, branches, at, by: RegisterBranches(
        i, _text(rid), tuple(map(_decode_branch, branches)), _whole(at), _text(by)
    ),
    "numbered-by": lambda i, rid, prefix, branches, at, by: RegisterNumbered(
        i, _text(rid), _text(prefix), _decode_shapes(branches), _whole(at), _text(by)
    ),
    "closes-by": lambda i, closes, at, by: CloseBranches(
        i, _decode_closes(closes), _whole(at), _text(by)
    ),
}
_DECODERS_V6: dict[str, Callable[..., Command]] = {
    "many": lambda *fields: _decode_many(*fields, ""),
    "many-by": _decode_many,
}
_DECODERS_V7: dict[str, Callable[..., Command]] = {
    "ordered": lambda i, closes, at: _decode_ordered(i, closes, at, ""),
    "ordered-by": _decode_ordered,
}
_DECODERS_V8: dict[str, Callable[..., Command]] = {
    "cover": lambda i, names, at: CoverRegions(
        i, tuple([(one, region, tag) for one, region, tag in map(_texts, names)]), _whole(at)
    ),
}
_DECODERS_V9: dict[str, Callable[..., Command]] = {
    "close-run": lambda *fields: _decode_close_run(*fields, ""),
    "close-run-by": _decode_close_run,
}
_DECODERS = {
    1: _DECODERS_V1,
    GROUPS_VERSION: _DECODERS_V2,
    EVIDENCE_VERSION: _DECODERS_V3,
    SHARDS_VERSION: _DECODERS_V4,
    WRITERS_VERSION: _DECODERS_V5,
    BATCHES_VERSION: _DECODERS_V6,
    BACKLOGS_VERSION: _DECODERS_V7,
    COVERAGE_VERSION: _DECODERS_V8,
    RUNS_VERSION: _DECODERS_V9,
}
"""The kinds of commands, by the version that introduced them."""
_VERSIONS = {kind: version for version, kinds in _DECODERS.items() for kind in kinds}
