"""A monitor follows the shards as they join and retire."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest
from routing_world import id_in, metric
from structlog.testing import capture_logs
from support.waiting import until

from rendezvous_raft import CloseSpec
from rendezvous_raft.monitor.custom import FunctionProbe
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.ports import Selection
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.protocol.shard_map import ANY_REQUEST, request_id_in, with_hint
from rendezvous_raft.shims.tracking import AsyncWriteTracker


@pytest.fixture(autouse=True)
def _quick_maps(monkeypatch):
    monkeypatch.setattr("rendezvous_raft.monitor.shards.MAP_INTERVAL_S", 0.02)
    monkeypatch.setattr("rendezvous_raft.monitor.feeds.LIVE_AFTER_S", -1)
    monkeypatch.setattr("rendezvous_raft.monitor.feeds.SILENT_S", 600)
    monkeypatch.setattr("rendezvous_raft.monitor.monitor.REGISTRATION_MAX_S", 30)
    monkeypatch.setattr("rendezvous_raft.monitor.closer.CALL_TIMEOUT_S", 60)


class FeedingProbe(FunctionProbe):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.reports = asyncio.Queue()

    async def follow(self, endpoint, service):
        while True:
            yield [await self.reports.get()]


class Watched:
    """A monitor of a datastore in which a test makes writes visible."""

    def __init__(self, world, entry, probe_type=FunctionProbe):
        self.client, self.visible = world.sdk(entry), set()
        self.probe = probe_type("posts", self._find)
        self.monitor = Monitor(
            selection=Selection("posts", "eu"),
            metadata=SdkMetadataService(world.sdk(entry)),
            probe=self.probe,
        )
        task = asyncio.create_task(self.monitor.run())
        world.stack.push_async_callback(asyncio.wait, [task])
        world.stack.callback(task.cancel)

    async def _find(self, branch_ids):
        return self.visible.intersection(branch_ids)

    async def follows(self, *names):
        monitor = self.monitor
        await until(
            lambda: tuple(monitor._shards.subscribers) == names and monitor.statistics().ready
        )

    async def write(self, shard, branch_id=None):
        ids = {"request_id": id_in(shard), "branch_id": branch_id}
        return await self.client.register_branch("posts", regions=["eu"], **ids)

    async def replicate(self, branch):
        """Returns when a reader may read the write."""
        assert (await self.client.wait_request(branch.request_id, timeout=0)).timed_out
        self.visible.add(branch.branch_id)
        await self.client.wait_request(branch.request_id, timeout=30, on_timeout="raise")


@pytest.mark.parametrize("through_gateway", [False, True])
async def test_a_monitor_follows_a_shard_through_its_life(world, through_gateway):
    home = await world.node()
    watched = Watched(world, await world.gateway(home) if through_gateway else home)
    await watched.follows("")
    early = await watched.write("home")
    s2 = await world.add(home, "s2")  # it becomes active only when the monitor has subscribed
    await watched.follows("home", "s2")
    adopted = await watched.write("s2")
    forwarded = await metric(home, "forwarded_calls_total", "s2")
    await watched.replicate(await watched.write("s2"))
    await watched.replicate(early)
    assert await metric(home, "forwarded_calls_total", "s2") == forwarded
    await world.admin.retire("s2")
    await s2.close()
    await watched.replicate(adopted)
    await watched.follows("")
    await until(lambda: watched.monitor.statistics().pending == 0)


async def test_a_monitor_continues_without_the_home_shard_and_says_that_it_is_not_ready(world):
    home, _ = await world.shards("s2")
    watched = Watched(world, home)
    await watched.follows("home", "s2")
    stuck = await watched.write("home")
    await until(lambda: watched.monitor.statistics().pending == 1)
    await home.close()
    watched.visible.add(stuck.branch_id)
    await until(lambda: watched.monitor.statistics().closing == 1)
    for _ in range(3):
        await watched.replicate(await watched.write("s2"))
    await until(lambda: not watched.monitor.statistics().ready)
    assert watched.monitor.statistics().last_break


async def test_the_marker_of_one_request_closes_no_branch_of_another(world):
    home, _ = await world.shards("s2")
    watched = Watched(world, home)
    await watched.follows("home", "s2")
    watched.monitor.closed = closed = Mock(wraps=watched.monitor.closed)
    await watched.replicate(await watched.write("s2", "chosen"))
    # A later report of this close would make the monitor drop the duplicate without a probe.
    await until(lambda: closed.called and watched.monitor.statistics().closing == 0)
    with capture_logs() as logs:
        duplicate = await watched.write("home", "chosen")
        await until(lambda: any(one["event"] == "close_refused" for one in logs))
    assert (await watched.client.wait_request(duplicate.request_id, timeout=0)).timed_out


async def test_the_list_of_one_shard_removes_no_branch_of_another(world):
    home, _ = await world.shards("s2")
    watched = Watched(world, home)
    await watched.follows("home", "s2")
    branch = await watched.write("s2")
    await until(lambda: watched.monitor.statistics().pending == 1)
    watched.monitor.list_began("home")
    watched.monitor.list_ended(1, "home")
    await watched.replicate(branch)


def new_ids(shard):
    request_id = id_in(shard)
    return request_id, with_hint(f"posts-{id_in('home')}", request_id)


@pytest.mark.parametrize("through_gateway", [False, True])
async def test_a_marker_releases_the_readers_of_its_shard_before_the_registration(
    world, through_gateway
):
    home, *_ = await world.shards("s2", "s3")
    watched = Watched(world, await world.gateway(home) if through_gateway else home, FeedingProbe)
    await watched.follows("home", "s2", "s3")
    client, closers = watched.client, watched.monitor._shards.early_closers
    for shard in closers:
        request_id, branch_id = new_ids(shard)
        watched.probe.reports.put_nowait(branch_id)
        wait = await client.wait_request(
            request_id, required_branches=[branch_id], timeout=30, on_timeout="raise"
        )
        assert wait.unregistered_branches == (branch_id,)
        assert [name for name, closer in closers.items() if len(closer)] == [shard]
        await client.register_branch(
            "posts", regions=["eu"], request_id=request_id, branch_id=branch_id
        )
        await until(lambda: not any(map(len, closers.values())))
        assert not (await client.wait_request(request_id, timeout=0)).timed_out
    assert watched.monitor.closes_early()


async def test_an_id_without_the_hint_is_closed_after_its_registration(world):
    home, _ = await world.shards("s2")
    watched = Watched(world, home, FeedingProbe)
    await watched.follows("home", "s2")
    request_id, branch_id = id_in("s2"), f"posts-{id_in('home')[:-3]}000"
    watched.probe.reports.put_nowait(branch_id)
    await until(lambda: len(watched.monitor._shards.early_closers["home"]))
    await watched.client.register_branch(
        "posts", regions=["eu"], request_id=request_id, branch_id=branch_id
    )
    await watched.client.wait_request(request_id, timeout=20, on_timeout="raise")
    assert not watched.monitor.closes_early(), "such a writer makes early closes pause"


@pytest.mark.parametrize("retires", [False, True])
async def test_a_close_may_name_only_the_shard_of_a_generated_id(world, retires):
    home, _ = await world.shards("s2")
    client, (request_id, generated) = world.sdk(home), new_ids("s2")
    for branch_id in (generated, "chosen"):
        await client.register_branch(
            "posts", regions=["eu"], request_id=request_id, branch_id=branch_id
        )
    if retires:
        await world.admin.retire("s2")
    anywhere = request_id_in("s2", ANY_REQUEST)
    closes = [CloseSpec(one, "eu", request_id=anywhere) for one in (generated, "chosen")]
    assert [one.closed for one in (await client.close_branches(closes)).results] == [True, False]


async def test_a_shim_puts_the_hint_into_its_ids(world):
    home, _ = await world.shards("s2")
    client, request_id = world.sdk(home), id_in("s2")
    with client.request(request_id):
        async with AsyncWriteTracker(client, "posts", regions=["eu"]).track(bool) as branch_id:
            assert (
                branch_id == with_hint(branch_id, request_id) != with_hint(branch_id, id_in("s3"))
            )
        await client.wait_request(timeout=0, region="eu")
