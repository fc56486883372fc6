"""Where the bounds on memory and on the work of one step begin to apply."""

from __future__ import annotations

import sys
from dataclasses import replace

import msgpack
import pytest
from core_builders import Log, branch, scope

from rendezvous_raft.cluster.core import batches, model, packing, queries, snapshot
from rendezvous_raft.cluster.core.commands import (
    EVIDENCE_VERSION,
    BeginPast,
    RegisterBranches,
    RegisterRequest,
)
from rendezvous_raft.cluster.core.past import NOTE_BYTES, Past
from rendezvous_raft.cluster.core.request import Request
from rendezvous_raft.cluster.core.results import RequestsExpired
from rendezvous_raft.cluster.core.sequences import InSequence, RequestOrder
from rendezvous_raft.protocol.limits import StateLimits


@pytest.fixture
def log():
    """Has the requests a to d, each with one branch. The first two are settled."""
    log = Log()
    for name in "abcd":
        log.add(branch(name, "eu", tag="t"), request_id=name)
    for name in "ab":
        log.close(name, "eu")
    return log


@pytest.mark.parametrize(
    ("examined", "size", "expected"), [(4, 9, "ab"), (5, 9, "abc"), (9, 0, "a"), (9, 4, "abcd")]
)
def test_a_page_ends_with_its_size_or_its_work(log, monkeypatch, examined, size, expected):
    monkeypatch.setattr(queries, "LISTED_BRANCHES_MAX", examined)
    page, after = queries.list_requests(
        log.machine.state, queries.RequestFilter(), position=0, page_size=size
    )
    assert "".join(one.request_id for one in page) == expected
    assert after == (None if expected == "abcd" else page[-1].sequence)


@pytest.mark.parametrize(
    ("before_ms", "room", "branches", "count"),
    [(-1, 9, 9, 0), (0, 9, 9, 3), (0, 2, 9, 2), (0, 9, 2, 2)],
)
def test_an_expiry_ends_with_its_requests_or_its_branches(log, before_ms, room, branches, count):
    assert (
        len(
            queries.inactive_requests(
                log.machine.state, "abcd", before_ms, {"a": None}, room, branches
            )
        )
        == count
    )


@pytest.mark.parametrize("read_at_once", [1, 100])
@pytest.mark.parametrize(
    ("asked", "is_known", "may_block"),
    [
        (scope(), True, True),
        (scope("mail", region="us"), True, True),
        (scope("mail", "x"), False, True),
        (scope("x"), False, False),
        (scope(region="ap"), False, False),
        (scope(tag="t"), True, True),
        (scope("mail", tag="t"), False, False),
        (scope("mail", tag="t", dependencies=True), False, True),
    ],
)
def test_long_and_short_requests_know_the_same_names(
    log, monkeypatch, read_at_once, asked, is_known, may_block
):
    monkeypatch.setattr(queries, "BRANCHES_READ", read_at_once)
    log.add(branch("m", "us", service="mail"), request_id="c")
    request = log.request("c")
    assert (queries.is_known(request, asked), queries.may_block(request, asked)) == (
        is_known,
        may_block,
    )
    assert (request.used is None) == (read_at_once == 100)
    request.is_revived = True
    assert queries.may_block(request, scope("x", dependencies=True))
    assert not queries.may_block(request, scope("x"))


@pytest.mark.parametrize(
    ("blocked", "waiting", "releases"),
    [
        (scope(zone="b"), scope(zone="a"), True),
        (scope(zone="a"), scope(zone="a"), False),
        (scope(zone="a"), scope(), False),
        (scope("a", waiter="b"), scope(waiter="a"), True),
        (scope("a"), scope(waiter="a"), False),
        (scope("x", waiter="b"), scope(waiter="a"), False),
        (scope("x", waiter="b", dependencies=True), scope(waiter="a"), True),
        (scope("x", waiter="b", dependencies=True), scope(zone="a"), False),
    ],
)
def test_only_some_blocked_waits_concern_another(blocked, waiting, releases):
    assert queries.may_release(blocked, waiting) == releases


@pytest.mark.parametrize(("bytes_max", "count"), [(0, 1), (49, 1), (50, 2), (60, 3)])
def test_a_batch_pays_once_for_a_shape(bytes_max, count):
    """The shape takes 30 bytes, and each registration 10."""
    all_three = [
        RegisterBranches(b"", one, (branch(one, "eu", "us", locator=b"xy"),), 0) for one in "abc"
    ]
    merged = batches.merge(b"c", all_three, at_ms=0, caller="", bytes_max=bytes_max)
    assert merged.request_ids == merged.branch_ids == tuple("abc"[:count])


def test_all_that_the_state_holds_counts_for_its_size(log):
    assert model.State().size_bytes == 0
    state = log.machine.state
    log.begin_wait("lease", scope(zone="z"), request_id="c")
    state.add_group_member(model.GroupMember("m", ("post", "eu", "g"), (), "n1", 9))
    state.add_name("post", "eu")
    state.look_ups["x"], state.past = model.LookUp("c", "post", 0), Past("1", horizons={"post-": 1})
    state.keyed_answers = state.answers
    log.expire("c", "d")
    twice = state.answers.size_bytes + state.expired_requests.size_bytes
    assert state.past.size_bytes > NOTE_BYTES
    others = state.bytes_of_requests + state.past.size_bytes + 4 * model.LEASE_BYTES
    assert state.size_bytes == 2 * twice + others


def captured(machine, part=0, parts=1):
    capture = snapshot.PartCapture(machine, part, parts)
    rows = list(capture.rows())
    capture.close()
    return rows


@pytest.mark.parametrize("parts", [2, 3])
def test_each_request_is_compared_in_one_part(log, parts):
    def of_requests(rows):
        return sorted(str(row[2:]) for row in rows if isinstance(row[0], int))

    shares = [row for part in range(parts) for row in captured(log.machine, part, parts)]
    assert of_requests(shares) == of_requests(captured(log.machine)) != []


@pytest.mark.parametrize(
    ("unpacked", "branches", "packed"), [(2, 1, ""), (1, 1, "a"), (0, 1, "ab"), (0, 0, "")]
)
def test_members_compare_equal_whatever_they_have_packed(
    log, monkeypatch, unpacked, branches, packed
):
    monkeypatch.setattr(model, "UNPACKED_MAX", unpacked)
    monkeypatch.setattr(packing, "PACKED_BRANCHES_MAX", branches)
    other = Log()
    for command in log.commands:
        other.apply(command)
    stored = other.machine.state.settled_order
    assert "".join(one for one in stored if isinstance(stored[one], tuple)) == packed
    assert msgpack.packb(captured(other.machine)) == msgpack.packb(captured(log.machine))


@pytest.mark.parametrize(("count", "held"), [(2, 2), (3, 0)])
def test_a_new_request_may_reach_its_limit_of_branches_at_once(count, held):
    log = Log(StateLimits(branches_per_request_max=2))
    log.add(*map(branch, "abc"[:count]))
    assert log.machine.state.branches_open == held


def test_a_request_that_is_overdue_returns_to_its_order_with_a_close(log):
    log.activate(EVIDENCE_VERSION)
    log.apply(BeginPast(log.command_id(), "1", 0, 0, 0))
    log.expire()
    assert list(log.machine.state.overdue_order) == ["c", "d"]
    log.close("c", "eu")
    log.add(branch("e"), request_id="d")
    assert not log.machine.state.overdue_order


@pytest.mark.parametrize("length", [15, 16, 17])
def test_all_versions_take_the_same_ids_for_keys(log, length):
    log.apply(RegisterRequest(b"k" * length, "keyed", 0))
    assert len(log.machine.state.keyed_answers) == (length == 16)


def size_with(*branches):
    (log := Log()).add(branch("p"), branch("pp"), *branches)
    return log.machine.state.bytes_of_requests


@pytest.mark.parametrize(
    "longer",
    [
        {"branch_id": "bb"},
        {"parent_branch_id": "pp"},
        {"locator": b"ll"},
        {"service": "ss"},
        {"tag": "tt"},
        {"zone": "zz"},
    ],
)
def test_each_character_of_a_branch_counts_for_the_size(longer):
    short = branch("b", service="s", tag="t", zone="z", parent="p", locator=b"l")
    assert size_with(replace(short, **longer)) == size_with(short) + 1


def test_regions_count_once_for_their_names_and_for_each_branch_for_its_closes():
    def costs(*regions):
        first = size_with(branch("a", *regions))
        return first, size_with(branch("a", *regions), branch("b", *regions)) - first

    (short, _), (one, again), (two, both_again) = costs("e"), costs("eu"), costs("eu", "us")
    assert (one - short, both_again - again) == (1, 8)
    assert two - one > model.REGION_BYTES + sys.getsizeof("us")


@pytest.mark.parametrize(
    ("place", "counts", "names"), [(0, (0, 2, 1), "bcd"), (1, (1, 0, 1), "ad")]
)
def test_a_registration_that_leaves_a_batch_keeps_the_places_of_the_others(place, counts, names):
    three = [
        RegisterBranches(b"", ids, tuple(branch(one, tag=one) for one in ids), 0)
        for ids in ("a", "bc", "d")
    ]
    merged = batches.merge(b"c", three, at_ms=0, caller="", bytes_max=1_000)
    (log := Log()).apply(rest := batches.without(merged, place))
    assert (rest.counts, log.machine.revision) == (counts, 3)
    assert [(one.branch_id, one.tag) for one in log.machine.state.branches.values()] == [
        (name, name) for name in names
    ]


def test_a_wait_may_examine_only_the_oldest_open_branches():
    (log := Log()).add(branch("a", "us"), branch("b", "eu"), branch("c", "eu"))
    state, asked = log.machine.state, scope(region="eu")
    found = queries.open_in_scope(state, log.request(), asked, examined_max=2)
    assert [one.branch_id for one in found] == ["b"]


def test_each_write_forgets_two_old_answers():
    log = Log(StateLimits(answer_ttl_ms=10))
    for name in "abcde":
        log.register(name)
    counts = [len(log.machine.state.answers) for _ in map(log.pulse, (9, 1, 0, 0, 0))]
    assert counts == [6, 7, 6, 5, 5]


@pytest.mark.parametrize(
    "sequences", [[], [1], [3, 4, 7, 8, 9], [1, 2, 13, 16, 17, 400], [40, 41, 44, 52, 56]], ids=str
)
def test_an_order_is_read_from_any_position_across_its_gaps(monkeypatch, sequences):
    monkeypatch.setattr("rendezvous_raft.cluster.core.sequences.BLOCK_LEN", 4)
    branches, requests = InSequence(), RequestOrder()
    items = [Request(one, 0, one, 0) for one in [*sequences, 999]]
    for item in items:
        branches.add([item])
        requests.add(item)
    assert branches.remove(items[-1]) == (not sequences) == (not branches)
    requests.remove(items[-1])
    for at in range(60):
        assert [one.sequence for one in branches.after(at)] == [n for n in sequences if n > at]
        for newest_first, expected in (
            (False, [n for n in sequences if n > at]),
            (True, [n for n in reversed(sequences) if n < at or not at]),
        ):
            blocks = requests.blocks(at, newest_first=newest_first)
            found = (block.read(block.present, at, newest_first=newest_first) for block in blocks)
            assert [one for some in found for one in some] == expected


@pytest.mark.parametrize(("branches_max", "more"), [(2, True), (3, False)])
def test_an_expiry_that_has_used_up_its_branches_asks_for_another(log, branches_max, more):
    log.machine.limits = StateLimits(expire_branches_max=branches_max)
    assert log.expire("c", "d").result == RequestsExpired(settled=2, open=0, more=more)


@pytest.mark.parametrize(("read_at_once", "is_kept"), [(1, True), (2, False)])
def test_only_a_long_request_keeps_the_names_that_it_uses(monkeypatch, read_at_once, is_kept):
    monkeypatch.setattr(queries, "BRANCHES_READ", read_at_once)
    (log := Log()).add(branch("a"), branch("b"))
    assert not queries.may_block(log.request(), scope("other"))
    assert (log.request().used is not None) == is_kept
