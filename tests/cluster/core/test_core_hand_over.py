"""The commands of a shard's life, and the parts in which it hands its state over.

A shard that retires is sealed, and then exports its state as numbered *parts* of JSON rows. The
home shard adopts each part with a command. Here `home` has the identity 1, and `shard` is "s2" with
the identity 18.
"""

from __future__ import annotations

import json

import pytest
from core_builders import Log, branch

from rendezvous_raft.cluster.core import commands, evidence, hand_over, shards, snapshot
from rendezvous_raft.cluster.core.commands import (
    AdoptPart,
    CopyShardMap,
    PutShard,
    SealShard,
    SetShardNote,
)
from rendezvous_raft.cluster.core.past import Expiry, IdRange
from rendezvous_raft.cluster.core.results import Reason, Rejected
from rendezvous_raft.protocol.shard_map import (
    ANY_REQUEST,
    HOME,
    Shard,
    ShardMap,
    ShardState,
    request_id_in,
)

REQUEST = request_id_in("s2", ANY_REQUEST)
BRANCH = [["b", "post", "", "", ""], "regional", ["eu", "us"], True, "", 1000, [None, 1000]]


class Cluster(Log):
    """The state machine of one shard."""

    def __init__(self, identity):
        super().__init__()
        self.state = self.machine.state
        self.activate(commands.WRITERS_VERSION)
        self.refusal(commands.BeginPast, f"{identity:x}", 9, 7, 0)

    def refusal(self, kind, *fields):
        """Applies a command. Returns why it was rejected, or "" if it was not."""
        self.commands.append(command := kind(self.command_id(), *fields))
        self.applied = self.machine.apply(command)
        return getattr(self.applied.result, "detail", "")

    def put(self, name, state, identity):
        """Puts a shard into the map, and returns the refusal."""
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
    """Seals the shard, and returns its parts."""
    assert not shard.refusal(SealShard, "s2")
    return list(hand_over.parts(shard.state, part_bytes))


def part(*rows, name="s2", identity=18, number=0):
    """Returns a part with these rows, as a shard would send it."""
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
    branches["b"].template.writer, branches["g1"].ended_by = "writer", ("monitor",)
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


def rows_in(parts):
    return [row for one in parts for row in json.loads(one)[3]]


def adopt(home, *rows):
    number = home.state.sharding.parts_adopted.get("s2", 0)
    assert not home.refusal(AdoptPart, part(*rows, number=number), 0)


def test_all_versions_cut_the_same_rows(shard):
    """A transfer can continue on a node of another version."""
    shard.add(*(branch(f"g{n}") for n in range(16)), request_id=REQUEST)
    shard.state.past.horizons = {f"s{n}-": 1 for n in range(201)}
    rows = rows_in(sealed(shard))
    assert [len(row[3]) for row in rows if row[0] == "past"] == [200, 1, 0]
    cut = [(row[5], len(row[6])) for row in rows if row[0] == "request"]
    assert cut == [(False, 8), (True, 8), (True, 1)]


@pytest.mark.parametrize(("size", "counts"), [(65_536, [1, 1, 2]), (65_535, [2, 2])])
def test_all_versions_end_a_part_with_the_row_that_reaches_64_kib(shard, size, counts):
    books, empty = shard.state.past, len('["past",[0,0,false],[0,0,false],[["",1]],true]')
    books.horizons = {"a" * (size - empty - 1): 1}
    books.add_settlement(Expiry(0, IdRange(), (("b" * (size - empty), 1),)))
    shard.refusal(SealShard, "s2")
    assert [len(json.loads(one)[3]) for one in hand_over.parts(shard.state)] == counts


@pytest.mark.parametrize(("size", "counts"), [(42, [2, 1, 1]), (41, [1, 2, 1]), (40, [1, 1, 1, 1])])
def test_each_part_counts_its_bytes_from_nothing(shard, size, counts):
    """The first two rows take 41 and 40 bytes."""
    assert [len(json.loads(one)[3]) for one in sealed(shard, size)] == counts


def test_names_are_handed_over_as_plain_text(shard):
    shard.add(branch("c", service="ü"), request_id=REQUEST)
    assert '"ü"'.encode() in b"".join(sealed(shard))


def test_the_home_shard_gets_the_hashes_and_ranges_of_dropped_requests(home, shard):
    books = shard.state.past
    books.forgotten, books.lost_range = IdRange(1, 2), IdRange(3, 4)
    books.losses += Expiry(0, IdRange(5, 6)), Expiry(0, IdRange(7, 8))
    for time_ms in 9, 1:
        books.add_settlement(Expiry(0, IdRange(), (("post-", time_ms), (f"s{time_ms}-", 0))))
    for name, ids in hand_over.id_sets(shard.state, books).items():
        ids.add([name], 0)
    home.pulse(50)
    for one in sealed(shard):
        home.refusal(AdoptPart, one, 0)
    adopted = home.state.past
    assert (adopted.forgotten, adopted.lost_range) == (IdRange(1, 2), IdRange(3, 4))
    assert list(adopted.losses) == [Expiry(50, IdRange(5, 8))]
    horizons = ("post-", 9), ("s9-", 0), ("s1-", 0)
    assert list(adopted.settlements) == [Expiry(50, IdRange(), horizons)]
    for name, ids in hand_over.id_sets(home.state, adopted).items():
        assert (name in ids, len(ids), ids.pages[0].time_ms) == (True, 1, 50)


@pytest.mark.parametrize(
    ("is_continued", "has_expired", "expected"),
    [(False, False, (True, "evicted")), (True, False, (False, "")), (True, True, (True, ""))],
)
def test_only_the_first_row_of_a_request_brings_its_history(
    home, is_continued, has_expired, expected
):
    if has_expired:
        home.state.expired_requests.add([REQUEST], 0)
    adopt(home, ["request", REQUEST, 0, True, "evicted", is_continued, [BRANCH]])
    assert (home.request(REQUEST).is_revived, home.request(REQUEST).doubt) == expected
    assert home.state.open_by_region == {"eu": 1}


@pytest.mark.parametrize(
    ("duplicate", "doubts"), [("open", ["forgotten"]), ("closed", [""]), ("expired", [])]
)
def test_a_branch_id_that_both_shards_have_used_leaves_doubt(home, duplicate, doubts):
    home.add(branch("b"))
    if duplicate != "open":
        home.close("b")
    if duplicate == "expired":
        home.expire()
    capture, before = snapshot.Capture(home.machine), list(snapshot.rows(home.state))
    other = [["c", *BRANCH[0][1:]], *BRANCH[1:]]
    adopt(home, ["request", REQUEST, 0, False, "", False, [BRANCH, other]])
    assert [one.doubt for one in home.state.requests.values()] == [*doubts, "forgotten"]
    assert [one.branch_id for one in home.request(REQUEST).branches] == ["c"]
    assert list(capture.rows()) == before


@pytest.mark.parametrize(("version", "names"), [(4, ("", ())), (5, ("w", ("m",)))])
def test_callers_are_adopted_only_if_all_members_can_read_them(home, version, names):
    home.state.version = version
    named = [*BRANCH[:3], ["w", "m"], *BRANCH[4:]]
    adopt(home, ["request", REQUEST, 0, False, "", False, [named]])
    assert (home.state.branches["b"].writer, home.state.branches["b"].ended_by) == names


@pytest.mark.parametrize(
    "encoded", [b"", b"\xff", b'["s2",Infinity,0,[]]', b"[" * 100_000], ids=len
)
def test_bytes_that_are_no_part_are_refused(home, encoded):
    assert home.refusal(AdoptPart, encoded, 0) == "part_damaged"


def test_a_sealed_shard_changes_no_request_and_keeps_its_first_seal(shard):
    parts = sealed(shard)
    assert shard.add(branch("c"), request_id=REQUEST).result.detail == REQUEST
    for applied in shard.close("b", "eu"), shard.expire(), shard.evict():
        assert applied.result == Rejected(Reason.WRONG_SHARD)
    assert shard.pulse(5).result.time_ms == 5
    assert sealed(shard) == parts


def test_a_shard_registers_only_its_own_requests_of_a_batch(shard):
    ids = ("r1", REQUEST), (1, 1), ("c", "d"), (0, 0)
    applied = shard.apply(commands.RegisterMany(b"many", *ids, (branch(""),), 0))
    assert applied.result.unusual == ((0, Rejected(Reason.WRONG_SHARD, "r1")),)
    assert list(shard.state.branches) == ["b", "d"]


def test_exactly_one_cluster_answers_for_a_request(home, shard):
    def owners(request_id):
        return [shards.owns(one, request_id) for one in (None, *clusters)]

    clusters = home.state.sharding, shard.state.sharding
    assert (owners("r1"), owners(REQUEST)) == ([True, True, False], [False, False, True])
    parts = sealed(shard)
    assert owners(REQUEST) == [False, False, False]
    for one in parts:
        home.refusal(AdoptPart, one, 0)
    assert owners(REQUEST) == [False, True, False]
    assert (clusters[0].map.get("s2"), clusters[0].parts_adopted) == (None, {})


@pytest.mark.parametrize(("step", "is_taken"), [(-1, False), (0, False), (1, True)])
def test_a_shard_takes_only_a_newer_map(shard, step, is_taken):
    known = shard.state.sharding.map
    copy = ShardMap(known.version + step, known.shards[::-1])
    assert not shard.refusal(CopyShardMap, copy, 18)
    assert shard.state.sharding.map == (copy if is_taken else known)


def test_only_a_sealed_shard_takes_a_map_that_omits_it(shard):
    without = ShardMap(9, shard.state.sharding.map.shards[:1])
    assert shard.refusal(CopyShardMap, without, 18) == "other_shard"
    sealed(shard)
    assert not shard.refusal(CopyShardMap, without, 18)
    assert (shard.state.sharding.map, shard.state.sharding.name) == (without, "s2")
    assert shard.refusal(SealShard, "s2") == "not_retiring"


def test_the_map_and_the_note_change_only_from_the_expected_value(home):
    entry, sharding = Shard("s3", ShardState.JOINING, 3), home.state.sharding
    assert home.refusal(PutShard, 3, entry, 50) == "expected_version"
    assert not home.refusal(PutShard, 4, entry, 50)
    assert (sharding.map.version, sharding.map.shards[-1]) == (50, entry)
    assert [home.refusal(SetShardNote, "", note) for note in "ab"] == ["", "expected"]
    assert sharding.note == "a"


def test_a_shard_that_is_given_up_during_its_hand_over_takes_no_further_part(home):
    adopt(home)
    home.put("s2", "RETIRED", 18)
    home.refusal(AdoptPart, part(["end", 500, 0, 1], number=1), 0)
    sharding = home.state.sharding
    assert (sharding.retired, sharding.parts_adopted) == ({"s2": (18, 0, 0)}, {})
