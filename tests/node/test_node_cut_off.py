"""A node that is cut off sends back the callers that have asked for that."""

from __future__ import annotations

from dataclasses import replace

import pytest
from node_bench import LOCAL, R1, Reader, branch, close, key, scope

from chaos.benches.virtual_time import advance
from rendezvous_raft.errors import NoLeader
from rendezvous_raft.node.calls import WaitQuery


@pytest.mark.parametrize(
    ("seconds", "stays"),
    [("x..", True), ("....", True), ("xx", True), ("xxx", False), ("..x", False), ("x...x", False)],
)
async def test_a_wait_leaves_when_its_patience_is_over(bench, seconds, stays):
    """The node is cut off in each second with an x."""
    await advance(5)
    bench.opened(branch("b", "eu"))
    query = WaitQuery(R1, scope(), 20, freshness=LOCAL, cut_off_patience_s=2.5)
    wait = await bench.blocked(bench.node.wait(query, deadline_s=bench.deadline_s))
    patient = await bench.blocked(bench.wait())
    for second in seconds:
        assert not wait.done()
        bench.engine.cut_off = "no leader" if second == "x" else None
        await bench.node.keep_house()
        await advance(0.9)
    bench.elsewhere(bench.closing(close("b", "eu")))
    await patient
    await advance(0)
    assert isinstance(wait.exception(), NoLeader) != stays
    bench.nothing_is_left()


async def test_only_a_subscriber_that_needs_a_leader_is_sent_back(bench):
    patient, demanding = Reader(bench, key()), Reader(bench, replace(key(), needs_leader=True))
    await patient.read()
    await demanding.read()
    await bench.node.keep_house()
    await demanding.read_nothing()
    bench.engine.cut_off = "no leader"
    await bench.node.keep_house()
    with pytest.raises(NoLeader):
        await demanding.read_nowait()
    await patient.read_nothing()
    assert bench.book.resyncs == ["cut_off"]
