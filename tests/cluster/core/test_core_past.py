"""The books about dropped requests, at their boundaries."""

from __future__ import annotations

import pytest
from core_builders import NOW_MS, Log, branch, scope, ulid

from rendezvous_raft.cluster.core import evidence, past
from rendezvous_raft.cluster.core.commands import EVIDENCE_VERSION, BeginPast
from rendezvous_raft.cluster.core.memory import HASH_BYTES, ExpiredIds, Page
from rendezvous_raft.cluster.core.past import NOTE_BYTES, Expiry, IdRange, Past
from rendezvous_raft.cluster.core.results import Reason, RequestsExpired
from rendezvous_raft.cluster.core.shards import Retired, Sharding
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.protocol.shard_map import request_id_in


@pytest.fixture
def log():
    """Keeps the books from its start, and its proposers' clocks show `NOW_MS`."""
    log = Log()
    log.at_ms = NOW_MS
    log.begin_past()
    return log


@pytest.mark.parametrize(
    ("times_ms", "covered"), [([], []), ([0], [0]), ([4, 2], [2, 3, 4]), ([1, 0], [0, 1])]
)
def test_a_range_covers_its_ends_and_chosen_ids_only_if_it_has_one(times_ms, covered):
    ids = IdRange.of(times_ms)
    assert ids == ids.joined(IdRange()) == IdRange().joined(ids)
    assert list(filter(ids.covers, range(6))) == covered


def test_horizons_follow_the_tombstones_and_the_idlest_gives_way(monkeypatch):
    monkeypatch.setattr(past, "HORIZONS_MAX", 2)
    books = Past("1")
    books.add_settlement(Expiry(1, IdRange(), (("a", 5), ("b", 5))))
    books.add_settlement(Expiry(2, IdRange(), (("a", 4), ("c", 6))))
    for time_ms, horizons, notes in (0, {}, 6), (1, {"a": 5, "b": 5}, 5), (2, {"a": 5, "c": 6}, 2):
        books.advance_horizons(time_ms)
        assert (books.horizons, books.size_bytes) == (horizons, notes * NOTE_BYTES)


def test_hashes_give_way_page_by_page_but_outlive_their_tombstones():
    books, none = Past("1"), ExpiredIds()
    assert not books.can_shrink(-1, none)
    for number, time_ms in enumerate([1, 2, 2]):
        books.losses.append(Expiry(time_ms, IdRange(time_ms, time_ms)))
        for ids in books.lost, books.withdrawn, books.unjudged:
            ids.add_page(Page(time_ms, bytes([number]) * HASH_BYTES))
    size = books.lost.size_bytes + 3 * NOTE_BYTES
    assert books.size_bytes == 2 * size + books.unjudged.size_bytes
    assert [books.can_shrink(most, none) for most in (size, size - 1)] == [False, True]
    for most, tombstones, expected in (
        (size, none, (3, 3, 0)),
        (0, none, (2, 2, 1)),
        (0, books.unjudged, (2, 1, 1)),
        (0, none, (1, 0, 2)),
    ):
        books.shrink(most, tombstones)
        assert (
            len(books.lost.pages),
            len(books.withdrawn.pages),
            books.lost_range.last_ms,
        ) == expected


def test_a_horizon_proves_only_what_was_written_since_the_cluster_began():
    state = Log().machine.state
    state.past = Past("1", begun_ms=NOW_MS + 2, horizons={"post-": NOW_MS + 4})
    assert [n for n in range(6) if evidence.was_closed(state, "r", f"post-{ulid(n)}")] == [3, 4]


def test_a_fast_clock_moves_horizon_and_range_only_a_little():
    log, late = Log(), ulid(9_000)
    log.at_ms = NOW_MS
    log.add(branch(f"post-{late}"), branch(f"mail-{late}"), request_id=late)
    log.close(f"post-{late}")
    log.close(f"mail-{late}")
    settlement = evidence.settlement_of(Past("1"), [log.request(late)], 7, 50)
    assert settlement == (7, IdRange(NOW_MS + 50, NOW_MS + 50), (("post-", NOW_MS + 1_000),))


@pytest.mark.parametrize(("lifetime_ms", "last_ms"), [(30, 70), (500, 1)])
def test_what_was_dropped_before_the_books_began_may_be_lost(lifetime_ms, last_ms):
    (log := Log()).register()
    log.expire()
    log.activate(EVIDENCE_VERSION)
    log.apply(BeginPast(log.command_id(), "1", 100, 90, lifetime_ms))
    assert log.machine.state.past.lost_range == (1, last_ms, True)


@pytest.mark.parametrize(
    ("name", "time_ms"),
    [
        (ulid(5), NOW_MS + 5),
        (request_id_in("s2", ulid(5)), NOW_MS + 5),
        (ulid(5) + "0", 0),
        (ulid(5)[:-1], 0),
        ("chosen", 0),
    ],
)
def test_only_a_ulid_has_a_time(name, time_ms):
    assert past.time_in(name) == time_ms


def test_only_a_branch_id_that_ends_with_a_ulid_has_a_prefix():
    assert past.split_branch_id(f"post-{ulid(5)}") == ("post-", NOW_MS + 5)
    assert past.split_branch_id("post-" + "chosen" * 5) == ("", 0)


def test_two_ranges_join_with_everything_between_them():
    assert IdRange(1, 2).joined(IdRange(5, 6, has_chosen=True)) == (1, 6, True)
    assert IdRange() == IdRange.of([]) == (0, 0, False)


def test_a_state_without_a_horizon_proves_no_close():
    state, branch_id = Log().machine.state, f"post-{ulid(0)}"
    assert evidence.begun_ms(state, "r") == 0
    assert not evidence.is_behind_horizon(state, "r", branch_id)
    state.past = Past("1")
    assert evidence.begun_ms(state, "r") == 0
    assert not any(evidence.was_closed(state, "r", one) for one in (branch_id, "chosen"))


@pytest.mark.parametrize(("shard", "begun_ms"), [("s2", 9), ("s3", 5), ("s4", 5)])
def test_a_request_of_a_retired_shard_was_seen_since_the_later_beginning(shard, begun_ms):
    state = Log().machine.state
    state.past = Past("1", begun_ms=5)
    state.sharding = Sharding(retired={"s2": Retired(2, 1, 9), "s3": Retired(3, 1)})
    assert evidence.begun_ms(state, request_id_in(shard, ulid(0))) == begun_ms
    assert evidence.doubt_about(state, request_id_in(shard, ulid(0))) is None


@pytest.mark.parametrize(
    ("request_id", "doubt", "is_revived"),
    [
        ("lost", "evicted", False),
        ("unjudged", "forgotten", False),
        ("chosen", "", False),
        (ulid(0), "", False),
        (ulid(1), "forgotten", False),
        (ulid(2), "", True),
        (ulid(3), "forgotten", True),
        (ulid(4), "", True),
        (ulid(5), "", False),
    ],
)
def test_a_request_inherits_what_the_books_say_about_its_id(log, request_id, doubt, is_revived):
    # semantics: T3, T5
    state = log.machine.state
    state.past.lost.add(["lost"], 0)
    state.past.unjudged.add(["unjudged"], 0)
    state.past.lost_range = IdRange(NOW_MS + 1, NOW_MS + 3, has_chosen=True)
    state.past.forgotten = IdRange(NOW_MS + 3, NOW_MS + 4, has_chosen=True)
    state.expired_requests.add([ulid(2)], 0)
    assert evidence.doubt_about(state, request_id) == (doubt or None)
    log.add(branch("b"), request_id=request_id)
    assert evidence.doubt_about(state, request_id) == (doubt or None)
    assert log.request(request_id).is_revived == is_revived


def test_a_new_request_without_branches_is_neither_revived_nor_in_doubt(log):
    log.register()
    assert (log.request().is_revived, log.request().doubt) == (False, "")


@pytest.mark.parametrize(
    ("request_id", "revives"), [("n1_7", False), ("n2_7", True), ("n1_x", True)]
)
def test_a_branch_revives_any_request_but_a_numbered_one(log, request_id, revives):
    # semantics: T5
    log.machine.state.numbers["n1"] = 8
    log.register(request_id)
    log.expire()
    assert log.add(request_id=request_id).result.reason is Reason.REQUEST_EXPIRED
    assert not log.begin_wait("w", scope(zone=""), request_id=request_id).result.known
    log.add(branch("b"), request_id=request_id)
    assert (request_id in log.machine.state.requests) == revives


def test_a_parent_that_has_left_the_state_closed_hides_the_dependencies(log):
    # semantics: T5
    log.add(branch("parent"), request_id="earlier")
    log.close("parent")
    log.expire()
    log.add(branch("child", service="mail", parent="parent"))
    assert log.request().is_revived
    assert log.blocking(scope("post", dependencies=True)) == ["child"]


def test_only_a_close_everywhere_of_a_watched_service_is_a_withdrawal(log):
    # semantics: T4
    log.announce("post", "eu")
    names = [f"post-{ulid(1)}", f"post-{ulid(2)}", f"mail-{ulid(3)}"]
    log.add(branch(names[0], "eu"), branch(names[1], "eu"), branch(names[2], service="mail"))
    log.close(names[0], "eu")
    for name in names[1:]:
        log.close(name, all_regions=True)
    state = log.machine.state
    assert [name in state.past.withdrawn for name in names] == [False, True, False]
    assert not any(evidence.was_closed(state, "r1", name) for name in names)
    log.expire(tombstone_ttl_ms=0)
    assert state.past.horizons == {"post-": NOW_MS + 1, "mail-": NOW_MS + 3}
    assert all(evidence.was_closed(state, "r1", name) for name in names)


def test_a_dropped_request_is_lost_if_it_was_open_or_in_doubt(log):
    # semantics: T2, T3
    settled, in_doubt, unwatched = ulid(9_000), ulid(1), ulid(2)
    log.register(settled)
    log.register(in_doubt)
    request = log.machine.state.request_to_change(in_doubt)
    request.doubt = "evicted"
    log.machine.state.settle_if_closed(request)
    log.add(branch("b", monitored=False), request_id=unwatched)
    log.pulse(7)
    assert log.expire(tombstone_ttl_ms=100).result == RequestsExpired(2, 1, more=False)
    books = log.machine.state.past
    assert list(books.settlements) == [Expiry(7, IdRange(NOW_MS + 50, NOW_MS + 50))]
    assert list(books.losses) == [Expiry(7, IdRange(NOW_MS + 1, NOW_MS + 2))]
    assert [one in books.lost for one in (settled, in_doubt, unwatched)] == [False, True, True]


def test_a_later_branch_does_not_become_the_parent_whose_id_it_reuses(log):
    log.machine.state.past.withdrawn.add(["gone"], 0)
    log.add(branch("child", service="other", parent="gone"), branch("gone"))
    assert (log.request().is_revived, log.request().dependants) == (True, {})


def test_an_eviction_drops_overdue_and_idle_requests_but_no_settled_one(log):
    # semantics: T2
    log.add(branch("a"), request_id="overdue")
    assert log.expire(requests_max=1).result == RequestsExpired(0, 0, more=True)
    log.register("settled")
    log.add(branch("b"), request_id="idle")
    log.pulse(1)
    log.add(branch("c"), request_id="active")
    log.pulse(4)
    evicted = log.evict(idle_ms=5)
    assert [event.request_id for event in evicted.events] == ["overdue", "idle"]
    assert evicted.result == RequestsExpired(0, 2, more=True)
    assert log.evict(idle_ms=5).result == RequestsExpired(0, 0, more=False)


def test_one_eviction_frees_a_bounded_number_of_pages(log):
    log.machine.limits = StateLimits(forget_pages_max=2)
    books = log.machine.state.past
    for time_ms in range(3):
        books.withdrawn.add(["b"], time_ms)
    for left in 1, 0:
        assert books.can_shrink(0, ExpiredIds())
        log.evict(lost_bytes_max=0)
        assert len(books.withdrawn) == left


@pytest.mark.parametrize(
    ("identity", "started_ms", "begun_ms"), [("1", 9, 5), ("2", 9, 9), ("2", 3, 5)]
)
def test_only_a_restore_moves_the_beginning_of_the_books(identity, started_ms, begun_ms):
    # semantics: T6
    (log := Log()).register()
    log.begin_past("1", 5)
    log.begin_past(identity, started_ms)
    books = log.machine.state.past
    assert (books.identity, books.begun_ms, books.lost_range) == (identity, begun_ms, IdRange())
