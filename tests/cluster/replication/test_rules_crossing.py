"""Crossing candidates and the timeouts of an election, message by message."""

from __future__ import annotations

import pytest

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.cluster.replication.raft.links.messages import FrameError, check_message
from rendezvous_raft.types import Role


def without_leader(names):
    """Returns members whose leader `a` of term 1 is gone."""
    bench = RaftBench(*names)
    bench.elect("a")
    bench.cut("a")
    return bench


def deliver(bench, kind, sender="", receivers=("",)):
    for receiver in receivers:
        for letter in bench.take(kind, sender=sender, receiver=receiver):
            bench.deliver(letter)


def leader_of_term_two(bench):
    (leader,) = (one.name for one in bench if one.raft.is_leader and one.raft.term == 2)
    return leader


@pytest.mark.parametrize("order", ["bc", "cb"])
def test_the_name_decides_between_crossing_candidates_with_equal_logs(order):
    bench = without_leader("abc")
    for name in order:
        bench.campaign(name)
    bench.settle()
    assert leader_of_term_two(bench) == "c"


def test_the_log_goes_before_the_name():
    bench = RaftBench(*"abc")
    bench.elect("a")
    bench.propose("a", b"x")
    deliver(bench, "append", receivers="b")
    bench.cut("a")
    bench.campaign("b")
    bench.campaign("c")
    bench.settle()
    assert leader_of_term_two(bench) == "b"


def test_a_request_that_came_too_early_is_answered_when_the_leader_is_lost():
    bench = without_leader("abc")
    bench["b"].raft.peer_lost("a")
    bench.live(0.02)
    assert bench["b"].raft.term == 1
    bench["c"].raft.peer_lost("a")
    bench.settle()
    assert leader_of_term_two(bench) == "b"


def test_the_better_candidate_repeats_a_lost_request_to_the_one_that_it_refuses():
    bench = without_leader("abc")
    bench.campaign("c")
    bench.take()
    bench.campaign("b")
    bench.settle()
    assert leader_of_term_two(bench) == "c"


def test_two_candidates_cannot_count_the_same_voters():
    bench = without_leader("abcde")
    for name in "de":
        bench.campaign(name)
        deliver(bench, "pre_vote", name, "bc")
    deliver(bench, "pre_vote_reply")
    assert [bench[name].raft.role for name in "de"] == [Role.CANDIDATE, Role.FOLLOWER]
    bench.settle()
    assert leader_of_term_two(bench) == "d"


def test_members_yield_only_once_to_a_candidate_that_keeps_asking_and_hears_nothing():
    bench = without_leader("abcde")
    for name in "bcd":
        bench._cut[name, "e"] = None
        bench.campaign(name)
    bench.take()
    for _ in range(8):
        bench["e"].raft.suspect_leader(delay_s=0)
        bench["e"].turn()
        bench.settle()
        bench.advance(bench.timers.heartbeat_s)
    bench.settle()
    assert leader_of_term_two(bench) == "d"


def test_the_timeout_of_a_candidate_starts_when_its_term_is_on_disk():
    bench = without_leader("abc")
    bench["b"].store.syncs_at_once = False
    bench.campaign("b")
    bench.settle()
    bench.clock.advance(bench.timers.election_max_s)
    assert bench["b"].raft.awaits_disk
    bench["b"].sync()
    assert [letter.kind for letter in bench.on_the_way(sender="b")] == ["vote"]
    assert bench["b"].raft.election_deadline_s >= bench.clock.now_s + bench.timers.election_min_s


def test_each_term_without_a_commit_adds_time_up_to_a_limit():
    bench = without_leader("abc")
    raft, factors = bench["b"].raft, []
    raft.rng.uniform = lambda low, _high: low
    for _ in range(6):
        raft.campaign()
        factors.append((raft.election_deadline_s - bench.clock.now_s) / bench.timers.election_min_s)
    assert factors == pytest.approx([1, 2, 3, 4, 4, 4])
    bench.settle()
    assert raft.has_committed_in_term
    raft.withdraw()
    assert raft.election_deadline_s == bench.clock.now_s + bench.timers.election_min_s


@pytest.mark.parametrize("rivals", ["b", [1], [["b"]], ["no name"]])
def test_rivals_are_names_of_nodes(rivals):
    with pytest.raises(FrameError, match="rivals"):
        check_message({"type": "pre_vote_reply", "term": 1, "rivals": rivals})
