"""Single lives of requests whose reads look for markers. See `test_visibility_markers.py`."""

from __future__ import annotations

from dataclasses import replace

import pytest
from visibility_deployment import RULES, Deployment
from visibility_world import HOUR

WAITS = replace(RULES["shop"], timeout=0.05)
MOVES = replace(WAITS, when_late="primary")


class Site:
    """Three standalone processes, and a request in the first one."""

    async def open(self, monkeypatch):
        self.world = Deployment(monkeypatch)
        self.processes = await self.world.start(["standalone"] * 3)
        self.first, self.second = self.world.shards
        self.page = self.world.visit(self.processes[0])
        return self

    async def write(self, work, shard, service="shop"):
        self.world.end(await self.world.begin(work, shard, service))

    def message(self, work, host=1, through=dict):
        return self.world.receive(self.processes[host], through(self.world.send(work)))

    def delete_markers_later(self, shard):
        self.world.clock.skipped_s += 2 * HOUR
        self.world.delete_markers(shard)

    async def is_refused(self, work, server):
        return (await self.world.query(work, server, WAITS))[1] not in {"read", "counted"}


@pytest.fixture
async def site(monkeypatch):
    return await Site().open(monkeypatch)


async def test_a_write_does_not_replace_an_old_marker_of_another_shard(site):
    await site.write(site.page, site.second)
    site.delete_markers_later(site.first)
    task = site.message(site.page)
    assert not await site.is_refused(task, site.first.primary)
    await site.write(task, site.first)
    assert await site.is_refused(task, site.second.replica)
