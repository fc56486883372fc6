"""The commands of a shard's life, and the parts in which it hands its state over."""

from __future__ import annotations

import json

import pytest
from core_builders import Log, branch

from rendezvous_raft.core import commands, evidence, hand_over, shards, snapshot
from rendezvous_raft.core.commands import AdoptPart, CopyShardMap, PutShard, SealShard, SetShardNote
from rendezvous_raft.core.past import Expiry, IdRange
from rendezvous_raft.protocol.shard_map import ANY_REQUEST, HOME, Shard, ShardState, request_id_in

REQUEST = request_id_in("s2", ANY_REQUEST)
BRANCH = [["b", "post", "", "", ""], "regional", ["eu", "us"], True, "", 1000, [None, 1000]]


class Cluster(Log):
    def __init__(self, identity):
        super().__init__()
        self.state = self.machine.state
        self.activate(commands.WRITERS_VERSION)
        self.refusal(commands.BeginPast, f"{identity:x}", 9, 7, 0)

    def refusal(self, kind, *fields):
        self.commands.append(command := kind(self.command_id(), *fields))
        self.applied = self.machine.apply(command)
        return getattr(self.applied.result, "detail", "")

    def put(self, name, state, identity):
        version = self.state.sharding.map.version if self.state.sharding else 0
        return self.refusal(PutShard, version, Shard(name, ShardState[state], identity, ()), 0)


@pytest.fixture
def home():
    home = Cluster(1)
    assert home.put("s2", "JOINING", 18) == "home_first"
    home.put(HOME, "ACTIVE", 1)
    for state in "JOINING", "DRAINING", "RETIRING":
        home.put("s2", state, 18)
    assert home.state.sharding.map.version == 4
    return home


@pytest.fixture
def shard(home):
    shard = Cluster(18)
    shard.refusal(CopyShardMap, home.state.sharding.map, 18)
    shard.add(branch("b", "eu", "us"), request_id=REQUEST)
    shard.close("b", "us")
    return shard


def sealed(shard, part_bytes=1):
    assert not shard.refusal(SealShard, "s2")
    return list(hand_over.parts(shard.state, part_bytes))


def part(*rows, name="s2", identity=18, number=0):
    return json.dumps([name, identity, number, rows]).encode()


def test_the_format_of_a_part_never_changes(shard):
    with pytest.raises(ValueError, match="not sealed"):
        next(hand_over.parts(shard.state))
    empty = ["past", [0, 0, False], [0, 0, False], []]
    rows = [[*empty, False], [*empty, True], ["request", REQUEST, 1000, False, "", False, [BRANCH]]]
    rows.append(["end", shard.state.revision + 1, 7, 1])
    assert list(map(json.loads, sealed(shard, 1000))) == [["s2", 18, 0, rows]]
    size = len(json.dumps(rows[0], separators=(",", ":")))
    assert [len(json.loads(one)[3]) for one in sealed(shard, size)] == [1, 2, 1]


def test_the_home_shard_gets_all_branches_names_and_horizons(home, shard):
    shard.add(*(branch(f"g{n}", monitored=bool(n % 2)) for n in range(20)), request_id=REQUEST)
    shard.register(empty := request_id_in("s2", ANY_REQUEST[:-1] + "1"))
    shard.close("g1")
    branches, past = shard.state.branches, shard.state.past
    branches["b"].writer, branches["g1"].ended_by = "writer", ("monitor",)
    past.horizons = {f"s{n}-": n + 1 for n in range(201)}
    past.add_settlement(Expiry(0, IdRange(3, 4), (("post-", 4),)))
    opened = {}
    for one in sealed(shard):
        assert not home.refusal(AdoptPart, one, 0)
        opened |= {event.branch_id: event.regions for event in home.applied.events}
        assert not home.refusal(AdoptPart, one, 0)
    for field in "branch_id", "open_mask", "monitored", "writer", "ended_by":
        here, there = (
            [getattr(b, field) for b in one.request(REQUEST).branches] for one in (home, shard)
        )
        assert here == there
    assert (len(opened), opened["b"], home.request(REQUEST).doubt) == (20, ("eu",), "")
    assert not home.request(empty).branches
    adopted = home.state.past
    assert (adopted.horizons, adopted.settlements, adopted.losses) == (
        past.horizons,
        past.settlements,
        past.losses,
    )
    assert home.state.sharding.retired == {"s2": (18, 1, 7)}
    assert home.put("s2", "JOINING", 3) == "name_retired"


@pytest.mark.parametrize(
    ("fields", "refusal"),
    [
        ({"number": 1}, "part_early"),
        ({"identity": 3}, "part_foreign"),
        ({"number": "0"}, "part_damaged"),
        ({"name": "s3"}, "not_retiring"),
        ({"name": HOME}, "not_retiring"),
        ({"name": 2}, "part_damaged"),
    ],
)
def test_only_the_next_part_of_a_retiring_shard_counts(home, fields, refusal):
    assert home.refusal(AdoptPart, part(**fields), 0) == refusal
    home.refusal(AdoptPart, part(["end", 500, 0, 1]), 0)
    assert home.state.revision == 501


@pytest.mark.parametrize(
    ("row", "is_valid"),
    [
        (["end", 2**62, 0, 2**64 - 1], True),
        (["end", 0, 0, 0], True),
        (["end", 2**62 + 1, 0, 1], False),
        (["end", 0, 0, 2**64], False),
        (["end", 0, 0, -1], False),
        (["end", True, 0, 1], False),
        (["ids", "lost", "A" * 40], True),
        (["ids", "lost", "AAAA"], False),
        (["ids", "lost", "!"], False),
        (["ids", "other", ""], False),
        (["request", "r", 0, False, "", False, []], False),
        (["request", REQUEST, 0, False, "other", False, []], False),
        (["request", REQUEST, 0, False, "", False, [[*BRANCH[:-1], [None]]]], False),
        (
            ["request", REQUEST, 0, False, "", False, [[*BRANCH[:2], ["us", "eu"], *BRANCH[3:]]]],
            False,
        ),
    ],
)
def test_a_damaged_row_spoils_its_part(row, is_valid):
    assert bool(hand_over.read_part(part(row))) == is_valid


@pytest.mark.parametrize(
    ("entry", "refusal"),
    [
        ((HOME, "DRAINING", 1), "transition"),
        (("s2", "ACTIVE", 18), "transition"),
        (("s3", "JOINING", 18), "identity_taken"),
        (("s2", "RETIRING", 3), "part_foreign"),
        (("s3", "JOINING", 3), "too_many"),
        (("s2", "RETIRING", 18), ""),
        ((HOME, "ACTIVE", 3), ""),
    ],
)
def test_changes_of_a_full_map_during_a_hand_over(home, monkeypatch, entry, refusal):
    monkeypatch.setattr(shards, "SHARDS_MAX", 2)
    home.refusal(AdoptPart, part(), 0)
    assert home.put(*entry) == refusal


def test_each_command_has_its_shard(home, shard):
    assert shard.put("s3", "JOINING", 3) == shard.refusal(SetShardNote, "", "a") == "not_home"
    assert (
        shard.refusal(AdoptPart, part(), 0)
        == Cluster(3).refusal(AdoptPart, part(), 0)
        == "not_home"
    )
    assert home.refusal(SealShard, "s2") == Cluster(3).refusal(SealShard, "s2") == "other_shard"
    assert home.refusal(SealShard, HOME) == "not_retiring"
    (used := Cluster(18)).register()
    for cluster, identity, refusal in (
        (home, 18, "other_shard"),
        (used, 3, "other_shard"),
        (used, 18, "used"),
    ):
        assert cluster.refusal(CopyShardMap, home.state.sharding.map, identity) == refusal


def test_a_shard_that_was_given_up_leaves_all_its_requests_in_doubt(home):
    home.put("s2", "RETIRED", 18)
    for _ in "absent", "registered again":
        assert evidence.doubt_about(home.state, REQUEST) == "shard_lost"
        assert evidence.doubt_about(home.state, "of-home") is None
        home.register(REQUEST)


def test_a_hand_over_continues_after_a_snapshot(home):
    home.refusal(AdoptPart, part(), 0)
    assert snapshot.load(snapshot.rows(home.state)).state.sharding.parts_adopted == {"s2": 1}
