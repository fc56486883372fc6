"""Long calls do not queue behind each other on one connection."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest
from fake_node import FakeNode, Hang

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client._connections import LONG_CALLS_PER_CONNECTION, Connections
from rendezvous_raft.errors import RequestNotFound


def test_long_calls_fill_one_connection_after_another() -> None:
    connections = Connections(lambda endpoint: endpoint)

    def enter(stack, endpoint="a:1"):
        connection = connections.acquire(endpoint, is_long=True)
        stack.callback(connection.release)
        return connection.key[1]

    with ExitStack() as first, ExitStack() as others:
        taken = [enter(first), *(enter(others) for _ in range(2 * LONG_CALLS_PER_CONNECTION))]
        assert taken == [1] * LONG_CALLS_PER_CONNECTION + [2] * LONG_CALLS_PER_CONNECTION + [3]
        assert enter(others, "b:1") == 1
        first.close()
        assert enter(others) == 1


async def test_a_failed_call_makes_room_on_its_connection(node, balancer) -> None:
    count = LONG_CALLS_PER_CONNECTION + 1
    node.script["WaitRequest"].extend([RequestNotFound("unknown")] * count)
    async with AsyncClient(balancer.address, pipeline=False) as client:
        for _ in range(count):
            with pytest.raises(RequestNotFound):
                await client.wait_request("r")
        assert balancer.opened == 1
        await client.register_request("r")
        assert balancer.opened == 2


@pytest.mark.parametrize("pipeline", [True, False])
async def test_more_waits_than_a_connection_allows_are_all_served(pipeline) -> None:
    node = await FakeNode().start(options=(("grpc.max_concurrent_streams", 120),))
    count = 300
    node.script["WaitRequest"].extend([Hang] * count)
    async with AsyncClient(node.address, pipeline=pipeline) as client:
        waits = [asyncio.create_task(client.wait_request("r")) for _ in range(count)]
        async with asyncio.timeout(20):
            while len(node.received_of(pb.WaitRequestRequest)) < count:
                node.call_arrived.clear()
                await node.call_arrived.wait()
            await client.register_branch("s", request_id="r")  # and a short call is not behind them
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)
    await node.stop()


def test_a_stream_that_the_garbage_collector_ends_does_not_wait_for_its_own_thread() -> None:
    connections = Connections(lambda endpoint: endpoint)
    connection = connections.acquire("a:1", is_long=True)
    with connections.lock:  # as when the collector runs while a call begins
        connection.release()
    assert connection.uses == 1
