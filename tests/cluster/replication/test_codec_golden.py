"""Bytes that each version wrote: they decode to the same commands for ever.

A line of the file is never changed. A new version adds a file of its own.
"""

from __future__ import annotations

import hashlib
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import get_args

import pytest

from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.replication.codec import (
    COMMAND_VERSION,
    decode_command,
    decode_entry,
    encode_command,
)
from rendezvous_raft.cluster.replication.entries import Entry
from rendezvous_raft.protocol.shard_map import Endpoint, Shard, ShardMap, ShardState
from rendezvous_raft.types import (
    BranchId,
    BranchKind,
    CommandId,
    LeaseId,
    Region,
    RequestId,
    Service,
    SubscriberId,
    Tag,
    Zone,
)

GOLDEN = Path(__file__).parents[2] / "golden"
ID = CommandId(bytes(range(12)))
R1 = RequestId("req-1")
COMMANDS: dict[str, c.Command] = {
    "request": c.RegisterRequest(ID, R1, 1_700_000_000_000),
    "branches": c.RegisterBranches(
        ID,
        R1,
        (
            c.NewBranch(
                BranchId("post-1"),
                Service("post-storage"),
                Tag("write"),
                BranchKind.REGIONAL,
                (Region("eu"), Region("us")),
                Zone("a/b"),
                BranchId("post-0"),
                monitored=False,
                locator=b"bucket\x00key",
            ),
            c.NewBranch(BranchId("g"), Service("ü")),
            c.NewBranch(BranchId("n"), Service("s"), kind=BranchKind.REGIONLESS),
        ),
        1,
    ),
    "numbered": c.RegisterNumbered(
        ID, RequestId(""), "rv_n1", (c.NewBranch(BranchId(""), Service("s")),), 3
    ),
    "closes": c.CloseBranches(
        ID,
        (
            c.Close(BranchId("post-1"), Region("eu")),
            c.Close(BranchId("g")),
            c.Close(BranchId("n"), all_regions=True),
        ),
        2,
    ),
    "begin-wait": c.BeginWait(
        ID,
        LeaseId("lease-1"),
        R1,
        "n1",
        c.Scope((Service("a"), Service("b")), Region("eu"), Tag("t"), Zone(""), Service("w"), True),
        10_000,
    ),
    "begin-wait-without-zone": c.BeginWait(ID, LeaseId("lease-1"), R1, "n1", c.Scope(), 0),
    "end-wait": c.EndWait(ID, LeaseId("lease-1")),
    "pulse": c.Pulse(ID, 1_000),
    "expire": c.ExpireRequests(ID, 600_000, 3_600_000, 86_400_000, (R1,), 1_000),
    "activate": c.ActivateVersion(ID, 1),
    "barrier": c.Barrier(ID),
}
COMMANDS_OF_2: dict[str, c.Command] = {
    "join-group": c.JoinGroup(
        ID,
        SubscriberId("member-1"),
        Service("post-storage"),
        Region("eu"),
        "g\u00fc",
        (Tag("a"), Tag("b")),
        "n1",
        10_000,
    ),
    "join-group-without-tags": c.JoinGroup(
        ID, SubscriberId("m"), Service("s"), Region("eu"), "g", (), "n1", 0
    ),
    "renew-members": c.RenewMembers(
        ID, (SubscriberId("member-1"), SubscriberId("member-2")), 10_000
    ),
    "leave-groups": c.LeaveGroups(ID, (SubscriberId("member-1"),)),
    "activate": c.ActivateVersion(ID, 2),
}
COMMANDS_OF_3 = {
    "evict": c.EvictRequests(ID, 600_000, (R1,), 1_000, 3_600_000, 4_096),
    "begin-past": c.BeginPast(
        ID, "ffffffffffffffff", 1_700_000_001_000, 1_700_000_000_000, 600_000
    ),
    "look-up": c.LookUpBranches(ID, (c.WantedBranch("b1", R1, "shop"),), 1_700_000_000_000),
    "announce": c.AnnounceNames(ID, (("shop", "eu"), ("shop", "us"))),
    "forget-names": c.ForgetNames(ID, "shop", ""),
    "activate": c.ActivateVersion(ID, 3),
}
SHARD = Shard("s2", ShardState.JOINING, 2**64 - 1, (Endpoint("10.0.0.1:7600", "eu"),))
COMMANDS_OF_4 = {
    "put-shard": c.PutShard(ID, 7, SHARD, 1_700_000_000_000),
    "shard-note": c.SetShardNote(ID, "", "{}"),
    "shard-map": c.CopyShardMap(ID, ShardMap(8, (SHARD,)), 2**64 - 1),
    "seal": c.SealShard(ID, "s2"),
    "adopt": c.AdoptPart(ID, b'["s2",1,0,[["end",9,0,1]]]', 1_700_000_000_000),
    "activate": c.ActivateVersion(ID, 4),
}
COMMANDS_OF_5 = {
    "branches-by": c.RegisterBranches(ID, R1, (c.NewBranch("b1", "shop"),), 1_700_000, "api"),
    "numbered-by": c.RegisterNumbered(ID, R1, "n1", (c.NewBranch("", "shop"),), 1_700_000, "api"),
    "closes-by": c.CloseBranches(ID, (c.Close("b1", all_regions=True),), 1_700_000, "api"),
    "activate": c.ActivateVersion(ID, 5),
}
SHAPES = (
    c.NewBranch("", "shop"),
    c.NewBranch("", "post", "t", BranchKind.REGIONAL, ("eu", "us"), "z", "b1", False, b"key"),
)
COLUMNS = (R1, "req-2", "req-3"), (2, 0, 1), ("b1", "b2", "b3"), (0, 1, 0), SHAPES
COMMANDS_OF_6 = {
    "many": c.RegisterMany(ID, *COLUMNS, 1_700_000_000_000),
    "many-by": c.RegisterMany(ID, *COLUMNS, 1_700_000_000_000, "api"),
    "activate": c.ActivateVersion(ID, 6),
}
ORDERED = c.Close("b1", "eu", in_order=True), c.Close("b2", all_regions=True)
COMMANDS_OF_7 = {
    "ordered": c.CloseBranches(ID, ORDERED, 1_700_000_000_000),
    "ordered-by": c.CloseBranches(ID, ORDERED, 1_700_000_000_000, "api"),
    "activate": c.ActivateVersion(ID, 7),
}
COMMANDS_OF_8 = {
    "cover": c.CoverRegions(ID, (("shop", "eu", "\n"), ("shop", "us", "t")), 1_700_000_000_000),
    "activate": c.ActivateVersion(ID, 8),
}
CLOSES = c.CloseRun(("post-1", "post-2"), "eu", in_order=True)
COMMANDS_OF_9 = {
    "close-run": c.CloseBranches(ID, CLOSES, 1_700_000_000_000),
    "close-run-by": c.CloseBranches(ID, c.CloseRun(("post-1",), all_regions=True), 1, "ops"),
    "activate": c.ActivateVersion(ID, 9),
}
ALL = {
    1: COMMANDS,
    2: COMMANDS_OF_2,
    3: COMMANDS_OF_3,
    4: COMMANDS_OF_4,
    5: COMMANDS_OF_5,
    6: COMMANDS_OF_6,
    7: COMMANDS_OF_7,
    8: COMMANDS_OF_8,
    9: COMMANDS_OF_9,
}
CASES = [(version, name) for version, commands in ALL.items() for name in commands]


def golden(version: int) -> dict[str, bytes]:
    text = (GOLDEN / f"commands-v{version}.txt").read_text()
    lines = [line.split() for line in text.splitlines() if not line.startswith("#")]
    return {name: bytes.fromhex(encoded) for name, encoded in lines}


def test_every_kind_of_command_has_its_bytes() -> None:
    assert {path.name for path in GOLDEN.glob("commands-*")} == {
        f"commands-v{version}.txt" for version in range(1, COMMAND_VERSION + 1)
    }
    for version, commands in ALL.items():
        assert set(golden(version)) == {*commands, "entry"}
    kinds = {type(command) for commands in ALL.values() for command in commands.values()}
    assert kinds == set(get_args(c.Command))


@pytest.mark.parametrize(("version", "name"), CASES)
def test_bytes_of_every_version_decode_for_ever(version: int, name: str) -> None:
    assert decode_command(golden(version)[name]) == ALL[version][name]


@pytest.mark.parametrize(("version", "name"), CASES)
def test_every_version_is_what_is_written_today(version: int, name: str) -> None:
    assert encode_command(ALL[version][name]) == golden(version)[name]


def test_an_entry_of_version_1_decodes_for_ever() -> None:
    entry = Entry(b"\x00origin\xff", 300, (COMMANDS["request"], COMMANDS["pulse"]))
    assert decode_entry(golden(1)["entry"]) == entry


def test_an_entry_may_have_commands_of_several_versions() -> None:
    entry = Entry(b"o", 1, (COMMANDS["request"], COMMANDS_OF_2["leave-groups"]))
    assert decode_entry(golden(2)["entry"]) == entry
    entry = Entry(b"o", 1, (COMMANDS["request"], COMMANDS_OF_3["announce"]))
    assert decode_entry(golden(3)["entry"]) == entry
    entry = Entry(b"o", 1, (COMMANDS["request"], COMMANDS_OF_4["seal"]))
    assert decode_entry(golden(4)["entry"]) == entry
    entry = Entry(b"o", 1, (COMMANDS["request"], COMMANDS_OF_5["closes-by"]))
    assert decode_entry(golden(5)["entry"]) == entry
    entry = Entry(b"o", 1, (COMMANDS["request"], COMMANDS_OF_6["many"]))
    assert decode_entry(golden(6)["entry"]) == entry
    entry = Entry(b"o", 1, (COMMANDS["request"], COMMANDS_OF_7["ordered"]))
    assert decode_entry(golden(7)["entry"]) == entry
    entry = Entry(b"o", 1, (COMMANDS["request"], COMMANDS_OF_8["cover"]))
    assert decode_entry(golden(8)["entry"]) == entry
    entry = Entry(b"o", 1, (COMMANDS["request"], COMMANDS_OF_9["close-run"]))
    assert decode_entry(golden(9)["entry"]) == entry


def test_what_version_1_knows_is_written_as_version_1() -> None:
    """For as long as nothing newer is used, a node of that version can follow."""
    assert {golden(1)[name][1] for name in COMMANDS} == {1}
    assert {golden(2)[name][1] for name in COMMANDS_OF_2} == {1, 2}
    assert golden(2)["activate"][1] == 1


def fields_set_in(value: object) -> set[str]:
    """Returns the fields of a command and of its parts that do not have their defaults."""
    if isinstance(value, tuple):
        return set().union(*map(fields_set_in, value))
    found = set()
    for field in fields(value) if is_dataclass(value) else ():
        if (inner := getattr(value, field.name)) != field.default:
            found |= {f"{type(value).__name__}.{field.name}", *fields_set_in(inner)}
    return found


def test_a_new_field_needs_a_new_command_version() -> None:
    """An older member halts at a field that it does not know. See core/DESIGN.md."""
    known: set[str] = set()
    for version in sorted(ALL):
        used = {name: fields_set_in(command) for name, command in ALL[version].items()}
        for name, names in used.items():
            if new := names - known:
                assert golden(version)[name][1] == version, f"{name} has {new}"
        known.update(*used.values())
    classes = [one for one in vars(c).values() if is_dataclass(one)]
    assert known >= {f"{one.__name__}.{field.name}" for one in classes for field in fields(one)}


def test_released_versions_get_no_other_bytes() -> None:
    """A command with a new field belongs in the file of a new version."""
    released = b"".join(line for version in range(1, 7) for line in golden(version).values())
    assert hashlib.sha256(released).hexdigest().startswith("c2b2b04af44de2f4")
