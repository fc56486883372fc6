"""Visibility lag and blocked waits, as the console gets them.

A *place* is a service in one region. Its *lag* is the age of its oldest open branch that a monitor
watches, or None if the bounded search has not reached that branch yet. A *holder* is an open branch
that blocks a wait. `bench` is a `NodeBench`.
"""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
from group_bench import Cluster
from node_bench import NodeBench, Reader, branch, close, key, scope

from chaos.benches.virtual_time import advance
from rendezvous_raft.cluster.core.model import BLOCK_LEN, Branch, InSequence
from rendezvous_raft.cluster.node import descriptions, overview
from rendezvous_raft.types import Status


def lags(bench: NodeBench) -> dict:
    """Returns for each place its lag, and the request of its oldest open branch."""
    places = bench.node.overview.services().places
    return {(p.service, p.region): (p.lag_s, p.request_id) for p in places}


async def test_the_lag_is_the_age_of_the_oldest_branch_that_is_open_there(bench: NodeBench) -> None:
    bench.opened(branch("by-hand", "eu", monitored=False), request_id="r0")
    bench.opened(branch("b1", "eu", "us", "ap"), branch("g", service="mail"), request_id="r1")
    await advance(3)
    bench.opened(branch("b2", "eu", "us"), request_id="r2")
    await advance(2)
    bench.elsewhere(bench.closing(close("b1", "eu"), close("b1", "ap")))
    assert lags(bench) == {
        ("mail", ""): (5, "r1"),
        ("post", "ap"): (0, None),
        ("post", "eu"): (2, "r2"),
        ("post", "us"): (5, "r1"),
    }
    bench.opened(branch("b3", "ap"), request_id="r3")
    await advance(1)
    assert lags(bench)["post", "ap"] == (1, "r3")


async def test_a_backlog_hides_another_region_only_until_the_search_has_passed_it(
    bench: NodeBench, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(10):
        ids = [f"b{number}-{i}" for i in range(100)]
        bench.opened(*(branch(one, "eu", "us") for one in ids), request_id=f"r{number}")
        bench.elsewhere(bench.closing(*(close(one, "eu") for one in ids)))
    bench.opened(branch("last", "eu"), request_id="new")
    await advance(1)
    examined, is_open_in = [], Branch.is_open_in
    monkeypatch.setattr(Branch, "is_open_in", lambda b, r: examined.append(b) or is_open_in(b, r))
    monkeypatch.setattr(overview, "BRANCHES_EXAMINED_MAX", 300)
    seen = []
    for _ in range(5):
        examined.clear()
        found = lags(bench)
        assert len(examined) <= 300 + 2 * overview.FIRST_BRANCHES
        assert found["post", "us"] == (1, "r0")
        seen.append(found["post", "eu"])
    assert seen == [(None, None)] * 3 + [(1, "new")] * 2


async def test_too_many_services_or_regions_are_left_out_and_reported(bench: NodeBench) -> None:
    bench.opened(branch("few", "eu"))
    assert not bench.node.overview.services().has_more
    bench.opened(branch("wide", *(f"r{i}" for i in range(40))))
    found = bench.node.overview.services()
    assert (len(found.places), found.has_more) == (overview.REGIONS_MAX, True)
    bench.elsewhere(bench.closing(close("wide", all_regions=True)))
    bench.opened(*(branch(f"b{i}", "eu", service=f"s{i}") for i in range(400)))
    found = bench.node.overview.services()
    assert (len(found.places), found.has_more) == (overview.PLACES_MAX, True)


async def test_a_node_counts_groups_everywhere_and_other_monitors_here(cluster: Cluster) -> None:
    first, second, third = cluster.benches
    cluster.opened(branch("b1", "eu"))
    readers = [
        Reader(first, key(group="g")),
        Reader(second, key(group="g")),
        Reader(first, key()),
        Reader(third, replace(key(), announces=False)),
    ]
    for reader in readers:
        await reader.read()
    counts = [[p.monitors for p in one.node.overview.services().places] for one in cluster.benches]
    assert counts == [[3], [2], [2]]
    for reader in readers:
        await reader.close()


async def test_blocked_waits_come_oldest_first_with_their_reasons(bench: NodeBench) -> None:
    bench.opened(branch("b1", "eu", "us"), branch("other", "us", service="mail"))
    await bench.blocked(bench.wait(scope("post", region="us")))
    await advance(2)
    await bench.blocked(bench.wait(request_id="unheard-of", required=("late",)))
    await advance(1)
    await bench.blocked(bench.wait(scope("post", region="us")))
    await bench.blocked(bench.wait(scope("typo"), await_s=10))
    waits = bench.node.overview.waits()
    held, missing, early = waits.oldest
    assert (waits.total, held.count, held.first.blocked_for_s) == (4, 2, pytest.approx(3, abs=0.1))
    (holder,) = held.holders
    assert (holder.branch_id, [part.region for part in holder.regions]) == ("b1", ["us"])
    assert (missing.request_id, missing.first.missing_branches) == ("unheard-of", ("late",))
    assert (early.first.awaits_registration, early.holders) == (True, ())


async def test_many_waits_for_a_large_request_are_described_in_part(
    bench: NodeBench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(descriptions, "OPEN_BRANCHES_EXAMINED_MAX", 5)
    regions = [f"r{i:02}" for i in range(30)]
    bench.opened(*(branch(f"b{i}", *regions) for i in range(10)))
    for region in ("", *regions):
        await bench.blocked(bench.wait(scope(region=region)))
    waits = bench.node.overview.waits()
    assert (waits.total, len(waits.oldest)) == (31, overview.WAITS_MAX)
    assert all(wait.first.held_by_more and len(wait.holders) == 1 for wait in waits.oldest)
    assert len(waits.oldest[0].holders[0].regions) == descriptions.HOLDERS_EXPLAINED_MAX


@pytest.mark.parametrize("numbers", [(), (0, 1, 2), (3, 5, 6, 40, 41), (90,), (0, 1, 2, 3, 9)])
async def test_a_search_continues_at_any_position(numbers: tuple[int, ...]) -> None:
    sequences = [number * BLOCK_LEN + offset for number in numbers for offset in (1, 7, 511)]
    queue = InSequence()
    for sequence in sequences:
        queue.add([SimpleNamespace(sequence=sequence, sequences=(sequence,))])
    for position in (0, *sequences, *range(0, 100 * BLOCK_LEN, BLOCK_LEN // 2)):
        found = [item.sequence for item in queue.after(position)]
        assert found == [sequence for sequence in sequences if sequence > position]


@pytest.mark.parametrize(("services", "regions", "shown"), [(2, 2, 4), (1, 3, 2), (5, 1, 4)])
@pytest.mark.parametrize("is_idle", [False, True])
async def test_only_what_exceeds_a_limit_is_left_out(
    bench, monkeypatch, services, regions, shown, is_idle
):
    monkeypatch.setattr(overview, "REGIONS_MAX", 2)
    monkeypatch.setattr(overview, "PLACES_MAX", 4)
    for service in "abcde"[:services]:
        if is_idle:
            for region in "xyz"[:regions]:
                bench.engine.machine.state.add_name(service, region)
        else:
            bench.opened(branch(service, *"xyz"[:regions], service=service))
    found = bench.node.overview.services()
    assert [one.lag_s for one in found.places] == [0 if is_idle else 0.001] * shown
    assert found.has_more == (shown < services * regions)


@pytest.mark.parametrize(("backlog", "lag_s"), [(4, 0), (5, None)])
async def test_the_regions_behind_a_backlog_share_the_search(bench, monkeypatch, backlog, lag_s):
    monkeypatch.setattr(overview, "FIRST_BRANCHES", 2)
    monkeypatch.setattr(overview, "BRANCHES_EXAMINED_MAX", 6)
    bench.remembering(("post", "ap"), ("post", "eu"))
    bench.opened(*(branch(f"b{number}", "us") for number in range(backlog)))
    assert [lag for lag, _ in lags(bench).values()] == [lag_s, lag_s, 0.001]
    assert [lag for lag, _ in lags(bench).values()] == [0, 0, 0.001]


async def test_each_place_counts_its_own_monitors(bench):
    bench.opened(branch("b", "ap", "eu", "us"))
    for subscribed in key(), key(group="g"), key(group="h"), key(region="us", group="g"):
        await Reader(bench, subscribed).read()
    places = bench.node.overview.services().places
    assert [(one.monitors, one.lone_monitors) for one in places] == [(0, 0), (3, 1), (1, 0)]


@pytest.mark.parametrize(
    ("region", "shown"), [("", [["eu", "sa", "us"], [""]]), ("us", [["us"], [""]])]
)
async def test_a_holder_is_shown_open_where_it_blocks_the_wait(bench, region, shown):
    bench.opened(branch("regional", "ap", "eu", "sa", "us"), branch("global"))
    bench.elsewhere(bench.closing(close("regional", "ap")))
    await bench.blocked(bench.wait(scope(region=region)))
    (wait,) = bench.node.overview.waits().oldest
    assert [[part.region for part in one.regions] for one in wait.holders] == shown
    assert {part.status for one in wait.holders for part in one.regions} == {Status.OPEN}
