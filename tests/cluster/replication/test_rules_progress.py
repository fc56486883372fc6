"""The records that the Raft rules keep, each tested alone: progress, pre-votes, timeouts, journal.

A `Progress` is what the leader knows of one follower. Its tests begin with `PROBING` and some
changed fields, call one method, and compare all fields afterwards.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf
from pathlib import Path
from types import SimpleNamespace

import pytest

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.cluster.replication.raft.log.lineage import Tenure
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    COMMANDS,
    MEMBERSHIP,
    Check,
    Leader,
    encode_membership,
    encode_note,
)
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFile
from rendezvous_raft.cluster.replication.raft.rules import journal
from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.cluster.replication.raft.rules.pre_votes import PreVotes, Rank
from rendezvous_raft.cluster.replication.raft.rules.progress import (
    Delay,
    Mode,
    Progress,
)
from rendezvous_raft.cluster.replication.raft.rules.timeouts import Timeouts
from rendezvous_raft.protocol.limits import RaftTimers

FILE = SnapshotFile(20, 1, 100, Path("20"))
PROBING = Progress(next_index=10, match_index=5, unanswered_since_s=1)
STREAMS = {"mode": Mode.STREAM, "unanswered_since_s": None}
SENDING = {"mode": Mode.SNAPSHOT, "snapshot": FILE, "snapshot_offset": 40, "catching_up_s": 1}


@pytest.mark.parametrize(
    ("timeout_s", "steps"),
    [
        (
            1,
            [
                (1, 0, 5, False),
                (3, 4, 6, False),
                (3.5, 4, 6, True),
                (4, 5, 7, True),
                (5, 7, 9, False),
            ],
        ),
        (4, [(1, 0, 5, False), (5, 4, 5, False), (6, 4, 5, True), (7, 5, 5, False)]),
    ],
)
def test_an_index_stays_late_until_it_reaches_a_mark_in_time(timeout_s, steps):
    delay = Delay()
    for now_s, reached, target, is_late in steps:
        delay.measure(reached=reached, target=target, now_s=now_s, timeout_s=timeout_s)
        assert delay.is_late == is_late, now_s


@pytest.mark.parametrize(
    ("before", "event", "index", "changes"),
    [
        ({}, "voted", 7, {"next_index": 8, "trusts_probe": True}),
        ({}, "sent", 12, {}),
        ({"trusts_probe": True}, "sent", 12, {**STREAMS, "next_index": 12, "trusts_probe": False}),
        (STREAMS, "restart", 30, {"mode": Mode.PROBE, "next_index": 6}),
        ({**STREAMS, "match_index": 0}, "restart", 30, {"mode": Mode.PROBE, "next_index": 31}),
        (STREAMS, "rejected", 8, {"mode": Mode.PROBE, "next_index": 8}),
        (STREAMS, "rejected", 3, {"mode": Mode.PROBE, "next_index": 6}),
        ({**STREAMS, "match_index": 0}, "rejected", 0, {"mode": Mode.PROBE, "next_index": 2}),
    ],
)
def test_where_the_leader_continues(before, event, index, changes):
    progress = replace(PROBING, **before)
    getattr(progress, event)(index)
    assert progress == replace(PROBING, **before | changes)


@pytest.mark.parametrize(
    ("index", "changes"),
    [
        (5, {}),
        (9, {"catching_up_s": 2}),
        (10, {**STREAMS, "next_index": 11, "catching_up_s": 2}),
        (20, {**STREAMS, "next_index": 21, "snapshot": None, "catching_up_s": 2}),
        (30, {**STREAMS, "next_index": 31, "snapshot": None, "catching_up_s": -inf}),
    ],
)
def test_an_acknowledgement_during_a_transfer(index, changes):
    progress = replace(PROBING, **SENDING)
    progress.matched(index, commit_index=30, now_s=2)
    assert progress == replace(PROBING, match_index=index, **SENDING | changes)


def test_entries_from_before_an_install_are_sent_again():
    progress = replace(PROBING)
    progress.installed(7, commit_index=30, now_s=2)
    assert progress == replace(PROBING, match_index=7, next_index=8, **STREAMS)


@pytest.mark.parametrize(
    ("offset", "expected"),
    [(0, (None, 0, 1)), (40, (FILE, 40, 1)), (100, (FILE, 100, 2)), (101, (None, 0, 1))],
)
def test_a_follower_says_how_much_of_a_snapshot_it_has(offset, expected):
    progress = replace(PROBING, **SENDING)
    progress.snapshot_received(offset, now_s=2)
    assert (progress.snapshot, progress.snapshot_offset, progress.catching_up_s) == expected


@pytest.mark.parametrize(
    ("mode", "indexes"), [(Mode.PROBE, [9]), (Mode.STREAM, [6, 7, 8, 9, 10]), (Mode.SNAPSHOT, [])]
)
def test_old_rejections_do_not_count(mode, indexes):
    assert list(filter(replace(PROBING, mode=mode).answers_last_append, range(11))) == indexes


@pytest.mark.parametrize(
    ("acked_round", "now_s", "waits"), [(0, 9, True), (1, 2.5, True), (1, 3, False)]
)
def test_a_probe_is_repeated_after_a_pause_and_a_later_answer(acked_round, now_s, waits):
    assert replace(PROBING, acked_round=acked_round).awaits_answer(now_s=now_s, pause_s=2) == waits


def test_a_candidate_has_two_steps_and_is_then_passed_over():
    votes, (own, good, best) = PreVotes(), (Rank(1, 1, name) for name in "abc")
    assert not votes.is_asking
    for now_s, candidate in enumerate([good, best, best]):
        assert votes.support(candidate, now_s=now_s, step_s=3) == now_s + 6
    assert (votes.rivals_of("c", 5), votes.rivals_of("c", 6)) == (["b"], [])
    votes.ask(now_s=7, step_s=3)
    assert votes.support(best, now_s=7, step_s=3) is None
    assert [votes.refuses(one, own=own, now_s=7) for one in (good, best)] == [False, True]
    votes.granted_by("d", ["b"])
    votes.granted_by("e", ["c"])
    assert (votes.supporters(9), votes.due_s(9)) == (["e"], 10)
    assert (votes.supporters(10), votes.due_s(10)) == (["d", "e"], inf)


@pytest.mark.parametrize(
    ("terms", "sync_s", "factor", "disk_s"), [(0, 0, 1, 0), (2, 2, 2, 8), (9, 99, 4, 48)]
)
def test_timeouts_grow_with_failed_terms_and_slow_disks(terms, sync_s, factor, disk_s):
    member = RaftBench("a")["a"]
    middle = SimpleNamespace(random=lambda: 0.5, uniform=lambda low, high: (low + high) / 2)
    timeouts = Timeouts(RaftTimers(3, 10, 12), member.log, middle)
    member.log.set_term(terms, None)
    member.store.last_round_s = sync_s
    assert (timeouts.silence_s(), timeouts.after_disconnect_s()) == (11, 3 / 16)
    assert timeouts.next_attempt_s() == factor * 11 + disk_s
    assert timeouts.quorum_check_s() == factor * 12 + disk_s
    assert (timeouts.step_s(), timeouts.hanging_disk_s()) == (3 + disk_s, 24 + disk_s)


@pytest.fixture
def member():
    """A member whose log has the base 3 and the entries 4 to 7, of two bytes each.

    The last two entries are not on disk.
    """
    member = RaftBench("a")["a"]
    for index, term in enumerate([1, 1, 1, 2, 2, 9], 2):
        member.store.syncs_at_once = index <= 5
        member.log.append(COMMANDS + b"x", index, term)
    member.log.drop_before(3)
    return member


def test_the_journal_finds_entries_by_term_and_size(member):
    log = member.log
    assert list(map(log.term_at, range(2, 9))) == [None, 1, 1, 2, 2, 9, None]
    assert list(map(log.first_index_of_term, range(3, 8))) == [3, 3, 5, 5, 7]
    assert [log.base_for(6, size) for size in (1, 2, 3, 4, 99)] == [6, 5, 5, 4, 3]
    assert [len(log.entries_from(4, bytes_max=size)) for size in (1, 2, 3, 99)] == [1, 1, 2, 4]
    assert len(log.entries_from(5, count_max=2)) == 2
    assert (log.bytes_added, log.check_index) == (12, 0)
    log.append(encode_note(Check(1, 0, 1)), 8, 9)
    assert log.check_index == 8
    log.drop_before(5)
    assert log.lineage(5)[1:] == log.lineage()[1:-1] == ((1, 2, 0), (2, 5, 0))


@pytest.mark.parametrize(("index", "durable"), [(5, 4), (6, 5), (7, 5)])
def test_what_is_cut_off_never_counts_as_stored(member, index, durable):
    log = member.log
    log.truncate_from(index)
    log.store_commit_index(9)
    assert log.durable_index() == log.stored_commit_index == durable
    assert log.lineage()[-1].term == log.last_term()
    member.store.sync()
    assert log.durable_index() == log.last_index() == index - 1


def test_a_journal_begins_with_what_the_disk_has(member):
    member.log.append(encode_note(Check(1, 0, 1)), 8, 9)
    member.store.sync()
    recovered = member.store.recovered()
    for stored, expected in (5, 5), (9, 8):
        log = Journal(member.store, replace(recovered, commit_index=stored), member.log.membership)
        assert (log.stored_commit_index, log.durable_index()) == (expected, 8)
    assert (log.bytes_added, log.check_index) == (member.log.bytes_added, 8)
    assert log.lineage() == ((0, 1, 0), (1, 2, 0), (2, 5, 0), (9, 7, 0))


def test_the_commit_index_is_stored_once_and_only_after_the_term(member):
    log, stored = member.log, []
    member.store.store_commit_index = stored.append
    for index in 4, 4, 3, 6, 7:
        log.store_commit_index(index)
    log.set_term(9, None)
    member.store.synced += 1
    log.store_commit_index(7)
    assert (stored, log.durable_index()) == ([4, 5], 6)
    member.store.sync()
    log.store_commit_index(7)
    assert stored == [4, 5, 7]


def test_memberships_follow_their_entries(member):
    log, first = member.log, member.log.membership
    second, third = replace(first, identity=2), replace(first, identity=3)
    for index, membership in (8, second), (9, third):
        log.append(MEMBERSHIP + encode_membership(membership), index, 9)
    assert list(map(log.membership_at, (7, 8, 9))) == [first, second, third]
    assert (log.payload_at(7), log.payload_at(8)[:1]) == (COMMANDS + b"x", MEMBERSHIP)
    log.drop_before(7)
    assert (log.membership_index, log.membership) == (9, third)
    log.truncate_from(9)
    assert (log.membership_index, log.membership, log.last_index()) == (8, second, 8)
    log.truncate_from(8)
    assert (log.membership_index, log.membership, log.last_index()) == (7, first, 7)


def test_the_lineage_names_the_leaders_of_the_newest_terms(member, monkeypatch):
    monkeypatch.setattr(journal, "TERMS_MAX", 2)
    member.log.append(encode_note(Leader(77)), 8, 10)
    assert member.log.lineage() == ((9, 7, 0), (10, 8, 77))
    assert member.log.lineage(6) == ((1, 2, 0), (2, 5, 0))


@pytest.mark.parametrize(
    ("lineage", "expected"), [((), (3, 20, 0)), ([Tenure(3, 15, 7)], (3, 15, 7))]
)
def test_an_installed_snapshot_replaces_the_whole_journal(member, lineage, expected):
    log = member.log
    log.restart_at(20, 3, log.membership, lineage)
    member.store.sync()
    assert log.base_index == log.durable_index() == log.membership_index == 20
    assert (log.last_term(), log.lineage()) == (3, (expected,))


def test_only_terms_since_the_last_commit_and_the_start_count_as_failed(member):
    log, lowest = member.log, SimpleNamespace(uniform=min)
    log.set_term(1, None)
    early = Timeouts(RaftTimers(3, 10, 12), log, lowest)
    log.set_term(4, None)
    late = Timeouts(RaftTimers(3, 10, 12), log, lowest)
    assert (early.next_attempt_s(), late.next_attempt_s()) == (30, 10)
    member.store.sync()
    log.store_commit_index(5)
    assert early.next_attempt_s() == 20


def test_a_new_connection_keeps_only_what_the_follower_has():
    of_connection = {"pairs": True, "trusts_probe": True, "durable_sent": 9}
    progress = replace(PROBING, may_commit=9, **SENDING, **of_connection)
    progress.restart(30)
    fresh = {"mode": Mode.PROBE, "unanswered_since_s": None, "next_index": 6}
    assert progress == replace(PROBING, may_commit=9, **SENDING | fresh)


def test_a_follower_that_needed_no_snapshot_holds_no_log_back():
    progress = replace(PROBING)
    progress.matched(7, commit_index=30, now_s=2)
    assert progress == replace(PROBING, match_index=7, **STREAMS)


def test_a_grant_to_a_worse_candidate_does_not_prolong_the_time_of_the_best():
    votes, (good, best) = PreVotes(), (Rank(1, 1, name) for name in "bc")
    votes.support(best, now_s=0, step_s=3)
    assert votes.support(good, now_s=5, step_s=3) == 11
    assert votes.support(best, now_s=6, step_s=3) is None
    assert votes.rivals_of("a", 6) == ["b"]


def test_a_member_that_has_given_up_its_attempt_refuses_nobody():
    votes, (worse, own, better) = PreVotes(), (Rank(1, 1, name) for name in "abc")
    votes.ask(now_s=0, step_s=3)
    assert [votes.refuses(worse, own=own, now_s=at_s) for at_s in (2, 3)] == [True, False]
    votes.support(better, now_s=1, step_s=3)
    assert not any([votes.is_asking, votes.refuses(worse, own=own, now_s=2)])


@pytest.mark.parametrize(
    ("read_only", "room", "expected"),
    [(None, True, True), (None, False, False), ("full", True, False)],
)
def test_a_disk_has_room_if_it_takes_entries_and_another_segment(member, read_only, room, expected):
    member.store.read_only, member.store.room = read_only, room
    assert member.log.has_room() == expected
