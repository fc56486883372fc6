"""Real nodes and the real `ShardAdmin` in virtual time. Each cluster has one member.

A `World` has the home shard and the shards that a test adds. Each is a `Cluster`, whose methods
call the node's servicer directly, without a network.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing
from types import SimpleNamespace

from support.cluster import JumpingClock, VirtualCluster

from chaos.benches.virtual_time import advance
from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.cluster.node.calls import Freshness, SubscriptionKey
from rendezvous_raft.cluster.server.api import shard_service
from rendezvous_raft.cluster.server.api.metadata_service import MetadataService
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.shard_map import HOME, request_id_in


class Cluster(VirtualCluster):
    """A shard, called with the messages of the wire."""

    is_up = True

    async def start_node(self, *arguments):
        await super().start_node(*arguments)
        await self.node.keep_house()

    def connect(self):
        self.service = MetadataService(self.node)
        self.admin_rpcs = shard_service.rpcs(lambda: self.node, 30)

    def served(self, **fields):
        """Returns a stand-in for the details of a call that a servicer gets beside the request."""
        deadline_s = self.clock.monotonic_s() + 30
        return SimpleNamespace(
            deadline_s=deadline_s,
            is_admitted=False,
            may_delay=False,
            permit=None,
            sequence=None,
            ids=lambda _: None,
            **fields,
        )

    async def register(self, request_id, branch_id, regions=("us",), service="shop", **more):
        branch = pb.BranchSpec(branch_id=branch_id, service=service, regions=regions, **more)
        request = pb.RegisterBranchRequest(request_id=request_id, branch=branch)
        return await self.service.register_branch(request, self.served())

    async def close(self, branch_id, region="us", **more):
        request = pb.CloseBranchRequest(
            close=pb.CloseSpec(branch_id=branch_id, region=region, **more)
        )
        return await self.service.close_branch(request, self.served())

    async def wait(self, request_id, seen=None, *, region="us", timeout_s=0, required=()):
        """Waits with the revision and the identity of an earlier answer."""
        request = pb.WaitRequestRequest(
            request_id=request_id,
            scope={"region": region},
            required_branches=required,
            min_revision=seen.revision if seen else 0,
            cluster_identity=seen.cluster_identity if seen else 0,
            look_once=not timeout_s,
            timeout={"seconds": timeout_s},
        )
        return await self.service.wait_request(request, self.served())

    async def verdict(self, request_id, seen=None, **options):
        """Returns `granted`, `blocked`, or why there is no answer."""
        try:
            answer = await self.wait(request_id, seen, **options)
        except errors.RendezvousError as error:
            return error.details.get("cause", error.code)
        return "blocked" if answer.timed_out else "granted"


class Link:
    """Stands in for the client that `ShardAdmin` uses. The messages are those of the wire."""

    def __init__(self, world, address):
        self.world = world
        self.address = address

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        pass

    @property
    def cluster(self):
        cluster = self.world.clusters[self.address.partition(":")[0]]
        if not cluster.is_up:
            raise errors.Unreachable(f"no connection to {self.address}")
        return cluster

    async def _call(self, call):
        await self.world.between_steps()
        cluster = self.cluster
        answer = await cluster.admin_rpcs[call.method.name].method(call.request, cluster.served())
        return call.method.convert(answer)

    async def _stream(self, method, request):
        cluster, written = self.cluster, asyncio.Queue()
        rpc = cluster.admin_rpcs[method.name]
        serving = asyncio.create_task(rpc.method(request, cluster.served(write=written.put)))
        serving.add_done_callback(lambda _: written.put_nowait(None))
        try:
            while (message := await written.get()) is not None:
                yield self.cluster.address, method.convert(message)
            serving.result()
        finally:
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)

    async def cluster_status(self, timeout):
        return SimpleNamespace(members=self.cluster.node.status().members, security=None)

    async def list_services(self, timeout):
        names = await self.cluster.node.list_names(freshness=Freshness(), deadline_s=float("inf"))
        return {one: [region for other, region in names if other == one] for one, _ in names}


class World:
    """The clusters of one test, by the names of their shards, on one clock that can jump."""

    def __init__(self):
        self.clock = JumpingClock()
        self.clusters = {}
        self.monitors = []
        self.ids = IdFactory(now_ms=self.clock.wall_ms, chance=random.Random(0).randbytes)

    async def __aenter__(self):
        self.home = await self.start(HOME)
        return self

    async def __aexit__(self, *_):
        for monitor in self.monitors:
            monitor.cancel()
        await asyncio.gather(*self.monitors, return_exceptions=True)
        for cluster in self.clusters.values():
            await cluster.node.close()

    async def between_steps(self):
        """Runs before each call of the admin. Tests replace it."""

    @property
    def admin(self):
        """A new one each time, because it must remember nothing."""
        return ShardAdmin(lambda address: Link(self, address), self.home.address)

    async def start(self, name):
        self.clusters[name] = Cluster(self.clock, f"{name}:7600")
        await self.clusters[name].start_node()
        await advance(0.01)
        return self.clusters[name]

    async def add(self, name):
        cluster = await self.start(name)
        await self.admin.add(name, cluster.address)
        return cluster

    def new_request(self, shard):
        return request_id_in(shard, self.ids.request_id())

    def subscribe(self, cluster, service="shop", region="us"):
        """Returns the list that gets the events, and the error that ends them."""
        events = []

        async def follow():
            try:
                async with aclosing(cluster.node.subscribe(SubscriptionKey(service, region))) as s:
                    async for batch in s:
                        events.extend(batch)
            except errors.RendezvousError as error:
                events.append(error)

        self.monitors.append(asyncio.create_task(follow()))
        return events

    async def jump(self, seconds):
        await advance(1)
        await self.clock.jump(seconds)
