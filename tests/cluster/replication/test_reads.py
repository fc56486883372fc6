"""Read barriers: one read index for all readers of a turn, then its application (F10)."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter

import pytest

from chaos.benches.fake_clock import LoopClock
from chaos.benches.virtual_time import advance, in_virtual_time, now_s, settle, turns
from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.observer import SilentEngineObserver
from rendezvous_raft.cluster.replication.raft.read_barriers import RETRY_S, ReadBarriers
from rendezvous_raft.protocol.slices import STEPS_MAX


class Observer(SilentEngineObserver):
    def __init__(self) -> None:
        self.done: list[float] = []

    def read_barrier_done(self, seconds: float) -> None:
        self.done.append(round(seconds, 6))


class Bench:
    def __init__(self, run_id: bytes = b"") -> None:
        self.reachable = True
        self.asked: list[int] = []
        self.applied = 10
        self.leader: str | None = "n2"
        self.observer = Observer()
        self.barriers = ReadBarriers(
            ask=self._ask,
            applied_index=lambda: self.applied,
            clock=LoopClock(),
            observer=self.observer,
            run_id=run_id,
        )

    def _ask(self, read_id: int) -> bool:
        if self.reachable:
            self.asked.append(read_id)
        return self.reachable

    def read(self, seconds: float = 10.0) -> asyncio.Task[None]:
        call = self.barriers.wait(now_s() + seconds, lambda: self.leader)
        return asyncio.get_running_loop().create_task(call)

    def apply(self, index: int) -> None:
        self.applied = index
        self.barriers.applied()

    def nothing_is_left(self) -> None:
        self.barriers.applied()
        assert self.barriers._confirmed == {}
        assert self.barriers._unconfirmed == {}


@in_virtual_time
async def test_all_readers_of_a_turn_share_a_read_index() -> None:
    bench = Bench()
    readers = [bench.read() for _ in range(5)]
    await settle()
    assert bench.asked == [1]
    bench.barriers.confirmed(1, 10)
    await asyncio.gather(*readers)
    assert bench.observer.done == [0.0] * 5
    bench.nothing_is_left()


@in_virtual_time
async def test_a_reader_that_comes_later_asks_anew() -> None:
    """An index that was asked for before the call does not count for it."""
    bench = Bench()
    first = bench.read()
    await settle()
    second = bench.read()
    await settle()
    assert bench.asked == [1, 2]
    bench.barriers.confirmed(1, 10)
    await first
    await settle(lambda: not second.done())
    bench.barriers.confirmed(2, 10)
    await second


@in_virtual_time
async def test_a_reader_waits_until_the_index_is_applied_here() -> None:
    bench = Bench()
    reader = bench.read()
    await settle()
    bench.barriers.confirmed(1, 12)
    await settle(lambda: not reader.done())
    bench.apply(11)
    await settle(lambda: not reader.done())
    bench.apply(12)
    await reader
    bench.nothing_is_left()


@in_virtual_time
async def test_what_is_not_answered_is_asked_again_and_either_answer_counts() -> None:
    bench = Bench()
    reader = bench.read()
    await advance(2.5 * RETRY_S)
    assert bench.asked == [1, 2, 3]
    bench.barriers.confirmed(2, 10)
    await reader
    bench.barriers.confirmed(3, 10)
    bench.barriers.confirmed(99, 10)
    bench.nothing_is_left()


@in_virtual_time
async def test_a_confirmed_reader_asks_no_more() -> None:
    bench = Bench()
    reader = bench.read()
    await settle()
    bench.barriers.confirmed(1, 12)
    await advance(5 * RETRY_S)
    assert bench.asked == [1]
    bench.apply(12)
    await reader


@in_virtual_time
async def test_an_answer_counts_for_the_readers_whose_own_request_was_lost() -> None:
    bench, readers = Bench(), []
    for _ in range(3):
        readers.append(bench.read())
        await settle()
    bench.barriers.confirmed(2, 10)
    await settle()
    assert [one.done() for one in readers] == [True, True, False]
    bench.barriers.confirmed(3, 10)
    await readers[2]
    bench.nothing_is_left()


@in_virtual_time
async def test_a_crowd_asks_the_new_leader_if_its_index_is_not_committed() -> None:
    """The leader changes when only one slice of the crowd has its index."""
    bench = Bench()
    readers = [bench.read() for _ in range(3 * STEPS_MAX)]
    await settle()
    bench.barriers.confirmed(1, 12)
    bench.barriers.leader_changed(commit_index=11)
    await settle()
    bench.barriers.confirmed(1, 10)
    bench.apply(12)
    await settle()
    assert not any(one.done() for one in readers)
    bench.barriers.confirmed(bench.asked[-1], 12)
    await asyncio.gather(*readers)
    bench.nothing_is_left()


@pytest.mark.parametrize("leader", ["n2", None])
def test_without_a_confirmation_nobody_is_current(leader: str | None) -> None:
    # semantics: G4
    @in_virtual_time
    async def check() -> None:
        bench = Bench()
        bench.reachable, bench.leader = leader is not None, leader
        with pytest.raises(errors.NoLeader) as failed:
            await bench.read(seconds=3)
        assert failed.value.leader == leader
        # Without a leader, the refusal must reach the caller before the caller's timeout.
        assert now_s() == pytest.approx(1_003 if leader else 1_002.5)
        bench.nothing_is_left()

    check()


@in_virtual_time
async def test_an_index_that_is_not_applied_in_time_is_a_deadline() -> None:
    # semantics: G4, G6
    bench = Bench()
    reader = bench.read(seconds=3)
    await settle()
    bench.barriers.confirmed(1, 12)
    with pytest.raises(errors.DeadlineExceeded) as failed:
        await reader
    assert failed.value.definite
    bench.nothing_is_left()


@in_virtual_time
async def test_it_goes_on_when_a_leader_can_be_asked_again() -> None:
    bench = Bench()
    bench.reachable = False
    reader = bench.read()
    await advance(6.5 * RETRY_S)
    assert bench.asked == []
    bench.reachable = True
    await advance(RETRY_S)
    (read_id,) = bench.asked
    bench.barriers.confirmed(read_id, 10)
    await reader


@in_virtual_time
async def test_a_cancelled_reader_leaves_nothing() -> None:
    # semantics: G7
    bench = Bench()
    unconfirmed, unapplied = bench.read(), bench.read()
    await settle()
    bench.barriers.confirmed(1, 12)
    unapplied.cancel()
    unconfirmed.cancel()
    await settle()
    bench.nothing_is_left()
    reader = bench.read()
    await settle()
    assert bench.asked == [1, 2]
    bench.barriers.confirmed(2, 10)
    await reader


@pytest.mark.parametrize("run_ids", [(b"one life", b"the next"), (b"the first", b"another")])
@in_virtual_time
async def test_an_answer_to_an_earlier_life_answers_nobody(run_ids: tuple[bytes, bytes]) -> None:
    """It was asked before what this life's reader has to see, so its index may be older."""
    # semantics: G3.3
    earlier, bench = map(Bench, run_ids)
    earlier_reader = earlier.read()
    reader = bench.read()
    await settle()
    bench.barriers.confirmed(earlier.asked[0], 10)
    await settle()
    assert not reader.done()
    bench.barriers.confirmed(bench.asked[0], 10)
    await settle()
    assert reader.done()
    earlier_reader.cancel()


@pytest.mark.parametrize("event", ["confirmed", "applied", "timeout"])
@in_virtual_time
async def test_a_crowd_shares_its_retries_and_ends_in_slices(event: str) -> None:
    bench, ended = Bench(), []
    for _ in range(5 * STEPS_MAX):
        bench.read(3).add_done_callback(lambda task: ended.append((turns(), task.exception())))
    await settle()
    before = turns()
    await advance(4.5 * RETRY_S)
    assert (bench.asked, turns() - before < 20) == ([1, 2, 3, 4, 5], True)
    if event != "timeout":
        bench.barriers.confirmed(5, 10 if event == "confirmed" else 12)
        await settle()
        bench.apply(12)
    await advance(1)
    assert [error is not None for _, error in ended] == [event == "timeout"] * 5 * STEPS_MAX
    assert max(Counter(turn for turn, _ in ended).values()) <= STEPS_MAX
    bench.nothing_is_left()


@pytest.mark.parametrize("leader", ["absent", "silent", "far ahead"])
@in_virtual_time
async def test_an_idle_crowd_causes_no_more_work_than_one_reader(leader: str) -> None:
    async def lines_run_while_idle(size: int) -> int:
        bench, readers, lines = Bench(), [], 0
        bench.reachable = leader != "absent"
        for _ in range(size):
            readers.append(bench.read())
            await asyncio.sleep(0)
        await settle()
        if leader == "far ahead":
            bench.barriers.confirmed(bench.asked[-1], 12)
        await advance(RETRY_S / 2)

        def count(frame, event, _argument):
            nonlocal lines
            lines += event == "line"
            return count if frame.f_globals.get("__name__") == ReadBarriers.__module__ else None

        before = sys.gettrace()
        sys.settrace(count)
        try:
            await advance(4 * RETRY_S)
        finally:
            sys.settrace(before)
        for reader in readers:
            reader.cancel()
        await settle()
        return lines

    assert 0 < await lines_run_while_idle(1) == await lines_run_while_idle(2 * STEPS_MAX)
