"""The real SDK, node and monitors in virtual time, around a model of a replicated datastore."""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import suppress
from functools import partial
from itertools import count

from support.cluster import JumpingClock, VirtualCluster
from support.execute_stream import FIELDS, Stream
from support.gates import pass_gate

from chaos.benches.virtual_time import advance
from rendezvous_raft import AsyncClient, RendezvousContext, RendezvousError
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client._errors import error_from_failure
from rendezvous_raft.client.mistakes import Mistakes
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION
from rendezvous_raft.cluster.server.api import admin_service, metadata_service
from rendezvous_raft.cluster.server.api.drain import DrainSignal
from rendezvous_raft.cluster.server.api.failures import FailureReporter
from rendezvous_raft.context import Session, use_session
from rendezvous_raft.monitor import close_visible_branches
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.testing.connections import ENDPOINT, ONCE
from rendezvous_raft.tracking.reads.waits import WaitBeforeRead


class ServedCall:
    """Stands in for what the gRPC server tells a method about its call."""

    may_delay = is_admitted = False
    permit = None

    def __init__(self, deadline_s):
        self.deadline_s = deadline_s
        self.written = asyncio.Queue()
        self.write = self.written.put

    def metadata(self, name):
        return None

    def ids(self, method):
        return None  # the SDK chooses all ids


class Transport:
    """Stands in for gRPC. The messages and the errors are those of the wire."""

    closed = False
    cluster_busy_at = float("-inf")

    def __init__(self, world):
        self.world = world

    def excuse_refusal(self, error, sent_at):
        """It has no certificate that could be replaced."""

    def send_health_checks(self, call):
        """It has only one node."""

    def yield_to_exit(self):
        """Its process never exits."""

    async def send(self, call, attempt):
        world = self.world
        timeout_s = call.prepare(attempt, time.monotonic())
        if call.method.name in FIELDS:
            sequence, stream = next(world.sequences), world.streams[-1]
            answer = await stream.send(
                sequence, call.method.name, call.request, timeout_s, may_delay=call.may_delay
            )
            if isinstance(answer, pb.Failure):
                raise error_from_failure(answer)
            return answer
        served = ServedCall(world.clock.monotonic_s() + timeout_s)
        try:
            return await world.rpcs[call.method.name].method(call.request, served)
        except RendezvousError as error:
            raise error_from_failure(world.reporter.failure(error)) from None

    async def stream(self, endpoint, method, request):
        served = ServedCall(float("inf"))
        serving = asyncio.create_task(self.world.rpcs[method.name].method(request, served))
        serving.add_done_callback(lambda _: served.written.put_nowait(None))
        try:
            while message := await served.written.get():
                yield message
            serving.result()
        finally:
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)


class World(VirtualCluster):
    """Services write to a primary, and read from its replica in the region `us`."""

    def __init__(self):
        super().__init__(JumpingClock())
        self.chance = random.Random(0).randbytes
        self.in_transit = []
        """The branch ids of the writes that have not reached the replica, oldest first."""
        self.arrived = set()
        """The branch ids of the writes whose data the replica has."""
        self.markers = set()
        """The markers on the replica. They can be deleted; the data stays."""
        self.monitors = []
        self.sequences = count(1)
        self.streams = []
        """One `Execute` stream for each node that has run. All clients share the last."""
        self.us = self.client()
        """The application's client in the region `us`."""

    async def open(self, version=COMMAND_VERSION, services=("shop",)):
        await self.start_node(version=version)
        for service in services:
            self.start_monitor(service)
        await advance(2.5)
        return self

    async def close(self):
        await self.stop_monitors()
        await self.node.close()
        for stream in self.streams:
            stream.serving.cancel()
            with suppress(asyncio.CancelledError):
                await stream.serving

    def connect(self):
        self.reporter = FailureReporter(status=self.node.status, logger=None)
        self.rpcs = metadata_service.rpcs(self.node, reporter=self.reporter, drain=DrainSignal())
        self.rpcs |= admin_service.rpcs(self.node, self.node, None, version="")
        self.streams.append(Stream(self.rpcs["Execute"].method, self.node.ids))

    def client(self, region="us", *, strict_names=False, clock_s=0):
        client = AsyncClient(ENDPOINT, region=region, retry=ONCE)
        client._transport = Transport(self)

        def now_ms():
            return self.clock.wall_ms() + 1000 * clock_s

        client._ids = IdFactory(now_ms=now_ms, chance=self.chance)
        client._mistakes = Mistakes(strict_names=strict_names, now_s=lambda: now_ms() / 1000)
        return client

    def start_monitor(self, service, region="us", markers=None, **options):
        async def find(branch_ids):
            return (self.markers if markers is None else markers).intersection(branch_ids)

        watching = close_visible_branches(self.client(region), service, find, **options)
        self.monitors.append(asyncio.create_task(watching))

    async def stop_monitors(self):
        for monitor in self.monitors:
            monitor.cancel()
        await asyncio.gather(*self.monitors, return_exceptions=True)

    def new_request(self, request_id=None):
        context = RendezvousContext(request_id or self.us._ids.request_id())
        return Session(context, is_new=request_id is None)

    def write(self, session, service="shop", *, client=None, **options):
        """Writes as a shim does. Returns the branch, and the function that registers it."""
        client = client or self.us
        branch_id = options.pop("branch_id", None) or client._ids.branch_id(service)
        session.writes.begin_write(branch_id)
        self.in_transit.append(branch_id)
        options = {"regions": ["us"], "branch_id": branch_id, **options}
        return branch_id, partial(within, session, client.register_branch, service, **options)

    async def replicate(self, count=None, service=""):
        """Lets the oldest writes arrive, and gives the monitors time to see them."""
        arriving = [one for one in self.in_transit if one.startswith(service)][:count]
        self.arrived.update(arriving)
        self.markers.update(arriving)
        self.in_transit = [one for one in self.in_transit if one not in arriving]
        await advance(1)

    async def jump(self, seconds):
        await self.clock.jump(seconds)

    async def install_snapshot(self):
        self.restart()
        await advance(3)

    async def replace_cluster(self, backup=None):
        await self.restore(backup)
        await advance(5)

    async def read(self, session, service="shop", timeout=2):
        """Waits as an instrumented read does. Returns `granted`, or why not."""
        gate = WaitBeforeRead([service])
        return await outcome(within(session, pass_gate, gate, self.us, timeout))

    async def wait(self, session, **scope):
        """Waits as the guides do. Returns `granted`, or why not."""
        scope = {"service": "shop", "timeout": 2, "on_timeout": "raise", **scope}
        return await outcome(within(session, self.us.wait_request, **scope))


def sent(session):
    """Returns the session of a consumer that gets a message of this one."""
    return Session(RendezvousContext.decode(session.context.encode()))


async def within(session, call, *arguments, **options):
    with use_session(session):
        return await call(*arguments, **options)


async def outcome(call):
    """Returns `granted` if a wait succeeds, or else the cause or the code of its error."""
    try:
        await call
    except RendezvousError as error:
        return error.details.get("cause", error.code)
    return "granted"
