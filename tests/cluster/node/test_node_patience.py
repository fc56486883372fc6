"""How long calls wait, in virtual time, and what a wait finds out when it cannot be evaluated.

`bench` is a `NodeBench`, and `timed` returns the result of a call with the virtual seconds that it
took. To *evaluate* a wait is to find out which branches block it. A node gives evaluations a
quarter of its time, so a costly one makes it pause for three times as long. The tests make an
evaluation costly with `spend`. A *glance* is a cheap check that can only show that a wait is
blocked. A *small* wait concerns at most eight branches.
"""

from __future__ import annotations

import pytest
from node_bench import LOCAL, R1, branch, close, failure_of, scope, session, spend, timed

from chaos.benches.virtual_time import advance, settle, turns
from rendezvous_raft.cluster.core.commands import BATCHES_VERSION, BeginWait, RegisterBranches
from rendezvous_raft.cluster.node import conditions, early_releases, parked_waits
from rendezvous_raft.cluster.node.calls import BranchClosing, BranchRegistration, WaitQuery
from rendezvous_raft.cluster.node.ports import HURRY_S


async def evaluate_slowly(bench, cost_s):
    """Answers a wait for another request, whose evaluation blocks the event loop for so long."""
    bench.elsewhere(RegisterBranches(b"busy", "busy", (branch("busy", "eu"),), 0))
    evaluate = conditions.Condition.evaluate
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(conditions.Condition, "evaluate", lambda *at: spend(cost_s) or evaluate(*at))
        await bench.wait(scope(region="us"), request_id="busy")


@pytest.mark.parametrize("arrival", ["", "catch_up", "catch_up_by_snapshot"])
@pytest.mark.parametrize(
    ("method", "awaited"), [("await_first_branch", R1), ("await_registered", ("b",))]
)
async def test_a_call_waits_for_a_branch_until_its_deadline(bench, arrival, method, awaited):
    bench.opened()
    bench.engine.lagging, bench.timeout_s = True, 0.5
    bench.opened(branch("b"))
    call = await bench.blocked(
        timed(getattr(bench.node, method)(awaited, deadline_s=bench.deadline_s))
    )
    if arrival:
        getattr(bench.engine, arrival)()
    assert await call == ((True, 0) if arrival else (False, 0.5))
    bench.nothing_is_left()


@pytest.mark.parametrize(("crowd", "extra_s"), [(-1, 0), (5, 0.005), (20_000, 10)])
async def test_a_crowd_of_waits_gets_longer_to_catch_up(bench, monkeypatch, crowd, extra_s):
    """Lowers the threshold, so that the one wait of the test exceeds it by `crowd`."""
    monkeypatch.setattr(parked_waits, "CROWD_WAITS_MIN", 1 - crowd)
    _, took_s = await timed(failure_of(bench.wait(timeout_s=1, freshness=session(9))))
    assert took_s == 1 + extra_s


@pytest.mark.parametrize(
    ("asked", "await_place", "took_s"),
    [
        (scope("post", region="us"), False, 0),
        (scope("post", region="us"), True, 0.5),
        (scope("post", region="eu"), True, 0),
        (scope("post", tag="t"), True, 0.5),
    ],
)
async def test_a_patient_wait_may_ask_for_its_service_in_its_region(
    bench, asked, await_place, took_s
):
    bench.opened(branch("p", "eu"), branch("m", "us", service="mail"))
    await bench.close_all(close("p", "eu"))
    query = WaitQuery(
        R1, asked, 9, freshness=LOCAL, await_registration_s=0.5, await_place=await_place
    )
    answer, waited_s = await timed(bench.node.wait(query, deadline_s=bench.deadline_s))
    assert answer.blocked_for_s == waited_s == took_s


@pytest.mark.parametrize(
    ("request_id", "asked", "required", "is_blocked"),
    [
        ("none", scope(), (), False),
        ("none", scope(), ("x",), True),
        (R1, scope(), (), True),
        (R1, scope(region="us"), (), False),
        (R1, scope(zone="a"), (), False),
        (R1, scope(zone="z"), (), True),
        (R1, scope("post", zone="a"), (), True),
        (R1, scope(waiter="shop"), (), False),
        (R1, scope(waiter="mail"), (), True),
    ],
)
async def test_a_glance_calls_a_wait_blocked_only_if_that_is_certain(
    bench, request_id, asked, required, is_blocked
):
    bench.opened(branch("b", "eu", zone="m"))
    bench.elsewhere(BeginWait(b"w", "lease", R1, "other", scope(zone="m"), 1_000))
    bench.elsewhere(BeginWait(b"x", "post", R1, "other", scope("shop", waiter="post"), 1_000))
    query = WaitQuery(request_id, asked, 9, required_branches=required)
    condition = conditions.Condition(query, bench.engine, None, awaits_registration=False)
    assert condition.is_blocked_at_a_glance() == is_blocked


@pytest.mark.parametrize(("branches", "waits", "unlisted"), [(8, 35, 0), (9, 33, 0), (9, 35, 2)])
async def test_a_busy_node_lists_open_branches_only_for_a_few_timeouts(
    bench, branches, waits, unlisted
):
    bench.opened(*(branch(f"b{n}") for n in range(branches)))
    calls = [bench.start(bench.wait(timeout_s=1)) for _ in range(waits)]
    await settle()
    await evaluate_slowly(bench, 0.5)
    assert [(await call).open_branches for call in calls].count(()) == unlisted


@pytest.mark.parametrize(
    ("costs_s", "pause_s"), [([0.013], 0), ([0.014], 0.042), ([0.01, 0.01], 0.06)]
)
async def test_evaluations_take_a_quarter_of_the_time(bench, costs_s, pause_s):
    await advance(1)
    bench.opened(branch("b", "eu"))
    for cost_s in costs_s:
        await evaluate_slowly(bench, cost_s)
    assert (await timed(bench.wait(scope(region="us"))))[1] == pause_s


@pytest.mark.parametrize(("continues", "reported"), [(False, 1), (True, 0)])
async def test_a_timeout_is_not_reported_if_its_caller_continues(bench, continues, reported):
    bench.opened(branch("b"))
    await bench.node.wait(
        WaitQuery(R1, scope(), 1, continues=continues), deadline_s=bench.deadline_s
    )
    assert (len(bench.book.waits), bench.node.waits_released) == (reported, 0)


def test_releases_are_kept_for_a_minute_and_the_oldest_gives_way(monkeypatch):
    monkeypatch.setattr(early_releases, "RELEASES_KEPT_MAX", 2)
    early = conditions.EarlyReleases()
    for name in "abc":
        early.grow_older(1)
        early.keep(close(name, "eu"), None, None)
    for seconds, kept in (0, "bc"), (58, "bc"), (1, "c"), (1, ""):
        early.grow_older(seconds)
        assert "".join(one for one in "abc" if early.covers_unregistered(one, "eu")) == kept


async def test_a_lease_is_renewed_three_times_in_its_life(bench):
    bench.opened(branch("b"))
    await bench.blocked(bench.wait(scope(zone="z")))
    (first,) = bench.engine.proposed_of(BeginWait)
    for pause_s, count in (first.ttl_ms / 1000 - 0.0001, 3), (0.0002, 4):
        await advance(pause_s)
        assert len(bench.engine.proposed_of(BeginWait)) == count


async def test_a_wait_that_leaves_takes_no_wake_up_from_another(bench):
    waits = [bench.wait(scope(region="eu"), required=("b",), timeout_s=s) for s in (1, 9)]
    first, second = map(bench.start, waits)
    await first
    bench.node.release([close("b", "eu")])
    assert (await second).blocked_for_s == pytest.approx(1)
    bench.nothing_is_left()


async def test_a_call_waits_for_a_registration_only_if_it_asks_to(bench):
    for method, call in (
        (bench.node.register_branches, BranchRegistration(R1, (branch("b", parent="none"),))),
        (bench.node.close_branches, BranchClosing((close("none"),))),
        (bench.node.wait, WaitQuery("none", scope(), 9)),
    ):
        assert (await timed(failure_of(method(call, deadline_s=bench.deadline_s))))[1] == 0


@pytest.mark.parametrize(("region", "hurries"), [("eu", False), ("us", True)])
async def test_a_wait_for_an_open_branch_relies_on_the_feed_of_its_region(bench, region, hurries):
    name, asked = "post-01J80000000000000000000002", []
    bench.engine.hurry = lambda: asked.append(True)
    bench.opened(branch(name, "eu"))
    bench.node.urgency.note_feed([close(name, region)])
    await bench.blocked(bench.wait(scope(region="eu")))
    assert bool(asked) == hurries


@pytest.mark.parametrize(("most", "is_blocked"), [(3, True), (2, False)])
async def test_a_glance_follows_dependencies_only_in_a_small_request(
    bench, monkeypatch, most, is_blocked
):
    monkeypatch.setattr(conditions, "WATCHED_MAX", most)
    bench.opened(
        branch("a", "us"), branch("b", "eu", service="mail", parent="a"), branch("c", "us")
    )
    query = WaitQuery(R1, scope("post", region="eu", dependencies=True), 9)
    condition = conditions.Condition(query, bench.engine, None, awaits_registration=False)
    assert condition.is_blocked_at_a_glance() == is_blocked


@pytest.mark.parametrize("given_up", [0, 1, 3])
async def test_each_part_of_a_batch_is_reported_once(bench, given_up):
    bench.engine.machine.state.version, bench.engine.holding = BATCHES_VERSION, True
    batch = [BranchRegistration(name, (branch(name),)) for name in "abc"]
    (write,) = bench.node.begin_registrations(batch, bench.deadline_s)
    for place in range(given_up):
        write.give_up(place)
    bench.engine.commit()
    await settle()
    expected = ["cancelled"] * given_up + ["applied"] * (3 - given_up)
    assert ["applied" if one else "cancelled" for one in write.end()] == expected
    assert bench.book.proposals == expected


async def test_one_lost_request_to_hurry_does_no_harm(bench):
    asked = []
    bench.engine.hurry = lambda: asked.append(True)
    await bench.wait(required=("b",), timeout_s=0.9 * HURRY_S)
    assert len(asked) == 3


@pytest.fixture
def costly(monkeypatch):
    """Returns a function that makes a method of every condition take some seconds."""

    def slow_down(name, seconds):
        method = getattr(conditions.Condition, name)
        monkeypatch.setattr(
            conditions.Condition, name, lambda *call: spend(seconds) or method(*call)
        )

    return slow_down


@pytest.mark.parametrize(
    ("branches", "required", "takes_turn"),
    [(0, 8, False), (0, 9, True), (8, 0, False), (9, 0, True)],
)
async def test_only_a_small_wait_is_answered_while_the_evaluations_pause(
    bench, branches, required, takes_turn
):
    if branches:
        bench.opened(*(branch(f"b{n}", "eu") for n in range(branches)))
        await bench.close_all(*(close(f"b{n}", "eu") for n in range(branches)))
    ids = tuple(f"x{n}" for n in range(required))
    bench.node.release([close(one, "eu") for one in ids])
    await evaluate_slowly(bench, 0.5)
    answer, took_s = await timed(bench.wait(scope(region="eu"), required=ids))
    assert (answer.outcome.value, took_s) == ("immediate", 1.5 if takes_turn else 0)


@pytest.mark.parametrize(("is_open", "took_s"), [(False, 1), (True, 4)])
async def test_a_wait_that_is_over_at_once_pays_only_for_open_branches(
    bench, costly, is_open, took_s
):
    bench.opened(*[branch("b", "us")] * is_open)
    bench.opened(branch("c", "us"), request_id="r2")
    costly("evaluate", 1)
    await bench.wait(scope(region="eu"))
    assert (await timed(bench.wait(scope(region="eu"), request_id="r2")))[1] == took_s


@pytest.mark.parametrize(
    ("method", "branches", "pause_s"),
    [("evaluate", 9, 0), ("answer_timed_out", 8, 0), ("answer_timed_out", 9, 3)],
)
async def test_of_a_timeout_only_a_long_list_delays_other_waits(
    bench, costly, monkeypatch, method, branches, pause_s
):
    bench.opened(*(branch(f"b{n}", "us") for n in range(branches)))
    wait = await bench.blocked(bench.wait(timeout_s=1))
    costly(method, 1)
    await wait
    monkeypatch.undo()
    assert (await timed(bench.wait(scope(region="eu"))))[1] == pause_s


async def test_waits_that_time_out_together_are_answered_in_slices_and_in_order(bench, costly):
    bench.opened(branch("b"))
    query, answered = WaitQuery(R1, scope(), 1, freshness=LOCAL), {}
    for number in range(7):
        waiter = bench.node.begin_wait(query, bench.deadline_s)
        waiter.on_end = lambda _, number=number: answered.setdefault(turns(), []).append(number)
    costly("answer_timed_out", 0.004)
    await advance(2)
    assert list(answered.values()) == [[0, 1, 2], [3, 4, 5], [6]]
    bench.nothing_is_left()


async def test_a_snapshot_wakes_only_the_calls_whose_branch_it_has(bench):
    bench.timeout_s = 1
    first = await bench.blocked(bench.node.await_first_branch(R1, deadline_s=bench.deadline_s))
    named = await bench.blocked(bench.node.await_registered(("b",), deadline_s=bench.deadline_s))
    bench.opened()
    bench.engine.catch_up_by_snapshot()
    assert (await first, await named) == (False, False)
