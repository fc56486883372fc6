"""When a member acts by itself: each timer just before it runs out, and just after.

The clock begins at second 100, and member a leads. A heartbeat takes 1 s, and a step of an election
3 s. Election timeouts lie between 10 s and 20 s: a follower waits 10.5 s for its leader, and a
member without a leader waits 15 s. `sent` lists the kind and the receiver of each new message.
"""

from __future__ import annotations

import pytest
from bench_members import add, elected, message, sent, started

from rendezvous_raft.cluster.replication.raft.log.payloads import COMMANDS
from rendezvous_raft.types import Standing

ENTRY = (COMMANDS + b"x", 1)
ASKS = ["pre_vote a", "pre_vote c"]
"""The messages with which member b begins an election."""


@pytest.fixture
def bench():
    return elected()


def tick(bench, name, at_s):
    """Sets the clock and runs a member's timers. Returns when the member wants its next tick."""
    bench.clock.now_s = at_s
    return bench[name].raft.tick()


def live_until(bench, end_s):
    """Lets the cluster run and deliver its messages until a time."""
    while bench.clock.now_s < end_s:
        bench.advance(min(2, end_s - bench.clock.now_s))
        bench.settle()


def test_a_new_member_waits_a_whole_timeout_for_a_leader():
    bench = started()
    raft = bench["b"].raft
    raft.log.store_commit_index(raft.commit_index)
    assert not any([raft.awaits_disk, raft.is_resting, raft.announced_index])
    assert raft.leaderless_since_s == 100
    assert 110 <= raft.tick() <= 120
    assert sent(bench) == []


def test_a_new_leader_sends_its_next_heartbeat_after_one_interval(bench):
    assert not bench["a"].raft.is_resting
    assert (tick(bench, "a", 100.5), sent(bench)) == (101, [])
    assert (tick(bench, "a", 101), sent(bench)) == (102, ["append b", "append c"])


@pytest.mark.parametrize(
    ("election_max_s", "of_c", "expected"),
    [
        (20, {}, ("commit", 104, True)),
        (20, {"heard_s": 99.25}, ("commit", 104, True)),
        (20, {"heard_s": 99}, ("append", 104, True)),
        (20, {"heard_s": 96.5}, ("append", 104, True)),
        (20, {"heard_s": 96}, ("append", 103, False)),
        (20, {"match_index": 1}, ("append", 103, False)),
        (20, {"preference": 7}, ("append", 104, False)),
        (12, {}, ("commit", 104, True)),
        (11.5, {}, ("append", 104, False)),
    ],
)
def test_an_idle_leader_spares_replies_only_while_the_quorum_check_can_do_without(
    election_max_s, of_c, expected
):
    bench = elected(election_max_s=election_max_s)
    live_until(bench, 101)
    for name, value in of_c.items():
        setattr(bench["a"].raft.progress["c"], name, value)
    due_s = tick(bench, "a", 102)
    assert (bench.take(receiver="b")[0].kind, due_s, bench["a"].raft.is_resting) == expected


@pytest.mark.parametrize(("is_probed", "due_s"), [(False, 101.5), (True, 101)])
def test_entries_postpone_the_heartbeat_only_if_all_followers_stream(bench, is_probed, due_s):
    raft = bench["a"].raft
    if is_probed:
        raft.progress["c"].rejected(3)
    bench.clock.now_s = 100.5
    raft.propose(b"x")
    raft.replicate_all()
    assert (raft.tick(), sent(bench)) == (due_s, ["append b", "append c"])


def test_a_leader_steps_down_after_the_longest_election_timeout_without_replies(bench):
    tick(bench, "a", 120)
    assert bench.leaders() == ["a"]
    assert (tick(bench, "a", 120.5), bench.leaders()) == (135.5, [])


@pytest.mark.parametrize(("stored", "last_s"), [(0, 140), (1, 150)])
def test_a_leader_steps_down_when_its_disk_stored_nothing_for_two_timeouts(bench, stored, last_s):
    bench["a"].store.syncs_at_once = False
    for payload in b"x", b"y":
        bench.propose("a", payload)
    live_until(bench, 110)
    bench["a"].store.synced += stored
    bench.settle()
    live_until(bench, last_s)
    assert bench.leaders() == ["a"]
    tick(bench, "a", last_s + 0.5)
    assert bench.leaders() == []


def test_a_follower_asks_after_its_timeout_and_again_after_a_longer_one(bench):
    assert (tick(bench, "b", 110), sent(bench)) == (110.5, [])
    assert (tick(bench, "b", 110.5), sent(bench)) == (113.5, ASKS)
    assert (bench["b"].leaders[-1], bench["b"].raft.leaderless_since_s) == (None, 110.5)
    assert (tick(bench, "b", 113.5), sent(bench)) == (125.5, [])
    assert (tick(bench, "b", 125.5), sent(bench)) == (128.5, ASKS)
    bench["b"].raft.receive("c", message("stale", 2))
    assert bench["b"].raft.leaderless_since_s == 110.5


@pytest.mark.parametrize(("at_s", "expected"), [(240, ASKS), (240.5, [])])
def test_a_follower_with_a_hanging_disk_does_not_stand(bench, at_s, expected):
    """The heartbeat needs no turn, and still shows that the disk had nothing to store."""
    raft, bench["b"].store.syncs_at_once = bench["b"].raft, False
    bench.clock.now_s = 200
    raft.receive("a", message("commit"))
    raft.receive("a", message("append", entries=[ENTRY]))
    tick(bench, "b", at_s)
    bench["b"].sync()
    assert [one for one in sent(bench) if "vote" in one] == expected


@pytest.mark.parametrize("knows_term", [False, True])
def test_the_timeout_of_a_voter_starts_when_its_vote_is_on_disk(bench, knows_term):
    raft, store = bench["b"].raft, bench["b"].store
    if knows_term:
        raft.receive("c", message("stale", 2))
    store.syncs_at_once = False
    raft.receive("c", message("vote", 2, transfer=True))
    assert (tick(bench, "b", 115), raft.awaits_disk) == (130, True)
    store.sync()
    assert (tick(bench, "b", 120), raft.awaits_disk) == (135, False)
    assert tick(bench, "b", 121) == 135


def test_a_member_without_a_vote_forgets_a_silent_leader_and_asks_nobody(bench):
    bench["a"].raft.propose_membership(bench["a"].raft.membership.without("b"))
    bench.settle()
    add(bench, "b", Standing.NON_VOTER)
    live_until(bench, 104)
    assert bench["b"].raft.leader == "a"
    tick(bench, "b", 115)
    assert (bench["b"].raft.leader, sent(bench)) == (None, [])


@pytest.mark.parametrize(
    ("name", "lost", "due_s"), [("b", "a", 100 + 1 / 16), ("b", "c", 110.5), ("a", "a", 101)]
)
def test_only_a_closed_connection_of_the_leader_brings_the_election_forward(
    bench, name, lost, due_s
):
    woken = []
    bench[name].wake = lambda: woken.append(name)
    bench[name].raft.peer_lost(lost)
    assert (tick(bench, name, 100), bool(woken)) == (due_s, due_s < 101)


@pytest.mark.parametrize(
    ("events", "needless"),
    [([], 1), (["closes"], 0), (["closes", "returns"], 1), (["is cut off"], 0)],
)
def test_an_election_is_needless_if_the_leader_can_still_be_reached(bench, events, needless):
    raft = bench["b"].raft
    if "closes" in events:
        raft.peer_lost("a")
    if "returns" in events:
        raft.receive("a", message("commit"))
    if "is cut off" in events:
        bench.cut("a")
    bench.elect("b")
    assert [one.needless_elections for one in bench] == [0, needless, 0]


@pytest.mark.parametrize(("at_s", "votes"), [(109.5, []), (110, ["vote_reply c"])])
def test_a_follower_protects_its_leader_for_the_shortest_election_timeout(bench, at_s, votes):
    bench.clock.now_s = at_s
    bench["b"].raft.receive("c", message("vote", 2))
    assert sent(bench) == votes


@pytest.mark.parametrize(
    ("sender", "asked_s", "replies"),
    [("c", 107.5, ["pre_vote_reply c"]), ("c", 107, []), ("stranger", 107.5, [])],
)
def test_an_early_pre_vote_of_a_voter_holds_for_one_step(bench, sender, asked_s, replies):
    bench.start("stranger", bench["c"].store.after_crash())
    bench.clock.now_s = asked_s
    bench["b"].raft.receive(sender, message("pre_vote", 2))
    tick(bench, "b", 109.5)
    assert sent(bench) == []
    tick(bench, "b", 110)
    assert sent(bench) == replies


@pytest.mark.parametrize(
    ("ticked_s", "asked_s", "leader_s", "due_s"),
    [(110, 110, 110, 116), (110.5, 111, 110.5, 117)],
    ids=["a follower", "a worse candidate"],
)
def test_a_grant_gives_the_candidate_two_steps(bench, ticked_s, asked_s, leader_s, due_s):
    tick(bench, "b", ticked_s)
    bench.clock.now_s = asked_s
    (raft := bench["b"].raft).receive("c", message("pre_vote", 2))
    assert (raft.tick(), raft.leader, raft.leaderless_since_s) == (due_s, None, leader_s)


def test_a_grant_does_not_bring_the_next_attempt_forward(bench):
    bench.clock.now_s = 110
    (raft := bench["b"].raft).receive("c", message("stale", 2))
    raft.receive("c", message("pre_vote", 3))
    assert (sent(bench), raft.tick()) == (["pre_vote_reply c"], 125)


def test_a_leader_with_a_full_disk_repeats_its_offer_after_two_timeouts(bench):
    bench["a"].store.read_only = "full"
    offered_s = []
    for now_s in 101, 120, 140, 141:
        bench.clock.now_s = now_s
        for name in "bc":
            bench["a"].raft.receive(name, message("append_reply"))
        bench["a"].raft.progress["b"].heard_s = now_s - 20
        bench["a"].raft.tick()
        offered_s += [now_s] * len(bench.take("timeout_now"))
    assert offered_s == [101, 141]
