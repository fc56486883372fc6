"""A hand-over between two clusters of real processes, whose leaders are killed in the middle."""

from __future__ import annotations

import asyncio
import os
import signal

import pytest

from rendezvous_raft import AsyncClient, RendezvousContext, Status, use_context
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.shards import running_shards
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.shard_map import HOME, request_id_in

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

REQUESTS = 1_000
PATIENCE_S = 90


async def kill_leader(cluster):
    while True:
        for address in cluster.endpoints.split(","):
            async with AsyncClient(address) as client:
                status = await client.cluster_status()
            if status.leader == status.name:
                os.kill(status.pid, signal.SIGKILL)
                return


async def write(client, request_id):
    """Registers a branch, and returns the context that a message would then carry."""
    with use_context(RendezvousContext(request_id)) as session:
        await client.register_branch("shop", regions=["us"], locator=bytes(300))
        return session.context


async def test_no_request_is_lost_and_no_call_fails(tmp_path, monkeypatch):
    settings = ClusterSettings(data_dir=tmp_path, node_count=3, regions=("us",), restart=True)
    async with (
        DevCluster(settings, report=lambda _: None) as home,
        running_shards(home, 2, report=lambda _: None) as shards,
        AsyncClient(home.endpoints, region="us", timeout=PATIENCE_S) as client,
    ):
        ids, contexts = IdFactory(), []
        await client.shard_map()
        while len(contexts) < REQUESTS:
            writes = (write(client, request_id_in("s2", ids.request_id())) for _ in range(250))
            contexts += await asyncio.gather(*writes)
        # Before the second part of the hand-over, begin one more write, and kill both leaders.
        call, parts, late = AsyncClient._call, [], []

        async def call_or_kill(self, one):
            if one.method.name == "AdoptShard":
                parts.append(one)
                if len(parts) == 2:
                    late.append(asyncio.create_task(write(client, contexts[0].request_id)))
                    await kill_leader(shards["s2"])
                    await kill_leader(shards[HOME])
            return await call(self, one)

        monkeypatch.setattr(AsyncClient, "_call", call_or_kill)
        await ShardAdmin(AsyncClient, home.endpoints, timeout_s=PATIENCE_S).retire("s2")
        await shards["s2"].stop()

        written = await late[0]
        assert written.cluster_identity == contexts[0].cluster_identity
        assert written.min_revision > max(one.min_revision for one in contexts)

        async def status_of(context):
            with use_context(context):
                return (await client.check_request()).status

        assert set(await asyncio.gather(*map(status_of, contexts[::10]))) == {Status.OPEN}
        for address in home.endpoints.split(","):  # the killed node has replayed its log
            async with AsyncClient(address, timeout=PATIENCE_S) as node:
                while (status := await node.cluster_status()).revision < written.min_revision:
                    await asyncio.sleep(0.1)
            assert (status.requests, status.branches_open) == (REQUESTS, REQUESTS + 1)
