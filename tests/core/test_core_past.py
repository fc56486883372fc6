"""The books about dropped requests, at their boundaries."""

from __future__ import annotations

import pytest
from core_builders import Log, branch

from rendezvous_raft.core import evidence, past
from rendezvous_raft.core.commands import EVIDENCE_VERSION, BeginPast
from rendezvous_raft.core.memory import HASH_BYTES, ExpiredIds, Page
from rendezvous_raft.core.past import NOTE_BYTES, Expiry, IdRange, Past
from rendezvous_raft.protocol.limits import as_digits

NOW_MS = 1_800_000_000_000


def ulid(time_ms):
    return as_digits(NOW_MS + time_ms) + "0" * 16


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
    settlement = evidence.settlement_of(Past("1"), [log.request(late)], 7, 50)
    assert settlement == (7, IdRange(NOW_MS + 50, NOW_MS + 50), (("post-", NOW_MS + 1_000),))


@pytest.mark.parametrize(("lifetime_ms", "last_ms"), [(30, 70), (500, 1)])
def test_what_was_dropped_before_the_books_began_may_be_lost(lifetime_ms, last_ms):
    (log := Log()).register()
    log.expire()
    log.activate(EVIDENCE_VERSION)
    log.apply(BeginPast(log.command_id(), "1", 100, 90, lifetime_ms))
    assert log.machine.state.past.lost_range == (1, last_ms, True)
