"""A follower catches up over a link with little bandwidth, and knows when it has."""

from __future__ import annotations

from collections import deque

import pytest

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.cluster.replication.raft.links.messages import encode_frame
from rendezvous_raft.protocol.limits import RaftTimers

STEP_S = 0.01
SIZE = 1_000_000
ROUND_TRIP_S = 0.16
WAN = RaftTimers.wan(ROUND_TRIP_S)
CHUNK_BYTES = 256 * 1024


def behind(*, needs_snapshot, size=SIZE, timers=None):
    """Returns a cluster in which `a` leads, and `b` has missed `SIZE` bytes."""
    bench = RaftBench("a", "b", "c", timers=timers)
    bench.elect("a")
    bench.cut("b")
    for _ in range(10):
        bench.propose("a", bytes(SIZE // 10))
    bench.settle()
    if needs_snapshot:
        compact(bench["a"], size)
    bench.crash("b")
    bench.heal()
    return bench


def compact(leader, size=SIZE):
    index, small_chunk = leader.raft.last_applied, leader.snapshot_chunk
    leader.snapshot = (index, 1, bytes(size))
    leader.log.drop_before(index)
    leader.snapshot_chunk = lambda file, at: {
        **small_chunk(file, at),
        "data": bytes(min(CHUNK_BYTES, size - at)),
    }


class Link:
    """Carries the messages from `a` to `b` in order, on the clock of the bench."""

    def __init__(self, bench, bytes_per_s, delay_s=0.0):
        self.bench, self.bytes_per_s, self.delay_s = bench, bytes_per_s, delay_s
        self.queue, self.now_s, self.free_s = deque(), 0.0, 0.0
        self.sizes, self.heartbeat_waits_s = [], []

    def step(self):
        bench = self.bench
        while self.queue and self.queue[0][0] <= self.now_s:
            bench.deliver(self.queue.popleft()[1])
        for letter in bench.take(receiver="a") + bench.take(receiver="c") + bench.take(sender="c"):
            bench.deliver(letter)
        for letter in bench.take(sender="a", receiver="b"):
            self.sizes.append(len(encode_frame(letter.message)))
            self.free_s = max(self.free_s, self.now_s) + self.sizes[-1] / self.bytes_per_s
            self.queue.append((self.free_s + self.delay_s, letter))
            if letter.kind == "append":
                self.heartbeat_waits_s.append(self.free_s - self.now_s)
        bench.advance(STEP_S)
        self.now_s += STEP_S

    def carry(self, size):
        while sum(self.sizes) < size:
            assert self.now_s < 100
            self.step()

    def catch_up(self):
        """Runs until `b` has caught up. Returns the size of each message that was sent to it."""
        follower, target = self.bench["b"].raft, self.bench["a"].raft.commit_index
        while follower.lag.catching_up:
            assert self.now_s < 100, f"not caught up after {sum(self.sizes)} bytes"
            self.step()
        assert follower.commit_index >= target
        return self.sizes


def catch_up(bench, bytes_per_s):
    return Link(bench, bytes_per_s).catch_up()


def distant(*, size, bytes_per_s):
    """Returns the link to a follower in another region that needs a snapshot."""
    return Link(behind(needs_snapshot=True, size=size, timers=WAN), bytes_per_s, ROUND_TRIP_S)


@pytest.mark.parametrize("needs_snapshot", [True, False])
@pytest.mark.parametrize("bytes_per_s", [25_000, 250_000])
def test_a_slow_link_carries_everything_once(needs_snapshot, bytes_per_s):
    sizes = catch_up(behind(needs_snapshot=needs_snapshot), bytes_per_s)

    assert SIZE < sum(sizes) < 1.15 * SIZE


def test_a_leader_that_needs_the_follower_for_its_quorum_finishes_the_transfer():
    bench = behind(needs_snapshot=True)
    bench.cut("c")

    catch_up(bench, 100_000)

    assert (bench.leaders(), bench["a"].raft.term) == (["a"], 1)


@pytest.mark.parametrize("bytes_per_s", [100_000, 1_000_000, 10_000_000])
def test_a_snapshot_fills_a_long_link_and_heartbeats_still_pass(bytes_per_s):
    link = distant(size=6 * bytes_per_s, bytes_per_s=bytes_per_s)

    link.catch_up()

    assert link.now_s < 6 + 12 * ROUND_TRIP_S
    assert max(link.heartbeat_waits_s) < WAN.election_min_s / 2


def test_the_queue_shrinks_when_a_link_becomes_slow():
    link = distant(size=4 * SIZE, bytes_per_s=SIZE)
    link.bench.cut("c")
    link.carry(2 * SIZE)
    link.bytes_per_s /= 5
    link.carry(3 * SIZE)
    link.heartbeat_waits_s.clear()

    assert sum(link.catch_up()) < 4.1 * SIZE
    assert max(link.heartbeat_waits_s) < WAN.election_min_s / 2
    assert (link.bench.leaders(), link.bench["a"].raft.term) == (["a"], 1)


@pytest.mark.parametrize("delay_s", [0.4, 0.6])
def test_a_snapshot_fills_a_link_again_whose_route_has_become_longer(delay_s):
    link = distant(size=20 * SIZE, bytes_per_s=SIZE)
    link.carry(SIZE)
    link.delay_s = delay_s

    link.catch_up()

    assert link.now_s < 2 * 20


@pytest.mark.parametrize("trouble", ["chunk lost", "connection lost", "follower restarted"])
def test_trouble_with_many_chunks_in_flight_repeats_only_what_the_follower_lacks(trouble):
    link = distant(size=5 * SIZE, bytes_per_s=SIZE)
    link.carry(SIZE)
    chunks = [one for one in link.queue if one[1].kind == "snapshot"]
    assert len(chunks) > 2
    if trouble == "chunk lost":
        link.queue.remove(chunks[0])
    elif trouble == "connection lost":
        link.bench.cut("b")
        link.bench.heal()
    else:
        link.bench.crash("b")

    assert sum(link.catch_up()) < (6.2 if trouble == "follower restarted" else 5.6) * SIZE


def test_entries_follow_once_if_several_chunks_are_answered_as_installed():
    bench = behind(needs_snapshot=True)
    index = bench["a"].raft.commit_index
    bench.propose("a", b"after the snapshot")
    bench.take()

    for _ in range(3):
        bench["b"].raft.reply_snapshot("a", installed=index)
        bench.deliver(*bench.take("snapshot_reply"))

    assert len(bench.take("append", receiver="b")) == 1


def test_a_lost_chunk_is_repeated():
    bench = behind(needs_snapshot=True)
    assert bench.take("snapshot")

    assert sum(catch_up(bench, 10**8)) > SIZE


def test_late_acknowledgements_do_not_repeat_the_first_chunk(monkeypatch):
    bench = RaftBench("a", "b", "c")
    bench.elect("a")
    for _ in range(5):
        bench.propose("a", b"in flight")
    in_flight = bench.take(receiver="b")
    with monkeypatch.context() as patch:
        patch.setattr(bench["a"].raft.links, "has_room", lambda peer: peer != "b")
        bench.propose("a", b"beyond the window")
        bench.settle()
        compact(bench["a"])

    for letter in in_flight:
        bench.deliver(letter)
    for letter in bench.take("append_reply"):
        bench.deliver(letter)

    (chunk,) = bench.take("snapshot")
    assert not bench["b"].raft.lag.catching_up
    bench.deliver(chunk)
    assert bench["b"].raft.lag.catching_up
