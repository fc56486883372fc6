"""Waits that take a checkpoint, with real nodes, gateways and shards.

A monitor here has the real code for offers and checkpoints. Its datastore is a stand-in: `Store`
keeps the markers of the primary and of the replica in two sets.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import aiohttp
import pytest
from front_end import CLOCK_STOPPED
from routing_world import id_in, metric
from support.waiting import until

from rendezvous_raft import Client, DeadlineExceeded, ReadLevel, RequestNotFound, VisibilityUnknown
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client.checkpoint_offers import CheckpointOffer
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.cluster.server.api import checkpoint_sources, checkpoint_waits, wait_hook
from rendezvous_raft.context import LOST, RendezvousContext, use_context
from rendezvous_raft.monitor import close_visible_branches
from rendezvous_raft.monitor.checkpoints import Checkpoints
from rendezvous_raft.monitor.offers import Offerer
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.serverless import rendezvous_handler
from rendezvous_raft.tracking.checkpoints import freshness_budget

ids = IdFactory()
API_CLIENT = "1;r=a;m=;k=1;g=2;w=0123456789abcdef"


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    """No checkpoint counts as late only because the machine is busy."""
    monkeypatch.setattr(checkpoint_waits, "ORDINARY_S", 60)
    monkeypatch.setattr(checkpoint_waits, "STUCK_S", 60)
    monkeypatch.setattr(checkpoint_sources, "ABSENT_S", 0)
    monkeypatch.setattr(freshness_budget, "DISTANT_S", 60)
    monkeypatch.setattr(wait_hook, "MARGIN_S", 30)


class Store:
    """The writer and the probe of a monitor."""

    batch_max, endpoints = 1_000, ("stand-in",)

    def __init__(self):
        self.written, self.replica = [], set()
        self.is_paused = self.is_down = False

    async def write(self, marker):
        if self.is_down:
            raise OSError("the primary is down")
        self.written.append(marker)

    async def find(self, branch_ids):
        return {one for one in branch_ids if one in self.replica or self._replicates(one)}

    def _replicates(self, marker):
        return marker in self.written and not self.is_paused

    async def find_many(self, pending):
        visible = await self.find([one.branch_id for one in pending])
        return SimpleNamespace(visible=visible, reports=())

    async def check(self, *_):
        pass

    check_role = delete = check


def run(world, work):
    task = asyncio.create_task(work)
    world.stack.push_async_callback(asyncio.wait, [task])
    world.stack.callback(task.cancel)
    return task


async def monitor(world, endpoint, *nodes, has_checkpoints=True):
    """Starts a monitor of posts in eu, and waits until these nodes know of it."""
    store, client = Store(), world.sdk(endpoint)
    checkpoints = Checkpoints(store, store)
    run(world, checkpoints.run())
    run(world, close_visible_branches(client, "posts", store.find))
    (offer,) = CheckpointOffer.at_each_endpoint(client, "posts", "eu")
    store.offering = run(world, Offerer(offer, checkpoints if has_checkpoints else None).run())
    for node in nodes or [endpoint]:
        await until(lambda node=node: node.node.replicator.machine.state.announced)
        await until(lambda node=node: has_monitor(world, node))
    return store


async def has_monitor(world, node):
    return (await wait(world, node, "")).checkpoint_reason != "no_monitor"


async def wait(world, process, context, timeout_s=60, **fields):
    scope = {"services": ["posts"], "region": "eu"}
    request = pb.WaitRequestRequest(context=context, scope=scope, **fields)
    request.timeout.FromMilliseconds(round(timeout_s * 1_000))
    return await world.stub(process).WaitRequest(request)


async def hook(process, context, query="timeout=60"):
    """Returns the status, the level and the reason."""
    url = f"http://{process.http_address}/v1/wait?service=posts&region=eu&{query}"
    headers = {} if context is None else {"rendezvous-context": context}
    async with aiohttp.request("GET", url, headers=headers) as response:
        found = response.headers
        return response.status, found["rendezvous-level"], found.get("rendezvous-reason", "")


@pytest.fixture
async def node(world):
    node = await world.node()
    node.store = await monitor(world, node)
    return node


async def test_a_checkpoint_covers_what_a_context_lacks_and_needs_no_log_entry(world):
    node = await world.node(limits=CLOCK_STOPPED)  # a pulse would be a log entry
    node.store = await monitor(world, node)
    marker, other = ids.branch_id("posts"), ids.branch_id("another-name")
    state = node.node.replicator.machine.state
    for context in [
        None,
        "nonsense",
        "1;r=a",
        API_CLIENT,
        f"1;r=a;q={LOST}",
        "1;r=a;m=;u=+",
        "1;r=a;m=;b=+",
        "1;r=a;m=;d=*",
        "1;r=forgotten;v=2",
        f"1;r=a;v=1;m=db!{other};q={other}",
        f"1;r=a;v=1;m=db!{marker};q={marker};e=db!{ids.branch_id('posts')}",
    ]:
        written = len(node.store.written)
        assert await hook(node, context) == (200, "fresh", ""), context
        assert len(node.store.written) == written + 1
    revision = state.revision
    await asyncio.gather(*(wait(world, node, "") for _ in range(20)))
    assert state.revision == revision


async def test_waits_share_only_a_checkpoint_that_begins_after_them(world, node):
    store, stub = node.store, world.stub(node)
    store.is_paused, known = True, len(store.written)
    counted = await metric(node, "wait_levels_total", '"fresh"')
    first = asyncio.create_task(wait(world, node, ""))
    (early,) = await until(lambda: store.written[known:])
    item = {"wait_request": {"context": "", "scope": {"services": ["posts"]}}}
    # The last wait needs no checkpoint, so its answer shows that the others have begun.
    last = {"wait_request": {**item["wait_request"], "freshness": pb.FRESHNESS_OFF}}
    items = [{"sequence": n, **one} for n, one in enumerate([*[item] * 50, last])]
    levels = []

    async def call_later():
        async for answer in stub.Execute(iter([pb.ExecuteRequest(items=items)])):
            levels.extend(one.wait_request.level for one in answer.results)

    later = run(world, call_later())
    await until(lambda: levels)
    store.replica.add(early)
    assert (await first).level == pb.READ_LEVEL_FRESH
    assert await metric(node, "wait_levels_total", '"fresh"') == counted + 1
    await until(lambda: store.written[known + 1 :] or later.done())
    assert pb.READ_LEVEL_FRESH not in levels
    store.is_paused = False
    await later
    assert levels[1:] == [pb.READ_LEVEL_FRESH] * 50
    assert len(store.written) - known < 10


async def test_a_checkpoint_does_not_stand_for_a_write_that_is_not_committed(world, node):
    branch = await world.sdk(node).register_branch("posts", regions=["eu"], request_id="r")
    marker = ids.branch_id("posts")
    for context in (f"1;r=r;v={branch.revision}", f"1;r=a;v=1;m=db!{marker};o="):
        answer = await wait(world, node, context, 0.3)
        assert (answer.level, answer.writes_reason) == (pb.READ_LEVEL_NONE, "timeout")
        assert answer.timed_out


async def test_without_a_checkpoint_the_level_says_what_is_left(node):
    node.store.is_paused = True
    other = ids.branch_id("another-name")
    for context, query, status, level in [
        ("1;r=a", "", 200, "own_writes"),
        ("1;r=a;m=;k=1;g=1", "", 200, "own_writes"),
        ("1;r=a;m=;k=1;g=3", "", 200, "own_writes"),
        (f"1;r=a;m=db!{other}", "", 200, "none"),
        (None, "&on_missing=proceed", 200, "none"),
        (None, "", 503, "none"),
        (API_CLIENT, "", 503, "none"),
        ("1;r=a;m=;k=1", "", 503, "none"),
        ("1;r=a", "&fresh=true", 503, "own_writes"),
    ]:
        found = await hook(node, context, f"timeout=0.05{query}")
        assert found == (status, level, "lagging"), context
    assert await hook(node, "1;r=a", "fresh=false") == (200, "own_writes", "not_asked")
    assert await metric(node, "wait_levels_total", 'level="none",reason="lagging"') == 5
    # A proxy's operator watches this metric, so a 200 without evidence must not hide in it.
    assert await metric(node, "wait_hook_calls_total", '"visible"') == 4
    assert await metric(node, "wait_hook_calls_total", '"unproven"') == 1


@pytest.mark.parametrize("reason", ["unsupported", "no_monitor", "failed"])
async def test_only_a_required_checkpoint_fails_where_none_is_possible(world, reason):
    node = await world.node()
    store = await monitor(world, node, has_checkpoints=reason != "unsupported")
    store.is_down = True
    if reason == "no_monitor":
        store.offering.cancel()

        async def is_gone():
            return not await has_monitor(world, node)

        await until(is_gone)
    assert await hook(node, API_CLIENT) == (200, "none", reason)
    assert await hook(node, "1;r=a", "fresh=firm") == (200, "own_writes", reason)
    assert await hook(node, "1;r=a", "fresh=true") == (503, "own_writes", reason)
    with pytest.raises(DeadlineExceeded, match=reason):
        await world.sdk(node).wait_request(service="posts", fresh=True, on_timeout="raise")


async def test_a_stuck_replica_stalls_no_crowd_but_tasks_wait(world, node, monkeypatch):
    monkeypatch.setattr(checkpoint_waits, "ORDINARY_S", 0.01)
    monkeypatch.setattr(freshness_budget, "FULL_S", 2.1)
    node.store.is_paused = True
    tasks = [
        asyncio.create_task(wait(world, node, "1;r=a;m=;k=1;g=3")),
        asyncio.create_task(wait(world, node, "1;r=a", freshness=pb.FRESHNESS_FIRM)),
    ]
    crowd = await asyncio.gather(*(wait(world, node, "1;r=a", 300) for _ in range(100)))
    assert {(one.level, one.timed_out) for one in crowd} == {(pb.READ_LEVEL_OWN_WRITES, False)}
    assert [one.checkpoint_reason for one in crowd].count("gave_way") >= 60
    assert not any(one.done() for one in tasks)
    monkeypatch.setattr(checkpoint_waits, "STUCK_S", 0.1)
    late = await wait(world, node, "1;r=a", 300, freshness=pb.FRESHNESS_FIRM)
    assert (late.checkpoint_reason, late.timed_out) == ("lagging", False)
    node.store.is_paused = False
    assert {one.level for one in await asyncio.gather(*tasks)} == {pb.READ_LEVEL_FRESH}


async def test_it_works_through_gateways_and_at_a_node_without_the_monitor(world):
    home, other = await world.shards("s2")
    gateway = await world.gateway(home)
    store = await monitor(world, gateway, home, other)
    for process in (gateway, home, other):
        for context in (None, f"1;r={id_in('s2')};m=;k=1"):
            written = len(store.written)
            assert await hook(process, context) == (200, "fresh", "")
            assert len(store.written) > written


async def test_another_monitor_takes_over_from_one_that_hangs(world, node):
    node.store.is_paused, known = True, len(node.store.written)
    stalled = asyncio.create_task(wait(world, node, ""))
    await until(lambda: node.store.written[known:])
    spare = Store()
    checkpoints = Checkpoints(spare, spare)
    run(world, checkpoints.run())
    (offer,) = CheckpointOffer.at_each_endpoint(world.sdk(node), "posts", "eu")
    run(world, Offerer(offer, checkpoints).run())

    async def is_fresh():
        return (await wait(world, node, "", 0.2)).level == pb.READ_LEVEL_FRESH

    await until(is_fresh, "the spare monitor is asked", timeout_s=30)
    assert (await stalled).level == pb.READ_LEVEL_FRESH


@pytest.mark.parametrize("is_async", [True, False])
async def test_the_sdk_takes_a_checkpoint_if_its_context_asks_for_one(world, node, is_async):
    blocking = world.stack.enter_context(Client(node.grpc_address, region="eu"))

    async def level(text, **options):
        with use_context(RendezvousContext.decode(text)):
            if is_async:
                return (await world.sdk(node).wait_request(service="posts", **options)).level
            return (
                await asyncio.to_thread(blocking.wait_request, service="posts", **options)
            ).level

    await world.sdk(node).register_request("known")
    other = ids.branch_id("another-name")
    for text in (API_CLIENT, f"1;r=a;q={LOST}", f"1;r=known;m=db!{other}"):
        assert await level(text) is ReadLevel.FRESH
    assert await level("1;r=known") is None
    assert await level("1;r=known;m=;k=1", fresh=False) is None
    node.store.is_down, before = True, reads_without_evidence().get("no_checkpoint", 0)
    assert await level("1;r=known;m=;k=1", on_timeout="raise") is ReadLevel.NONE
    assert reads_without_evidence()["no_checkpoint"] == before + 1
    with pytest.raises(RequestNotFound):
        await level(API_CLIENT)
    with pytest.raises(VisibilityUnknown):
        await level(f"1;r=known;q={LOST}")


@pytest.mark.parametrize("context", [API_CLIENT, "1;r=a", None])
async def test_a_function_reads_fresh_or_is_counted(world, node, context):
    client = world.stack.enter_context(Client(node.grpc_address, region="eu"))
    handler = rendezvous_handler(client, wait_for=["posts"], start_request=True)(lambda *_: "ran")
    event = {"headers": {"rendezvous-context": context} if context else {}, "requestContext": {}}
    invocation = SimpleNamespace(get_remaining_time_in_millis=lambda: 60_000)
    written, counted = len(node.store.written), sum(reads_without_evidence().values())
    assert await asyncio.to_thread(handler, event, invocation) == "ran"
    assert len(node.store.written) == written + 1
    assert sum(reads_without_evidence().values()) == counted
    opted_out = rendezvous_handler(client, wait_for=["posts"], start_request=True, fresh=False)
    assert await asyncio.to_thread(opted_out(lambda *_: "ran"), event, invocation) == "ran"
    assert len(node.store.written) == written + 1
    assert sum(reads_without_evidence().values()) == counted
    node.store.is_down = True
    assert await asyncio.to_thread(handler, event, invocation) == "ran"
    assert sum(reads_without_evidence().values()) == counted + 1
