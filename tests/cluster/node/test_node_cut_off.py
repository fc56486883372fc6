"""A node that is cut off sends back the callers that have asked for that."""

from __future__ import annotations

from dataclasses import replace

import pytest
from node_bench import (
    LOCAL,
    R1,
    Reader,
    branch,
    close,
    failure_of,
    ids_of,
    key,
    scope,
    session,
    timed,
)

from chaos.benches.virtual_time import advance
from rendezvous_raft.cluster.node import subscriptions
from rendezvous_raft.cluster.node.calls import SubscriptionKey, WaitQuery
from rendezvous_raft.errors import NoLeader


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


@pytest.mark.parametrize("patience_s", [0, 0.5])
@pytest.mark.parametrize("freshness", [LOCAL, session(9)], ids=["parked", "catching-up"])
async def test_a_new_wait_stays_on_a_node_that_is_cut_off_exactly_as_asked(
    bench, freshness, patience_s
):
    bench.opened(branch("b", "eu"))
    bench.engine.cut_off = "no leader"
    query = WaitQuery(R1, scope(), 20, freshness=freshness, cut_off_patience_s=patience_s)
    error, took_s = await timed(failure_of(bench.node.wait(query, deadline_s=bench.deadline_s)))
    assert (type(error), error.details, took_s) == (NoLeader, {"cut_off": "true"}, patience_s)
    bench.nothing_is_left()


@pytest.mark.parametrize(
    ("options", "listed", "ends"),
    [
        ({}, ["a", "b", "SYNCED"], False),
        ({"needs_leader": True}, ["a", "b"], True),
        ({"needs_leader": True, "announces": False}, ["a", "b", "SYNCED"], False),
    ],
    ids=["original", "monitor", "observer"],
)
async def test_a_monitor_gets_an_outdated_list_without_its_end(bench, options, listed, ends):
    bench.opened(branch("a", "eu"), branch("b", "eu"))
    bench.engine.cut_off = "no leader"
    reader = Reader(bench, SubscriptionKey("post", "eu", **options))
    assert ids_of(await reader.read()) == listed
    assert isinstance(await failure_of(reader.read_nothing()), NoLeader) == ends
    assert bench.book.resyncs == ["cut_off"] * ends


@pytest.mark.parametrize("group", ["", "g"], ids=["listing", "joining"])
async def test_a_stream_is_not_ended_before_it_has_its_whole_list(bench, monkeypatch, group):
    monkeypatch.setattr(subscriptions, "PART_LEN_MAX", 2)
    bench.opened(*(branch(name, "eu") for name in "abcd"))
    bench.engine.holding = True
    reader = Reader(bench, replace(key(group=group), needs_leader=True))
    first = bench.start(reader.read())
    await advance(0.1)
    bench.engine.cut_off = "no leader"
    await bench.node.keep_house()
    assert ids_of(await first + await reader.read()) == [*"abcd"]
    with pytest.raises(NoLeader):
        await reader.read()
