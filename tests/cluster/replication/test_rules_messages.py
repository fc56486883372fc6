"""One message at a time: who may send it, what it changes, and exactly what is answered."""

from __future__ import annotations

from dataclasses import replace

import pytest
from bench_members import elected, message, newcomer, sent, started

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    COMMANDS,
    MEMBERSHIP,
    encode_membership,
)
from rendezvous_raft.cluster.replication.raft.rules.progress import Mode
from rendezvous_raft.types import Role, Standing

X = COMMANDS + b"x"
FIRST_CHUNK = 8 * 1024
OTHER_DIRECTORY = Birth(9, may_bootstrap=False)


@pytest.fixture
def bench():
    return elected()


def answers(bench, receiver, sender, received):
    """Returns all messages that the receiver sends because of one, also to strangers."""
    replies = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bench[receiver].links, "send", lambda _peer, one: replies.append(one))
        bench[receiver].raft.receive(sender, received)
    return replies


def change(bench, name, **fields):
    """Commits a membership in which one member has other fields."""
    raft = bench["a"].raft
    raft.propose_membership(
        raft.membership.with_member(replace(raft.membership.find(name), **fields))
    )
    bench.settle()


# Senders and terms


@pytest.mark.parametrize(("size", "quorum"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4)])
def test_a_quorum_is_more_than_half_of_the_voters(size, quorum):
    assert RaftBench(*"abcdef"[:size])["a"].raft.quorum == quorum


@pytest.mark.parametrize(
    ("received", "kinds", "term"),
    [
        (message("append", 0), ["stale"], 1),
        (message("append_reply", 0), [], 1),
        (message("read", 0, read_id=1), [], 1),
        (message("append_reply", 2, round=9), [], 2),
        (message("snapshot_reply", 2, installed=9), [], 2),
        (message("pre_vote", 1), ["stale"], 1),
        (message("pre_vote_reply", 2), [], 1),
        (message("hurry", 2), [], 1),
    ],
)
@pytest.mark.parametrize("receiver", "ab")
def test_only_a_term_that_has_begun_is_adopted(bench, receiver, received, kinds, term):
    assert [one["type"] for one in answers(bench, receiver, "c", received)] == kinds
    assert (bench[receiver].raft.term, bench[receiver].halted) == (term, None)


@pytest.mark.parametrize(
    ("receiver", "sender", "kind", "known", "term"),
    [
        ("a", "x", "append_reply", [0], 1),
        ("a", "x", "stale", [0], 1),
        ("a", "c", "append_reply", [3], 1),
        ("a", "c", "stale", [], 2),
        ("b", "x", "append_reply", [], 1),
        ("b", "c", "append_reply", [], 1),
        ("b", "x", "stale", [], 2),
    ],
)
def test_a_stranger_or_a_replaced_directory_is_told_by_the_leader_only(
    bench, receiver, sender, kind, known, term
):
    raft = bench[receiver].raft
    raft.record_handshake(sender, OTHER_DIRECTORY)
    refusals = [message("not_member", known=number) for number in known]
    assert answers(bench, receiver, sender, message(kind, 2)) == refusals
    assert (raft.term, raft.join_requests, raft.is_reachable(sender)) == (term, {}, False)


def test_a_directory_that_speaks_for_a_member_without_one_asks_to_join(bench):
    raft = bench["a"].raft
    raft.propose_membership(raft.membership.with_member(newcomer("d")))
    raft.record_handshake("d", OTHER_DIRECTORY)
    assert answers(bench, "a", "d", message("append_reply")) == [message("not_member", known=0)]
    assert raft.join_requests == {"d": (9, 100, "")}


@pytest.mark.parametrize(("receiver", "requests"), [("a", {"c": (9, 100, "c:2")}), ("b", {})])
def test_a_request_to_join_is_passed_on_only_once(bench, receiver, requests):
    join = message("join", name="c", incarnation=9, address="c:2")
    assert answers(bench, receiver, "x", join) == []
    assert bench[receiver].raft.join_requests == requests


def test_a_request_to_join_or_an_unadmitted_member_is_work_for_the_leader(bench):
    raft = bench["a"].raft
    assert not raft.has_member_work
    raft.asked_to_join("c", 9, "")
    assert raft.has_member_work
    raft.propose_membership(raft.membership.with_member(newcomer("d")))
    raft.join_requests, raft.has_member_news = {}, False
    assert raft.has_member_work


@pytest.mark.parametrize(
    ("fields", "is_voter"),
    [
        ({"incarnation": 0}, True),
        ({"incarnation": 1}, False),
        ({"standing": Standing.NON_VOTER}, False),
    ],
)
def test_a_member_stands_only_with_a_vote_and_its_own_directory(bench, fields, is_voter):
    raft = bench["b"].raft
    changed = raft.membership.with_member(replace(raft.membership.find("b"), **fields))
    raft.receive("a", message("append", entries=[(MEMBERSHIP + encode_membership(changed), 1)]))
    raft.receive("a", message("timeout_now"))
    assert (raft.is_voter, raft.role is Role.CANDIDATE) == (is_voter, is_voter)


def test_a_change_of_members_keeps_the_progress_of_the_unchanged_ones():
    bench = elected("abcd")
    raft = bench["a"].raft
    replaced = replace(raft.membership.find("c"), incarnation=9)
    assert not raft.has_member_news
    assert raft.propose_membership(raft.membership.without("d").with_member(replaced)) == 3
    progress = {name: (one.match_index, one.next_index) for name, one in raft.progress.items()}
    assert (progress, raft.has_member_news) == ({"b": (2, 3), "c": (0, 4)}, True)


# Elections


def test_a_candidate_names_its_log_and_the_directory_of_each_voter(bench):
    bench.campaign("b")
    about_log = {"lineage": [[0, 1, 0], [1, 2, 0]], "incarnation": 3}
    assert bench.take(receiver="c")[0].message == message("pre_vote", 2, **about_log)
    bench["b"].raft.receive("c", message("pre_vote_reply", 2))
    assert bench.take(receiver="c")[0].message == message("vote", 2, **about_log)


@pytest.mark.parametrize(
    ("is_asking", "sender", "last_index", "expected"),
    [
        (True, "a", 2, [("pre_vote", 2)]),
        (True, "c", 1, [("pre_vote", 2)]),
        (True, "c", 2, [("pre_vote_reply", 2)]),
        (True, "x", 1, []),
        (False, "c", 1, []),
    ],
)
def test_a_candidate_answers_a_worse_voter_with_its_own_request(
    bench, is_asking, sender, last_index, expected
):
    bench.clock.advance(10)
    if is_asking:
        bench.campaign("b")
    replies = answers(bench, "b", sender, message("pre_vote", 2, last_index=last_index))
    assert [(one["type"], one["term"]) for one in replies] == expected


def test_a_grant_names_only_voters_as_rivals(bench):
    bench.clock.advance(10)
    grants = [answers(bench, "b", sender, message("pre_vote", 2)) for sender in "xac"]
    assert [grant["rivals"] for (grant,) in grants] == [[], [], ["a"]]


@pytest.mark.parametrize(
    ("vote", "prev_index", "mode"),
    [
        ({}, 3, Mode.PROBE),
        ({"last_index": 2}, 2, Mode.STREAM),
        ({"last_index": 1}, 1, Mode.STREAM),
        ({"last_index": 0}, 3, Mode.PROBE),
        ({"last_index": 9}, 3, Mode.STREAM),
    ],
)
def test_a_new_leader_continues_where_the_log_of_its_voter_ended(bench, vote, prev_index, mode):
    raft = bench["b"].raft
    raft.receive("a", message("append", entries=[(X, 1)]))
    raft.receive("a", message("timeout_now"))
    raft.has_member_news = False
    raft.receive("c", message("vote_reply", 2, **vote))
    first = bench.take("append", receiver="c")[0].message
    assert (first["prev_index"], raft.progress["c"].mode) == (prev_index, mode)
    assert ("lineage" in first, raft.has_member_news) == (True, True)


def test_votes_of_an_earlier_election_or_after_its_end_count_for_nothing(bench):
    (raft := bench["b"].raft).receive("a", message("timeout_now"))
    raft.receive("c", message("vote_reply", 1))
    assert raft.role is Role.CANDIDATE
    raft.receive("c", message("commit", 2))
    raft.receive("a", message("vote_reply", 2))
    assert (raft.role, raft.leader) == (Role.FOLLOWER, "c")


def test_a_member_keeps_its_vote_when_it_loses_or_finds_the_leader_of_the_term(bench):
    for member in bench:
        member.raft.withdraw()
    bench["b"].raft.receive("a", message("commit"))
    assert [one.raft.voted_for for one in bench] == ["a"] * 3


def test_a_rival_of_the_same_term_does_not_end_a_candidacy(bench):
    (raft := bench["b"].raft).receive("a", message("timeout_now"))
    assert answers(bench, "b", "c", message("vote", 2, transfer=True)) == []
    assert (raft.role, raft.voted_for) == (Role.CANDIDATE, "b")


def test_the_engine_hears_once_of_each_term_and_leader():
    bench = started()
    for received in message("stale"), message("commit"), message("commit"), message("stale", 2):
        bench["b"].raft.receive("a", received)
    bench["b"].raft.withdraw()
    assert bench["b"].leaders == [None, "a", None]


# The follower's log


@pytest.fixture
def follower(bench):
    """Member b has the base 3, has committed entry 4, and also has the entries 5 and 6."""
    member = bench["b"]
    member.raft.receive("a", message("append", entries=[(X, 1)] * 4, commit=4))
    member.log.drop_before(3)
    return member


@pytest.mark.parametrize(
    ("prev", "terms", "reply", "log"),
    [
        ((0, 0), [], (True, 0, 0), [1, 1, 1]),
        ((1, 0), [], (True, 1, 0), [1, 1, 1]),
        ((1, 0), [1], (True, 2, 0), [1, 1, 1]),
        ((1, 0), [1, 1], (True, 3, 0), [1, 1, 1]),
        ((2, 1), [1, 1, 2], (True, 5, 0), [1, 2]),
        ((3, 1), [], (True, 3, 0), [1, 1, 1]),
        ((4, 1), [1], (True, 5, 0), [1, 1, 1]),
        ((4, 1), [2], (True, 5, 0), [1, 2]),
        ((5, 1), [2, 2], (True, 7, 0), [1, 1, 2, 2]),
        ((5, 2), [2], (False, 0, 4), [1, 1, 1]),
        ((6, 2), [], (False, 0, 4), [1, 1, 1]),
        ((7, 2), [], (False, 0, 7), [1, 1, 1]),
    ],
)
def test_an_append_continues_the_log_where_both_agree(bench, follower, prev, terms, reply, log):
    entries = [(X, term) for term in terms]
    append = message("append", 2, prev_index=prev[0], prev_term=prev[1], entries=entries)
    (answer,) = answers(bench, "b", "c", append)
    assert (answer["ok"], answer["match"], answer["hint"]) == reply
    assert [term for _, term in follower.entries()] == log


@pytest.mark.parametrize(
    ("fields", "entry"),
    [
        ({"prev_index": 3, "prev_term": 2}, 3),
        ({"prev_index": 4, "prev_term": 2}, 4),
        ({"prev_index": 3, "entries": [(X, 2)]}, 4),
        ({"prev_index": 4, "lineage": [(1, 2, 0), (2, 4, 0)]}, 4),
    ],
)
def test_a_contradiction_of_a_committed_entry_stops_the_follower(follower, fields, entry):
    follower.raft.receive("c", message("append", 2, **fields))
    assert follower.halted.endswith(f"contradicts the committed entry {entry}")
    assert follower.entries() == [(X, 1)] * 3


def test_a_new_entry_is_one_write_and_a_known_one_is_none(follower):
    before = follower.store.position
    for _ in range(2):
        follower.raft.receive("a", message("append", prev_index=6, entries=[(X, 1)]))
        assert follower.store.position == before + 1


def test_the_first_entry_is_common_to_all_histories():
    bench = started()
    append = message("append", prev_index=1, prev_term=1, lineage=[(2, 1, 0)])
    (answer,) = answers(bench, "b", "a", append)
    assert (answer["ok"], bench["b"].halted) == (False, None)


@pytest.mark.parametrize(
    ("fields", "is_old_copy"),
    [
        ({"match": 6, "match_term": 1}, False),
        ({"match": 7, "match_term": 1}, True),
        ({"match": 7, "match_term": 0}, False),
        ({"match": 7}, False),
        ({"match": 3, "match_term": 2}, True),
        ({"match": 2, "match_term": 2}, False),
    ],
)
def test_a_follower_that_lacks_what_it_acknowledged_gives_up_its_membership(
    follower, fields, is_old_copy
):
    follower.raft.receive("c", message("append", 2, prev_index=4, **fields))
    assert bool(follower.lost) == is_old_copy


def test_a_commit_index_counts_only_for_what_the_same_leader_has_verified(follower):
    raft = follower.raft
    for received, commit_index in (
        (message("commit", commit=5), 5),
        (message("commit", 2, commit=6), 5),
        (message("append", 2, prev_index=6), 5),
        (message("append", 2, prev_index=4), 5),
        (message("commit", 2, commit=9), 6),
    ):
        raft.receive("a", received)
        assert raft.commit_index == commit_index


def test_a_full_disk_acknowledges_no_entries_and_says_where_its_log_ends(bench):
    bench["b"].store.read_only = "full"
    replies = answers(bench, "b", "a", message("append", entries=[(X, 1)]))
    assert replies == [message("append_reply", full_at=2)]


def test_a_follower_has_caught_up_once_it_commits_an_entry_of_the_current_term():
    raft = started()["b"].raft
    for received, is_behind in (
        (message("append", 2, prev_index=1, prev_term=0, entries=[(X, 1), (X, 2), (X, 2)]), True),
        (message("append", 2, prev_index=3, prev_term=2, commit=4), True),
        (message("commit", 2, commit=4), False),
        (message("commit", 3, commit=4), False),
    ):
        raft.receive("a", received)
        assert raft.lag.catching_up == is_behind


@pytest.mark.parametrize(
    "obstacle",
    ["", "not announced", "not stored", "term not stored", "older term", "no vote", "five voters"],
)
def test_a_follower_commits_by_itself_only_as_half_of_a_majority(obstacle):
    bench = elected("abcde" if obstacle == "five voters" else "abc")
    if obstacle == "no vote":
        change(bench, "b", standing=Standing.NON_VOTER)
    raft, store = bench["b"].raft, bench["b"].store
    last, store.syncs_at_once = raft.log.last_index(), obstacle != "not stored"
    durable = last + (obstacle != "not announced")
    append = message("append", prev_index=last, entries=[(X, 1)], durable=durable)
    raft.receive("a", append | {"term": 1 + (obstacle == "older term")})
    if obstacle == "term not stored":
        store.term_position = store.synced + 1
    assert not raft.advance_commit()
    assert raft.commit_index == last + (not obstacle)


def test_an_announcement_ends_with_its_term(bench):
    (raft := bench["b"].raft).receive("a", message("commit", durable=5))
    assert raft.announced_index == 5
    raft.receive("c", message("commit", 2))
    assert raft.announced_index == 0


@pytest.mark.parametrize(
    ("receiver", "state", "received"),
    [
        ("b", {"candidacy": {"preference": 7}}, message("commit")),
        ("a", {"successor": "b"}, message("append_reply")),
    ],
)
def test_each_message_needs_a_turn_while_the_leadership_may_move(bench, receiver, state, received):
    woken = []
    bench[receiver].wake = lambda: woken.append(receiver)
    vars(bench[receiver].raft).update(state)
    bench[receiver].raft.receive("b" if receiver == "a" else "a", received)
    assert woken == [receiver]


# What the leader sends


@pytest.mark.parametrize(
    ("sizes", "counts"),
    [([2] * 65, [64, 1]), ([2**18, 2], [1, 1]), ([2**18 - 1, 2, 2], [2, 1])],
)
def test_a_backlog_leaves_in_appends_of_bounded_size(bench, sizes, counts):
    raft = bench["a"].raft
    for size in sizes:
        raft.propose(bytes(size - len(COMMANDS)))
    raft.replicate_all()
    assert [len(one.message["entries"]) for one in bench.take(receiver="b")] == counts


def test_a_round_sends_each_follower_one_message(bench):
    (raft := bench["a"].raft).propose(b"x")
    raft.progress["c"].rejected(3)
    bench.clock.advance(1)
    raft.tick()
    assert [one.message["entries"] for one in bench.take()] == [[[X, 1]]] * 2


def test_a_heartbeat_checks_the_end_of_a_log_that_ends_at_the_base(bench):
    bench["a"].log.drop_before(2)
    bench.advance(1)
    assert [one.message["prev_index"] for one in bench.take("append")] == [2, 2]


def test_a_transfer_that_replaces_a_stream_begins_with_one_chunk(bench):
    member = bench["a"]
    member.raft.propose(b"x")
    member.log.drop_before(3)
    member.snapshot = 3, 1, b"the state"
    member.raft.replicate_all()
    assert sent(bench) == ["snapshot b", "snapshot c"]


def test_followers_that_cannot_commit_by_themselves_get_the_commit_index_once():
    bench = elected("abcde")
    (raft := bench["a"].raft).propose(b"x")
    for name in "bc":
        raft.receive(name, message("append_reply", match=3, pairs=True))
    bench.take()
    assert (raft.advance_commit(), raft.advance_announcement()) == (True, False)
    for expected in [message("commit", commit=3)] * 4, []:
        raft.send_commit_index()
        assert [one.message for one in bench.take()] == expected


def test_an_announcement_that_is_committed_is_not_repeated(bench):
    bench.propose("a", b"x")
    bench.settle()
    bench.advance(1)
    assert not any("durable" in one.message for one in bench.take(sender="a"))


@pytest.fixture
def leader(bench):
    """Member a has the base 4, and has sent c the first chunk of a snapshot."""
    bench.cut("c")
    for _ in range(2):
        bench.propose("a", b"x")
    bench.settle()
    member = bench["a"]
    member.log.drop_before(4)
    member.snapshot, usual = (4, 1, bytes(100_000)), member.snapshot_chunk
    member.snapshot_chunk = lambda file, at: usual(file, at) | {"data": bytes(100_000 - at)}
    bench.heal()
    return member.raft


def next_chunks(bench):
    """Takes the chunks from the network. Returns offset and size, in first chunks."""
    chunks = [one.message for one in bench.take("snapshot")]
    return [(one["offset"] / FIRST_CHUNK, len(one["data"]) / FIRST_CHUNK) for one in chunks]


def test_a_lost_chunk_is_repeated_in_the_smallest_size(bench, leader):
    leader.receive("c", message("snapshot_reply", offset=FIRST_CHUNK))
    bench.clock.advance(4)
    leader.tick()
    (heartbeat,) = bench.take("append", receiver="c")
    assert (heartbeat.message["prev_index"], heartbeat.message["round"]) == (0, 2)
    leader.receive("c", message("append_reply", round=2))
    assert next_chunks(bench) == [(0, 1), (1, 1), (2, 1), (1, 1)]


def test_a_round_that_repeats_a_chunk_also_sends_a_heartbeat(bench, leader):
    bench.clock.advance(1)
    leader.tick()
    leader.receive("c", message("append_reply", round=2))
    bench.take()
    bench.clock.advance(3)
    leader.tick()
    assert sent(bench) == ["append b", "snapshot c", "append c"]


def test_a_damaged_snapshot_is_sent_again_from_its_beginning(bench, leader):
    leader.receive("c", message("snapshot_reply", offset=FIRST_CHUNK))
    leader.abandon_snapshot(*leader.snapshots_in_transfer())
    assert (leader.progress["c"].snapshot, leader.progress["c"].snapshot_offset) == (None, 0)
    leader.receive("c", message("snapshot_reply", offset=3 * FIRST_CHUNK))
    assert [offset for offset, _ in next_chunks(bench)] == [0, 1, 2, 0]


def test_a_late_answer_to_a_chunk_changes_nothing_after_the_install(bench, leader):
    leader.receive("c", message("snapshot_reply", installed=4))
    before = replace(leader.progress["c"])
    assert (before.mode, before.match_index) == (Mode.STREAM, 4)
    for offset in 0, 7:
        assert answers(bench, "a", "c", message("snapshot_reply", offset=offset)) == []
        assert leader.progress["c"] == before


def test_the_answer_to_a_chunk_confirms_no_round(bench):
    bench["b"].raft.reply_snapshot("a")
    assert bench.take()[0].message == message("snapshot_reply")


# Read indexes


@pytest.mark.parametrize(
    ("told", "before", "after", "reads"),
    [
        ("bc", {}, {"b": 0}, {7: 5}),
        ("bc", {}, {"b": 4}, {7: 5}),
        ("bc", {"c": 3}, {"b": 4}, {}),
        ("bc", {"c": 3}, {"b": 4, "c": 3}, {7: 4}),
        ("bc", {"c": 3}, {"b": 2, "c": 2}, {7: 3}),
        ("bc", {"c": 3}, {"b": 4, "c": 0}, {7: 5}),
        ("b", {}, {"b": 4}, {7: 4}),
    ],
)
def test_a_read_skips_announced_entries_only_if_all_who_know_them_have_full_disks(
    bench, told, before, after, reads
):
    """Entry 3 is committed and 5 announced. The tables give the ends of full logs, or 0."""
    raft = bench["a"].raft
    bench.propose("a", b"x")
    bench.settle()
    raft.progress["c"].pairs = "c" in told
    for _ in range(2):
        bench.propose("a", b"y")
    for read_id, ends in (6, before), (7, after):
        raft.request_read(read_id)
        bench["a"].turn()
        for name, end in ends.items():
            full = {"full_at": end} if end else {}
            raft.receive(name, message("append_reply", round=read_id - 4, **full))
    bench["a"].reads.pop(6, None)
    assert bench["a"].reads == reads


def test_a_full_disk_holds_back_no_read_of_committed_entries(bench):
    (raft := bench["a"].raft).request_read(7)
    bench.propose("a", b"x")
    raft.progress["c"].full_at = 2
    raft.receive("b", message("append_reply", round=2, full_at=2))
    assert bench["a"].reads == {7: 2}


def test_a_second_reply_in_a_round_does_not_change_where_a_full_log_ended(bench):
    raft = bench["a"].raft
    raft.receive("b", message("append_reply", full_at=2))
    assert raft.progress["b"].full_at == 0


def test_a_follower_that_makes_a_majority_with_the_leader_reads_without_a_round(bench):
    bench.propose("a", b"x")
    reply = message("read_reply", index=3, read_id=7)
    assert answers(bench, "a", "b", message("read", read_id=7)) == [reply]


def test_a_read_that_a_heartbeat_has_confirmed_needs_no_further_round(bench):
    (raft := bench["a"].raft).request_read(7)
    bench.clock.advance(1)
    raft.tick()
    raft.receive("b", message("append_reply", round=2))
    bench["a"].turn()
    assert (bench["a"].reads, sent(bench)) == ({7: 2}, ["append b", "append c"])


def test_reads_start_one_round_after_the_last_and_none_after_the_leadership():
    bench = elected("abcde")
    member, raft = bench["a"], bench["a"].raft
    for rounds in [2] * 4, [3] * 4:
        for read_id in 1, 2:
            raft.request_read(read_id)
        member.turn()
        assert [one.message["round"] for one in bench.take()] == rounds
    raft.request_read(3)
    raft.receive("b", message("read", read_id=4))
    raft.withdraw()
    member.turn()
    assert (sent(bench), member.reads) == ([], {1: None, 2: None, 3: None})
