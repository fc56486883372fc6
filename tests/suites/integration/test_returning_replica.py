"""A real replica is cut off for longer than the memory lasts. `-s` shows the time to recover."""

# ruff: noqa: T201 (it prints its figures)

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack

import pytest
from support.cluster import activate_commands, start_server
from support.ordinary_stores import MongoDbStore, MysqlStore, PostgresStore, RedisStore
from support.parts import one_in_ci
from support.waiting import until

from rendezvous_raft import AsyncClient, RendezvousError
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.monitor.custom import FunctionProbe
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.ports import OrderedProbe, Selection
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.monitor.settings import WatchConfig
from rendezvous_raft.protocol.ids import IdFactory

pytestmark = pytest.mark.slow

SERVICE = "post-storage"
LIMITS = {"settled_ttl_ms": 1_000}


async def test_a_replica_that_reorders_commits_proves_nothing():
    probe = {"kind": "mysql", "endpoints": ["mysql://m@127.0.0.1/app"], "check_commit_order": False}
    built = WatchConfig(service=SERVICE, region="us", probe=probe).probe.build()
    assert not built.replicates_in_order
    assert not isinstance(FunctionProbe("own", set, datastore="redis"), OrderedProbe)
    await built.close()


async def start_store(stack, kind, directory):
    store = kind(directory, one_way_s=0.005)
    try:
        return await stack.enter_async_context(store)
    except GeoStoreError as error:
        if "is not installed" in str(error):
            pytest.skip(str(error))
        raise


async def start_monitor(stack, client, store):
    monitor = Monitor(
        selection=Selection(SERVICE, client.region),
        metadata=SdkMetadataService(client),
        probe=store.make_probe(client.region),
    )
    running = asyncio.create_task(monitor.run())
    stack.push_async_callback(asyncio.wait, [running])
    stack.callback(monitor.stop)
    await monitor.wait_synced()


@pytest.mark.timeout(300)
@one_in_ci("kind", [PostgresStore, MysqlStore, RedisStore, MongoDbStore], PostgresStore)
async def test_a_replica_that_has_caught_up_frees_the_evicted_requests(kind, tmp_path):
    # semantics: T9, T9.3
    async with AsyncExitStack() as stack:
        store, ids = await start_store(stack, kind, tmp_path), IdFactory()
        addresses = {"grpc_address": "127.0.0.1:0", "http_address": "127.0.0.1:0"}
        server = await start_server(stack, NodeConfig(**addresses, limits=LIMITS))
        await activate_commands(server.node)
        state, clients = server.node.replicator.machine.state, {}
        for region in store.regions:
            client = AsyncClient(server.grpc_address, region=region)
            clients[region] = await stack.enter_async_context(client)
            await start_monitor(stack, client, store)
        (near, far), posts = store.regions, []

        async def post():
            request_id, branch_id = ids.request_id(), ids.branch_id(SERVICE)
            await store.write(request_id, b"Hello!", branch_id)
            await clients[near].register_branch(
                SERVICE, regions=store.regions, branch_id=branch_id, request_id=request_id
            )
            posts.append(request_id)

        async def read(region, request_id):
            try:
                await clients[region].wait_request(request_id, timeout=0, on_timeout="raise")
            except RendezvousError as error:
                assert error.retryable
                return error.details.get("cause")
            assert await store.read(region, request_id) == b"Hello!"
            return "granted"

        async def has_evicted():
            await post()
            await asyncio.sleep(0.1)
            return all(one not in state.requests for one in posts[:5])

        async def all_go_on():
            return {await read(far, one) for one in posts} == {"granted"}

        store.link.cut()
        server.node.replicator.state_bytes_max = 150_000
        await until(has_evicted, timeout_s=60)
        assert {await read(near, one) for one in posts[:5]} == {"granted"}
        assert {await read(far, one) for one in posts[:5]} == {"catching_up"}
        store.link.heal()
        arrived = asyncio.create_task(store.wait_visible(far, posts[-1]))
        await until(all_go_on, timeout_s=120)
        went_on_s = time.monotonic()
        print(f"\n{store.name}: {went_on_s - await arrived:.1f} s after the replica had caught up")
