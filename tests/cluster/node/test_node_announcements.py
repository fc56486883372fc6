"""A node announces the names that its monitors watch (semantics N1)."""

from __future__ import annotations

from dataclasses import replace

import pytest
from node_bench import LOCAL, R1, Reader, branch, key, scope, timed

from chaos.benches.virtual_time import advance, settle
from rendezvous_raft.cluster.core.commands import (
    COVERAGE_VERSION,
    ActivateVersion,
    AnnounceNames,
    CoverRegions,
    Pulse,
)
from rendezvous_raft.cluster.core.past import ANY_TAG
from rendezvous_raft.cluster.node import names
from rendezvous_raft.cluster.node.calls import SubscriptionKey
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.types import Role

MISTYPED = [branch("b", "eu", service="posts")]


@pytest.fixture
async def bench(bench):
    bench.engine.role = Role.FOLLOWER
    return bench


async def subscribe(bench, *keys):
    readers = [Reader(bench, one) for one in keys]
    for reader in readers:
        await reader.read_nowait()
    return readers


async def announced(bench):
    await settle()
    return await bench.node.list_names(freshness=LOCAL, deadline_s=bench.deadline_s)


async def test_only_a_monitor_of_one_service_in_one_region_announces_them(bench):
    # semantics: N1
    bench.remembering()
    observer = replace(key("mail"), announces=False)
    await subscribe(bench, key(region="us"), key(region=""), key(""), observer)
    await subscribe(bench, replace(observer, service="post"), SubscriptionKey("post", "eu"))
    assert await announced(bench) == [("post", "eu"), ("post", "us")]


async def test_many_names_take_several_commands(bench, monkeypatch):
    # semantics: N1
    monkeypatch.setattr(names, "NAMES_PER_COMMAND", 2)
    bench.engine.machine.limits = StateLimits(announced_max=0)
    await subscribe(bench, *(key(region=region) for region in "abc"))
    bench.engine.machine.limits = StateLimits()
    bench.node.names.keep()
    assert await announced(bench) == [("post", region) for region in "abc"]
    assert [len(command.names) for command in bench.engine.proposed] == [2, 1]


async def test_a_forgotten_name_returns_with_the_housekeeping_if_its_monitor_lives(bench):
    # semantics: N1.1
    bench.remembering(("post", "us"))
    await subscribe(bench, key())
    forgotten = await bench.node.forget_names("post", "", deadline_s=bench.deadline_s)
    assert (forgotten, await announced(bench)) == (("us", "eu"), [])
    await bench.node.keep_house()
    assert await announced(bench) == [("post", "eu")]


async def test_nothing_is_proposed_while_the_state_has_no_room_for_names(bench):
    bench.engine.machine.limits = StateLimits(announced_max=1)
    bench.remembering(("mail", "eu"))
    bench.engine.holding = True
    await subscribe(bench, key())
    assert bench.engine.proposed == []


async def test_an_unanswered_announcement_is_repeated_after_two_seconds(bench):
    bench.remembering()
    bench.engine.holding = True
    await subscribe(bench, key())
    for pause_s in 1.5, 1:
        await advance(pause_s)
        await bench.node.keep_house()
    await settle()
    assert bench.engine.times_of(AnnounceNames) == [0, 2.5]
    assert await timed(bench.node.close()) == (None, 0)


async def test_a_node_renews_its_coverage_four_times_a_minute(bench):
    # semantics: A1
    await subscribe(bench, key(covers=True), key(region="us", tags=("a", "b"), covers=True))
    before = len(bench.engine.times_of(CoverRegions))
    for _ in range(12):
        bench.elsewhere(Pulse(bench.ids.command_id(), 5_000))
        bench.node.names.keep()
        await settle()
    assert len(bench.engine.times_of(CoverRegions)) - before == 4
    assert [one[1:] for one in bench.engine.proposed[-1].names] == [
        ("eu", ANY_TAG),
        ("us", "a"),
        ("us", "b"),
    ]


async def test_a_new_cluster_lists_a_monitor_only_together_with_its_coverage(bench):
    # semantics: A1
    state = bench.engine.machine.state
    state.version = 1
    await subscribe(bench, key(covers=True))
    assert await announced(bench) == []
    bench.elsewhere(ActivateVersion(bench.ids.command_id(), COVERAGE_VERSION))
    assert await announced(bench) == [("post", "eu")]
    assert [*state.coverages["post"]] == [("eu", ANY_TAG)]


async def test_a_node_that_drains_announces_nothing_more(bench):
    bench.remembering()
    await subscribe(bench, key(), key(region="us"))
    await bench.node.forget_names("post", "", deadline_s=bench.deadline_s)
    bench.node.begin_drain()
    await settle()
    assert bench.engine.machine.state.announced == {}


async def test_no_name_is_reported_while_an_announcement_is_on_its_way(bench):
    # semantics: N3
    reported = bench.node.names.of_branches
    assert reported(MISTYPED) == (), "before the upgrade"
    bench.remembering()
    bench.engine.holding = True
    await subscribe(bench, key())
    assert reported(MISTYPED) == ()
    bench.engine.commit()
    await settle()
    assert [(one.service, one.nearest) for one in reported(MISTYPED)] == [("posts", "post")]


@pytest.mark.parametrize(
    ("expects", "known", "count"), [(True, [], 1), (False, [], 0), (False, [("post", "eu")], 1)]
)
async def test_a_node_may_be_told_to_expect_no_monitors_until_the_first_one_comes(
    bench, expects, known, count
):
    # semantics: N3
    bench.remembering(*known)
    if not expects:
        bench.node.names.expects_monitors = False
    assert len(bench.node.names.of_branches(MISTYPED)) == count


async def test_without_monitors_a_wait_is_compared_only_with_its_own_request(bench):
    # semantics: N2
    bench.remembering()
    of_wait = bench.node.names.of_wait
    assert of_wait(R1, scope("post", region="eu")) == ()
    bench.opened(*MISTYPED)
    assert [(one.service, one.nearest) for one in of_wait(R1, scope("post"))] == [("post", "posts")]
    bench.opened(branch("right", "eu"))
    assert of_wait(R1, scope("post", region="eu")) == ()
