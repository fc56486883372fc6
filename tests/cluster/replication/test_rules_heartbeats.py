"""Entries replace heartbeats, and an idle leader sends fewer, without causing an election.

`transcripts/heartbeats.txt` shows the messages and their times.
"""

from __future__ import annotations

from collections import Counter

import pytest

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.protocol.limits import RaftTimers

STEP_S = 0.0101
"""No interval is a multiple of it, so rounding decides nothing: 5 steps are a heartbeat."""


@pytest.fixture
def bench():
    bench = RaftBench("a", "b", "c")
    bench.elect("a")
    bench.live(1)
    return bench


def sent_in(bench, steps, *, propose_every=0):
    """Counts the messages from the leader to `b`, and the pre-votes of `b`."""
    counts = Counter()
    for step in range(steps):
        if propose_every and step % propose_every == 0:
            bench.propose("a", b"x")
        bench.advance(STEP_S)
        for letter in bench.on_the_way("append", receiver="b"):
            counts["entries" if letter.message["entries"] else "heartbeats"] += 1
        if not propose_every:
            counts["without reply"] += len(bench.on_the_way("commit", receiver="b"))
        counts["pre-votes"] += len(bench.on_the_way("pre_vote", sender="b"))
        bench.settle()
    return +counts


@pytest.mark.parametrize(
    ("propose_every", "kinds"), [(0, {"heartbeats", "without reply"}), (4, {"entries"})]
)
def test_a_leader_stays_with_few_heartbeats_or_none(bench, propose_every, kinds):
    assert sent_in(bench, 1_000, propose_every=propose_every).keys() == kinds
    assert (bench.leaders(), bench["c"].raft.term) == (["a"], 1)


def test_rounds_go_on_while_one_follower_gets_no_entries(bench):
    bench.cut("c")
    sent_in(bench, 20, propose_every=4)
    before = bench["a"].raft._round
    sent_in(bench, 100, propose_every=4)
    assert bench["a"].raft._round - before == 20
    bench.heal()
    sent_in(bench, 20, propose_every=4)
    assert bench["c"].applied == [b"x"] * 35


def test_an_idle_follower_may_miss_a_heartbeat(bench):
    for _ in range(50):
        while not bench.take("append"):
            bench.settle()
            bench.advance(STEP_S)
        assert sent_in(bench, 10) == {"heartbeats": 1}
    assert (bench.leaders(), bench["c"].raft.term) == (["a"], 1)


@pytest.mark.parametrize(("election_s", "expected_s"), [(3, 1), (4.5, 1.5), (6, 2), (60, 2)])
def test_three_idle_heartbeats_fit_into_an_election_timeout(election_s, expected_s):
    assert RaftTimers(1, election_s, 2 * election_s).idle_heartbeat_s == expected_s
