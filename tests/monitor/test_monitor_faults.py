"""No branch is lost when the subscription, the datastore, a close or the monitor fails."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from monitor_bench import Bench, scenario

from chaos.benches.virtual_time import advance, run_virtual
from rendezvous_raft import errors
from rendezvous_raft.monitor.ports import PendingBranch, ProbeError, ProbeMisconfigured, ProbeResult
from rendezvous_raft.monitor.probes.intersection import EndpointAnswer, intersect
from rendezvous_raft.types import BranchId


@pytest.mark.parametrize(
    "error",
    [errors.Disconnected("x"), errors.SubscriptionOverflow("x"), errors.Draining("x")],
    ids=lambda error: type(error).__name__,
)
def test_a_broken_stream_loses_nothing(error: errors.RendezvousError) -> None:
    """M2, U3: the monitor learns of branches registered or closed during the break."""
    # semantics: U3

    async def story(bench: Bench) -> None:
        kept, gone = bench.register("kept"), bench.register("gone")
        await advance(1.0)
        bench.service.break_streams(error)
        missed = bench.register("missed")
        bench.service.settle(gone)
        assert not bench.service.streams
        await advance(0.1)
        assert bench.monitor.statistics().pending == 2
        bench.probe.visible.update((kept, missed))
        await advance(1.0)
        assert bench.service.closed == {kept, gone, missed}
        assert bench.observer.breaks == [error.code]

    scenario(story)


def test_probing_and_closing_continue_while_the_stream_is_down() -> None:
    async def story(bench: Bench) -> None:
        branch_id = bench.register("b1")
        await advance(0.1)
        bench.service.list_faults = [errors.NoLeader("x")] * 1_000
        bench.service.break_streams(errors.NoLeader("x"))
        bench.probe.visible.add(branch_id)
        await advance(1.0)
        assert bench.service.closed == {branch_id}
        assert not bench.monitor.statistics().synced

    scenario(story)


def test_a_list_that_breaks_half_way_removes_nothing() -> None:
    async def story(bench: Bench) -> None:
        known = [bench.register(f"b{number}") for number in range(10)]
        await advance(0.1)
        bench.service.list_faults = [errors.Disconnected("x")] * 3
        bench.service.break_streams(errors.Disconnected("x"))
        await advance(5.0)
        bench.probe.visible.update(known)
        await advance(2.0)
        assert bench.service.closed == set(known)

    scenario(story)


def test_a_stream_that_always_breaks_is_retried_with_back_off() -> None:
    async def story(bench: Bench) -> None:
        bench.service.list_faults = [errors.NoLeader("x")] * 10_000
        bench.service.break_streams(errors.NoLeader("x"))
        await advance(60.0)
        assert 30 <= bench.service.subscriptions <= 75

    scenario(story)


def test_a_stream_that_breaks_right_after_its_list_keeps_its_back_off() -> None:
    """Otherwise the monitor would ask for twenty lists per second."""

    async def story(bench: Bench) -> None:
        bench.service.breaks_after_list = 10_000
        bench.service.break_streams(errors.NoLeader("x"))
        await advance(60.0)
        assert 30 <= bench.service.subscriptions <= 75

    scenario(story)


def test_a_refused_subscription_is_tried_again_rarely() -> None:
    async def story(bench: Bench) -> None:
        bench.service.list_faults = [errors.PermissionDenied("x")] * 3
        bench.service.break_streams(errors.Draining("x"))
        await advance(89.0)
        assert bench.service.subscriptions == 4
        await advance(30.0)
        assert bench.monitor.statistics().synced

    scenario(story)


@pytest.mark.parametrize(
    "error", [ProbeError("x"), TimeoutError(), OSError("x"), ZeroDivisionError("a probe's own")]
)
def test_a_failing_datastore_drops_no_branch(error: Exception) -> None:
    # V15
    async def story(bench: Bench) -> None:
        known = [bench.register(f"b{number}") for number in range(300)]
        bench.probe.faults = [error] * 10
        bench.probe.visible.update(known)
        await advance(0.05)
        assert not bench.service.closed
        assert bench.monitor.statistics().datastore_error
        await advance(60.0)
        assert bench.service.closed == set(known)
        assert bench.monitor.statistics().datastore_error is None

    scenario(story)


def test_a_datastore_that_is_away_for_long_is_asked_rarely_and_heals_soon() -> None:
    async def story(bench: Bench) -> None:
        known = [bench.register(f"b{number}") for number in range(300)]
        bench.probe.faults = [ProbeError("away")] * 10_000
        await advance(600.0)
        asked = len(bench.probe.calls)
        assert 300 <= asked <= 700, "about once a second"
        statistics = bench.monitor.statistics()
        assert not statistics.datastore_ready
        assert not statistics.ready
        bench.probe.faults.clear()
        bench.probe.visible.update(known)
        await advance(3.0)
        assert bench.service.closed == set(known)
        assert bench.monitor.statistics().ready

    scenario(story)


@pytest.mark.parametrize("outage_s", [7.0, 60.0, 600.0])
def test_a_monitor_without_traffic_is_ready_soon_after_an_outage(outage_s: float) -> None:
    async def story(bench: Bench) -> None:
        bench.probe.endpoint_faults = 10_000
        branch_id = bench.register("b1")
        await advance(1.0)
        bench.service.settle(branch_id)  # as another monitor does
        await advance(outage_s)
        assert not bench.monitor.statistics().ready
        bench.probe.endpoint_faults = 0
        await advance(3.0)
        assert bench.monitor.statistics().ready
        assert bench.observer.reports[-1].error is None
        bench.probe.calls.clear()
        await advance(60.0)
        assert not bench.probe.calls

    scenario(story)


def test_a_starting_monitor_blames_only_the_replicas_that_are_down() -> None:
    replicas = ("a:1", "a:10", "b:1")
    down: dict[str, ProbeError] = {}

    async def check() -> tuple[str, ...]:
        for error in down.values():
            raise error
        return ()

    async def find_many(pending: Sequence[PendingBranch]) -> ProbeResult:
        return intersect(pending, [EndpointAnswer(one, 0, error=down.get(one)) for one in replicas])

    async def run() -> None:
        bench = Bench()
        vars(bench.probe).update(endpoints=replicas, check=check, find_many=find_many)
        task = asyncio.create_task(bench.monitor.run())
        for names in ({"a:10"}, {"a:1", "b:1"}, {"b:1"}, set()):
            down.clear()
            down.update({name: ProbeError(f"{name}: refused") for name in names})
            await advance(3.0)
            errors = {report.endpoint: report.error for report in bench.observer.reports}
            assert {name for name in replicas if errors[name]} == names
        bench.monitor.stop()
        await task

    run_virtual(run())


def test_an_endpoint_that_is_away_drops_no_branch_and_is_left_alone() -> None:
    """V15: the probe reports that one endpoint did not answer."""

    async def story(bench: Bench) -> None:
        known = [bench.register(f"b{number}") for number in range(300)]
        bench.probe.endpoint_faults = 10
        bench.probe.visible.update(known)
        await advance(0.05)
        assert not bench.service.closed
        assert len(bench.probe.calls) <= 2
        assert bench.monitor.statistics().datastore_error == "away"
        await advance(60.0)
        assert bench.probe.endpoint_faults == 0
        assert bench.service.closed == set(known)
        assert bench.monitor.statistics().datastore_error is None

    scenario(story)


def test_a_hanging_datastore_is_a_failing_one() -> None:
    async def story(bench: Bench) -> None:
        branch_id = bench.register("b1")
        bench.probe.hangs = True
        await advance(20.0)
        assert 2 <= len(bench.probe.calls) <= 5
        bench.probe.hangs = False
        bench.probe.visible.add(branch_id)
        await advance(16.0)
        assert bench.service.closed == {branch_id}

    scenario(story)


@pytest.mark.parametrize("orderly", [True, False])
def test_a_driver_that_swallows_the_cancellation_does_not_keep_the_monitor(orderly: bool) -> None:
    async def run() -> None:
        bench = Bench()
        bench.register("b1")
        bench.probe.hangs = bench.probe.swallows_cancellation = True
        task = asyncio.create_task(bench.monitor.run())
        await advance(1.0)
        if orderly:
            bench.monitor.stop()
        else:
            task.cancel()
        async with asyncio.timeout(10.0):
            await asyncio.gather(task, return_exceptions=True)
        assert task.cancelled() != orderly

    run_virtual(run())


def test_one_failing_branch_does_not_slow_the_others_down() -> None:
    async def story(bench: Bench) -> None:
        poison, healthy = bench.register("poison"), bench.register("healthy")
        bench.probe.broken.add(poison)
        await advance(30.0)
        assert bench.probe.times[healthy] > 60
        assert bench.probe.times[poison] < 10
        bench.probe.broken.clear()
        bench.probe.visible.update((poison, healthy))
        await advance(11.0)
        assert bench.service.closed == {poison, healthy}

    scenario(story)


@pytest.mark.parametrize("kind", ["call", "lost", "item"])
def test_failing_closes_lose_nothing(kind: str) -> None:
    async def story(bench: Bench) -> None:
        faults: list[errors.RendezvousError | None] = [errors.LeaderChanged("x")] * 5
        if kind == "call":
            bench.service.call_faults = list(faults)
        elif kind == "lost":
            bench.service.lost_answers = 5
        else:
            bench.service.item_fault = lambda _: faults.pop() if faults else None
        known = [bench.register(f"b{number}") for number in range(20)]
        bench.probe.visible.update(known)
        await advance(20.0)
        assert bench.service.closed == set(known)
        assert bench.monitor.statistics().pending == 0

    scenario(story)


def test_a_killed_monitor_loses_nothing() -> None:
    """M9: the next monitor receives every open branch."""

    async def run() -> None:
        first, second = Bench(), Bench()
        second.service = second.monitor._shards.subscribers[""]._metadata = first.service
        second.monitor._shards.closers[""]._metadata = first.service
        known = [first.register(f"b{number}") for number in range(50)]
        first.service.close_takes_s = 1.0
        first.probe.visible.update(known[:25])
        task = asyncio.create_task(first.monitor.run())
        await advance(0.5)
        task.cancel()  # while closes are in flight
        await asyncio.gather(task, return_exceptions=True)
        assert not first.service.closed
        second.probe.visible.update(known)
        async with second.running():
            await advance(5.0)
            assert first.service.closed == set(known)

    run_virtual(run())


@pytest.mark.parametrize(
    ("faults", "recovery_s"),
    [
        ([ProbeError("starting")] * 5, 3.0),
        ([RuntimeError("a driver's fault")] * 5, 3.0),  # V15: a bug is an outage
        ([ProbeMisconfigured("is a primary")] * 5, 31.0),  # for example during a failover
    ],
)
def test_a_datastore_is_checked_until_it_can_be_probed(
    faults: list[Exception], recovery_s: float
) -> None:
    """Meanwhile, the monitor leaves the branches to the others in its group."""

    async def run() -> None:
        bench = Bench()
        bench.probe.check_faults = [*faults]
        early = bench.register("b1")
        bench.probe.visible.add(early)
        task = asyncio.create_task(bench.monitor.run())
        await advance(0.01)
        statistics = bench.monitor.statistics()
        assert str(faults[0]) in (statistics.datastore_error or "")
        assert not statistics.ready
        assert bench.observer.reports[-1].error is not None
        await advance(recovery_s)
        assert bench.monitor.statistics().ready
        assert bench.monitor.statistics().datastore_error is None
        assert bench.observer.reports[-1].error is None
        assert bench.service.subscriptions == 1
        assert bench.service.closed == {early}
        bench.monitor.stop()
        await task

    run_virtual(run())


def test_a_misconfigured_datastore_is_checked_once_a_minute_and_joins_no_group() -> None:
    async def run() -> None:
        bench = Bench(group="g")
        bench.probe.check_faults = [ProbeMisconfigured("no permission")] * 1_000
        task = asyncio.create_task(bench.monitor.run())
        await advance(3_600.0)
        assert 60 <= 1_000 - len(bench.probe.check_faults) <= 130
        assert not bench.service.subscriptions
        bench.monitor.stop()
        await task

    run_virtual(run())


CHAOS = st.lists(
    st.sampled_from(
        ["register", "register", "visible", "break", "overflow", "list", "probe", "close", "lost",
         "item", "settle", "wait", "wait"]
    ),
    max_size=60,
)  # fmt: skip


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(CHAOS)
def test_whatever_fails_every_visible_branch_is_closed_and_no_other(steps: list[str]) -> None:
    async def story(bench: Bench) -> None:
        known: list[BranchId] = []
        elsewhere: set[BranchId] = set()
        for number, step in enumerate(steps):
            match step:
                case "register":
                    known.append(bench.register(f"b{number}"))
                case "visible":
                    bench.probe.visible.update(known[: len(known) // 2 + 1])
                case "break":
                    bench.service.break_streams(errors.Disconnected("x"))
                case "overflow":
                    bench.service.break_streams(errors.SubscriptionOverflow("x"))
                case "list":
                    bench.service.list_faults.append(errors.NoLeader("x"))
                case "probe":
                    bench.probe.faults += [ProbeError("x"), None, TimeoutError()]
                case "close":
                    bench.service.call_faults += [errors.LeaderChanged("x"), None]
                case "lost":
                    bench.service.lost_answers += 1
                case "item":
                    fault = [errors.Overloaded("x")]
                    bench.service.item_fault = lambda _, fault=fault: fault.pop() if fault else None
                case "settle":
                    branch_id = next(iter(bench.service.open), None)
                    if branch_id is not None:
                        elsewhere.add(branch_id)
                        bench.service.settle(branch_id)
                case "wait":
                    await advance(0.3)
        await advance(200.0)
        assert bench.service.closed == (bench.probe.visible & set(known)) | elsewhere
        assert bench.monitor.statistics().pending == len(bench.service.open)
        bench.probe.visible.update(known)
        await advance(60.0)
        assert not bench.service.open
        assert bench.monitor.statistics().pending == 0

    scenario(story)
