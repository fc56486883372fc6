"""Which blocked calls make the cluster commit at once, and which closes are worth an entry.

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from node_bench import R1, NodeBench, branch, close, scope

from chaos.benches.virtual_time import advance, settle
from rendezvous_raft.cluster.core.commands import AnnounceNames, CloseBranches
from rendezvous_raft.cluster.node import urgency
from rendezvous_raft.cluster.node.calls import BranchClosing, Freshness
from rendezvous_raft.cluster.node.urgency import REPEAT_S
from rendezvous_raft.types import Consistency

FIRST, SECOND = (f"post-01J8{'0' * 21}{number}" for number in (1, 2))


def close_from_feed(bench, branch_id, region="eu"):
    closing = BranchClosing((close(branch_id, region),), 2.0, may_delay=True)
    return bench.start(bench.node.close_branches(closing, deadline_s=bench.deadline_s))


@pytest.fixture
async def fed(bench):
    """A node whose monitor of `post` in `eu` follows a feed."""
    bench.elsewhere(AnnounceNames(bench.ids.command_id(), (("post", "eu"),)))
    bench.opened(branch(FIRST, "eu"))
    await close_from_feed(bench, FIRST)
    return bench


@pytest.mark.parametrize("is_registered", [True, False])
@pytest.mark.parametrize("services", [("post",), ()])
async def test_a_wait_that_the_local_feed_releases_needs_no_log(fed, is_registered, services):
    # semantics: W8.2
    if is_registered:
        fed.opened(branch(SECOND, "eu"))
    fed.engine.holding = True
    wait = await fed.blocked(fed.wait(scope(*services, region="eu"), required=(SECOND,)))
    close_from_feed(fed, SECOND)
    assert (await wait).outcome.value == "blocked"
    assert fed.engine.hurries == 0


@pytest.mark.parametrize(
    ("in_scope", "required"),
    [
        (scope("post", region="us"), SECOND),
        (scope("post"), SECOND),
        (scope("mail", region="eu"), SECOND),
        (scope("post", region="eu", tag="t"), SECOND),
        (scope("post", region="eu", dependencies=True), SECOND),
        (scope(region="eu", zone="z"), SECOND),
        (scope("post", region="eu", waiter="shop"), SECOND),
        (scope(region="eu"), SECOND.replace("post", "mail")),
        (scope("post", region="eu"), "chosen"),
    ],
)
async def test_every_other_blocked_wait_makes_the_cluster_hurry(fed, in_scope, required):
    # semantics: W8.2
    await fed.blocked(fed.wait(in_scope, required=(required,)))
    assert fed.engine.hurries == 1


@pytest.mark.parametrize(("silent_s", "hurries"), [(1.9, 0), (2, 1)])
async def test_a_feed_that_has_been_silent_for_two_seconds_no_longer_counts(fed, silent_s, hurries):
    await advance(silent_s)
    await fed.blocked(fed.wait(scope("post", region="eu"), required=(SECOND,)))
    assert fed.engine.hurries == hurries


async def test_the_hurry_lasts_as_long_as_the_wait(bench):
    # semantics: W8.2
    bench.opened(branch("b", "eu"))
    wait = await bench.blocked(bench.wait())
    await advance(2.5 * REPEAT_S)
    assert bench.engine.hurries == 3
    bench.elsewhere(bench.closing(close("b", "eu")))
    await wait
    await advance(10 * REPEAT_S)
    assert bench.engine.hurries == 3


async def test_a_caller_that_awaits_a_registration_makes_the_cluster_hurry(bench):
    await bench.blocked(bench.close_all(close("b", "eu"), await_s=5))
    assert bench.engine.hurries == 1


async def test_a_reader_without_a_context_makes_the_cluster_hurry(bench):
    # semantics: W8.2
    bench.opened()
    await bench.wait()
    assert bench.engine.hurries == 0
    await bench.wait(freshness=Freshness(Consistency.LINEARIZABLE))
    assert bench.engine.hurries == 1


async def test_a_close_that_outruns_its_registration_is_proposed_once(bench):
    # semantics: W4.7
    closing = close_from_feed(bench, FIRST)
    await settle()
    assert (bench.engine.proposed, bench.engine.hurries) == ([], 0)
    bench.opened(branch(FIRST, "eu"))
    result, _ = await closing
    assert [outcome.value for outcome in result.outcomes] == ["closed"]
    assert [type(command) for command in bench.engine.proposed] == [CloseBranches]


def guard(monitors):
    return SimpleNamespace(allows=lambda *_: True, monitors_by_id=monitors)


@pytest.mark.parametrize(
    ("options", "early_release", "hurries"),
    [
        ({"may_delay": True}, True, 0),
        ({"may_delay": True}, False, 1),
        ({}, True, 1),
        ({"may_delay": True, "guard": guard(lambda one: one.branch_id == FIRST)}, True, 0),
        ({"may_delay": True, "guard": guard(lambda one: False)}, True, 1),
        ({"guard": guard(lambda one: True)}, True, 1),
    ],
    ids=["feed", "no-early-release", "polling", "monitor", "other-role", "polling-monitor"],
)
async def test_only_a_monitor_with_a_feed_is_relied_on(options, early_release, hurries):
    """The first close of a call speaks for the call."""
    # semantics: W8.2
    bench = NodeBench(early_release=early_release)
    closing = BranchClosing((close(FIRST, "eu"), close("chosen")), **options)
    await bench.node.close_branches(closing, deadline_s=bench.deadline_s)
    await bench.blocked(bench.wait(scope(region="eu"), required=(SECOND,)))
    assert bench.engine.hurries == hurries
    await bench.close()


@pytest.mark.parametrize(("branch_id", "region"), [("chosen", "eu"), (FIRST, "")])
async def test_a_close_without_a_service_or_a_region_shows_no_feed(bench, branch_id, region):
    bench.node.urgency.note_feed([close(branch_id, region)])
    await bench.blocked(bench.wait(scope(region=region), required=(branch_id,)))
    assert bench.engine.hurries == 1


@pytest.mark.parametrize(("others", "hurries"), [("a", 0), ("ab", 1)])
async def test_a_node_forgets_its_feeds_when_they_are_too_many(fed, monkeypatch, others, hurries):
    monkeypatch.setattr(urgency, "FEEDS_MAX", 2)
    for region in others:
        fed.node.urgency.note_feed([close(FIRST, region)])
    await fed.blocked(fed.wait(scope(region="eu"), required=(SECOND,)))
    assert fed.engine.hurries == hurries


async def test_the_feed_is_enough_for_an_open_branch_but_not_for_an_awaited_service(fed):
    # semantics: W8.2
    fed.opened(branch(SECOND, "eu", tag="t"))
    await fed.blocked(fed.wait(scope(region="eu", tag="t")))
    assert fed.engine.hurries == 0
    await fed.blocked(fed.wait(scope("mail", region="eu"), await_s=5))
    assert fed.engine.hurries == 1


@pytest.mark.parametrize("may_delay", [False, True])
async def test_the_rest_of_a_close_is_urgent_only_if_somebody_waits_for_it(bench, may_delay):
    bench.opened(branch("known", "eu"))
    closing = BranchClosing((close("known", "eu"), close("late", "eu")), 5, may_delay=may_delay)
    await bench.blocked(bench.node.close_branches(closing, deadline_s=bench.deadline_s))
    assert bench.engine.hurries == (not may_delay)


async def test_a_registration_hurries_the_cluster_until_its_parent_is_there(bench):
    call = await bench.blocked(bench.register(branch("b", parent="p"), await_s=5))
    bench.opened(branch("p"))
    await call
    await advance(3 * REPEAT_S)
    assert bench.engine.hurries == 1


async def test_a_read_of_one_request_makes_the_cluster_hurry_and_a_list_does_not(fed):
    fed.remembering()
    fresh = {"freshness": Freshness(), "deadline_s": fed.deadline_s}
    await fed.node.list_names(**fresh)
    assert fed.engine.hurries == 0
    await fed.node.check(R1, scope(), detailed=False, **fresh)
    assert fed.engine.hurries == 1
