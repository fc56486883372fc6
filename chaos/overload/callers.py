"""The kinds of callers whose capacity is measured. All do the same job, also those of etcd.

A request registers a write at the leader, a monitor in each of two regions reports that write, and
a reader waits for the report at a follower. Each kind starts its own servers, without a quota.
"""

from __future__ import annotations

import asyncio
import itertools
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import redis.asyncio

from chaos.overload.site import GOOD_S, Quotas, Site, cancel, quotas, slow_site
from rendezvous_raft import Client
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2_grpc as stubs
from rendezvous_raft.client import background
from rendezvous_raft.devcluster.cluster import MonitorSettings
from rendezvous_raft.lab.etcd import EtcdClient, etcd_cluster
from rendezvous_raft.lab.local_cluster import REGIONS, SERVICE
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.shims.redis import AsyncRedisShim


class Callers(NamedTuple):
    """Running servers, and a function that makes one request of them."""

    quotas: Quotas
    pids: Mapping[str, int]
    request: Callable[[], Awaitable[object]]
    finish: Callable[[], Awaitable[object]] = partial(asyncio.sleep, 0)
    """Waits for the work that the requests have postponed."""


def _of(site: Site, request: Callable[[], Awaitable[object]]) -> Callers:
    return Callers(site.quotas, {name: one.pid for name, one in site.processes.items()}, request)


@asynccontextmanager
async def _async(_outstanding: int) -> AsyncIterator[Callers]:
    async with slow_site(1) as site:
        writer, reader = [await site.client(region) for region in REGIONS]

        async def request() -> None:
            with writer.request():
                await writer.register_branch(SERVICE, regions=REGIONS)
                await reader.wait_request(service=SERVICE, timeout=GOOD_S, on_timeout="raise")

        yield _of(site, request)


@asynccontextmanager
async def _background(_outstanding: int) -> AsyncIterator[Callers]:
    async with AsyncExitStack() as stack:
        server = RedisServer(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        stack.push_async_callback(server.kill)
        await server.start()
        probe = {"kind": "redis", "endpoints": [server.url]}
        monitors = [MonitorSettings(service=SERVICE, region=one, probe=probe) for one in REGIONS]
        site = await stack.enter_async_context(slow_site(1, monitors=monitors))
        writer, reader = [await site.client(region) for region in REGIONS]
        store = await stack.enter_async_context(redis.asyncio.Redis.from_url(server.url))
        shim = AsyncRedisShim(writer, store, SERVICE, regions=REGIONS)

        async def request() -> None:
            with writer.request():
                await shim.write("post", b"text")
                await reader.wait_request(service=SERVICE, timeout=GOOD_S, on_timeout="raise")

        finish = partial(asyncio.to_thread, background.finish, writer)
        yield _of(site, request)._replace(finish=finish)


@asynccontextmanager
async def _workers(outstanding: int) -> AsyncIterator[Callers]:
    async with slow_site(1) as site:
        pool = site.stack.enter_context(ThreadPoolExecutor(outstanding))
        free = [
            [
                site.stack.enter_context(Client(site.nodes.endpoints(one)[0], region=one))
                for one in REGIONS
            ]
            for _ in range(outstanding)
        ]

        def request() -> None:
            writer, reader = clients = free.pop()
            try:
                with writer.request():
                    writer.register_branch(SERVICE, regions=REGIONS, timeout=GOOD_S)
                    reader.wait_request(service=SERVICE, timeout=GOOD_S, on_timeout="raise")
            finally:
                free.append(clients)

        yield _of(site, lambda: asyncio.wrap_future(pool.submit(request)))


@asynccontextmanager
async def _unary(_outstanding: int) -> AsyncIterator[Callers]:
    async with slow_site(1) as site:

        async def stub(region: str) -> Any:
            address = site.nodes.endpoints(region)[0]
            channel = grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
            return stubs.MetadataServiceStub(await site.stack.enter_async_context(channel))

        writer, reader = [await stub(region) for region in REGIONS]
        write = pb.RegisterBranchRequest(branch=pb.BranchSpec(service=SERVICE, regions=REGIONS))

        async def request() -> None:
            done = await writer.RegisterBranch(write, timeout=GOOD_S)
            wait = pb.WaitRequestRequest(request_id=done.request_id, min_revision=done.revision)
            wait.scope.region = REGIONS[1]
            await reader.WaitRequest(wait, timeout=GOOD_S)

        yield _of(site, request)


@asynccontextmanager
async def _etcd(_outstanding: int) -> AsyncIterator[Callers]:
    """Uses a key for each region as the branch. Concurrent calls share a transaction."""
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        limits = stack.enter_context(quotas(directory.name))
        pids = await stack.enter_async_context(etcd_cluster(directory))
        writer, reader, *monitors = [EtcdClient(one, batching=True) for one in [*pids][:2] * 2]
        for client in writer, reader, *monitors:
            stack.push_async_callback(client.channel.close, None)
        numbers, deleted = itertools.count(), dict[bytes, asyncio.Event]()

        async def monitor(client: EtcdClient, region: str) -> None:
            async with asyncio.TaskGroup() as closes:
                async for names in client.watch(region, deletes=False):
                    for name in names:
                        closes.create_task(client.execute([{"delete": {"key": name}}]))

        async def release() -> None:
            async for names in reader.watch(REGIONS[1], deletes=True):
                for name in deleted.keys() & names:
                    deleted[name].set()

        async def request() -> None:
            number = next(numbers)
            names = [f"{region}/{number}".encode() for region in REGIONS]
            gone = deleted[names[1]] = asyncio.Event()
            async with asyncio.timeout(GOOD_S):
                await writer.execute([{"put": {"key": name}} for name in names])
                (found,) = await reader.execute([{"range": {"key": names[1], "count_only": True}}])
                if found.range.count:
                    await gone.wait()
            del deleted[names[1]]

        followers = release(), *map(monitor, monitors, REGIONS)
        stack.push_async_callback(cancel, [*map(asyncio.create_task, followers)])
        yield Callers(limits, {f"etcd{n}": pid for n, pid in enumerate(pids.values())}, request)


CALLERS: dict[str, Callable[[int], AbstractAsyncContextManager[Callers]]] = {
    "async": _async,
    "background": _background,
    "unary": _unary,
    "workers": _workers,
    "etcd": _etcd,
}
"""Each takes the number of requests that will be outstanding."""
