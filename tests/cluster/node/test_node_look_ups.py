"""Waits whose request or required branch is not in the state (semantics T1 to T7).

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from node_bench import LOCAL, R1, Reader, branch, close, failure_of, ids_of, key, scope, timed, ulid

from chaos.benches.virtual_time import advance
from rendezvous_raft import errors
from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core.commands import (
    EvictRequests,
    ExpireRequests,
    LookUpBranches,
    WantedBranch,
)
from rendezvous_raft.cluster.node.calls import (
    BranchIsClosed,
    BranchIsOpen,
    SubscriptionKey,
    WaitAnswer,
)
from rendezvous_raft.types import WaitOutcome

EU = scope("post", region="eu")


@pytest.fixture
async def bench(bench):
    bench.remembering(("post", "eu"), ("post", "us"))
    return bench


def look_up(bench, branch_id="b"):
    wanted = (WantedBranch(branch_id, R1, "post"),)
    bench.elsewhere(LookUpBranches(bench.ids.command_id(), wanted, bench.clock.wall_ms()))


def expire(bench):
    """Drops r1 after its branch `old` was closed."""
    bench.opened(branch("old", "eu"))
    bench.elsewhere(bench.closing(close("old", "eu")), ExpireRequests(b"e", 0, 0, 10**6, (), 9))


@pytest.mark.parametrize(("registered_s", "asked_s"), [(0.24, []), (0.26, [0.25])])
async def test_monitors_are_asked_only_for_a_branch_that_stays_missing(
    bench, registered_s, asked_s
):
    # semantics: T7
    await bench.blocked(bench.wait(EU, required=("b",)))
    await advance(registered_s)
    bench.opened(branch("b", "eu"))
    await bench.pulses(4)
    assert bench.engine.times_of(LookUpBranches) == asked_s


async def test_a_lost_question_is_asked_again_while_the_wait_lasts(bench):
    # semantics: T7
    bench.engine.fail_next(errors.NoLeader("none"))
    wait = await bench.blocked(bench.wait(EU, required=("b",)))
    await bench.pulses(2)
    wait.cancel()
    await bench.pulses(5)
    assert bench.engine.times_of(LookUpBranches) == [0.25, 1.25]


async def test_an_unanswered_question_holds_the_next_one_up_for_two_seconds(bench):
    bench.engine.holding = True
    for name in "ab":
        await bench.blocked(bench.wait(EU, required=(name,)))
        await advance(1)
    await advance(1)
    assert bench.engine.times_of(LookUpBranches) == [0.25, 2.5]


async def test_a_node_that_closes_asks_nothing_more(bench):
    await bench.blocked(bench.wait(EU, required=("b",)))
    assert await timed(bench.node.close()) == (None, 0)
    await advance(1)
    assert bench.engine.proposed == []


@pytest.mark.parametrize(
    ("dependencies", "other", "is_granted"),
    [(False, "open", True), (True, "open", False), (True, "closed", True), (True, "", True)],
)
async def test_a_found_branch_is_enough_unless_an_open_one_may_depend_on_it(
    bench, dependencies, other, is_granted
):
    # semantics: T7
    if other:
        bench.opened(branch("other", "eu", service="mail"))
    if other == "closed":
        bench.elsewhere(bench.closing(close("other", "eu")))
    asked = replace(EU, wait_dependencies=dependencies)
    wait = await bench.blocked(bench.wait(asked, required=("b",)))
    await advance(0.5)
    bench.elsewhere(bench.closing(close("b", "eu")))
    answer = await wait
    assert (answer.was_released, answer.blocked_for_s, answer.unregistered, answer.expired) == (
        (True, 0.5, ("b",), False) if is_granted else (False, 20, (), False)
    )


async def test_the_answer_of_a_monitor_does_not_wait_for_the_registration(bench):
    # semantics: T7
    look_up(bench)
    assert await timed(bench.close_all(close("b", "eu"), await_s=5)) == (["closed"], 0)


async def test_each_monitor_hears_when_to_look_and_when_to_stop(bench):
    # semantics: T7
    eu, us = (Reader(bench, SubscriptionKey("post", one, covers=False)) for one in ("eu", "us"))
    for reader in eu, us:
        await reader.read()
    look_up(bench)
    bench.elsewhere(bench.closing(close("b", "eu")))
    asked = BranchIsOpen("b", R1, "", b"", bench.clock.wall_ms(), is_global=False, revision=3)
    assert await eu.read() == [asked, BranchIsClosed("b", R1, is_global=False, revision=4)]
    assert await us.read() == [asked]


@pytest.mark.parametrize(
    ("subscribed", "told"),
    [(key(group="g"), ["b"]), (key(tags=("t",)), []), (replace(key(), looks_up=False), [])],
    ids=["member", "tags", "original"],
)
async def test_only_a_subscriber_that_can_find_any_branch_is_asked(bench, subscribed, told):
    # semantics: T7
    reader = Reader(bench, subscribed)
    await reader.read()
    look_up(bench)
    assert ids_of(await reader.read_nowait()) == told


@pytest.mark.parametrize("place", range(3))
@pytest.mark.parametrize("expires", [False, True])
async def test_a_look_up_ends_at_a_revision_from_which_a_resumed_stream_misses_nothing(
    bench, place, expires
):
    # semantics: U1.3
    look_up(bench, f"b{place}")
    reader, first = Reader(bench, key()), bench.engine.machine.revision + 1
    await reader.read()
    singles = [bench.registering(branch(f"b{n}", "eu"), request_id=f"r{n}") for n in range(3)]
    many = batches.merge(b"many", singles, at_ms=0, caller="", bytes_max=2**20)
    bench.elsewhere(many, *[EvictRequests(b"e", 0, (), 9, 1_000, 2**20)] * expires)
    ended = next(one for one in await reader.read() if isinstance(one, BranchIsClosed))
    assert (ended.branch_id, ended.revision) == (f"b{place}", first if expires else first + place)


@pytest.mark.parametrize(("required", "await_s"), [((), 0), (("old",), 0), ((), 5)])
async def test_a_request_that_expired_closed_is_granted_at_once(bench, required, await_s):
    # semantics: T1
    expire(bench)
    answer = await bench.wait(EU, required=required, await_s=await_s)
    assert answer == WaitAnswer(WaitOutcome.IMMEDIATE, 0, 5, (), known=True, expired=True)


async def test_a_late_write_of_an_expired_request_still_blocks(bench):
    # semantics: T1, T5
    expire(bench)
    wait = await bench.blocked(bench.wait(EU, required=("old", "late")))
    bench.node.release([close("late", "eu")])
    assert await wait == WaitAnswer(
        WaitOutcome.BLOCKED, 0, 5, (), known=True, unregistered=("late",), expired=True
    )


@pytest.mark.parametrize("is_revived", [False, True])
async def test_a_revived_request_may_have_used_any_service(bench, is_revived):
    # semantics: T5
    if is_revived:
        expire(bench)
    bench.opened(branch("late", "eu", service="mail"))
    answer = await bench.wait(EU)
    assert (answer.known, answer.expired) == (is_revived, False)


async def test_an_unregistered_branch_may_be_the_first_of_its_service(bench):
    # semantics: R6.4
    bench.opened(branch("other", "eu", service="mail"))
    bench.node.release([close("b", "eu")])
    assert (await bench.wait(EU, required=("b",))).known


async def test_a_wait_notices_that_the_horizon_has_passed_its_branch(bench):
    # semantics: T4
    bench.opened()
    now_ms = bench.clock.wall_ms()
    wait = await bench.blocked(bench.wait(EU, required=(f"post-{ulid(now_ms)}",)))
    await advance(1)
    bench.engine.machine.state.past.horizons["post-"] = now_ms
    await bench.pulses(1)
    answer = await wait
    assert (answer.outcome, answer.blocked_for_s) == (WaitOutcome.BLOCKED, 2)


@pytest.mark.parametrize(
    ("is_evicted", "cause", "asked"), [(False, "before_cluster", 1), (True, "evicted", 0)]
)
async def test_a_wait_fails_if_the_cluster_cannot_know(bench, is_evicted, cause, asked):
    """Monitors still look for an old branch, so that the next attempt can succeed."""
    # semantics: T3, T6
    bench.opened(branch("stuck", "eu"))
    bench.elsewhere(*[EvictRequests(b"e", 0, (), 9, 1_000, 2**20)] * is_evicted)
    old = f"post-{ulid(bench.clock.wall_ms() - 60_000)}"
    error, took_s = await timed(failure_of(bench.wait(EU, required=(old,))))
    assert isinstance(error, errors.VisibilityUnknown)
    assert (error.details, error.revision, took_s) == ({"cause": cause}, 0, 0)
    await advance(1)
    assert len(bench.engine.proposed_of(LookUpBranches)) == asked
    bench.nothing_is_left()


async def test_a_request_that_lost_a_branch_is_described_but_gets_no_verdict(bench):
    # semantics: T3
    bench.opened(branch("stuck", "eu"))
    bench.elsewhere(EvictRequests(b"e", 0, (), 9, 1_000, 2**20))
    bench.opened(branch("late", "eu"))
    assert (await bench.describe()).branches_total == 1
    fresh = {"freshness": LOCAL, "deadline_s": bench.deadline_s}
    for call in bench.describe(EU), bench.node.check(R1, EU, detailed=False, **fresh):
        assert isinstance(await failure_of(call), errors.VisibilityUnknown)
