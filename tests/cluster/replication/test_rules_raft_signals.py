"""What the Raft rules tell their engine and their peers, apart from the log entries.

The rules call `wake` when the engine has work, and show what they wait for in flags such as
`awaits_disk`. The tests hand single messages to a member, and look at those signals and at the
messages that the member sends (`bench.take`).
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.cluster.replication.raft.links.messages import FrameError
from rendezvous_raft.cluster.replication.raft.rules.peer_directory import Addresses

REPLY = {
    "type": "append_reply",
    "term": 1,
    "round": 0,
    "prev_index": 0,
    "ok": True,
    "match": 0,
    "hint": 0,
}
"""A follower's successful reply that confirms no entry. The tests change single fields."""
COMMIT = {"type": "commit", "term": 1, "commit": 2}


@pytest.fixture
def bench():
    """Member a leads in term 1, and all have committed entry 2."""
    bench = RaftBench("a", "b", "c")
    bench.clock.now_s = 1.0
    for member in bench:
        member.raft.election_deadline_s = 2.0
    bench.elect("a")
    return bench


def heartbeat(bench):
    """Returns the leader's next round to b, and the reply."""
    bench["a"].raft.request_read(1)
    bench["a"].turn()
    bench.deliver(letter := bench.take("append", receiver="b")[-1])
    return letter.message, bench.take("append_reply", sender="b")[-1].message


@pytest.mark.parametrize(
    ("field", "highest"),
    [("round", 1), ("match", 2), ("installed", 2), ("hint", 3), ("term", 1 + 2**30)],
)
def test_a_reply_to_what_was_never_sent_is_refused(bench, field, highest):
    reply = REPLY | {"type": "snapshot_reply", "offset": 0} if field == "installed" else REPLY
    with pytest.raises(FrameError, match=field):
        bench["a"].raft.receive("b", reply | {field: highest + 1})
    bench["a"].raft.receive("b", reply | {field: highest})


def test_the_leader_keeps_only_what_the_last_reply_says(bench):
    said = {"pairs": True, "preference": 7, "can_lead": True, "checked": 2, "digest": 9}
    for fields, expected in (said, said), ({}, dict.fromkeys(said, 0)):
        bench["a"].raft.receive("b", REPLY | fields)
        assert {name: getattr(bench["a"].raft.progress["b"], name) for name in said} == expected


@pytest.mark.parametrize(
    ("receiver", "message", "wakes"),
    [
        ("b", COMMIT, False),
        ("b", COMMIT | {"commit": 3}, True),
        ("b", COMMIT | {"durable": 3}, True),
        ("c", COMMIT | {"durable": 3}, False),
        ("a", REPLY | {"match": 2}, False),
        ("a", REPLY | {"match": 3}, True),
        ("a", REPLY | {"ok": False}, True),
        ("a", {"type": "hurry", "term": 0}, True),
    ],
)
def test_only_news_wake_the_engine(bench, receiver, message, wakes):
    for name in "ab":
        bench[name].raft.propose(b"x")
    bench.clock.advance(0.1)
    woken = []
    bench[receiver].wake = lambda: woken.append(True)
    bench[receiver].raft.receive("b" if receiver == "a" else "a", message)
    assert bool(woken) == wakes


@pytest.mark.parametrize("has_member_news", [False, True])
def test_a_reply_after_the_majority_is_news_only_for_a_change_of_members(bench, has_member_news):
    bench.propose("a", b"x")
    raft, woken = bench["a"].raft, []
    raft.receive("b", REPLY | {"match": 3})
    assert [raft.advance_commit(), raft.advance_commit()] == [True, False]
    bench["a"].wake, raft.has_member_news = lambda: woken.append(True), has_member_news
    for _ in range(2):
        raft.receive("c", REPLY | {"match": 3})
    assert len(woken) == has_member_news


def test_the_engine_learns_what_a_member_waits_for(bench):
    def members(state):
        return "".join(one.name for one in bench if getattr(one.raft, state))

    assert (members("awaits_voters"), members("awaits_disk")) == ("", "a")
    bench["b"].store.syncs_at_once = False
    bench.propose("a", b"x")
    assert (members("awaits_voters"), members("is_resting")) == ("a", "bc")
    bench.settle()
    assert (members("awaits_voters"), members("awaits_disk")) == ("", "ab")
    bench["b"].sync()
    bench.live(0.5)
    assert (members("is_resting"), members("has_member_work")) == ("abc", "bc")
    bench["a"].raft.withdraw()
    assert members("is_resting") == "bc"
    assert bench["a"].raft.leaderless_since_s == bench.clock.now_s
    assert bench["a"].raft.why_no_change() == "this node is not the leader"


def test_an_announcement_is_made_and_sent_once(bench):
    (raft := bench["a"].raft).propose(b"x")
    assert [raft.advance_announcement(), raft.advance_announcement()] == [True, False]
    raft.send_commit_index()
    raft.send_commit_index()
    raft.help_slow_disks(2)
    assert [one.message for one in bench.take()] == [COMMIT | {"durable": 3}] * 2
    raft.help_slow_disks(3)
    assert len(bench.take("commit")) == 2
    raft.peer_lost("b")
    raft.peer_lost("c")
    raft.propose(b"y")
    raft.send_commit_index()
    assert not any([raft.advance_announcement(), bench["b"].raft.advance_commit(), bench.letters])


@pytest.mark.parametrize(
    ("silent_s", "is_late", "match", "expected"),
    [
        (0.6, False, 0, (False, False)),
        (0.6254, True, 2, (True, False)),
        (0, True, 0, (False, True)),
    ],
)
def test_a_follower_learns_that_it_is_unheard_or_late(bench, silent_s, is_late, match, expected):
    raft, lag = bench["a"].raft, bench["b"].raft.lag
    progress = raft.progress["b"]
    progress.heard_s, progress.delay.is_late, progress.match_index = 1 - silent_s, is_late, match
    append, reply = heartbeat(bench)
    assert (lag.is_unheard, lag.receives_late) == expected
    assert raft.silent_s("b") == (0.625 if lag.is_unheard else None)
    assert raft.is_reachable("b") == (not lag.is_unheard)
    assert bench["b"].raft.silent_s("a") is None
    assert (append["match_term"], "lineage" in append) == (int(match == 2), False)
    assert reply == REPLY | {"round": 2, "prev_index": 2, "match": 2, "pairs": True}


def test_a_heartbeat_beside_a_probe_says_nothing_about_the_logs(bench):
    bench["a"].raft.peer_connected("b")
    assert "lineage" in bench.take("append")[0].message
    append, reply = heartbeat(bench)
    assert (append["prev_index"], append["prev_term"], "lineage" in append) == (0, 0, False)
    assert reply == REPLY | {"round": 2, "pairs": True}


@pytest.mark.parametrize(("commit", "is_behind"), [(2, False), (3, True)])
def test_a_gap_before_a_committed_entry_means_catching_up(bench, commit, is_behind):
    append, _ = heartbeat(bench)
    bench["b"].raft.receive("a", append | {"prev_index": 3, "commit": commit})
    assert bench.take(sender="b")[0].message["hint"] == 3
    assert [one.raft.lag.catching_up for one in bench] == [False, is_behind, False]
    bench.propose("a", b"x")
    bench.settle()
    assert not bench["b"].raft.lag.catching_up


@pytest.mark.parametrize(
    ("index", "term", "is_behind", "stops"),
    [(2, 1, False, False), (3, 1, True, False), (2, 2, False, True)],
)
def test_a_snapshot_tells_a_follower_where_it_stands(bench, index, term, is_behind, stops):
    chunk = {"index": index, "snapshot_term": term, "offset": 0, "size": 9, "data": b"1"}
    bench["b"].raft.receive("a", {"type": "snapshot", "term": 2, **chunk})
    assert (bench["b"].raft.lag.catching_up, bool(bench["b"].halted)) == (is_behind, stops)


def test_a_candidate_of_another_history_gets_a_vote_only_after_five_timeouts(bench):
    vote = {"type": "vote", "term": 3, "transfer": True, "last_term": 2, "last_index": 9}
    for pause_s, votes in (0, 0), (3, 0), (0.1, 1):
        bench.clock.advance(pause_s)
        bench["b"].raft.receive("c", vote | {"lineage": [(2, 2, 0)]})
        assert len(bench.take("vote_reply")) == votes


def test_requests_for_the_leader_need_an_open_link_with_room(bench):
    bench.cut_between("a", "c")
    for name, is_full, hurried, is_sent in (
        ("b", False, "ac", True),
        ("c", False, "b", False),
        ("b", True, "", False),
    ):
        raft, bench[name].links.full = bench[name].raft, is_full
        bench[raft.name].clients.ask_to_hurry()
        assert "".join(one.receiver for one in bench.take("hurry")) == hurried
        assert bench[name].clients.report_parked(["r"]) == is_sent
        assert bench[name].clients.forward(1, b"x") == is_sent
        assert raft.request_read(1) == (name == "b")


def test_among_five_a_follower_gets_its_read_index_after_a_round():
    bench = RaftBench(*"abcde")
    bench.elect("a")
    for name in "bc":
        bench[name].raft.request_read(7)
        bench["a"].raft.receive(name, bench.take("read")[0].message)
    bench["a"].turn()
    assert [one.kind for one in bench.letters] == ["append"] * 4
    bench["a"].raft.peer_connected("c")
    bench.settle()
    assert (bench["b"].reads, bench["c"].reads) == ({7: 2}, {})


@pytest.mark.parametrize(
    ("sender", "after_s", "known", "expected"),
    [
        ("a", 0, 0, (False, 1)),
        ("a", 0, 2, (False, 1)),
        ("a", 0, 9, (True, 0)),
        ("c", 0, 9, (False, 0)),
        ("c", 1, 9, (True, 0)),
    ],
)
def test_only_the_leader_denies_a_membership_while_it_lives(
    bench, sender, after_s, known, expected
):
    bench.clock.advance(after_s)
    (member := bench["b"]).raft.receive(sender, {"type": "not_member", "term": 1, "known": known})
    assert (bool(member.lost), member.told_not_member) == expected


def test_what_a_peer_has_said_ends_with_its_connection(bench):
    raft, addresses = bench["a"].raft, Addresses("b:1", "b:2", "b:3")
    named = raft.membership.find("b")
    bench["b"].raft.send_presence("a", addresses, 4)
    raft.receive("b", bench.take("presence")[0].message)
    assert raft.directory.addresses["b"] == addresses
    assert bench["a"].epochs["b"] == 4
    assert raft.has_member_news
    assert raft.directory.hears_admitted(named)
    assert not raft.directory.hears_admitted(replace(named, incarnation=9))
    raft.peer_lost("b")
    assert not raft.directory.hears_admitted(named)
    assert "b" not in raft.directory.addresses
    assert (raft.directory.command_version("b"), "b" in raft.directory.births) == (None, True)


def test_a_repeated_request_to_join_keeps_its_time(bench):
    raft = bench["a"].raft
    for incarnation, expected in (2, None), (8, (8, 3, "")), (8, (8, 3, "")), (9, (9, 5, "")):
        bench.clock.advance(1)
        raft.asked_to_join("b", incarnation, "")
        assert raft.join_requests.get("b") == expected


@pytest.mark.parametrize(("options", "term"), [({}, 0), ({"chosen": True}, 2)])
def test_a_successor_knows_whether_an_operator_chose_it(bench, options, term):
    bench["a"].raft.send_timeout_now("b", **options)
    bench.settle()
    assert (bench.leaders(), bench["b"].raft.chosen_term) == (["b"], term)


def test_a_transfer_holds_the_log_until_it_stalls_or_is_abandoned(bench):
    raft = bench["a"].raft
    bench.cut("c")
    for _ in range(3):
        bench.propose("a", b"x")
    bench.settle()
    raft.log.drop_before(4)
    bench.heal()
    assert not bench.take("snapshot")
    bench["a"].snapshot = 4, 1, b"123456789"
    raft.peer_connected("c")
    bench.clock.advance(120)
    (file,) = raft.snapshots_in_transfer()
    raft.abandon_snapshot(replace(file, index=3))
    assert raft.needed_after() == 4
    raft.abandon_snapshot(file)
    assert (raft.snapshots_in_transfer(), raft.needed_after()) == ([], 2)
    bench.clock.advance(0.5)
    assert raft.needed_after() == 5


def test_a_member_that_has_sent_no_handshake_yet_counts_as_admitted(bench):
    (raft := bench["a"].raft).directory.births.clear()
    assert raft.is_reachable("b")


def test_a_conflict_sends_the_leader_back_no_further_than_the_base(bench):
    append, _ = heartbeat(bench)
    (raft := bench["b"].raft).propose(b"x")
    raft.log.drop_before(2)
    raft.receive("c", append | {"term": 2, "prev_index": 3, "prev_term": 2})
    assert bench.take(sender="b")[0].message["hint"] == 3


def test_a_lost_probe_is_repeated_after_four_heartbeats(bench):
    (raft := bench["a"].raft).peer_connected("b")
    raft.receive("b", heartbeat(bench)[1])
    for heartbeats, probes in (3.9, 0), (0.2, 1):
        bench.clock.advance(heartbeats * bench.timers.heartbeat_s)
        raft.replicate_all()
        assert len(bench.take(receiver="b")) == probes
