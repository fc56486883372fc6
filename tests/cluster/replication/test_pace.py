"""Busy members make entries larger. Distance does not, and a single caller never waits."""

from __future__ import annotations

import pytest
from batching_bench import Bench

from chaos.benches.virtual_time import advance, in_virtual_time, now_s


async def commit(bench, seconds):
    """Commits one entry after the other, each in the given time."""
    for took_s in seconds:
        sent = len(bench.batches)
        call = await bench.on_its_way()
        assert len(bench.batches) == sent + 1, "a single caller never waits"
        await advance(took_s)
        bench.apply(bench.batches[-1])
        await call


async def pause_ms(bench):
    """Returns how long a command waits behind an entry that has just left."""
    calls = [await bench.on_its_way() for _ in range(2)]
    began_s = now_s()
    await advance(0.05)
    for call in calls:
        call.cancel()
    return round((bench.batches[-1].sent_s - began_s) * 1000)


@pytest.mark.parametrize(
    ("seconds", "expected_ms"),
    [
        pytest.param([0.002] * 20, 3, id="near"),
        pytest.param([0.2] * 20, 3, id="far"),
        pytest.param([0.002] + [0.005] * 20, 6, id="near and busy"),
        pytest.param([0.2] + [0.206] * 20, 6, id="far and busy"),
        pytest.param([0.002] + [1.0] * 20, 10, id="overloaded"),
        pytest.param([0.002, 5.0, 0.002, 0.002], 3, id="after one stall"),
    ],
)
@in_virtual_time
async def test_the_pause_follows_the_queueing_delay(seconds, expected_ms):
    bench = Bench()
    await commit(bench, seconds)
    assert await pause_ms(bench) == expected_ms


@pytest.mark.parametrize("limit_ms", [0, 2, 25])
@in_virtual_time
async def test_the_setting_limits_the_pause(limit_ms):
    bench = Bench(entry_pace_ms_max=limit_ms)
    await commit(bench, [0.002] + [1.0] * 20)
    assert await pause_ms(bench) == limit_ms


@in_virtual_time
async def test_a_more_distant_leader_does_not_count_as_a_busy_one():
    bench = Bench()
    await commit(bench, [0.002] * 5)
    bench.commits.resend()
    await commit(bench, [0.2] * 20)
    assert await pause_ms(bench) == 3


@in_virtual_time
async def test_workers_of_a_busy_node_stay_together_after_a_slow_entry():
    bench = Bench()
    await commit(bench, [0.002] + [0.02] * 10)
    calls = [bench.propose() for _ in range(8)]
    await advance(0.02)
    bench.apply(bench.batches[-1])
    for _ in range(8):
        await advance(0.001)
        calls.append(await bench.on_its_way())
    assert [batch.count for batch in bench.batches[-2:]] == [8, 8]
    for call in calls:
        call.cancel()


@in_virtual_time
async def test_entries_keep_the_interval_of_a_busy_cluster_unless_they_are_full() -> None:
    # semantics: G8.5
    bench = Bench(entry_commands_max=4)
    bench.commits.interval_s = 0.1
    await bench.on_its_way(b"a")
    bench.apply(bench.batches[0])
    for command in (b"b", b"c", b"d"):
        await bench.on_its_way(command)
        await advance(0.03)
    assert bench.taken == [[b"a"]]
    await advance(0.011)
    assert bench.taken[1:] == [[b"b", b"c", b"d"]]
    bench.apply(bench.batches[1])
    for _ in range(4):
        await bench.on_its_way(b"e")
    await advance(0.011)
    assert bench.taken[2:] == [[b"e"] * 4]
