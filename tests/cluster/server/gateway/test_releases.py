"""A release reaches the nearest node on every route, whatever happens to the writes (R6.5).

An engine that commits nothing stands in for one without a quorum.

A *release* is a monitor's message that a branch is visible. It ends the waits on one node, and
needs no commit. The fixture `world` starts nodes, shards and gateways.
"""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from routing_world import failure_of, id_in
from support.waiting import until

from rendezvous_raft import AsyncClient, CloseSpec, Consistency, RetryPolicy
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client import relay
from rendezvous_raft.errors import InvalidArgument, NoLeader
from rendezvous_raft.monitor.sdk import SdkMetadataService


async def is_granted(client, request_id, branch_id):
    """Returns whether the node would let a reader of this branch go ahead at once."""
    wait = await client.wait_request(
        request_id, required_branches=[branch_id], timeout=0, consistency=Consistency.LOCAL
    )
    return not wait.timed_out


def new_id():
    return f"posts-{id_in('home')}"


@pytest.mark.parametrize("way", ["forwarded", "gateway", "to all shards"])
async def test_a_shard_that_cannot_commit_takes_a_release(world, way):
    # semantics: R6.5
    home, s2 = await world.shards("s2")
    service = SdkMetadataService(world.sdk(await world.gateway(home) if way == "gateway" else home))
    s2.node.replicator.submit = Mock(side_effect=NoLeader("none"))
    request_id, branch_id = id_in("s2"), new_id()
    named = "" if way == "to all shards" else request_id
    assert not await is_granted(world.sdk(s2), request_id, branch_id)
    closes = [CloseSpec(one, "eu", request_id=named) for one in ("", branch_id)]
    invalid, taken = await service.release_branches(closes, timeout_s=30)
    assert isinstance(invalid.failure, InvalidArgument)
    assert (taken.failure, taken.closed, taken.already_closed) == (None, False, False)
    assert await is_granted(world.sdk(s2), request_id, branch_id)


@pytest.mark.parametrize("through_gateway", [False, True])
async def test_a_release_stays_with_the_node_that_the_closes_have_left(world, through_gateway):
    nodes = near, far = await world.node(), await world.node()
    entries = [await world.gateway(*nodes)] if through_gateway else nodes
    async with AsyncClient([one.grpc_address for one in entries]) as client:
        service, close = SdkMetadataService(client), CloseSpec(new_id(), "eu")
        assert not service.are_closes_diverted("")
        near.node.replicator.submit = Mock(side_effect=NoLeader("none"))
        await service.close_branches([close], timeout_s=30)
        assert through_gateway or service.are_closes_diverted("")
        await service.release_branches([close], timeout_s=30)
        assert await is_granted(world.sdk(near), "r", close.branch_id)
        near.node.begin_drain()
        await service.release_branches([close], timeout_s=30)
        assert await is_granted(world.sdk(far), "r", close.branch_id)


@pytest.mark.parametrize("through_gateway", [False, True])
async def test_a_release_passes_a_stream_that_is_full_of_closes(world, through_gateway):
    near = await world.node()
    service = SdkMetadataService(world.sdk(await world.gateway(near) if through_gateway else near))
    near.node.replicator.submit = lambda *_, **__: SimpleNamespace(answer=asyncio.Future())
    full, close = [CloseSpec("old", "eu")] * 1_000, CloseSpec(new_id(), "eu")
    stuck = asyncio.gather(*(service.close_branches(full, timeout_s=300) for _ in range(5)))
    await until(lambda: near.node.statistics().proposals_in_flight >= 4)
    await service.release_branches([close], timeout_s=30)
    assert await is_granted(world.sdk(near), "r", close.branch_id)
    del near.node.replicator.submit
    stuck.cancel()
    await asyncio.gather(stuck, return_exceptions=True)


async def test_a_gateway_keeps_no_backlog_and_repeats_no_refused_write(world, monkeypatch):
    # A gateway does repeat an attempt that has timed out, as one may on a stalled host.
    monkeypatch.setattr(relay, "RetryPolicy", partial(RetryPolicy, attempt_s_max=600))
    nodes = [await world.node(), await world.node()]
    stub = world.stub(await world.gateway(*nodes))
    for server in nodes:
        server.node.close_branches = Mock(side_effect=NoLeader("none"))
    request = pb.CloseBranchesRequest(closes=[pb.CloseSpec(branch_id="b", region="eu")])
    await asyncio.gather(*(failure_of(stub.CloseBranches(request)) for _ in range(20)))
    assert [server.node.close_branches.call_count for server in nodes] == [20, 20]
