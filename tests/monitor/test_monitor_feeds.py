"""Change feeds make a monitor faster, and probes find whatever the feeds miss (M7)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from dataclasses import replace

import pytest
from monitor_bench import SELECTION, Bench, scenario
from monitor_fakes import FakeProbe

from chaos.benches.virtual_time import advance
from rendezvous_raft.base.observability.metrics import MetricsRegistry
from rendezvous_raft.client.arguments import CloseSpec
from rendezvous_raft.errors import BranchNotFound, NoLeader
from rendezvous_raft.monitor import feeds as feeds_module
from rendezvous_raft.monitor.early_pause import EARLY_PAUSE_S
from rendezvous_raft.monitor.feeds import LATE_S, LIVE_AFTER_S, REVIEW_S, SILENT_S, TRUSTED_AFTER
from rendezvous_raft.monitor.metrics import MonitorMetrics
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.ports import ProbeError, Selection
from rendezvous_raft.types import BranchId, Service, Tag

Item = Sequence[BranchId] | Exception | None


class FeedingProbe(FakeProbe):
    """A datastore with two replicas, whose feeds a test writes."""

    endpoints = ("fake:1", "fake:2")

    def __init__(self) -> None:
        super().__init__()
        self.feeds: dict[str, asyncio.Queue[Item]] = {}
        self.silent = False
        self.answers_every_s = 1.0
        self.answers = 0
        self.registry = MetricsRegistry()

    def metric(self, line: str) -> bool:
        """Whether the metrics of the monitor have this line."""
        return f"rendezvous_monitor_{line}\n" in self.registry.render().decode()

    async def follow(
        self, endpoint: str, service: Service
    ) -> AsyncGenerator[Sequence[BranchId], None]:
        assert service == "post-storage"
        feed = self.feeds[endpoint] = asyncio.Queue()
        yield ()
        while True:
            self.answers += 1
            try:
                async with asyncio.timeout(None if self.silent else self.answers_every_s):
                    item = await feed.get()
            except TimeoutError:
                item = ()
            if item is None:
                return
            if isinstance(item, Exception):
                raise item
            yield item

    def report(self, branch_ids: Iterable[BranchId], endpoints: Sequence[str] = endpoints) -> None:
        for endpoint in endpoints:
            self.feeds[endpoint].put_nowait(tuple(branch_ids))


def feeding(
    story: Callable[[Bench, FeedingProbe], Awaitable[None]], selection: Selection = SELECTION
) -> None:
    """Runs a story in which only the feeds know that a branch is visible."""
    bench, probe = Bench(), FeedingProbe()
    bench.probe = probe
    bench.monitor = Monitor(
        selection=selection,
        metadata=bench.service,
        probe=probe,
        observer=MonitorMetrics(probe.registry).observer(SELECTION, "fake"),
    )
    scenario(lambda bench: story(bench, probe), bench)


async def gain_trust(bench: Bench, probe: FeedingProbe) -> None:
    for number in range(TRUSTED_AFTER):
        branch_id = bench.register(f"trust{number}")
        await advance(0.001)
        probe.report([branch_id])
    await advance(1.0)
    assert bench.monitor.statistics().feeds_trusted


def test_a_branch_is_closed_once_every_replica_has_reported_it() -> None:
    async def story(bench: Bench, probe: FeedingProbe) -> None:
        branch_id = bench.register("b1")
        probe.report([branch_id], ["fake:1"])
        probe.report([branch_id], ["fake:1"])
        await advance(10.0)
        assert not bench.service.closed
        probe.report([branch_id], ["fake:2"])
        await advance(0.001)
        assert bench.service.closed == {branch_id}

    feeding(story)


def test_a_report_may_arrive_before_the_branch() -> None:
    async def story(bench: Bench, probe: FeedingProbe) -> None:
        probe.report([BranchId("b1")])
        await advance(10.0)
        bench.register("b1")
        await advance(0.001)
        assert bench.service.closed == {"b1"}
        assert not probe.calls

    feeding(story)


def test_data_that_is_faster_than_its_registration_is_closed_at_once() -> None:
    """So readers who know the branch need not wait for the registration."""

    async def story(bench: Bench, probe: FeedingProbe) -> None:
        await advance(LIVE_AFTER_S + 0.5)
        probe.report([BranchId("b1")], ["fake:1"])
        await advance(0.001)
        assert not bench.service.calls
        probe.report([BranchId("b1")], ["fake:2"])
        await advance(0.001)
        assert bench.service.calls == [(CloseSpec(BranchId("b1"), SELECTION.region),)]

    feeding(story)


def test_monitors_with_tags_leave_unknown_branches_to_others() -> None:
    async def story(bench: Bench, probe: FeedingProbe) -> None:
        await advance(LIVE_AFTER_S + 0.5)
        probe.report([BranchId("b1")])
        await advance(1.0)
        assert not bench.service.calls

    feeding(story, replace(SELECTION, tags=(Tag("images"),)))


def test_a_group_closes_unknown_branches_if_its_own_were_registered_late() -> None:
    """Otherwise, each member would close the branches of all others."""

    async def story(bench: Bench, probe: FeedingProbe) -> None:
        await advance(LIVE_AFTER_S + 0.5)
        probe.report([BranchId("other 1")])
        await advance(1.0)
        assert not bench.service.calls
        probe.report([BranchId("own")])
        await advance(0.001)
        bench.register("own")
        await advance(0.001)
        bench.service.calls.clear()
        probe.report([BranchId("other 2")])
        await advance(0.001)
        assert bench.service.calls == [(CloseSpec(BranchId("other 2"), SELECTION.region),)]
        bench.register("slow")
        await advance(0.001)
        probe.report([BranchId("slow"), BranchId("other 3")])
        await advance(0.001)
        assert CloseSpec(BranchId("other 3"), SELECTION.region) not in bench.service.calls[-1]

    feeding(story, replace(SELECTION, group="g"))


def test_early_reports_take_a_bounded_amount_of_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeds_module, "REPORTS_MAX", 10)

    async def story(bench: Bench, probe: FeedingProbe) -> None:
        probe.report([BranchId(f"b{number}") for number in range(11)])
        await advance(0.1)
        for number in range(11):
            bench.register(f"b{number}")
        await advance(0.1)
        assert bench.service.open.keys() == {"b0"}  # a probe will find it
        probe.visible.add(BranchId("b0"))
        await advance(0.1)
        assert not bench.service.open

    feeding(story)


def test_a_monitor_probes_less_while_it_trusts_the_feeds() -> None:
    async def probes_in_a_minute(bench: Bench, probe: FeedingProbe, name: str) -> int:
        branch_id = bench.register(name)
        await advance(60.0)
        return probe.times[branch_id]

    async def story(bench: Bench, probe: FeedingProbe) -> None:
        normal = await probes_in_a_minute(bench, probe, "before")
        await gain_trust(bench, probe)
        assert await probes_in_a_minute(bench, probe, "after") < normal / 5

    feeding(story)


@pytest.mark.parametrize("fault", ["error", "bug", "silence"])
def test_a_broken_feed_ends_the_trust_at_once(fault: str) -> None:
    async def story(bench: Bench, probe: FeedingProbe) -> None:
        await gain_trust(bench, probe)
        branch_id = bench.register("b1")
        await advance(10.0)  # the next probe is several seconds away
        if fault == "silence":
            probe.silent = True
            await advance(1.0 + SILENT_S + 0.5)  # it may answer once more, within a second
        else:
            error = ProbeError("gone") if fault == "error" else ValueError("gone")
            probe.feeds["fake:2"].put_nowait(error)
            await advance(0.001)
        statistics = bench.monitor.statistics()
        assert not statistics.feeds_trusted
        assert statistics.feeds[1].last_error
        if fault != "silence":  # that feed has answered again by now
            assert probe.metric('feed_up{endpoint="fake:2",service="post-storage"} 0.0')
        probe.visible.add(branch_id)
        await advance(0.6)
        assert bench.service.closed >= {branch_id}

        probe.silent = False
        await advance(60.0)  # the monitor follows the feed again
        assert all(feed.works for feed in bench.monitor.statistics().feeds)

    feeding(story)


def test_a_branch_that_the_feeds_missed_ends_the_trust() -> None:
    async def story(bench: Bench, probe: FeedingProbe) -> None:
        await gain_trust(bench, probe)
        branch_id = bench.register("written without the feed")
        probe.visible.add(branch_id)
        await advance(5.0)
        assert branch_id in bench.service.closed
        assert not bench.monitor.statistics().feeds_trusted
        assert probe.metric('feed_missed_total{datastore="fake",service="post-storage"} 1.0')

    feeding(story)


def test_a_probe_may_be_a_little_faster_than_the_feeds() -> None:
    async def story(bench: Bench, probe: FeedingProbe) -> None:
        await gain_trust(bench, probe)
        branch_id = bench.register("b1")
        probe.visible.add(branch_id)
        while branch_id not in bench.service.closed:
            await advance(0.01)
        calls = len(bench.service.calls)
        probe.report([branch_id])
        await advance(LATE_S + 1.0)
        assert bench.monitor.statistics().feeds_trusted
        assert len(bench.service.calls) == calls

    feeding(story)


def test_a_datastore_without_a_feed_is_probed_as_usual() -> None:
    async def story(bench: Bench, probe: FeedingProbe) -> None:
        await advance(0.1)
        for feed in probe.feeds.values():
            feed.put_nowait(None)
        branch_id = bench.register("b1")
        await advance(10.0)
        probe.visible.add(branch_id)
        await advance(0.6)
        assert bench.service.closed == {branch_id}

    feeding(story)


@pytest.mark.parametrize("fails", [False, True])
def test_a_branch_that_is_delivered_during_its_early_close_is_closed_once(fails):
    async def story(bench: Bench, probe: FeedingProbe) -> None:
        await advance(LIVE_AFTER_S + 0.5)
        bench.service.close_takes_s = 0.1
        faults = [BranchNotFound("it came too late")] if fails else []
        bench.service.item_fault = lambda _: faults.pop() if faults else None
        probe.report([BranchId("b1")])
        await advance(0.01)
        bench.register("b1")
        await advance(1.0)
        assert bench.service.closed == {"b1"}
        assert len(bench.service.calls) == 1 + fails
        assert bench.monitor.statistics().pending == 0

    feeding(story)


@pytest.mark.parametrize("group", ["", "g"])
def test_closes_may_be_delayed_only_while_the_feeds_close_every_branch(group):
    # semantics: W8.2
    async def close_may_be_delayed(bench, probe, name, *, is_reported=True):
        branch_id = bench.register(name)
        await advance(0.001)
        probe.report([branch_id]) if is_reported else probe.visible.add(branch_id)
        await advance(LATE_S + 5)
        return bench.service.last_may_delay

    async def story(bench: Bench, probe: FeedingProbe) -> None:
        assert not await close_may_be_delayed(bench, probe, "first")
        assert await close_may_be_delayed(bench, probe, "second") is (not group)
        await close_may_be_delayed(bench, probe, "missed", is_reported=False)
        assert not await close_may_be_delayed(bench, probe, "third")

    feeding(story, replace(SELECTION, group=group))


async def write_unregistered(probe, seconds, name="u"):
    """Reports 20 markers per second, for which nobody registers a branch."""
    for number in range(int(seconds * 20)):
        probe.report([BranchId(f"{name}{number}")])
        await advance(0.05)


def test_markers_that_nobody_registers_cost_nothing_and_can_be_looked_up():
    async def story(bench, probe):
        await write_unregistered(probe, 2 * REVIEW_S)
        assert len(bench.service.calls) == 1
        assert bench.monitor.statistics().feeds_resting
        assert not bench.monitor._feeds._reports
        answers = probe.answers
        await write_unregistered(probe, 60, "later")
        assert (probe.answers, len(bench.service.calls), probe.calls) == (answers, 1, [])
        probe.visible.add(bench.register("u7"))
        await advance(0.01)
        assert bench.service.closed == {"u7"}
        assert bench.monitor.statistics().feeds_resting, "one branch does not pay for the markers"
        for number in range(100):
            probe.visible.add(bench.register(f"b{number}"))
            await advance(0.01)
        assert not bench.monitor.statistics().feeds_resting
        await advance(LIVE_AFTER_S)
        await gain_trust(bench, probe)
        assert "feed_missed_total{" not in probe.registry.render().decode()

    feeding(story)


@pytest.mark.parametrize(
    ("answers_every_s", "is_pending", "rests"),
    [(0.1, False, True), (0.1, True, False), (1.0, False, False)],
)
def test_only_a_feed_that_polls_in_vain_rests_without_markers(answers_every_s, is_pending, rests):
    async def story(bench, probe):
        probe.answers_every_s = answers_every_s
        if is_pending:
            bench.register("late")
        await advance(3 * REVIEW_S)
        assert bench.monitor.statistics().feeds_resting is rests
        bench.register("b1")
        await advance(0.001)
        probe.report([BranchId("b1")])
        await advance(0.001)
        assert bench.service.closed == {"b1"}

    feeding(story)


def test_the_feeds_do_not_rest_while_the_cluster_cannot_register():
    """Early closes still release the readers on their node."""

    async def story(bench, probe):
        bench.service.item_fault = lambda _: NoLeader("away")
        await write_unregistered(probe, 3 * REVIEW_S)
        assert not bench.monitor.statistics().feeds_resting

    feeding(story)


def test_a_monitor_that_reaches_no_leader_is_not_ready_and_follows_its_feeds():
    async def story(bench, probe):
        probe.answers_every_s = 0.02
        await advance(3 * REVIEW_S)
        assert bench.monitor.statistics().feeds_resting
        bench.service.list_faults += [NoLeader("cut off")] * 100
        bench.service.break_streams(NoLeader("cut off"))
        for _ in range(30):
            await advance(REVIEW_S / 10)
            statistics = bench.monitor.statistics()
            assert (statistics.ready, statistics.feeds_resting) == (False, False)

    feeding(story)


def test_closes_are_not_delayed_while_early_closes_pause():
    # semantics: W8.2
    async def may_delay(bench, probe, name):
        probe.report([bench.register(name)])
        await advance(0.1)
        return bench.service.last_may_delay

    async def story(bench, probe):
        await gain_trust(bench, probe)
        assert await may_delay(bench, probe, "b1")
        await write_unregistered(probe, 0.05)
        assert not await may_delay(bench, probe, "b2")
        await advance(EARLY_PAUSE_S)
        assert await may_delay(bench, probe, "b3")

    feeding(story)
