"""A close releases the waits on its own node before it is committed (semantics R6).

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

import asyncio

import pytest
from node_bench import LOCAL, R1, NodeBench, branch, close, scope
from support.cluster import node_over

from chaos.benches.virtual_time import advance, settle
from rendezvous_raft import errors
from rendezvous_raft.cluster.node import conditions, early_releases
from rendezvous_raft.cluster.node.calls import WaitQuery
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import Status, Verdict, WaitOutcome


@pytest.fixture
async def closing(bench: NodeBench) -> NodeBench:
    """Proposals of this node wait from now on."""
    bench.opened(branch("b1", "eu", "us"), branch("b2", "us"))
    bench.engine.holding = True
    return bench


async def status_in(bench: NodeBench, region: str) -> Status:
    answer = await bench.node.check(
        R1, scope(region=region), detailed=False, freshness=LOCAL, deadline_s=bench.deadline_s
    )
    return answer.status


async def test_waits_of_the_region_are_released_before_the_commit(closing: NodeBench) -> None:
    # semantics: R6
    waiting = await closing.blocked(closing.wait(scope(region="eu")))
    closed = await closing.blocked(closing.close_all(close("b1", "eu")))
    answer = await waiting
    assert answer.outcome is WaitOutcome.BLOCKED
    assert answer.revision == 1
    assert not closed.done()


async def test_waits_of_other_regions_and_of_all_stay(closing: NodeBench) -> None:
    # semantics: R6
    other = await closing.blocked(closing.wait(scope(region="us")))
    everywhere = await closing.blocked(closing.wait(scope()))
    await closing.blocked(closing.close_all(close("b1", "eu"), close("b2", "us")))
    assert not other.done()
    assert not everywhere.done()


async def test_a_new_wait_sees_a_close_that_is_not_yet_committed(closing: NodeBench) -> None:
    # semantics: R6
    await closing.blocked(closing.close_all(close("b1", "eu")))
    answer = await closing.wait(scope(region="eu"))
    assert answer.outcome is WaitOutcome.IMMEDIATE


async def test_checks_see_committed_closes_only(closing: NodeBench) -> None:
    # semantics: R6, 5.5, R6.2
    await closing.blocked(closing.close_all(close("b1", "eu")))
    assert await status_in(closing, "eu") is Status.OPEN
    closing.engine.commit()
    assert await status_in(closing, "eu") is Status.CLOSED


@pytest.mark.parametrize(
    "error", [errors.NoLeader("none"), errors.LeaderChanged("lost"), errors.Overloaded("much")]
)
async def test_a_close_that_fails_blocks_again(
    closing: NodeBench, error: errors.RendezvousError
) -> None:
    # semantics: R6, R6.1
    closing.engine.fail_next(error)
    released = await closing.blocked(closing.wait(scope(region="eu")))
    with pytest.raises(type(error)):
        await closing.close_all(close("b1", "eu"))
    assert (await released).outcome is WaitOutcome.BLOCKED
    await closing.blocked(closing.wait(scope(region="eu")))


async def test_a_close_that_is_cancelled_blocks_again(closing: NodeBench) -> None:
    # semantics: R6, G7, R6.1
    call = await closing.blocked(closing.close_all(close("b1", "eu")))
    call.cancel()
    await settle()
    await closing.blocked(closing.wait(scope(region="eu")))


async def test_a_close_that_is_lost_blocks_again_at_its_deadline(closing: NodeBench) -> None:
    # semantics: R6, R6.1
    call = await closing.blocked(closing.close_all(close("b1", "eu")))
    closing.engine.lose()
    assert (await closing.wait(scope(region="eu"))).outcome is WaitOutcome.IMMEDIATE
    with pytest.raises(errors.ProposalTimeout):
        await call
    await closing.blocked(closing.wait(scope(region="eu")))


async def test_of_two_closes_the_one_that_is_left_still_counts(closing: NodeBench) -> None:
    # semantics: R6
    first = await closing.blocked(closing.close_all(close("b1", "eu")))
    second = await closing.blocked(closing.close_all(close("b1", "eu")))
    first.cancel()
    await settle()
    assert (await closing.wait(scope(region="eu"))).outcome is WaitOutcome.IMMEDIATE
    second.cancel()
    await settle()
    await closing.blocked(closing.wait(scope(region="eu")))


async def test_nothing_of_the_overlay_outlives_the_proposals(closing: NodeBench) -> None:
    # semantics: R6
    early = closing.node._waits._early
    assert early is not None
    calls = [
        await closing.blocked(closing.close_all(close("b1", "eu"), close("none", "eu")))
        for _ in range(3)
    ]
    assert early._counts
    closing.engine.commit()
    await asyncio.gather(*calls)
    assert early._counts == {}


async def test_a_close_is_no_early_release_of_what_it_cannot_close(closing: NodeBench) -> None:
    """A region that the branch does not have is refused by the state; so it releases nobody."""
    # semantics: R6, W4
    closing.opened(branch("g"), request_id="r2")
    waiting = await closing.blocked(closing.wait(scope(region="eu"), request_id="r2"))
    call = await closing.blocked(closing.close_all(close("g", "eu")))
    assert not waiting.done()
    closing.engine.commit()
    assert await call == ["region_not_of_branch"]
    assert not waiting.done()


async def test_closes_everywhere_wait_for_their_commit(closing: NodeBench) -> None:
    # semantics: R6
    waiting = await closing.blocked(closing.wait(scope(region="eu")))
    await closing.blocked(closing.close_all(close("b1", all_regions=True)))
    assert not waiting.done()
    closing.engine.commit()
    assert (await waiting).outcome is WaitOutcome.BLOCKED


async def test_a_close_before_the_registration_releases_waits_that_require_the_branch(
    closing: NodeBench,
) -> None:
    # semantics: R1.1, R6, R6.4
    waiting = await closing.blocked(closing.wait(scope(region="eu"), required=("b9",)))
    elsewhere = await closing.blocked(closing.wait(scope(region="us"), required=("b9",)))
    await closing.blocked(closing.close_all(close("b9", "eu")))
    assert not waiting.done()
    await closing.blocked(closing.close_all(close("b1", "eu")))
    answer = await waiting
    assert answer.outcome is WaitOutcome.BLOCKED
    assert answer.known
    assert not elsewhere.done()


async def test_it_counts_while_the_close_waits_for_the_registration(bench: NodeBench) -> None:
    # semantics: R6.4
    waiting = await bench.blocked(bench.wait(scope(region="eu"), required=("b9",), request_id="r9"))
    call = await bench.blocked(bench.close_all(close("b9", "eu"), await_s=5))
    answer = await waiting
    assert answer.outcome is WaitOutcome.BLOCKED
    assert answer.known
    later = await bench.wait(scope(region="eu"), required=("b9",), request_id="r9")
    assert later.outcome is WaitOutcome.IMMEDIATE
    await advance(5)
    assert await call == ["branch_unknown"]
    await bench.blocked(bench.wait(scope(region="eu"), required=("b9",), request_id="r9"))


async def test_the_answer_names_the_branches_that_later_waits_must_require(
    bench: NodeBench,
) -> None:
    # semantics: R6.4
    bench.opened(branch("b1", "us"))
    await bench.blocked(bench.close_all(close("b9", "eu"), await_s=5))
    answer = await bench.wait(scope(region="eu"), required=("b1", "b9"))
    assert answer.unregistered == ("b9",)


async def test_waits_for_dependencies_still_need_the_registration(bench: NodeBench) -> None:
    """An unregistered branch can connect services whose branches are open."""
    # semantics: R6.4
    in_scope = scope("s1", region="eu", dependencies=True)
    waiting = await bench.blocked(bench.wait(in_scope, required=("b9",)))
    await bench.blocked(bench.close_all(close("b9", "eu"), await_s=5))
    assert not waiting.done()


async def test_the_same_branch_id_in_another_request_releases_nobody(bench: NodeBench) -> None:
    # semantics: R1.1, R6.4
    bench.opened(branch("b9", "eu"), request_id="r2")
    bench.engine.holding = True
    waiting = await bench.blocked(bench.wait(scope(region="eu"), required=("b9",)))
    await bench.blocked(bench.close_all(close("b9", "eu")))
    assert not waiting.done()


async def test_it_can_be_switched_off() -> None:
    # semantics: R6, R6.3
    bench = NodeBench(early_release=False)
    bench.opened(branch("b1", "eu"))
    bench.engine.holding = True
    waiting = await bench.blocked(bench.wait(scope(region="eu")))
    call = await bench.blocked(bench.close_all(close("b1", "eu")))
    await advance(1)
    assert not waiting.done()
    bench.engine.commit()
    assert await call == ["closed"]
    assert (await waiting).outcome is WaitOutcome.BLOCKED
    await bench.close()


async def test_a_release_frees_the_waits_of_its_region_and_commits_nothing(
    closing: NodeBench,
) -> None:
    # semantics: R6.5
    waiting = await closing.blocked(closing.wait(scope(region="eu"), required=("b9",)))
    closing.node.release([close("b1", "eu"), close("b9", "eu"), close("b2", "us")])
    assert (await waiting).unregistered == ("b9",)
    closing.opened(branch("b9", "eu"))
    assert (await closing.wait(scope(region="eu"))).outcome is WaitOutcome.IMMEDIATE
    await closing.blocked(closing.wait(scope(region="us")))
    await closing.blocked(closing.wait(scope()))
    closing.engine.commit()
    assert await status_in(closing, "eu") is Status.OPEN


async def test_a_release_grows_old_only_while_the_node_keeps_up(bench: NodeBench) -> None:
    # semantics: R6.5
    bench.opened(branch("b1", "eu"))
    bench.node.release([close("b1", "eu")])
    for cut_off, outcome in (("no leader", WaitOutcome.IMMEDIATE), (None, WaitOutcome.TIMED_OUT)):
        bench.engine.cut_off = cut_off
        for _ in range(round(early_releases.RELEASE_KEPT_S)):
            await bench.node.keep_house()
        assert (await bench.wait(scope(region="eu"), timeout_s=0)).outcome is outcome


async def test_the_oldest_release_makes_room(
    bench: NodeBench, monkeypatch: pytest.MonkeyPatch
) -> None:
    # semantics: R6.5
    monkeypatch.setattr(early_releases, "RELEASES_KEPT_MAX", 2)
    bench.opened()
    bench.node.release([close(name, "eu") for name in ("b1", "b2", "b1", "b3")])
    answer = await bench.wait(scope(region="eu"), required=("b1", "b2", "b3"), timeout_s=0)
    assert [one.branch_id for one in answer.open_branches] == ["b2"]


async def test_a_release_says_nothing_about_a_later_branch_with_its_id(bench: NodeBench) -> None:
    # semantics: R6.5
    later, early, released = NodeBench(), conditions.EarlyReleases(), close("b1", "eu")
    bench.opened(branch("b1", "eu"))
    later.opened(branch("b1", "eu"), request_id="r2")
    early.keep(released, bench.node.branch(released.branch_id), None)
    assert not early.covers_unregistered(released.branch_id, released.region)
    assert not early.covers(later.node.branch(released.branch_id), released.region)
    await later.close()


async def test_a_node_releases_early_by_default(closing: NodeBench) -> None:
    # semantics: R6.3
    node = node_over(closing.engine, closing.clock)
    node.release([close("b1", "eu")])
    answer = node.begin_wait(WaitQuery(R1, scope(region="eu"), 9, freshness=LOCAL), 2_000)
    assert answer.outcome is WaitOutcome.IMMEDIATE


async def test_a_node_without_early_release_ignores_releases() -> None:
    # semantics: R6.3
    bench = NodeBench(early_release=False)
    bench.node.release([close("b1", "eu")])
    await bench.node.keep_house()
    await bench.blocked(bench.wait(scope(region="eu"), required=("b1",)))
    bench.opened(branch("b1", "eu"))
    assert (await bench.describe(scope(region="eu"))).branches[0].verdict is Verdict.HOLDS
    await bench.close()


async def test_a_release_without_a_region_frees_no_wait(bench: NodeBench) -> None:
    # semantics: R6.5
    bench.node.release([close("b1")])
    await bench.blocked(bench.close_all(close("b1"), await_s=5))
    await bench.blocked(bench.wait(required=("b1",)))


@pytest.mark.parametrize(("interval_ms", "is_kept"), [(59_999, True), (60_000, False)])
async def test_each_housekeeping_ages_a_release_by_its_interval(interval_ms, is_kept) -> None:
    # semantics: R6.5
    bench = NodeBench(limits=NodeLimits(pulse_interval_ms=interval_ms))
    bench.node.release([close("b1", "eu")])
    await bench.node.keep_house()
    assert (await bench.wait(scope(region="eu"), required=("b1",), timeout_s=0)).known == is_kept
    await bench.close()
