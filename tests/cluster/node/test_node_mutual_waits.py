"""Waits that give way to each other: who is released, and what that has prevented (S5, R2).

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

import pytest
from node_bench import R1, branch, close, scope

from chaos.benches.virtual_time import advance, settle
from rendezvous_raft.cluster.core.commands import BeginWait, EndWait
from rendezvous_raft.cluster.node import leases
from rendezvous_raft.types import WaitOutcome

LESSER, GREATER = scope(region="eu", zone="a"), scope(region="eu", zone="b")


@pytest.fixture
async def bench(bench):
    """The zones a and b have written, and each of them will wait for the other."""
    bench.opened(branch("of-b", "eu", zone="b"), branch("of-a", "eu", zone="a"))
    return bench


async def blocks_elsewhere(bench, in_scope=GREATER, lease_id="far"):
    """Begins or renews the lease of a wait on another node."""
    bench.elsewhere(BeginWait(bench.ids.command_id(), lease_id, R1, "n9", in_scope, 10_000))
    await settle()


def renewals(bench, in_scope):
    times = zip(bench.engine.proposed_of(BeginWait), bench.engine.times_of(BeginWait), strict=True)
    return [at_s for command, at_s in times if command.scope == in_scope]


async def test_giving_way_releases_a_wait_but_prevents_nothing(bench):
    # semantics: R2, S5
    wait = await bench.blocked(bench.wait(LESSER))
    for _ in "begun", "renewed":
        assert not wait.done()
        await blocks_elsewhere(bench)
    answer = wait.result()
    assert (answer.was_released, answer.prevented, bench.node.waits_released) == (True, False, 1)
    assert bench.book.waits == [("blocked", "eu", False)]


@pytest.mark.parametrize("is_first", [False, True], ids=["second", "first"])
@pytest.mark.parametrize(
    ("event", "prevented"),
    [("closed", True), ("released", True), ("closed-in-us", False), ("nothing", False)],
)
async def test_a_wait_that_gives_way_has_prevented_something_if_a_write_arrived(
    bench, is_first, event, prevented
):
    """The write counts whether or not it is the first that blocks the wait."""
    # semantics: R2
    bench.elsewhere(bench.closing(close("of-b", "eu")))
    branches = [branch("stays", "eu", zone="b"), branch("arrives", "eu", "us", zone="b")]
    bench.opened(*(branches[::-1] if is_first else branches))
    wait = await bench.blocked(bench.wait(LESSER))
    if event == "released":
        bench.node.release([close("arrives", "eu")])
    elif event != "nothing":
        bench.elsewhere(bench.closing(close("arrives", "eu" if event == "closed" else "us")))
    await blocks_elsewhere(bench)
    await blocks_elsewhere(bench)
    assert (wait.result().was_released, wait.result().prevented) == (True, prevented)


@pytest.mark.parametrize("is_closed", [False, True])
async def test_a_required_branch_arrives_only_with_its_data(bench, is_closed):
    # semantics: R1.1, R2
    wait = await bench.blocked(bench.wait(LESSER, required=("late",)))
    await bench.node.keep_house()
    registration = bench.registering(branch("late", "eu", zone="b"))
    bench.elsewhere(registration, *[bench.closing(close("late", "eu"))] * is_closed)
    await blocks_elsewhere(bench)
    await blocks_elsewhere(bench)
    assert wait.result().prevented == is_closed


async def test_a_write_that_arrived_before_a_wait_began_counts_only_for_the_earlier_one(bench):
    # semantics: R2
    bench.opened(branch("arrives", "eu", zone="b"))
    earlier = await bench.blocked(bench.wait(LESSER))
    bench.node.release([close("arrives", "eu")])
    later = await bench.blocked(bench.wait(LESSER))
    await blocks_elsewhere(bench)
    await blocks_elsewhere(bench)
    assert [wait.result().prevented for wait in (earlier, later)] == [True, False]


@pytest.mark.parametrize("early", [False, True])
async def test_a_write_that_arrives_before_the_confirmation_was_waited_for(bench, early):
    # semantics: R2, S5.3
    await blocks_elsewhere(bench)
    wait = await bench.blocked(bench.wait(LESSER))
    if early:
        bench.node.release([close("of-b", "eu")])
    else:
        bench.elsewhere(bench.closing(close("of-b", "eu")))
    assert (await wait).prevented


async def test_the_very_next_renewal_confirms(bench):
    # semantics: S5.3
    bench.engine.holding = True
    await blocks_elsewhere(bench)
    wait = await bench.blocked(bench.wait(LESSER))
    await blocks_elsewhere(bench)
    assert (wait.result().outcome, wait.result().only_gave_way) == (WaitOutcome.IMMEDIATE, True)


async def test_a_wait_that_asks_again_replaces_its_lease(bench):
    # semantics: S5.3, R7.1
    await bench.blocked(bench.wait(LESSER))
    await blocks_elsewhere(bench)
    first, second = (one.lease_id for one in bench.engine.proposed_of(BeginWait))
    assert [one.lease_id for one in bench.engine.proposed_of(EndWait)] == [first]
    assert list(bench.engine.machine.state.leases) == ["far", second]


async def test_a_service_gives_way_to_another_one_that_waits_for_it(bench):
    # semantics: S5
    bench.opened(branch("mail", "us", service="mail"), branch("shop", "ap", service="shop"))
    wait = await bench.blocked(bench.wait(scope(region="us", waiter="shop")))
    await blocks_elsewhere(bench, scope("shop", waiter="mail"))
    assert not wait.done()
    await blocks_elsewhere(bench, scope("shop", waiter="mail"))
    assert wait.result().only_gave_way


@pytest.mark.parametrize(
    ("asking", "renewed"),
    [(LESSER, [0, 1]), (scope(zone="c"), [0]), (scope("post", zone="a", waiter="shop"), [0])],
    ids=["lesser", "greater", "names-a-service"],
)
async def test_a_lease_is_renewed_only_for_a_new_wait_that_it_may_release(bench, asking, renewed):
    # semantics: S5.3
    await bench.blocked(bench.wait(GREATER))
    for _ in "begun", "renewed":
        await advance(1)
        await blocks_elsewhere(bench, asking)
    assert renewals(bench, GREATER) == renewed


async def test_the_pause_between_proofs_grows_with_the_leases_of_the_request(bench):
    # semantics: S5.3
    scopes = [scope(region=region, zone="b") for region in ("eu", "us", "")]
    bench.opened(branch("wide", "us", zone="a"))
    waits = [await bench.blocked(bench.wait(one)) for one in scopes]
    waits[2].cancel()
    await advance(1)
    for lease_id in "xy":
        await blocks_elsewhere(bench, LESSER, lease_id)
    await advance(1)
    assert [renewals(bench, one) for one in scopes] == [[0, 1, 1.02], [0, 1, 1.02], [0]]


async def test_an_unanswered_lease_is_proposed_again_only_after_its_lifetime(bench):
    # semantics: R7
    bench.engine.holding = True
    await bench.blocked(bench.wait(GREATER))
    await advance(15)
    assert renewals(bench, GREATER) == pytest.approx([0, 10 + 10 / 3])


async def test_abandoned_leases_are_ended_a_few_at_a_time(bench, monkeypatch):
    """The next ones follow when the first have an answer, or have had the time for one."""
    # semantics: R7.1
    monkeypatch.setattr(leases, "STRAYS_MAX", 2)
    keeper = leases.LeaseKeeper("n9", bench.engine, bench.limits, bench.clock, bench.ids)
    for lease_id in "abc":
        await blocks_elsewhere(bench, lease_id=lease_id)
    bench.engine.holding = True
    for pause_s, ended in (0, "ab"), (9.999, "ab"), (0.002, "abab"):
        await advance(pause_s)
        keeper.end_strays()
        await settle()
        assert "".join(one.lease_id for one in bench.engine.proposed_of(EndWait)) == ended
    await keeper.close()


async def test_a_keeper_that_closes_ends_the_leases_that_are_still_held(bench):
    keeper = leases.LeaseKeeper("n1", bench.engine, bench.limits, bench.clock, bench.ids)
    keeper.begin(R1, GREATER)
    await settle(lambda: bool(bench.engine.machine.state.leases))
    bench.start(keeper.close())
    await settle(lambda: not bench.engine.machine.state.leases)
