"""The metrics count each wait once, as its caller experiences it."""

from __future__ import annotations

import pytest
from node_bench import LOCAL, R1, branch, scope

from chaos.benches.virtual_time import advance
from rendezvous_raft.cluster.node.calls import WaitQuery
from rendezvous_raft.errors import NoLeader


def wait(bench, timeout_s, **more):
    query = WaitQuery(R1, scope(), timeout_s, freshness=LOCAL, **more)
    return bench.node.wait(query, deadline_s=bench.deadline_s)


@pytest.mark.parametrize(("pause_s", "seconds"), [(0, 5), (2, 3)])
async def test_a_wait_that_is_sent_back_counts_once_with_its_whole_time(bench, pause_s, seconds):
    bench.opened(branch("b", "eu"))
    bench.engine.cut_off = "no leader"
    for _ in range(2):
        with pytest.raises(NoLeader):
            await wait(bench, 5, cut_off_patience_s=1)
    await advance(pause_s)
    await wait(bench, 3)
    assert bench.book.waits == [("timed_out", "", False)]
    assert bench.book.seconds == [pytest.approx(seconds, abs=0.1)]


async def test_a_poll_is_no_timeout(bench):
    bench.opened(branch("b", "eu"))
    await wait(bench, 0)
    assert bench.book.waits == [("polled", "", False)]


@pytest.mark.parametrize(("seconds", "outcome"), [(0.1, "cancelled"), (2, "deadline")])
async def test_a_caller_that_gives_up_has_timed_out(bench, seconds, outcome):
    bench.opened(branch("b", "eu"))
    task = await bench.blocked(wait(bench, 20))
    await advance(seconds)
    task.cancel()
    await advance(0.01)
    assert bench.book.waits == [(outcome, "", False)]
