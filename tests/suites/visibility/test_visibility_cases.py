"""Single lives of requests whose reads check for markers. See `test_visibility_markers.py`."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.cluster import HOUR
from visibility_deployment import RULES, Deployment, released

from chaos.benches.virtual_time import run_virtual
from rendezvous_raft.context import RendezvousContext, Session, prepare_switch
from rendezvous_raft.context.lineage import Lineage

WAITS = replace(RULES["shop"], timeout=0.05)
FALLBACK = replace(WAITS, when_late="primary")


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


async def test_a_read_does_not_fall_back_for_a_write_whose_shard_is_not_known(site):
    await site.write(site.page, site.second)
    task = site.message(site.page, through=released)
    assert (await site.world.query(task, site.first.replica, FALLBACK))[0].shard is site.first


async def test_a_read_does_not_fall_back_to_another_shard_whose_horizon_covers_the_write(site):
    await site.write(site.page, site.first)
    for shard in site.world.shards:
        site.delete_markers_later(shard)
    read = await site.world.query(site.message(site.page), site.first.replica, FALLBACK)
    assert read == (site.first.primary, "read")


async def test_reads_that_have_fallen_back_do_not_follow_a_write_to_another_shard(site):
    await site.write(site.page, site.first)
    assert await site.world.query(site.page, site.first.replica, FALLBACK) == (
        site.first.primary,
        "read",
    )
    await site.write(site.page, site.second, "media")
    media = replace(FALLBACK, service="media")
    assert (await site.world.query(site.page, site.first.replica, media))[0].shard is site.first


async def test_a_write_that_a_full_context_has_left_out_is_not_forgotten(site):
    await site.write(site.page, site.first)
    task = site.message(site.page, through=released)
    for _ in range(16):
        await site.world.begin(task, site.first, "media")
    assert await site.is_refused(site.message(task, host=2), site.first.replica)


async def test_a_caller_drops_the_markers_that_a_service_with_many_writes_has_replaced(site):
    for _ in range(10):
        callee = site.message(site.page)
        for _ in range(20):
            await site.write(callee, site.first)
        site.world.respond(callee, site.page)
    assert len(site.page.session.writes.markers) == 1


async def test_a_request_waits_for_a_polled_message_that_has_the_markers_of_a_cookie(site):
    await site.write(site.page, site.first)
    markers = tuple(site.page.session.writes.markers.items())
    lineage = Lineage(markers, earlier=(("media-1", "p..."),))
    poller = site.world.visit(site.processes[1])
    with site.world.within(poller):
        prepare_switch()(Session(RendezvousContext("message", lineage=lineage)))
    assert await site.is_refused(poller, site.first.replica)


async def test_a_header_without_a_revision_does_not_hide_the_writes_of_a_released_sdk(site):
    headers = [("rendezvous-context", "1;r=order"), ("rendezvous-context", "1;r=order;v=7")]
    callee = site.world.receive(site.processes[1], headers)
    assert await site.is_refused(callee, site.first.replica)
    assert await site.is_refused(site.message(callee, host=2), site.first.replica)


async def test_a_read_falls_back_although_a_failover_has_lost_an_earlier_write(site):
    await site.write(site.page, site.first)
    site.first.fail_over()
    await site.write(site.page, site.first)
    read = await site.world.query(
        site.page, site.first.replica, replace(FALLBACK, on_timeout="proceed")
    )
    assert read == (site.first.primary, "counted")


async def test_a_read_that_may_proceed_does_not_repeat_a_check_that_fails(site):
    checks = []

    def find_markers(*_):
        checks.append(1)
        raise LookupError("the table is missing")

    await site.write(site.page, site.first)
    site.first.replica.find_markers = find_markers
    rule = replace(WAITS, timeout=5, on_timeout="proceed")
    assert (await site.world.query(site.page, site.first.replica, rule))[1] == "counted"
    assert len(checks) == 1


@pytest.mark.parametrize("rule", [WAITS, FALLBACK], ids=["waits", "falls back"])
def test_a_node_does_not_vouch_for_the_cookie_of_a_caller(monkeypatch, rule):
    async def live():
        world = Deployment(monkeypatch)
        edge, service = await world.start(["cluster"] * 2)
        shard, page = world.shards[0], world.visit(edge)
        world.end(await world.begin(page, shard))
        shard.fail_over()
        world.takes_checkpoints = False  # Otherwise the reader would release the lost write.
        world.clock.skipped_s += 3 * HOUR
        call = world.receive(service, world.send(world.visit(edge, world.cookie_of(page))))
        results = [(await world.query(call, shard.replica, rule))[1] for _ in range(2)]
        await world.stop()
        return results

    assert run_virtual(live()) == ["counted", "counted"]
