"""The kinds of callers that make whole requests, and their counterparts for etcd.

In a *whole request*, a writer registers a branch at the leader, a monitor in each of two regions
closes the branch, and a reader asks a follower. `per_core.py` measures what that costs the servers.

The callers of etcd get the cheapest calls that do the same job, and share calls wherever ours do.
In etcd, a branch is one key for each region: `REGION/REQUEST/BRANCH`. A monitor deletes the keys of
its region. A reader lists the request's keys at its own member, without a message to the leader,
and watches for their deletion.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import random
import time
import zlib
from collections import deque
from collections.abc import Awaitable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2_grpc import MetadataServiceStub
from rendezvous_raft._proto.rendezvous.v1.types_pb2 import Scope
from rendezvous_raft.base.observability.logs import configure_logs
from rendezvous_raft.client import AsyncClient, BranchSpec
from rendezvous_raft.cluster.core.past import split_branch_id
from rendezvous_raft.context import Session, use_context, use_session
from rendezvous_raft.instrument import Rule
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.etcd import MONITOR_PAUSE_S, OPERATIONS_MAX, EtcdClient, Operation
from rendezvous_raft.lab.local_cluster import PATIENCE_S, REGIONS, SERVICE, own_channel
from rendezvous_raft.monitor import close_visible_branches
from rendezvous_raft.operations.admin.load import Tally, drive, sleep_until
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.markers import BESIDE
from rendezvous_raft.tracking.reads.required_writes import (
    ClusterAccess,
    NodeAnswers,
    RequiredWrites,
)
from rendezvous_raft.tracking.writes.registrar import Registration, confirm_async

OURS, ETCD = "rendezvous", "etcd"
WRITER_REGION, READER_REGION = REGIONS
ORIGIN = "o" * 26
"""Stands for the id of a database, which an instrumented write has in its locator."""
MIXED_SERVICES = (SERVICE, "comments", "media", "orders", "users")
MIXED_TAGS = ("", "create", "update")
SECOND_BRANCH_SHARE, BACKGROUND_SHARE, OWN_LOCATOR_SHARE = 0.2, 0.3, 0.25
"""Of the mixed load: two shares of its requests, and one of its branches."""
LOST_ONE_IN = 500
"""Of so many writes of the mixed load, one never reaches a replica, so its branch stays open."""

_ids = IdFactory()


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    """A kind of callers, and the load that they offer to both systems."""

    concurrent: int
    """Requests that begin together, in a *wave*. Under a CPU quota, so many are outstanding."""
    rate: int
    """Requests per second, without a CPU quota."""
    wave_rate: int = 0
    """Requests per second within a wave, or 0 for all at once. Many clients of the SDK in one
    process send more slowly than those of etcd, which would give etcd larger batches."""
    lag_ms: int = 0
    """The age at which the monitors find a write."""
    has_workers: bool = False
    """Whether each concurrent request has its own connections, so that no calls are shared."""
    is_instrumented: bool = False
    """Whether the reader only asks for the branches, because it checks their markers itself."""
    is_mixed: bool = False
    """Whether the requests differ, and arrive at random in place of waves."""

    @property
    def services(self) -> Sequence[str]:
        """The services that write."""
        return MIXED_SERVICES if self.is_mixed else (SERVICE,)

    def is_lost(self, branch_id: str) -> bool:
        """Returns whether no monitor will find a write. All processes decide alike."""
        return self.is_mixed and zlib.crc32(branch_id.encode()) % LOST_ONE_IN == 0


KINDS = {
    "stream": Kind(concurrent=256, rate=500),
    "instrumented": Kind(
        concurrent=32, rate=32, wave_rate=250, has_workers=True, is_instrumented=True
    ),
    "fleet": Kind(concurrent=32, rate=40, lag_ms=100, has_workers=True),
    "mixed": Kind(concurrent=256, rate=200, lag_ms=100, is_mixed=True),
}


class Request(NamedTuple):
    """What one request does, on either system."""

    branches: Sequence[BranchSpec]
    """The writer registers them one after the other."""
    is_background: bool = False
    """Whether the reader begins before the last branch is registered. Its context names that
    branch, which makes the branch a required one."""
    is_read: bool = True
    """False for a request with a lost write, whose reader would only time out."""


def requests_of(kind: Kind) -> Iterator[Request]:
    """Yields requests with new ids. Their sequence of shapes is the same in every process."""
    chance = random.Random(0)  # noqa: S311 - no secret
    shapes = zip(itertools.cycle(kind.services), itertools.cycle(MIXED_TAGS))

    def branch(service: str, tag: str = "") -> BranchSpec:
        has_own = kind.is_mixed and chance.random() < OWN_LOCATOR_SHARE
        locator = chance.randbytes(24) if has_own else BESIDE + ORIGIN.encode()
        return BranchSpec(service, REGIONS, _ids.branch_id(service), tag, locator=locator)

    while not kind.is_mixed:
        yield Request([branch(SERVICE)])
    for shape in shapes:
        branches = [branch(*shape)]
        if chance.random() < SECOND_BRANCH_SHARE:
            branches.append(branch(chance.choice(kind.services)))
        is_read = not any(kind.is_lost(str(one.branch_id)) for one in branches)
        yield Request(branches, chance.random() < BACKGROUND_SHARE, is_read)


class Load:
    """The writers and readers of one system, in a load process."""

    def __init__(self, *, system: str, kind: str, addresses: Sequence[str]) -> None:
        self._kind = KINDS[kind]
        self._requests = requests_of(self._kind)
        connect = partial(_connect, system, self._kind, *addresses)
        self._free: asyncio.Queue[_Caller] = asyncio.Queue(self._kind.concurrent)
        self._shared = None if self._kind.has_workers else connect()
        for _ in range(self._kind.concurrent if self._kind.has_workers else 0):
            self._free.put_nowait(connect())
        gc.freeze()

    async def saturate(self, *, seconds: float) -> Tally:
        """Begins a request whenever one has ended."""
        return await drive(self._request, outstanding=self._kind.concurrent, seconds=seconds)

    async def offer(self, *, rate: float, seconds: float) -> Tally:
        """Begins requests in waves or at random, and blocks until all have ended.

        A wave waits for the previous one, so that a slow system gets no larger batches.
        """
        chance = random.Random(0)  # noqa: S311 - no secret
        count = 1 if self._kind.is_mixed else self._kind.concurrent
        pace = self._kind.wave_rate
        began_s = due_s = time.monotonic()
        parts = []
        async with asyncio.TaskGroup() as tasks:
            while due_s < began_s + seconds:
                wave = drive(self._request, count=count, outstanding=count, rate=pace)
                parts.append(tasks.create_task(wave))
                if self._kind.is_mixed:
                    due_s += chance.expovariate(rate)
                else:
                    await parts[-1]
                    due_s = max(due_s + count / rate, time.monotonic())
                await sleep_until(due_s)
        tally = Tally.merge(asdict(part.result()) for part in parts)
        tally.seconds = time.monotonic() - began_s
        return tally

    async def _request(self) -> None:
        caller = self._shared or self._free.get_nowait()
        try:
            await caller.make(next(self._requests))
        finally:
            if caller is not self._shared:
                self._free.put_nowait(caller)


class Monitors:
    """The monitors of one system, in a load process. They ask the clock in place of a datastore."""

    def __init__(self, *, system: str, kind: str, addresses: Sequence[str]) -> None:
        configure_logs(level="error", style="console")
        self._kind = KINDS[kind]
        monitor = self._close if system == OURS else self._delete
        self._running = asyncio.gather(*map(monitor, REGIONS, addresses))

    async def check(self) -> None:
        """Raises the error that has ended a monitor, if any."""
        if self._running.done():
            self._running.result()

    async def _close(self, region: str, address: str) -> None:
        async def find(branch_ids: list[str]) -> list[str]:
            kind = self._kind
            return [one for one in branch_ids if self._has_arrived(one) and not kind.is_lost(one)]

        client = AsyncClient(address, region=region)
        services = self._kind.services
        await asyncio.gather(*(close_visible_branches(client, one, find) for one in services))

    async def _delete(self, region: str, address: str) -> None:
        """Serves all services with one watch, and has one transaction in flight."""
        etcd, has_work = EtcdClient(address), asyncio.Event()
        pending = deque[str]()

        async def collect() -> None:
            async for keys in etcd.watch(region, deletes=False):
                names = map(bytes.decode, keys)
                pending.extend(one for one in names if not self._kind.is_lost(one.split("/")[-1]))
                has_work.set()

        async def delete() -> None:
            while await has_work.wait():
                began_s, batch = time.monotonic(), list[Operation]()
                while pending and len(batch) < OPERATIONS_MAX and self._has_arrived(pending[0]):
                    batch.append({"delete": {"key": pending.popleft().encode()}})
                if not pending:
                    has_work.clear()
                if batch:
                    await etcd.execute(batch)
                await asyncio.sleep(began_s + MONITOR_PAUSE_S - time.monotonic())

        await asyncio.gather(collect(), delete())

    def _has_arrived(self, name: str) -> bool:
        """Returns whether the lag has passed for the branch whose id ends `name`."""
        lag_ms = self._kind.lag_ms
        return not lag_ms or split_branch_id(name)[1] + lag_ms <= time.time() * 1_000


class _Caller(Protocol):
    """A writer with a connection to the leader, and a reader with one to a follower."""

    async def make(self, request: Request) -> None: ...


def _connect(system: str, kind: Kind, leader: str, follower: str) -> _Caller:
    if system == ETCD:
        return _EtcdCaller(kind, leader, follower)
    if kind.is_instrumented:
        return _InstrumentedCaller(leader, follower)
    return (_UnaryCaller if kind.has_workers else _SdkCaller)(leader, follower)


class _SdkCaller:
    """Calls the SDK, which puts concurrent calls on one stream."""

    def __init__(self, leader: str, follower: str) -> None:
        self._writer = AsyncClient(leader, region=WRITER_REGION, timeout=PATIENCE_S)
        self._reader = AsyncClient(follower, region=READER_REGION, timeout=PATIENCE_S)

    async def make(self, request: Request) -> None:
        session, awaited = new_request(), [*request.branches]
        last = awaited.pop() if request.is_background else None
        with use_session(session):
            for one in awaited:
                await self._writer.register_branch(
                    one.service,
                    regions=one.regions,
                    branch_id=one.branch_id,
                    tag=one.tag,
                    locator=one.locator,
                )
        registration = last and Registration(self._writer, session, last, is_urgent=False)
        if request.is_read:
            services = sorted({one.service for one in request.branches})
            with use_context(session.context):
                await self._reader.wait_request(
                    services=services, timeout=PATIENCE_S, on_timeout="raise"
                )
        if registration:
            await confirm_async(registration)


class _InstrumentedCaller(_SdkCaller):
    """Runs the code with which `rendezvous run` registers a write, and asks before a read."""

    def __init__(self, leader: str, follower: str) -> None:
        super().__init__(leader, follower)
        self._cluster = ClusterAccess(self._reader, is_async=True)
        self._rule = Rule(service=SERVICE, regions=REGIONS, timeout=PATIENCE_S)

    async def make(self, request: Request) -> None:
        session, (branch,) = new_request(), request.branches
        session.writes.name_marker(str(branch.branch_id), ORIGIN, is_registered=True, is_open=False)
        # A reader that overtook the registration would get the cheaper answer "not found".
        await confirm_async(Registration(self._writer, session, branch, is_urgent=False))
        writes = RequiredWrites(Session(session.context), self._rule, self._cluster, NodeAnswers())
        await writes.ask(PATIENCE_S, is_blocked=False)
        if writes.error is not None:
            raise writes.error


class _UnaryCaller:
    """Sends the calls of a blocking `Client`, or of a client in another language.

    It uses the same library as the workers of etcd. In one process, so many clients of the SDK
    would send a wave more slowly than these, and our nodes would get smaller batches than etcd.
    """

    def __init__(self, leader: str, follower: str) -> None:
        self._writer: Any = MetadataServiceStub(own_channel(leader))
        self._reader: Any = MetadataServiceStub(own_channel(follower))

    async def make(self, request: Request) -> None:
        (one,) = request.branches
        branch = pb.BranchSpec(
            service=one.service,
            regions=one.regions,
            branch_id=str(one.branch_id),
            monitored=True,
            locator=one.locator,
        )
        write = pb.RegisterBranchRequest(request_id=_ids.request_id(), branch=branch)
        done = await self._writer.RegisterBranch(write, timeout=PATIENCE_S)
        wait = pb.WaitRequestRequest(
            request_id=done.request_id,
            scope=Scope(services=[one.service], region=READER_REGION),
            min_revision=done.revision,
            cluster_identity=done.cluster_identity,
        )
        # The wait sets no timeout, so only a close or an error ends the call.
        await self._reader.WaitRequest(wait, timeout=PATIENCE_S)


class _EtcdCaller:
    """Calls etcd. A worker watches single keys, and shared callers have one watch for all."""

    def __init__(self, kind: Kind, leader: str, follower: str) -> None:
        self._kind = kind
        self._writer = EtcdClient(leader, batching=not kind.has_workers)
        self._reader = EtcdClient(follower, batching=not kind.has_workers)
        self._deleted: dict[bytes, asyncio.Event] = {}
        self._watching = None if kind.has_workers else asyncio.create_task(self._watch())

    async def make(self, request: Request) -> None:
        request_id, awaited = _ids.request_id(), [*request.branches]
        last = awaited.pop() if request.is_background else None
        keys = [_key(READER_REGION, request_id, one) for one in request.branches]
        # A real reader would remember the recent deletes, which costs etcd the same.
        self._deleted |= {key: asyncio.Event() for key in keys}
        try:
            async with asyncio.timeout(PATIENCE_S):
                revision = 0
                for one in awaited:
                    revision = await self._put(request_id, one)
                work: list[Awaitable[object]] = [self._put(request_id, last)] if last else []
                if request.is_read:
                    work.append(self._read(request_id, revision, keys[len(awaited) :]))
                await asyncio.gather(*work)
        finally:
            for key in keys:
                del self._deleted[key]

    async def _put(self, request_id: str, branch: BranchSpec) -> int:
        value = branch.tag.encode() + branch.locator
        puts = [{"put": {"key": _key(one, request_id, branch), "value": value}} for one in REGIONS]
        return (await self._writer.execute(puts)).revision

    async def _read(self, request_id: str, min_revision: int, required: Sequence[bytes]) -> None:
        keys, revision = await self._reader.keys_in(f"{READER_REGION}/{request_id}", min_revision)
        for key in () if self._kind.is_instrumented else (*keys, *required):
            if self._watching:
                await self._deleted[key].wait()
            else:
                await self._reader.wait_deleted(key, after=revision)

    async def _watch(self) -> None:
        async for keys in self._reader.watch(READER_REGION, deletes=True):
            for key in self._deleted.keys() & keys:
                self._deleted[key].set()


def _key(region: str, request_id: str, branch: BranchSpec) -> bytes:
    return f"{region}/{request_id}/{branch.branch_id}".encode()
