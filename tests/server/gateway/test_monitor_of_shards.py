"""A monitor follows the shards as they join and retire."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest
from routing_world import id_in, metric
from structlog.testing import capture_logs
from support.waiting import until

from rendezvous_raft.monitor.custom import FunctionProbe
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.ports import ListEnded, Selection
from rendezvous_raft.monitor.sdk import SdkMetadataService


@pytest.fixture(autouse=True)
def _quick_maps(monkeypatch):
    monkeypatch.setattr("rendezvous_raft.monitor.shards.MAP_INTERVAL_S", 0.02)


class Watched:
    """A monitor of a datastore in which a test makes writes visible."""

    def __init__(self, world, entry):
        self.client, self.visible = world.sdk(entry), set()
        self.monitor = Monitor(
            selection=Selection("posts", "eu"),
            metadata=SdkMetadataService(world.sdk(entry)),
            probe=FunctionProbe("posts", self._find),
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
    # A later report of this close would make the monitor drop the twin without a look.
    await until(lambda: closed.called and watched.monitor.statistics().closing == 0)
    with capture_logs() as logs:
        twin = await watched.write("home", "chosen")
        await until(lambda: any(one["event"] == "close_refused" for one in logs))
    assert (await watched.client.wait_request(twin.request_id, timeout=0)).timed_out


async def test_the_list_of_one_shard_removes_no_branch_of_another(world):
    home, _ = await world.shards("s2")
    watched = Watched(world, home)
    await watched.follows("home", "s2")
    branch = await watched.write("s2")
    await until(lambda: watched.monitor.statistics().pending == 1)
    watched.monitor.list_began("home")
    watched.monitor.list_ended(ListEnded(1), "home")
    await watched.replicate(branch)
