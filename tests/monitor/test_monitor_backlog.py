"""A monitor that returns to many open branches serves new writes first."""

from __future__ import annotations

import pytest
from monitor_bench import Bench

from chaos.benches.virtual_time import advance, in_virtual_time
from rendezvous_raft.monitor import monitor


@pytest.mark.parametrize("age_s", [10, 3_600])
@pytest.mark.parametrize(("probes_per_s", "commit_s"), [(2_000, 0.0), (1_000_000, 0.3)])
@in_virtual_time
async def test_a_new_write_waits_for_neither_probes_nor_closes(age_s, probes_per_s, commit_s):
    """A backlog must not delay new writes (M6.1)."""
    bench = Bench(rate=probes_per_s)
    bench.service.close_takes_s = commit_s
    bench.probe.visible |= {bench.register(f"old{number}", ago_s=age_s) for number in range(7_000)}
    async with bench.running():
        await advance(0.1)
        bench.probe.visible.add(new := bench.register("new"))
        await advance(commit_s + 0.05)
        assert new in bench.service.closed
        assert bench.service.open
        await advance(10)
        assert not bench.service.open


@in_virtual_time
async def test_a_monitor_that_is_full_of_old_branches_takes_new_ones(monkeypatch):
    """A backlog must not delay new writes (M6.1)."""
    monkeypatch.setattr(monitor, "PENDING_MAX", 100)
    bench = Bench()
    for number in range(100):
        bench.register(f"old{number}", ago_s=3_600)
    async with bench.running():
        bench.probe.visible.add(new := bench.register("new"))
        await advance(1)
        assert (bench.service.closed, bench.service.subscriptions) == ({new}, 1)


@in_virtual_time
async def test_a_slow_node_gets_a_backlog_in_small_parts():
    """A backlog must not delay new writes (M6.1)."""
    bench = Bench()
    bench.service.close_takes_s = 1.0
    bench.probe.visible |= {bench.register(f"old{number}", ago_s=3_600) for number in range(2_000)}
    async with bench.running():
        await advance(5)
        assert 0 < len(bench.service.closed) < 1_000
        await advance(30)
        assert not bench.service.open
