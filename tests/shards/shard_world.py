"""Real nodes and the real `ShardAdmin` in virtual time. Each cluster has one member."""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing
from dataclasses import replace
from types import SimpleNamespace

import msgpack

from chaos.benches.fake_clock import LoopClock
from chaos.benches.virtual_time import advance
from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.core import invariants, snapshot
from rendezvous_raft.node.calls import Freshness, SubscriptionKey
from rendezvous_raft.node.node import Node
from rendezvous_raft.node.ports import SilentObserver
from rendezvous_raft.node.system import RandomIds
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import MemberConfig
from rendezvous_raft.protocol.shard_map import HOME, request_id_in
from rendezvous_raft.replication.codec import COMMAND_VERSION
from rendezvous_raft.replication.local import LocalReplicator
from rendezvous_raft.replication.store import STORE
from rendezvous_raft.server.api import shard_service
from rendezvous_raft.server.api.metadata_service import MetadataService

MINUTE, HOUR, DAY = 60, 3_600, 86_400
LIMITS = NodeLimits(pulse_elapsed_ms_max=DAY * 1000, entry_pace_ms_max=0)


class JumpingClock(LoopClock):
    skipped_s = 0

    def monotonic_s(self):
        return super().monotonic_s() + self.skipped_s


class Engine(LocalReplicator):
    """One member, which can stand for a cluster that has older ones."""

    version = COMMAND_VERSION

    def status(self):
        return replace(super().status(), command_version=self.version)


class Cluster:
    def __init__(self, name, clock):
        self.address = f"{name}:7600"
        self.clock = clock
        self.is_up = True

    async def open(self, backup=None):
        member = MemberConfig("n1", "us", "", grpc_address=self.address)
        self.engine = Engine(member, machine=STORE, limits=LIMITS, clock=self.clock)
        if backup:
            self.engine._replica.replace(snapshot.load(msgpack.unpackb(backup)))
        self.node = Node(
            name="n1",
            region="us",
            replicator=self.engine,
            clock=self.clock,
            ids=RandomIds(),
            limits=LIMITS,
            observer=SilentObserver(),
        )
        self.service = MetadataService(self.node)
        self.admin_rpcs = shard_service.rpcs(lambda: self.node, 30)
        await self.node.open()
        await self.node.keep_house()
        return self

    @property
    def state(self):
        return self.engine.state.state

    def backup(self):
        return msgpack.packb(list(snapshot.rows(self.state)))

    async def restore(self, backup):
        await self.node.close()
        await advance(1)
        await self.open(backup)

    def restart(self):
        """Continues with only what a snapshot keeps."""
        loaded = snapshot.load(msgpack.unpackb(self.backup()))
        assert snapshot.digest(loaded.state) == snapshot.digest(self.state)
        assert invariants.check_basic(self.state) == []
        self.engine._replica.replace(loaded)

    async def run_out_of_memory(self):
        self.engine.state_bytes_max = 1
        await advance(1)
        self.engine.state_bytes_max = LIMITS.state_bytes_max

    def served(self, **fields):
        deadline_s = self.clock.monotonic_s() + 30
        return SimpleNamespace(
            deadline_s=deadline_s, may_delay=False, permit=None, ids=lambda _: None, **fields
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
        self.clusters[name] = await Cluster(name, self.clock).open()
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
        """Skips time in steps, so that what expires in one is forgotten in the next."""
        await advance(1)
        step = 11 * MINUTE
        while seconds > 0:
            self.clock.skipped_s += min(step, seconds)
            seconds, step = seconds - step, min(6 * step, DAY - 5)
            await advance(1)
