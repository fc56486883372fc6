"""A successful wait means that the data is there, whatever regions and names the callers give.

Real monitors and the SDK use one node in virtual time. The primary is in `eu`, and has every write.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

import pytest
from support.cluster import DAY, MINUTE
from visibility_world import World, outcome, sent, within

from chaos.benches.virtual_time import advance
from rendezvous_raft.client.descriptions import ScopeDescription
from rendezvous_raft.cluster.core.commands import (
    BACKLOGS_VERSION,
    COVERAGE_VERSION,
    ActivateVersion,
)
from rendezvous_raft.monitor.custom import FunctionProbe
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.ports import Selection
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.types import Status, Verdict

LAPSED_S = 65
LISTS = pytest.mark.parametrize("regions", [(), ("eu",)], ids=["no-regions", "only-eu"])


class Regions(World):
    async def open(self, **options):
        await super().open(services=(), **options)
        self.has, self.watching = defaultdict(set), {}
        await self.watch("eu")
        return self

    async def watch(self, region, service="shop", **selected):
        async def find(branch_ids):
            return self.has[region].intersection(branch_ids)

        probe = FunctionProbe(service, find)
        probe.replicates_in_order = True
        metadata = SdkMetadataService(self.client(region))
        selection = Selection(service, region, **selected)
        task = asyncio.create_task(
            Monitor(selection=selection, metadata=metadata, probe=probe).run()
        )
        self.watching[region] = task
        self.monitors.append(task)
        await advance(2.5)

    async def stop(self, region):
        self.watching.pop(region).cancel()
        await advance(0.1)

    async def post(self, regions=("eu",), service="shop", **options):
        """Returns the context of a new request with one write. `self.again` retries the write."""
        session = self.new_request()
        self.branch_id, self.again = self.write(session, service, regions=regions, **options)
        await self.again()
        self.has["eu"].add(self.branch_id)
        await advance(2.5)
        return sent(session)

    def catch_up(self, region):
        self.has[region] |= self.has["eu"]

    async def waits(self, message, region="ap", **scope):
        return await self.wait(sent(message), **{"region": region, "timeout": 5, **scope})

    async def status(self, message, region="ap", service="shop"):
        checked = await within(sent(message), self.us.check_request, service=service, region=region)
        return checked.status


@pytest.fixture
async def world(request):
    opened = await Regions().open(**getattr(request, "param", {}))
    yield opened
    await opened.close()


async def holds_until_the_data_is_there(world, message, **scope):
    before = await world.waits(message, **scope)
    world.catch_up("ap")
    return (before, await world.waits(message, **scope, timeout=40)) == ("deadline", "granted")


@LISTS
@pytest.mark.parametrize("region", ["ap", ""])
async def test_a_write_opens_in_every_region_with_a_monitor(world, regions, region):
    # semantics: A1, A2
    await world.watch("ap")
    message = await world.post(regions)
    assert await world.waits(message, "eu") == "granted"
    assert await world.status(message) is Status.OPEN
    assert await holds_until_the_data_is_there(world, message, region=region)
    assert not world.state.look_ups


@LISTS
@pytest.mark.parametrize("region", ["ap", ""])
@pytest.mark.parametrize("selected", [{}, {"tags": ("t",)}, {"group": "g"}], ids=str)
async def test_a_monitor_that_starts_later_must_find_the_write(world, regions, region, selected):
    # semantics: A4
    message = await world.post(regions, tag="t")
    await world.watch("ap", **selected)
    await world.install_snapshot()
    assert await holds_until_the_data_is_there(world, message, region=region)


async def test_a_global_branch_needs_the_monitor_of_each_region(world):
    # semantics: A4
    message = await world.post((), "mail")
    await world.watch("eu", "mail")
    await world.watch("ap", "mail")
    assert world.state.branches_open == 0
    assert await holds_until_the_data_is_there(world, message, service="mail")


async def test_checks_and_descriptions_agree_with_the_wait(world):
    # semantics: A4
    message = await world.post(tag="t", locator=b"key")
    await world.watch("ap")
    events = world.client("ap").subscribe("shop")
    await anext(events)
    found = await within(message, world.us.check_request, region="ap", detailed=True)
    assert (found.status, found.tagged) == (Status.OPEN, {"t": Status.OPEN})
    by_region = await within(message, world.us.check_request_by_regions)
    assert found.regions == by_region.statuses == {"eu": Status.CLOSED, "ap": Status.OPEN}
    asked = await anext(events)
    await events.aclose()
    assert (asked.branch_id, asked.tag, asked.locator) == (world.branch_id, "t", b"key")
    result = await within(message, world.us.wait_request, region="ap", timeout=1)
    assert (result.timed_out, result.open_branches[0].branch_id) == (True, world.branch_id)
    assert await verdict(world, message) is Verdict.HOLDS
    world.catch_up("ap")
    await advance(5)
    assert await world.status(message) is not Status.OPEN
    assert await verdict(world, message) is Verdict.CLOSED


async def verdict(world, message):
    scope = ScopeDescription(("shop",), "ap")
    return (await within(message, world.us.describe_request, scope=scope)).branches[0].verdict


@LISTS
@pytest.mark.parametrize("down_s", [1, LAPSED_S])
async def test_a_monitor_that_is_down_still_holds_its_readers(world, regions, down_s):
    # semantics: A3, A4
    await world.watch("ap")
    earlier = await world.post(regions)
    await world.stop("ap")
    await advance(down_s)
    await world.install_snapshot()
    later = await world.post(regions)
    assert {await world.waits(one) for one in (earlier, later)} == {"deadline"}
    await world.watch("ap")
    assert await holds_until_the_data_is_there(world, later)
    assert await world.waits(earlier, timeout=40) == "granted"


@LISTS
@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_a_retired_region_leaves_nothing_open(world, regions, is_forgotten):
    # semantics: A3, A6
    await world.watch("ap")
    await world.stop("ap")
    earlier = await world.post(regions)
    assert world.state.branches_open == 1
    await (world.us.forget_service("shop", region="ap") if is_forgotten else advance(LAPSED_S))
    later = await world.post(regions)
    assert world.state.branches_open == 0
    for age_s in 0, 11 * MINUTE, DAY:
        await world.jump(age_s)
        assert {await world.waits(one, at) for one in (earlier, later) for at in ("eu", "")} == {
            "granted"
        }
    assert bool(world.state.past.backlogs) is not is_forgotten


async def test_a_listed_region_stays_open_without_its_monitor(world):
    # semantics: A3
    await world.watch("ap")
    message = await world.post(("eu", "ap"))
    await world.stop("ap")
    await world.us.forget_service("shop", region="ap")
    await advance(LAPSED_S)
    assert await world.waits(message, "") == "deadline"


@LISTS
async def test_a_retry_matches_whatever_the_monitors_do(world, regions):
    # semantics: A2.1
    await world.watch("ap")
    message = await world.post(regions)
    await world.watch("us")
    assert (await world.again()).already_existed
    await world.stop("ap")
    await world.us.forget_service("shop")
    await world.install_snapshot()
    assert (await world.again()).already_existed
    other = world.write(message, branch_id=world.branch_id, regions=["eu", "ap"])[1]
    assert await outcome(other()) == "conflict"


@pytest.mark.parametrize("case", ["was away", "came later", "came after the expiry"])
async def test_an_expired_request_is_in_doubt_until_the_region_has_caught_up(world, case):
    # semantics: A5, A5.1
    if case == "was away":
        await world.watch("ap")
        await world.stop("ap")
        await world.post()
        await advance(LAPSED_S)
    message = await world.post()
    if case == "came later":
        await world.watch("ap")
    await world.jump(11 * MINUTE)
    if "ap" not in world.watching:
        await world.watch("ap")
    assert not world.state.requests
    assert [await world.waits(message, one) for one in ("eu", "ap")] == ["granted", "catching_up"]
    await world.post()
    assert await world.waits(message) == "catching_up"
    world.catch_up("ap")
    await advance(10)
    assert await world.waits(message) == "granted"


async def test_a_region_that_has_caught_up_doubts_nothing_that_expires(world):
    # semantics: A5
    message = await world.post()
    await world.watch("ap")
    await world.post()
    world.catch_up("ap")
    await advance(5)
    await world.jump(11 * MINUTE)
    assert (await world.waits(message), world.state.past.backlogs) == ("granted", {})


@pytest.mark.parametrize("selected", [{"partial": True}, {"tags": ("shared",)}], ids=str)
async def test_a_region_may_get_only_some_writes(world, selected):
    # semantics: A1
    await world.watch("ap", **selected)
    local = await world.post()
    assert (await world.waits(local, timeout=0), world.state.branches_open) == ("granted", 0)
    shared = await world.post(("eu", "ap"), tag="shared")
    assert await holds_until_the_data_is_there(world, shared)
    assert await world.waits(await world.post(("eu", "AP"))) == "deadline"


@pytest.mark.parametrize("is_watched", [False, True])
@pytest.mark.parametrize("close", [{"all_regions": True}, {"region": ""}], ids=str)
async def test_a_writer_can_still_end_its_branch(world, is_watched, close):
    # semantics: W4.5, A4
    service, session = "shop" if is_watched else "mail", world.new_request()
    branch_id, register = world.write(session, service, regions=())
    await register()
    await world.us.close_branch(branch_id, **close)
    await world.watch("ap", service)
    is_final = is_watched or "all_regions" in close  # a monitor closes a global branch like that
    assert await world.waits(session, service=service) == ("granted" if is_final else "deadline")
    assert (await within(session, world.us.describe_request)).branches[0].ended_by == ()


@pytest.mark.parametrize(
    "scope",
    [{"service": "shops"}, {"service": "x"}, {"region": "AP"}, {"region": "x", "service": ""}],
    ids=str,
)
@pytest.mark.parametrize("is_evicted", [False, True])
async def test_a_mistyped_wait_does_not_succeed_before_the_data(world, scope, is_evicted):
    # semantics: N4, N5, N5.1
    await world.watch("ap")
    message = await world.post(("eu", "ap"))
    if is_evicted:
        await world.post(("eu", "ap"))  # the eviction spares the last write
        await world.jump(11 * MINUTE)
        await world.run_out_of_memory()
        assert await world.waits(message, **scope) == "catching_up"
    else:
        assert await world.status(message, **scope) is Status.OPEN
        assert await holds_until_the_data_is_there(world, message, **scope)


@pytest.mark.parametrize("region", ["eu", "ap"], ids=["listed", "omitted"])
async def test_a_mistyped_write_holds_the_reader_of_the_right_name(world, region):
    # semantics: N4, N5
    await world.watch("ap")
    assert await world.waits(await world.post(service="Shop"), region) == "deadline"


async def test_a_mistyped_region_does_not_succeed_while_its_monitor_is_away(world):
    # semantics: N5
    await world.watch("ap")
    await world.stop("ap")
    await advance(LAPSED_S)
    assert await world.waits(await world.post(), "AP") == "deadline"


async def test_a_wait_for_a_service_that_the_request_did_not_write_is_immediate(world):
    # semantics: N4, N5
    await world.watch("ap")
    await world.watch("us", "mail")
    await world.post(service="jobs", monitored=False)
    message = await world.post()
    await world.write(message, "no-monitor", regions=["us"])[1]()
    for scope in {"service": "mail", "region": "us"}, {"service": "jobs"}:
        assert await world.waits(message, timeout=0, **scope) == "granted"
    assert await world.waits(await world.post(), "us", service="", timeout=0) == "granted"


@pytest.mark.parametrize("world", [{"version": BACKLOGS_VERSION}], indirect=True)
async def test_the_upgrade_protects_the_writes_from_before_it(world):
    await world.watch("ap")
    message = await world.post()
    assert not world.state.coverages
    world.engine.machine.apply(ActivateVersion(b"upgrade", COVERAGE_VERSION))
    await advance(2)
    assert await holds_until_the_data_is_there(world, message)
