"""The rows that members of different versions exchange: in snapshots, and to compare their states.

Released versions read and write exactly these rows, so a change of one needs a new version.
"""

from __future__ import annotations

import hashlib

import msgpack
import pytest
from core_builders import Log, branch

from rendezvous_raft.cluster.core import model, snapshot
from rendezvous_raft.cluster.core.invariants import check_basic
from rendezvous_raft.cluster.core.machine import StateMachine

HASH = b"0123456789"
NINE = list("abcdefghi")
CLOSED = ["a", "post", "t", "regional", NINE[:8], "z", "", True, b"l", 11, 12, 1, b"\0", [13] * 8]
OPEN = ["b", "post", "", "regional", NINE, "", "", True, b"", 14, 15, 2, b"\1\0", [16] * 8 + [None]]
NAMED = ["c", "mail", "", "global", [], "", "b", False, b"", 17, 18, 3, b"\0", [19], "w", "m", "n"]
OVERDUE = ["d", "post", "", "global", [], "", "", True, b"", 20, 21, 4, b"\1", None]

SETTLED_ROW = ["request", "r1", 10, 1, 31, [], [CLOSED]]
OPEN_ROW = ["request", "r2", 22, 2, 32, [["post", ["mail"]]], [OPEN, NAMED]]
REVIVED_ROW = ["revived", "r2", True, "evicted"]
OVERDUE_ROW = ["request", "r3", 23, 3, 30, [], [OVERDUE]]
LEASE = ["lease", "w", "r2", "n1", [["post"], "eu", "t", None, "mail", True], 41]
MEMBER = ["member", "m", "post", "eu", "g", ["t"], "n1", 42]
PAST = [
    ["past", "1f", 5, [1, 2, False], [3, 4, True]],
    ["lost", 6, HASH],
    ["unjudged", 7, HASH],
    ["withdrawn", 8, HASH],
    ["horizon", "post-", 9],
    ["settlement", 24, [25, 26, False], [["post-", 27]]],
    ["loss", 28, [29, 30, True], []],
]
SHARDING = [
    ["shard", "s2", 7, [["s2", "retiring", 2, [["host:1", "eu"]]]], 8, 9, "note"],
    ["parts adopted", "s3", 2],
    ["retired", "s4", 4, 1, 6],
]
CONTENT = [
    ["counters", 6, 3, 4],
    ["numbers", [["n1", 2], ["n2", 3]]],
    *(SETTLED_ROW, OPEN_ROW, REVIVED_ROW, OVERDUE_ROW),
    *(["settled", ["r1"]], ["open", ["r2"]], ["overdue", ["r3"]]),
    *(LEASE, MEMBER),
    ["expired requests", 33, HASH],
    ["expired branches", 34, HASH],
    ["announced", "post", ["eu", "us"]],
    ["look-up", "e", "r2", "post", 35, ["eu"]],
    *PAST,
    *SHARDING,
    ["result", b"c1", ["time", 3]],
    ["result", b"c2", ["request", "r1", True], 36],
    ["result", b"c3", ["many", 5, [[1, ["rejected", "limit", "leases_max"]]]], 36],
    ["result", b"c4", ["closes", ["closed", "branch_unknown"]], 37],
    ["result", b"c5", ["nothing"], 37],
    ["result", b"k" * 16, ["branches", "r2", ["b", "c"], False], 1],
]


def loaded(content):
    rows = [["head", 1, 50, 40], *content]
    hashed = hashlib.sha256("".join(map(ascii, rows)).encode())
    return snapshot.load([*rows, ["end", len(rows) + 1, hashed.hexdigest()]])


def compared(machine, part=0, parts=1):
    return msgpack.unpackb(msgpack.packb([*snapshot.PartCapture(machine, part, parts).rows()]))


@pytest.fixture(params=[0, 9], ids=["packed", "unpacked"])
def machine(request, monkeypatch):
    monkeypatch.setattr(model, "UNPACKED_MAX", request.param)
    return loaded(CONTENT)


def test_a_snapshot_with_every_kind_of_row_is_written_as_it_was_read(machine):
    state = machine.state
    assert list(snapshot.rows(state))[:-1] == [["head", 1, 50, 40], *CONTENT]
    assert check_basic(state) == []
    assert (state.open_by_region, list(state.queues)) == ({"i": 1, "": 1}, ["post"])
    assert (len(state.answers), len(state.keyed_answers)) == (5, 1)
    assert (state.branches["c"].writer, state.branches["c"].ended_by) == ("w", ("m", "n"))


def test_an_empty_state_has_only_its_counters():
    rows = list(snapshot.rows(StateMachine().state))
    assert rows[:-1] == [["head", 1, 0, 0], ["counters", 1, 0, 0]]


def test_members_compare_everything_but_results_and_tombstones(machine):
    assert compared(machine) == [
        ["head", 50, 40, 6, 1, 1, 1],
        ["counters", 3, 4],
        *(LEASE, MEMBER, *SHARDING),
        ["announced", "post", "eu", "us"],
        *(["number", "n1", 2], ["number", "n2", 3]),
        ["look-up", "e", "r2", "post", 35, ["eu"]],
        *(row for row in PAST if row[0] != "unjudged"),
        [0, 0, *SETTLED_ROW],
        [1, 0, *OPEN_ROW],
        [1, 0, *REVIVED_ROW],
        [2, 0, *OVERDUE_ROW],
    ]


def test_two_parts_share_each_collection_and_repeat_the_counters(machine):
    first, second = ([row[0] for row in compared(machine, part, 2)] for part in (0, 1))
    common = ["shard", "parts adopted", "retired", "announced", "number"]
    assert first == ["head", "counters", *common, "past", "withdrawn", "settlement"]
    shares = ["look-up", "lost", "horizon", "loss", 0, 1, 1, 2]
    assert second == ["head", "counters", "lease", "member", *common, *shares]


@pytest.mark.parametrize("names", [[], ["w"], ["", "m"]])
@pytest.mark.parametrize("history", [[], [True, ""], [False, "evicted"]])
def test_names_and_history_are_written_only_if_a_request_has_some(names, history):
    revived = [["revived", "r3", *history]] if history else []
    request = [*OVERDUE_ROW[:-1], [[*OVERDUE, *names]]]
    content = [CONTENT[0], request, *revived, ["open", ["r3"]]]
    assert list(snapshot.rows(loaded(content).state))[1:-1] == content


@pytest.mark.parametrize("row", [*PAST[1:], *SHARDING[1:]], ids=lambda row: row[0])
def test_a_row_without_its_section_is_refused(row):
    with pytest.raises(snapshot.SnapshotError, match=rf"row \['{row[0]}', [^,]+\] cannot be read"):
        loaded([row])


@pytest.mark.parametrize(("count", "lengths"), [(2, [2]), (3, [2, 1]), (5, [2, 2, 1])])
def test_long_lists_are_cut_into_rows(monkeypatch, count, lengths):
    monkeypatch.setattr(snapshot, "ROW_LENGTH", 2)
    (log := Log()).add(*map(branch, NINE[:count]))
    log.announce("post", *NINE[:count])
    rows = list(snapshot.rows(log.machine.state))
    assert [len(row[-1]) for row in rows if row[0] in ("request", "branches")] == lengths
    assert [len(row[-1]) for row in rows if row[0] == "announced"] == lengths
    assert snapshot.digest(snapshot.load(rows).state) == log.digest


def test_all_versions_cut_a_request_after_a_thousand_branches():
    """The digests of two members are equal only if their rows are."""
    (log := Log()).add(*(branch(f"b{number}") for number in range(1_001)))
    assert [len(row[-1]) for row in compared(log.machine)[2:]] == [1_000, 1]
