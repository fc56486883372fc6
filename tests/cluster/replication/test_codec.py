"""Commands and entries as bytes: back as they were, or a `CodecError`, nothing else."""

from __future__ import annotations

from typing import get_args

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.replication.codec import (
    COMMAND_VERSION,
    WHOLE_MAX,
    decode_command,
    decode_entry,
    encode_command,
)
from rendezvous_raft.cluster.replication.entries import encode_entry
from rendezvous_raft.cluster.replication.machines import CodecError
from rendezvous_raft.protocol.shard_map import Endpoint, Shard, ShardMap, ShardState
from rendezvous_raft.types import BranchKind, CommandId

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
counts = st.integers(0, WHOLE_MAX)
ids = st.binary(max_size=16).map(CommandId)
text_tuples = st.lists(texts, max_size=3).map(tuple)
scopes = st.builds(
    c.Scope,
    services=text_tuples,
    region=texts,
    tag=texts,
    zone=st.none() | texts,
    waiter_service=texts,
    wait_dependencies=st.booleans(),
)
branches = st.builds(
    c.NewBranch,
    branch_id=texts,
    service=texts,
    tag=texts,
    kind=st.sampled_from(BranchKind),
    regions=text_tuples,
    zone=texts,
    parent_branch_id=texts,
    monitored=st.booleans(),
    locator=st.binary(max_size=8),
)
closes = st.builds(
    c.Close, branch_id=texts, region=texts, all_regions=st.booleans(), in_order=st.booleans()
)
identities = st.integers(0, 2**64 - 1)
shards = st.builds(
    Shard,
    texts,
    st.sampled_from(ShardState),
    identities,
    st.tuples(st.builds(Endpoint, texts, texts)),
)
registrations = st.builds(
    c.RegisterBranches, ids, texts, st.lists(branches, max_size=2).map(tuple), counts
)
COMMANDS = {
    c.RegisterMany: st.builds(
        batches.merge,
        ids,
        st.lists(registrations, min_size=1, max_size=3),
        at_ms=counts,
        caller=texts,
        bytes_max=st.just(2**20),
    ),
    c.RegisterRequest: st.builds(c.RegisterRequest, ids, texts, counts),
    c.RegisterBranches: st.builds(
        c.RegisterBranches, ids, texts, st.lists(branches, max_size=3).map(tuple), counts
    ),
    c.RegisterNumbered: st.builds(
        c.RegisterNumbered, ids, texts, texts, st.lists(branches, max_size=3).map(tuple), counts
    ),
    c.CloseBranches: st.builds(
        c.CloseBranches, ids, st.lists(closes, max_size=3).map(tuple), counts
    ),
    c.BeginWait: st.builds(c.BeginWait, ids, texts, texts, texts, scopes, counts),
    c.EndWait: st.builds(c.EndWait, ids, texts),
    c.JoinGroup: st.builds(
        c.JoinGroup, ids, texts, texts, texts, texts, text_tuples, texts, counts
    ),
    c.RenewMembers: st.builds(c.RenewMembers, ids, text_tuples, counts),
    c.LeaveGroups: st.builds(c.LeaveGroups, ids, text_tuples),
    c.EvictRequests: st.builds(c.EvictRequests, ids, counts, text_tuples, counts, counts, counts),
    c.BeginPast: st.builds(c.BeginPast, ids, texts, counts, counts, counts),
    c.LookUpBranches: st.builds(
        c.LookUpBranches, ids, st.tuples(st.builds(c.WantedBranch, texts, texts, texts)), counts
    ),
    c.AnnounceNames: st.builds(c.AnnounceNames, ids, st.lists(st.tuples(texts, texts)).map(tuple)),
    c.CoverRegions: st.builds(
        c.CoverRegions, ids, st.lists(st.tuples(texts, texts, texts)).map(tuple), counts
    ),
    c.ForgetNames: st.builds(c.ForgetNames, ids, texts, texts),
    c.PutShard: st.builds(c.PutShard, ids, counts, shards, counts),
    c.SetShardNote: st.builds(c.SetShardNote, ids, texts, texts),
    c.CopyShardMap: st.builds(
        c.CopyShardMap, ids, st.builds(ShardMap, counts, st.tuples(shards)), identities
    ),
    c.SealShard: st.builds(c.SealShard, ids, texts),
    c.AdoptPart: st.builds(c.AdoptPart, ids, st.binary(max_size=8), counts),
    c.Pulse: st.builds(c.Pulse, ids, st.integers(0, 86_400_000)),
    c.ExpireRequests: st.builds(c.ExpireRequests, ids, counts, counts, counts, text_tuples, counts),
    c.ActivateVersion: st.builds(c.ActivateVersion, ids, st.integers(0, COMMAND_VERSION)),
    c.Barrier: st.builds(c.Barrier, ids),
}
commands = st.one_of(*COMMANDS.values())


def test_every_kind_of_command_is_covered() -> None:
    assert set(COMMANDS) == set(get_args(c.Command))


@pytest.mark.parametrize("kind", COMMANDS, ids=lambda kind: kind.__name__)
def test_a_command_comes_back_as_it_was(kind: type[c.Command]) -> None:
    @given(command=COMMANDS[kind])
    def check(command: c.Command) -> None:
        assert decode_command(encode_command(command)) == command

    check()


@given(st.binary(max_size=8), counts, st.lists(commands, max_size=4))
def test_an_entry_comes_back_as_it_was(
    origin: bytes, sequence: int, carried: list[c.Command]
) -> None:
    entry = decode_entry(encode_entry(origin, sequence, map(encode_command, carried)))
    assert (entry.origin, entry.sequence, entry.commands) == (origin, sequence, tuple(carried))


@given(commands)
def test_the_same_command_has_the_same_bytes(command: c.Command) -> None:
    assert encode_command(command) == encode_command(decode_command(encode_command(command)))


plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | texts | st.binary(max_size=6),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=12,
)


@given(st.binary(max_size=200) | plain.map(msgpack.packb))
def test_arbitrary_bytes_are_a_codec_error_or_nothing(encoded: bytes) -> None:
    for decode in (decode_command, decode_entry):
        try:
            decode(encoded)
        except CodecError:
            continue


@given(commands, plain, st.integers(0, 9))
def test_a_field_of_another_type_is_a_codec_error_or_another_command(
    command: c.Command, value: object, place: int
) -> None:
    fields = msgpack.unpackb(encode_command(command))
    fields[place % len(fields)] = value
    try:
        decoded = decode_command(msgpack.packb(fields))
    except CodecError:
        return
    # What is taken must be taken by the state machine too: its fields have their types.
    assert encode_command(decoded)


@given(st.lists(commands, min_size=1, max_size=3), st.data())
def test_an_entry_that_is_cut_off_is_found(carried: list[c.Command], data: st.DataObject) -> None:
    encoded = encode_entry(b"o", 1, map(encode_command, carried))
    length = data.draw(st.integers(0, len(encoded) - 1))
    try:
        entry = decode_entry(encoded[:length])
    except CodecError:
        return
    assert entry.commands == tuple(carried[: len(entry.commands)])
    assert length == len(encode_entry(b"o", 1, map(encode_command, entry.commands)))


@pytest.mark.parametrize(
    ("encoded", "reason"),
    [
        (b"", "cut off"),
        (b"\xc1", "not an entry"),
        (msgpack.packb([2, b"o", 1]), "unknown entry v2"),
        (msgpack.packb([1, "o", 1]), "header"),
        (msgpack.packb([1, b"o", "1"]), "header"),
        (msgpack.packb([1, b"o"]), "not an entry"),
        (msgpack.packb(7), "not an entry"),
        (msgpack.packb([1, b"o", 1]) + b"\x93\x01", "cut off"),
        (msgpack.packb([1, b"o", 1]) + msgpack.packb([99, "barrier", b"c"]), "unknown command v99"),
        (msgpack.packb([1, b"o", 1]) + msgpack.packb([[], "barrier", b"c"]), "unknown command v"),
        (msgpack.packb([1, b"o", 1]) + msgpack.packb([2, "barrier", b"c"]), "unknown kind"),
        (
            msgpack.packb([1, b"o", 1]) + msgpack.packb([1, "leave-groups", b"c", []]),
            "unknown kind of command 'leave-groups' in v1",
        ),
        (msgpack.packb([1, b"o", 1]) + msgpack.packb([1, "dance", b"c"]), "unknown kind"),
        (msgpack.packb([1, b"o", 1]) + msgpack.packb([1, ["x"], b"c"]), "unknown kind"),
        (msgpack.packb([1, b"o", 1]) + msgpack.packb([1, "barrier", "c"]), "unknown kind"),
        (msgpack.packb([1, b"o", 1]) + msgpack.packb([1, "pulse", b"c", 1, 2]), "fields"),
        (msgpack.packb([1, b"o", 1]) + msgpack.packb([1, "pulse", b"c", True]), "fields"),
        (msgpack.packb([1, b"o", 1]) + msgpack.packb([1, "activate", b"c", 99]), "not supported"),
    ],
)
def test_an_unknown_entry_says_what_is_unknown(encoded: bytes, reason: str) -> None:
    with pytest.raises(CodecError, match=reason):
        decode_entry(encoded)


SHAPE = ["", "shop", "", 1, [], "", "", True, b""]
MANY = {
    "requests": ["r1", "r2"],
    "counts": [2, 0],
    "branches": ["b1", "b2"],
    "numbers": [0, 0],
    "shapes": [SHAPE],
    "at_ms": 1,
}


@pytest.mark.parametrize(
    "changed",
    [
        {"requests": [], "counts": [], "branches": [], "numbers": []},
        {"requests": ["r1"]},
        {"requests": ["r1", 2]},
        {"requests": "r1"},
        {"counts": [2]},
        {"counts": [2, 1]},
        {"counts": [1, 0]},
        {"counts": [3, -1]},
        {"counts": [True, True]},
        {"counts": [1.0, 1]},
        {"counts": b"\x02\x00"},
        {"branches": ["b1"]},
        {"branches": ["b1", None]},
        {"numbers": [0]},
        {"numbers": [0, 1]},
        {"numbers": [0, -1]},
        {"shapes": []},
        {"shapes": "x"},
        {"shapes": 1},
        {"shapes": [SHAPE[:-1]]},
        {"at_ms": "1"},
        {"caller": "only in many-by"},
    ],
    ids=repr,
)
def test_registrations_whose_columns_do_not_fit_are_refused(changed) -> None:
    assert decode_command(msgpack.packb([6, "many", b"c", *MANY.values()])).counts == (2, 0)
    with pytest.raises(CodecError, match="fields of 'many'"):
        decode_command(msgpack.packb([6, "many", b"c", *(MANY | changed).values()]))


def test_a_deeply_nested_value_is_a_codec_error() -> None:
    nested = b"\x91" * 100_000 + b"\x00"
    for decode in (decode_command, decode_entry):
        with pytest.raises(CodecError):
            decode(nested)


def test_an_earlier_command_with_equal_branches_does_not_make_a_number_a_flag() -> None:
    valid = c.RegisterNumbered(b"id", "", "n1", (c.NewBranch("", "shop", monitored=True),), 0)
    assert decode_command(encode_command(valid)) == valid
    invalid = c.RegisterNumbered(b"id", "", "n1", (c.NewBranch("", "shop", monitored=1),), 0)
    with pytest.raises(CodecError, match="not a flag"):
        decode_command(encode_command(invalid))
