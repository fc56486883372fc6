"""Waits and subscriptions leave a node that is cut off, unless no other node can serve them.

Separate clusters of one node stand in for the members of one cluster, and the tests tell an engine
that it is cut off. The chaos harness cuts real links.
"""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import aclosing, suppress
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest
from routing_world import id_in, waits_at
from support.balancer import Balancer
from support.waiting import until

from rendezvous_raft import (
    AsyncClient,
    Client,
    CloseSpec,
    Consistency,
    Hooks,
    RetryPolicy,
    Status,
    SubscriptionEventKind,
    WaitOutcome,
)
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client import _connections, _pipeline, _replacement, transport
from rendezvous_raft.cluster.server.api import convert
from rendezvous_raft.errors import Draining, NoLeader, NotReady, ReadOnly, RendezvousError

pytestmark = pytest.mark.slow


class Attempts(Hooks):
    def __init__(self):
        self.endpoints, self.refusals = [], 0

    def attempt_started(self, fact):
        self.endpoints.append(fact.endpoint)

    def attempt_ended(self, fact):
        self.refusals += isinstance(fact.error, NoLeader)


async def member(world, *, is_closed=False):
    """Returns a node that knows the branch `b` of the request `r`."""
    server = await world.node()
    client = world.sdk(server, timeout=60)
    await client.register_branch("posts", regions=["eu"], request_id="r", branch_id="b")
    if is_closed:
        await client.close_branch("b", "eu")
    return server


def cut(server):
    async def no_barrier(**_):
        raise NoLeader("no leader")

    server.node.replicator.cut_off = "no leader"
    server.node.replicator.read_barrier = no_barrier
    return server


def heal(server):
    del server.node.replicator.cut_off, server.node.replicator.read_barrier


def client_of(world, *endpoints, **options):
    addresses = [getattr(one, "grpc_address", one) for one in endpoints]
    client = AsyncClient(addresses, region="eu", **options)
    world.stack.push_async_callback(client.close)
    return client


def wait(client, request_id="r", **options):
    options = {"timeout": 300, "consistency": Consistency.LOCAL} | options
    return asyncio.create_task(client.wait_request(request_id, **options))


async def granted(waiting):
    """The limit is far below the timeout of the wait."""
    return not (await asyncio.wait_for(waiting, 60)).timed_out


async def route(world, way, nodes):
    if way == "one gateway":
        return client_of(world, await world.gateway(*nodes))
    if way == "a gateway each":
        return client_of(world, *[await world.gateway(node) for node in nodes])
    return client_of(world, *nodes, pipeline=way != "unary")


@pytest.mark.parametrize("way", ["stream", "unary", "one gateway", "a gateway each"])
async def test_parked_and_new_waits_pass_a_minority_of_two(world, way):
    near, second = await member(world), cut(await member(world))
    client = await route(world, way, [near, second, await member(world, is_closed=True)])
    parked = wait(client)
    await until(lambda: waits_at(near))
    await cut(near).node.keep_house()
    assert await granted(parked)
    assert await granted(wait(client))
    assert await granted(wait(client, timeout=0))


async def test_a_wait_for_a_revision_leaves_and_later_ones_return_after_the_repair(world):
    near, far, attempts = cut(await member(world)), await member(world, is_closed=True), Attempts()
    client = client_of(world, near, far, hooks=attempts)
    await asyncio.gather(*(world.sdk(far).register_request(f"r{n}") for n in range(3)))
    near.node.replicator.wait_applied = lambda *_, **__: asyncio.Future()
    revision = far.node.statistics().revision
    assert await granted(wait(client, min_revision=revision, consistency=None))
    heal(near)

    async def is_back():
        await wait(client, timeout=0.05)
        return attempts.endpoints[-1] == near.grpc_address

    await until(is_back)


async def test_an_isolated_region_keeps_its_answers_although_other_endpoints_are_silent(world):
    near, attempts = cut(await member(world)), Attempts()
    silent = world.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    client = client_of(world, near, f"127.0.0.1:{silent.getsockname()[1]}", hooks=attempts)
    waiting = wait(client)
    await until(lambda: len(attempts.endpoints) >= 3)
    await world.sdk(near).close_branch("b", "eu")
    assert await granted(waiting)
    assert (await wait(client)).outcome is WaitOutcome.IMMEDIATE
    assert set(attempts.endpoints) == {near.grpc_address}


async def test_a_wait_that_has_stayed_leaves_when_a_majority_returns_elsewhere(world):
    near, far = cut(await member(world)), cut(await member(world, is_closed=True))
    client = client_of(world, near, far)
    waiting, short = wait(client), await wait(client, timeout=1)
    assert short.timed_out
    assert short.blocked_for > 0.9, "the result covers all attempts"
    heal(far)
    assert await granted(waiting)


async def test_a_wait_that_another_shard_forwards_stays_on_the_only_node_of_its_shard(world):
    home, other = await world.shards("s2")
    request_id, writer = id_in("s2"), world.sdk(home)
    branch = await writer.register_branch("posts", regions=["eu"], request_id=request_id)
    cut(other)
    waits = [wait(client, request_id) for client in (writer, world.sdk(home))]
    await until(lambda: waits_at(other) == 2)
    await writer.close_branch(branch.branch_id, "eu", request_id=request_id)
    assert [await granted(one) for one in waits] == [True, True]


async def test_without_a_patience_only_a_long_item_of_a_stream_is_sent_back(world, monkeypatch):
    """Released SDKs send such items. A unary caller may not know how to retry."""
    monkeypatch.setattr(convert, "_DEFAULT_PATIENCE_S", 0.1)
    stub = world.stub(cut(await member(world)))

    def request(ms):
        return pb.WaitRequestRequest(request_id="r", min_revision=1, timeout={"nanos": ms * 10**6})

    assert (await stub.WaitRequest(request(300))).timed_out
    items = [pb.ExecuteItem(sequence=ms, wait_request=request(ms)) for ms in (150, 900)]
    responses = stub.Execute(iter([pb.ExecuteRequest(items=items)]))
    codes = {one.sequence: one.failure.code async for some in responses for one in some.results}
    assert codes == {150: "", 900: "no_leader"}


@pytest.mark.parametrize("way", ["stream", "one gateway"])
@pytest.mark.parametrize("group", ["", "monitors"])
async def test_a_subscriber_gets_each_list_but_is_synced_only_with_a_leader(world, way, group):
    near, second, far = await member(world), cut(await member(world)), await member(world)
    client, seen = await route(world, way, [near, second, far]), []

    async def follow():
        async with aclosing(client.subscribe("posts", group=group)) as events:
            async for event in events:
                seen.append(event.branch_id or "synced")
                if event.kind is SubscriptionEventKind.SYNCED:
                    if far.node.statistics().subscribers:
                        return
                    await cut(near).node.keep_house()

    for _ in (near, second):
        with pytest.raises(NoLeader, match="does not keep up"):
            await asyncio.wait_for(follow(), 60)
    await follow()
    assert seen == ["b", "synced", "b", "b", "synced"]


@pytest.mark.parametrize("way", ["stream", "one gateway"])
async def test_a_watch_leaves_also_while_it_waits_for_a_revision(world, way):
    near, second = await member(world), cut(await member(world))
    second.node.replicator.wait_applied = lambda *_, **__: asyncio.Future()
    client = await route(world, way, [near, second, await member(world, is_closed=True)])
    running, behind = client.watch_request("r"), client.watch_request("r", min_revision=10**6)
    assert (await anext(running)).status is not Status.CLOSED
    cut(near)
    for watch in (running, behind):
        with pytest.raises(NoLeader, match="does not keep up"):
            await asyncio.wait_for(anext(watch), 60)
    async with aclosing(client.watch_request("r")) as watch:
        assert (await anext(watch)).status is Status.CLOSED


async def balancer_of(world, *nodes):
    """Returns a plain TCP balancer, which knows nothing about the health of its nodes."""
    balancer = Balancer(*(node.grpc_address for node in nodes))
    await balancer.start()
    world.stack.push_async_callback(balancer.stop)
    balancer.grpc_address = balancer.address
    return balancer


def refuse_writes(server, error=NoLeader):
    def refuse(*_, **__):
        raise error("not here")

    cut(server).node.replicator.submit = refuse
    return server


@pytest.mark.parametrize("way", ["stream", "unary", "one gateway"])
async def test_a_parked_wait_finds_the_ready_node_behind_one_address(world, way):
    near, second = await member(world), cut(await member(world))
    balancer = await balancer_of(world, near)
    client = await route(world, way, [balancer])
    parked = wait(client)
    await until(lambda: waits_at(near))
    far = await member(world, is_closed=True)
    balancer.targets = [one.grpc_address for one in (near, second, far)]
    await cut(near).node.keep_house()
    assert await granted(parked)


@pytest.mark.parametrize("error", [NoLeader, NotReady, Draining, ReadOnly])
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_a_write_finds_the_ready_node_behind_one_address(world, error, is_blocking):
    *unready, far = [await world.node() for _ in range(3)]
    balancer = await balancer_of(world, *(refuse_writes(one, error) for one in unready), far)
    if is_blocking:
        client = world.stack.enter_context(Client(balancer.address, timeout=60))
        await asyncio.to_thread(client.register_request, "r")
    else:
        await client_of(world, balancer, timeout=60).register_request("r")
    assert far.node.statistics().requests == 1


def name_of(monkeypatch, *nodes):
    """Returns a name with the nodes' addresses in a fixed order. gRPC's list stands in for DNS."""
    name, open_channel = "nodes.invalid:7600", grpc.insecure_channel
    listed = "ipv4:" + ",".join(one.grpc_address for one in nodes)
    monkeypatch.setattr(
        grpc,
        "insecure_channel",
        lambda to, *more: open_channel(listed if to == name else to, *more),
    )
    monkeypatch.setattr(_replacement, "PAUSE_S_MAX", 0.1)  # A candidate's address is random.
    return SimpleNamespace(grpc_address=name)


@pytest.mark.parametrize("way", ["stream", "unary", "blocking", "one gateway"])
async def test_a_name_leads_to_its_first_node_and_then_to_a_ready_one(world, monkeypatch, way):
    near, far = await world.node(), await world.node()
    name = name_of(monkeypatch, near, far)
    if way == "blocking":
        client = world.stack.enter_context(Client(name.grpc_address))
        register = partial(asyncio.to_thread, client.register_request)
    else:
        register = (await route(world, way, [name])).register_request
    await register("first", timeout=30)
    refuse_writes(near)
    await register("second", timeout=30)
    assert [one.node.statistics().requests for one in (near, far)] == [1, 1]


async def test_one_refusal_is_enough_to_pass_several_unready_nodes(world, monkeypatch):
    monkeypatch.setattr(_replacement, "SEARCH_S", 60)
    *unready, far = [await world.node() for _ in range(3)]
    balancer = await balancer_of(world, *map(refuse_writes, unready), far)
    client = client_of(world, balancer, retry=RetryPolicy(budget_max=0))
    with pytest.raises(NoLeader):
        await client.register_request("r")
    await until(lambda: balancer.opened == 3)


async def test_a_client_leaves_a_node_that_has_never_answered_it(world, monkeypatch):
    monkeypatch.setattr(_connections, "SILENCE_S_MAX", 0)
    near, far = cut(await world.node()), await world.node()
    near.node.replicator.submit = lambda *_, **__: SimpleNamespace(answer=asyncio.Future())
    client = client_of(world, name_of(monkeypatch, near, far), pipeline=False, timeout=0.2)
    async with asyncio.timeout(30):
        while not far.node.statistics().requests:
            with suppress(RendezvousError):
                await client.register_request()


@pytest.mark.parametrize("way", ["endpoints", "one address", "one gateway"])
async def test_a_reader_learns_of_a_branch_that_its_node_has_missed(world, way):
    # semantics: Q1
    near, far = await member(world), await member(world)
    await world.sdk(far).register_branch("posts", regions=["eu"], request_id="r", branch_id="new")
    nodes = [await balancer_of(world, near, far)] if way == "one address" else [near, far]
    client = await route(world, way, nodes)

    async def branches(**options):
        described = await client.describe_request("r", min_revision=1, timeout=60, **options)
        return {one.branch_id for one in described.branches}

    assert await branches(refuse_if_cut_off=True) == {"b"}
    cut(near)
    assert await branches() == {"b"}
    async with asyncio.timeout(30):
        while True:
            with suppress(NoLeader):
                assert await branches(refuse_if_cut_off=True) == {"b", "new"}
                break


@pytest.mark.parametrize("way", ["stream", "one gateway"])
async def test_a_refused_reader_neither_waits_nor_gives_up_the_only_node_that_answers(world, way):
    near = cut(await member(world, is_closed=True))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        far = SimpleNamespace(grpc_address=f"127.0.0.1:{silent.getsockname()[1]}")
        client = await route(world, way, [near, far])
        for _ in range(3):
            refused = client.describe_request("r", min_revision=1, refuse_if_cut_off=True)
            with pytest.raises(NoLeader):
                await asyncio.wait_for(refused, 5)
        assert await granted(wait(client))


async def test_a_write_that_an_unready_node_keeps_moves_with_the_other_calls(world):
    near, far = await member(world), await member(world, is_closed=True)
    balancer = await balancer_of(world, near, far)
    client = client_of(world, balancer, timeout=300, retry=RetryPolicy(attempt_s_max=300))
    kept = asyncio.Event()

    def keep(*_, **__):
        kept.set()
        return SimpleNamespace(answer=asyncio.Future())

    near.node.replicator.submit = keep
    write = asyncio.create_task(client.register_request("kept"))
    await kept.wait()
    cut(near)
    assert await granted(wait(client))
    await asyncio.wait_for(write, 60)
    assert far.node.statistics().requests == 2


async def test_a_write_stays_with_a_ready_node_that_has_refused_another_call(world):
    near, far = await world.node(), await world.node()
    balancer = await balancer_of(world, near, far)
    client = client_of(world, balancer, timeout=300, retry=RetryPolicy(attempt_s_max=300))
    arrived, proceeds, close_branches = asyncio.Event(), asyncio.Event(), near.node.close_branches

    async def close_slowly(*arguments, **options):
        arrived.set()
        await proceeds.wait()
        return await close_branches(*arguments, **options)

    near.node.close_branches = close_slowly
    far.node.close_branches = Mock(wraps=far.node.close_branches)
    near.node.register_request = Mock(side_effect=NoLeader("elected a moment later"))
    write = asyncio.create_task(client.close_branches([CloseSpec("b", "eu")]))
    await arrived.wait()
    for request_id in ("refused", "later"):
        await client.register_request(request_id)
    assert far.node.statistics().requests == 2, "the client has changed its connection"
    proceeds.set()
    await write
    far.node.close_branches.assert_not_called()


@pytest.mark.parametrize("way", ["stream", "one gateway"])
async def test_a_subscriber_finds_the_ready_node_behind_one_address(world, way):
    near, far = cut(await member(world)), await member(world)
    balancer = await balancer_of(world, near)
    client = await route(world, way, [balancer])

    async def is_synced():
        with suppress(NoLeader):
            async with aclosing(client.subscribe("posts", group="monitors")) as events:
                async for event in events:
                    if event.kind is SubscriptionEventKind.SYNCED:
                        return True
        return False

    assert not await is_synced()
    balancer.targets = near.grpc_address, far.grpc_address
    async with asyncio.timeout(60):
        while not await is_synced():
            pass


@pytest.mark.parametrize("accepts", [True, False])
async def test_without_a_ready_node_a_client_keeps_its_connection_and_opens_few(
    world, monkeypatch, accepts
):
    """A Service of Kubernetes accepts no connection while none of its pods is ready."""
    monkeypatch.setattr(_replacement, "PAUSE_S_MIN", 1_000)
    near = await member(world, is_closed=True)
    balancer = await balancer_of(world, near)
    attempts = Attempts()
    client = client_of(world, balancer, hooks=attempts, retry=RetryPolicy(attempt_s_max=600))
    assert await granted(wait(client))
    refuse_writes(near)
    balancer.targets = balancer.targets if accepts else ()
    writes = (client.register_request(f"r{number}", timeout=300) for number in range(200))
    crowd = asyncio.gather(*writes, return_exceptions=True)
    await until(lambda: attempts.refusals >= 600 and balancer.opened > 1)
    crowd.cancel()
    await asyncio.gather(crowd, return_exceptions=True)
    assert await granted(wait(client)), "the node still answers what it can"
    assert balancer.opened == 2


def test_an_outage_of_ten_minutes_costs_one_connection_in_several_seconds():
    pace = _replacement.Pace()
    admitted = [tick / 100 for tick in range(60_000) if pace.admits(tick / 100)]
    assert admitted[2] < 0.5, "the first nodes are tried quickly"
    assert 60 < len(admitted) < 130
    assert pace.admits(700)
    assert pace.admits(700.1), "the next outage begins with short pauses"


async def test_thousands_of_waits_that_expire_together_all_time_out(world, monkeypatch):
    """The pause outlasts the margin of a single wait, however fast the machine is."""
    assert _pipeline.crowd_s(4_000) > 1.5
    # A busy machine needs longer to send a wait than the time that the wait adds for the others.
    monkeypatch.setattr(_pipeline, "CROWD_S_PER_CALL", 1)
    monkeypatch.setattr(_pipeline, "CROWD_S_MAX", 100)
    server = await world.node()
    client = world.sdk(server, timeout=100)
    names = [f"r{number}" for number in range(4_000)]
    await asyncio.gather(*(client.register_branch("posts", request_id=one) for one in names))
    waits = [wait(client, one, timeout=0.2) for one in names]
    asyncio.get_running_loop().call_soon(time.sleep, 1.5)
    results = await asyncio.gather(*waits)
    assert all(result.timed_out and result.open_branches for result in results)


async def test_the_first_of_many_unary_waits_get_extra_time_too(world, monkeypatch):
    """The pause stands in for the time that a node needs for thousands of calls."""
    monkeypatch.setattr(transport, "UNARY_COST", 300)  # the machine may be busy
    server, attempts = await member(world), Attempts()
    client = client_of(world, server, pipeline=False, hooks=attempts)
    waits = [wait(client, timeout=0.1) for _ in range(300)]
    asyncio.get_running_loop().call_later(0.001, time.sleep, 1.5)
    assert all(result.timed_out for result in await asyncio.gather(*waits))
    assert len(attempts.endpoints) == len(waits), "retries would add to the load"
