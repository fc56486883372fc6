from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping

import pytest

from chaos.benches.virtual_time import in_virtual_time
from rendezvous_raft.context import RendezvousContext, current_session
from rendezvous_raft.errors import InvalidArgument, NoLeader
from rendezvous_raft.lab.channels import Channel, QueueChannel
from rendezvous_raft.lab.stores.geo import GeoStoreError, GroundTruth
from rendezvous_raft.lab.traces import find_problems, summarize
from rendezvous_raft.lab.workload import (
    SERVICE,
    Coordination,
    Load,
    NoCoordination,
    ReaderWait,
    Registration,
    RendezvousCoordination,
    Workload,
    WorkloadResult,
)
from rendezvous_raft.monitor.ports import Probe
from rendezvous_raft.testing import TestServer
from rendezvous_raft.types import Consistency


class SlowStore:
    """Replicates a post when it is told to, or a moment after it was read in vain."""

    name = "slow"
    writer_region = "eu"
    regions = ("eu", "us")

    def __init__(self, *, broken: str = "", reads_in_vain: int = 1) -> None:
        self.truth = GroundTruth(self.regions)
        self.bodies: dict[str, bytes] = {}
        self.written: list[tuple[str, bytes, str | None]] = []
        self._broken = broken
        self._reads_in_vain = reads_in_vain

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    async def write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        if post_id == self._broken:
            raise GeoStoreError("the disk is full")
        self.written.append((post_id, body, branch_id))
        self.bodies[post_id] = body
        if not self._reads_in_vain:
            self.truth.record("us", post_id, time.monotonic())

    async def read(self, region: str, post_id: str) -> bytes | None:
        assert region == "us"
        if self.truth.visible_at("us", post_id) is not None:
            return self.bodies[post_id]
        loop = asyncio.get_running_loop()
        loop.call_soon(self.replicate, post_id)
        return None

    def replicate(self, post_id: str) -> None:
        if self._reads_in_vain < 10:
            self.truth.record("us", post_id, time.monotonic())

    def visible_at(self, region: str, post_id: str) -> float | None:
        return self.truth.visible_at(region, post_id)

    async def wait_visible(self, region: str, post_id: str) -> float:
        return await self.truth.wait_visible(region, post_id)

    def make_probe(self, region: str) -> Probe:
        raise NotImplementedError

    def probe_settings(self, region: str) -> Mapping[str, object]:
        raise NotImplementedError

    @property
    def probe_environment(self) -> Mapping[str, str]:
        raise NotImplementedError

    def locator(self, post_id: str) -> bytes:
        return post_id.encode()


class HonestCoordination(NoCoordination):
    """Releases a reader when the post is there."""

    waits = True

    def __init__(self, store: SlowStore) -> None:
        self._store = store
        self._next = 0

    async def wait_for_post(self, context: RendezvousContext | None) -> ReaderWait:
        post_id = f"run-{self._next:06d}"
        self._next += 1
        self._store.replicate(post_id)
        return ReaderWait(prevented=True)


class HastyCoordination(NoCoordination):
    """Claims to wait, but returns at once."""

    waits = True


class FailingCoordination(NoCoordination):
    waits = True

    async def wait_for_post(self, context: RendezvousContext | None) -> ReaderWait:
        raise NoLeader("an election runs")


async def run(
    store: SlowStore,
    coordination: Coordination,
    *,
    channel: Channel | None = None,
    posts: int = 20,
    seed: int = 7,
    arrival_timeout_s: float = 20,
    settle_timeout_s: float = 20,
    progress: Callable[[], None] = lambda: None,
) -> WorkloadResult:
    load = Load(
        posts=posts,
        rate_per_s=10_000,
        seed=seed,
        arrival_timeout_s=arrival_timeout_s,
        settle_timeout_s=settle_timeout_s,
    )
    workload = Workload(
        run_name="run",
        store=store,
        channel=channel or QueueChannel(0),
        coordination=coordination,
        reader_region="us",
        load=load,
        progress=progress,
    )
    return await workload.run()


async def test_readers_that_do_not_wait_miss_the_posts() -> None:
    steps: list[int] = []
    raw = await run(SlowStore(), NoCoordination(), progress=lambda: steps.append(1))
    assert len(raw.traces) == len(steps) == 20
    assert not any(trace.consistent for trace in raw.traces)
    assert all(trace.window_s > 0 for trace in raw.traces)
    assert all(trace.released_at_s >= trace.notified_at_s for trace in raw.traces)
    assert all(trace.notified_at_s >= trace.written_at_s for trace in raw.traces)
    assert raw.errors == ()


async def test_a_run_ends_although_the_driver_of_its_channel_loses_a_cancellation() -> None:
    class Forgetful(QueueChannel):
        """Stands in for redis-py on Python 3.11, if it is cancelled just as it has sent."""

        has_lost_one = False

        async def receive(self):
            try:
                return await super().receive()
            except asyncio.CancelledError:
                if self.has_lost_one:
                    raise
                self.has_lost_one = True
                return []

    async with asyncio.timeout(20):
        raw = await run(SlowStore(), NoCoordination(), channel=(channel := Forgetful(0)))
    assert channel.has_lost_one
    assert len(raw.traces) == 20


async def test_readers_that_wait_find_them() -> None:
    store = SlowStore()
    raw = await run(store, HonestCoordination(store))
    assert [trace.consistent for trace in raw.traces] == [True] * 20
    summary = summarize(raw.traces, errors=raw.errors, waited=True)
    assert (summary.prevented, summary.inconsistent) == (20, 0)


async def test_a_wait_that_returns_too_early_is_found_out() -> None:
    without = await run(SlowStore(), NoCoordination())
    lied = await run(SlowStore(), HastyCoordination())
    problems = find_problems(
        summarize(without.traces, waited=False), summarize(lied.traces, waited=True)
    )
    assert problems == (
        "with Rendezvous: 20 reads were inconsistent although their wait had succeeded",
    )


async def test_a_write_that_fails_is_counted_and_holds_nobody_up() -> None:
    raw = await run(SlowStore(broken="run-000003"), NoCoordination())
    assert len(raw.traces) == 19
    assert raw.errors == ("post run-000003: GeoStoreError: the disk is full",)


async def test_a_wait_that_fails_is_an_error_and_no_read() -> None:
    raw = await run(SlowStore(), FailingCoordination(), posts=3)
    assert raw.traces == ()
    assert len(raw.errors) == 3
    assert "NoLeader: an election runs" in raw.errors[0]


async def test_posts_that_never_arrive_are_errors() -> None:
    raw = await run(SlowStore(reads_in_vain=10), NoCoordination(), posts=3, settle_timeout_s=0)
    assert raw.traces == ()
    assert len(raw.errors) == 3
    assert "never became visible" in raw.errors[0]


class RepeatingChannel(QueueChannel):
    """Delivers every message twice, and loses those of one post."""

    async def publish(self, message: str) -> None:
        if "run-000001" not in message:
            await super().publish(message)
            await super().publish(message)


@in_virtual_time
async def test_repeated_notifications_are_read_once_and_lost_ones_are_errors() -> None:
    channel = RepeatingChannel(0)
    raw = await run(SlowStore(), NoCoordination(), channel=channel, posts=3, arrival_timeout_s=1)
    assert [trace.post_id for trace in raw.traces] == ["run-000000", "run-000002"]
    assert raw.errors == ("post run-000001: ChannelError: its notification did not arrive",)


async def test_the_seed_decides_the_posts() -> None:
    stores = [SlowStore(reads_in_vain=0) for _ in range(3)]
    for store, seed in zip(stores, (7, 7, 8), strict=True):
        raw = await run(store, NoCoordination(), seed=seed)
        assert all(trace.consistent for trace in raw.traces)
    first, second, third = ({post: body for post, body, _ in store.written} for store in stores)
    assert first == second
    assert first != third
    assert {branch for _, _, branch in stores[0].written} == {None}  # no markers in the baseline


class FakeClient:
    """Registers when it is told to; remembers with what it was asked to wait."""

    def __init__(self) -> None:
        self.may_answer = asyncio.Event()
        self.registered: dict[str, object] = {}
        self.waited: dict[str, object] = {}

    async def register_branch(self, service: str, **arguments: object) -> None:
        session = current_session()
        assert session is not None
        self.registered = {"service": service, "request_id": session.request_id, **arguments}
        await self.may_answer.wait()
        session.writes.acknowledge([str(arguments["branch_id"])], revision=12)

    async def wait_request(self, **arguments: object) -> FakeResult:
        session = current_session()
        assert session is not None
        self.waited = {"context": session.context, **arguments}
        return FakeResult()


class FakeResult:
    prevented_inconsistency = True
    timed_out = False


def coordination_of(client: FakeClient, *, wait_timeout_s: float = 9) -> RendezvousCoordination:
    return RendezvousCoordination(
        writer=client,  # type: ignore[arg-type]
        reader=client,  # type: ignore[arg-type]
        writer_region="eu",
        reader_region="us",
        wait_timeout_s=wait_timeout_s,
    )


async def test_until_it_is_acknowledged_a_branch_is_required() -> None:
    client = FakeClient()
    coordination = coordination_of(client)
    registration = coordination.register("p1", "b1", b"here")
    # From the first moment, before the task of the registration has had a turn.
    assert registration.context == RendezvousContext("p1", unacknowledged=("b1",))
    client.may_answer.set()
    assert await registration.acknowledged_after_s() >= 0
    assert registration.context == RendezvousContext("p1", min_revision=12)
    assert client.registered["service"] == SERVICE
    assert client.registered["regions"] == ("eu", "us")
    assert client.registered["locator"] == b"here"
    assert client.registered["request_id"] == "p1"


async def test_the_reader_waits_with_the_context_of_the_notification() -> None:
    client = FakeClient()
    context = RendezvousContext("p1", unacknowledged=("b1",))
    wait = await coordination_of(client).wait_for_post(context)
    assert wait == ReaderWait(prevented=True)
    assert client.waited["context"] == context
    assert client.waited["service"] == SERVICE
    assert client.waited["region"] == "us"
    assert client.waited["consistency"] is Consistency.SESSION
    assert client.waited["timeout"] == 9


async def test_without_waiting_a_reader_only_looks_once() -> None:
    client = FakeClient()
    coordination = coordination_of(client, wait_timeout_s=0)
    context = RendezvousContext("p1", unacknowledged=("b1",))
    assert await coordination.wait_for_post(context) == ReaderWait()
    assert client.waited["timeout"] == 0
    assert not coordination.waits


async def test_a_notification_without_context_is_never_taken_for_consistent() -> None:
    with pytest.raises(InvalidArgument):
        await coordination_of(FakeClient()).wait_for_post(None)


async def test_an_abandoned_registration_leaves_nothing_behind() -> None:
    registration = coordination_of(FakeClient()).register("p1", "b1", b"here")
    assert isinstance(registration, Registration)
    registration.abandon()
    with pytest.raises(asyncio.CancelledError):
        await registration.acknowledged_after_s()


async def test_a_registration_in_the_background_names_its_branch_until_it_is_known(
    rendezvous_server: TestServer,
) -> None:
    client = rendezvous_server.async_client()
    coordination = RendezvousCoordination(
        writer=client,
        reader=client,
        writer_region="eu",
        reader_region="us",
        wait_timeout_s=9,
        in_background=True,
    )
    registration = coordination.register("p1", "b1", b"here")
    assert await registration.acknowledged_after_s() >= 0
    assert not registration.context.unacknowledged
    assert rendezvous_server.open_branches(SERVICE, "us") == ["b1"]
    rendezvous_server.fail_next(InvalidArgument("refused"), "register_branch")
    refused = coordination.register("p2", "b2", b"")
    with pytest.raises(InvalidArgument):
        await refused.acknowledged_after_s()
    assert refused.context.unacknowledged == ("b2",)
