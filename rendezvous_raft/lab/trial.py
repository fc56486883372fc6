"""A trial: writer and reader in two regions, with a real datastore, channel and cluster.

Nodes and monitors are processes with emulated distance between the regions. Nodes in further
regions only take part in the consensus. Writer and reader run in this process, and so do the links
that delay the traffic between regions. The monitors of the embedded store run here too.
"""

from __future__ import annotations

import asyncio
import enum
import gc
import time
from collections.abc import AsyncIterator, Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Protocol, Self

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import (
    ClusterSettings,
    DevCluster,
    MonitorSettings,
    NodeEvent,
)
from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.errors import NotReady
from rendezvous_raft.lab.channels import CHANNELS, Channel, QueueChannel, RedisStreamChannel
from rendezvous_raft.lab.local_cluster import move_leader
from rendezvous_raft.lab.standalone import instrumented
from rendezvous_raft.lab.stores.embedded import (
    EmbeddedStore,
    ReplicationLag,
    ReplicationOrder,
)
from rendezvous_raft.lab.stores.geo import GeoStore
from rendezvous_raft.lab.stores.reusable import ReusableStore
from rendezvous_raft.lab.traces import RunReport, summarize
from rendezvous_raft.lab.workload import (
    SERVICE,
    Coordination,
    Load,
    NoCoordination,
    RendezvousCoordination,
    Workload,
)
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.ports import Selection
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.types import Region, Service

LINKED_STORES = {
    "redis": "rendezvous_raft.lab.stores.redis:RedisStore",
    "postgres": "rendezvous_raft.lab.stores.sql:PostgresStore",
    "mysql": "rendezvous_raft.lab.stores.sql:MysqlStore",
    "mongodb": "rendezvous_raft.lab.stores.mongodb:MongoDbStore",
    "s3": "rendezvous_raft.lab.stores.s3:S3Store",
    "dynamodb": "rendezvous_raft.lab.stores.dynamodb:DynamoDbStore",
}
"""The `ReplicatedStore` of each datastore. Only the chosen one is imported."""
LINKED_DATASTORES = tuple(LINKED_STORES)
"""Datastores of two servers. `dynamodb` is an emulator."""
DATASTORES = ("embedded", *LINKED_DATASTORES)
STANDALONE_DATASTORES = ("redis", "postgres", "mysql", "mongodb")
"""Those whose instrumentor works without a cluster. Asking it would need its driver."""
WARM_UP_TIMEOUT_S = 300.0
"""Longer than any replication lag that the command line accepts."""
TIMER_INTERVAL_S = 0.01
THREADS_MAX = 64
MONITOR_SYNC_TIMEOUT_S = 20.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialSettings:
    """Where a trial takes place. The replication lag is an input, not a measurement."""

    regions: tuple[str, ...]
    """The writer's region, the reader's region, then regions that only have a node."""
    latencies: RegionLatencies
    datastore: str
    """One of `DATASTORES`."""
    lag_median_ms: float
    lag_p99_ms: float
    seed: int
    channel: str = "queue"
    """One of `channels.CHANNELS`."""
    with_rendezvous: bool = True
    """Whether to start a cluster."""
    restart: bool = False
    """Whether to restart nodes and monitors that die."""
    wait_timeout_s: float = 30.0
    registers_in_background: bool = False
    """Whether writers register as the shims do. The original benchmark makes a call for each."""

    @property
    def writer_region(self) -> str:
        """Region where posts are written."""
        return self.regions[0]

    @property
    def reader_region(self) -> str:
        """Region where posts are read."""
        return self.regions[1]


class Mode(enum.Enum):
    """How writer and reader coordinate in a run."""

    BASELINE = "baseline"
    """Not at all. The datastore has no markers."""
    STANDALONE = "standalone"
    """The driver is instrumented, and the reader checks for the marker. There is no cluster."""
    CALLS_ONLY = "ncc"
    """They make all calls, but readers do not wait. `ncc` is the name in the original benchmark."""
    RENDEZVOUS = "rendezvous"
    """The writer registers the post, and the reader waits at a node of the cluster."""

    @property
    def waits(self) -> bool:
        """Whether readers wait for their post."""
        return self in {Mode.STANDALONE, Mode.RENDEZVOUS}


class Progress(Protocol):
    """Shows the progress of a trial. Its methods must return quickly."""

    def phase(self, title: str, steps: int) -> None:
        """Begins a new phase. 0 steps means that its length is unknown."""
        ...

    def step(self) -> None:
        """Completes one step of the phase."""
        ...


class Trial:
    """Starts everything that `settings` describe, and stops it at the end.

    Args:
        settings: Where the trial takes place.
        directory: An empty directory for all files. The caller removes it.
        progress: Shows the progress.
        report: Called when a node or a monitor dies.

    Example:
        async with Trial(settings, directory, progress=progress, report=print) as trial:
            result = await trial.run("first", Mode.BASELINE, load)
    """

    def __init__(
        self,
        settings: TrialSettings,
        directory: Path,
        *,
        progress: Progress,
        report: Callable[[NodeEvent], None],
    ) -> None:
        self._settings = settings
        self._directory = directory
        self._progress = progress
        self._report = report
        self._stack = AsyncExitStack()
        self._clients: dict[str, AsyncClient] = {}
        self.store: GeoStore = make_store(settings, _subdirectory(directory, "store"))
        self.cluster: DevCluster | None = None
        """None if the settings ask for no cluster."""
        self.leader_region = ""
        """Region of the leader when the trial began. Empty without a cluster."""
        self._channel: Channel = make_channel(
            settings.channel,
            _subdirectory(directory, "channel"),
            one_way_s=settings.latencies.one_way_s(settings.writer_region, settings.reader_region),
            regions=(settings.writer_region, settings.reader_region),
        )

    async def __aenter__(self) -> Self:
        """Starts everything.

        Raises:
            GeoStoreError: The datastore or the channel could not be started.
            NodeFailed: A node or a monitor could not be started.
            RendezvousError: The cluster did not become usable.
        """
        async with AsyncExitStack() as stack:
            await self._start(stack)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._progress.phase("stopping", 0)
        await self._stack.aclose()

    async def run(
        self,
        name: str,
        mode: Mode,
        load: Load,
        *,
        on_post: Callable[[], None] = lambda: None,
        on_write: Callable[[int], None] = lambda _number: None,
    ) -> RunReport:
        """Runs the workload once.

        Args:
            name: A name that no other run of the trial has. Post ids begin with it.
            mode: How writer and reader coordinate.
            load: Number, rate and size of the posts.
            on_post: Called after each post.
            on_write: Called with the number of each post, from 0, when its write begins.
        """

        def progress() -> None:
            self._progress.step()
            on_post()

        delays_s: list[float] = []
        async with self.coordinate(mode) as coordination:
            workload = Workload(
                run_name=name,
                store=self.store,
                channel=self._channel,
                coordination=coordination,
                reader_region=self._settings.reader_region,
                load=load,
                progress=progress,
            )
            measuring = asyncio.create_task(_measure_timers(delays_s))
            try:
                with _without_long_collections():
                    result = await workload.run(on_write)
            finally:
                measuring.cancel()
        summary = summarize(
            result.traces,
            errors=result.errors,
            waited=coordination.waits,
            timer_delays_s=delays_s,
            message_bytes=result.message_bytes,
        )
        return RunReport(summary, result.traces)

    def coordinate(self, mode: Mode) -> AbstractAsyncContextManager[Coordination]:
        """Returns a block within which writer and reader can use the coordination of a mode."""
        settings = self._settings
        if mode is Mode.BASELINE:
            return nullcontext(NoCoordination())
        if mode is Mode.STANDALONE:
            return instrumented(self.store, wait_timeout_s=settings.wait_timeout_s)
        coordination = RendezvousCoordination(
            writer=self._clients[settings.writer_region],
            reader=self._clients[settings.reader_region],
            writer_region=settings.writer_region,
            reader_region=settings.reader_region,
            wait_timeout_s=settings.wait_timeout_s if mode is Mode.RENDEZVOUS else 0,
            in_background=settings.registers_in_background,
        )
        return nullcontext(coordination)

    async def _start(self, stack: AsyncExitStack) -> None:
        settings = self._settings
        self._progress.phase("starting", 0)
        # Some drivers block a thread for each call. With few threads, reads would wait for writes.
        threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="datastore")
        asyncio.get_running_loop().set_default_executor(threads)
        for part in (self.store, self._channel):
            stack.push_async_callback(part.stop)
            await part.start()
        await self._warm_up()
        if not settings.with_rendezvous:
            return
        regions = (settings.writer_region, settings.reader_region)
        probes = {region: self.store.probe_settings(region) for region in regions}
        # gRPC warns about forks while it runs, so start all child processes before any client.
        cluster = DevCluster(
            ClusterSettings(
                node_count=len(settings.regions),
                regions=settings.regions,
                data_dir=self._directory / "cluster",
                latencies=settings.latencies,
                restart=settings.restart,
                monitors=tuple(
                    MonitorSettings(
                        service=SERVICE,
                        region=region,
                        probe=probe,
                        environment=self.store.probe_environment,
                    )
                    for region, probe in probes.items()
                    if probe
                ),
            ),
            report=self._report,
        )
        self.cluster = await stack.enter_async_context(cluster)
        for region in regions:
            client = await stack.enter_async_context(_client_in(region, cluster))
            self._clients[region] = client
            if not probes[region]:  # a second client would add threads to this process
                await stack.enter_async_context(_monitoring(region, client, self.store))
        self.leader_region = (await move_leader(cluster, settings.writer_region)).region

    async def _warm_up(self) -> None:
        """Writes one post that is not counted: the first one can be slow to reach a replica."""
        await self.store.write("warm-up", b"", None)
        async with asyncio.timeout(WARM_UP_TIMEOUT_S):
            await self.store.wait_visible(self._settings.reader_region, "warm-up")


def _client_in(region: str, cluster: DevCluster) -> AsyncClient:
    """Returns a client that uses the region's own node, and the others if that one is down."""
    nodes = sorted(cluster.nodes, key=lambda node: node.region != region)
    return AsyncClient([node.grpc_address for node in nodes], region=region)


@asynccontextmanager
async def _monitoring(region: str, client: AsyncClient, store: GeoStore) -> AsyncIterator[None]:
    """Runs a monitor of the region in this process, and raises its error at the end."""
    monitor = Monitor(
        selection=Selection(Service(SERVICE), Region(region)),
        metadata=SdkMetadataService(client),
        probe=store.make_probe(region),
    )
    running = asyncio.create_task(monitor.run(), name=f"monitor of {region}")
    synced = asyncio.create_task(monitor.wait_synced())
    try:
        timeout_s = MONITOR_SYNC_TIMEOUT_S
        await asyncio.wait(
            (running, synced), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
        )
        if not running.done() and not synced.done():
            raise NotReady(
                f"the monitor of region {region!r} received no list of open branches"
                f" within {timeout_s:g} s"
            )
        yield
    finally:
        synced.cancel()
        monitor.stop()
        await running


def _subdirectory(directory: Path, name: str) -> Path:
    path = directory / name
    path.mkdir(mode=0o700)
    return path


def make_store(settings: TrialSettings, directory: Path) -> GeoStore:
    """Returns the datastore of a trial, which is not started yet.

    Raises:
        ModuleNotFoundError: The driver of the datastore is not installed.
    """
    regions = (settings.writer_region, settings.reader_region)
    if settings.datastore == "embedded":
        lag = ReplicationLag(
            median_ms=settings.lag_median_ms,
            p99_ms=settings.lag_p99_ms,
            one_way_ms=settings.latencies.one_way_s(*regions) * 1_000,
        )
        return EmbeddedStore(
            directory, regions=regions, lag=lag, order=ReplicationOrder.ANY, seed=settings.seed
        )
    # The link keeps the order of chunks, so a slow chunk also delays those behind it.
    one_way_s = settings.lag_median_ms / 1_000
    jitter_s = (settings.lag_p99_ms - settings.lag_median_ms) / 1_000
    if settings.datastore not in LINKED_DATASTORES:
        raise ValueError(f"there is no datastore {settings.datastore!r}")
    kind = resolve_name(LINKED_STORES[settings.datastore])
    if issubclass(kind, ReusableStore):
        kind = partial(kind, can_fail=settings.restart)
    store: GeoStore = kind(directory, one_way_s=one_way_s, jitter_s=jitter_s, regions=regions)
    return store


@contextmanager
def _without_long_collections() -> Generator[None]:
    """Lets the garbage collector skip all objects that exist at the start of the block.

    A collection of all modules stops writer, reader and the links between the nodes for 70 ms.
    """
    was_frozen = gc.get_freeze_count() > 0
    gc.freeze()
    try:
        yield
    finally:
        if not was_frozen:
            gc.unfreeze()


async def _measure_timers(delays_s: list[float]) -> None:
    """Appends how late timers fire: the time until this process gets a core and its loop is free.

    Runs until it is cancelled.
    """
    while True:
        due_at_s = time.monotonic() + TIMER_INTERVAL_S
        await asyncio.sleep(TIMER_INTERVAL_S)
        delays_s.append(time.monotonic() - due_at_s)


def make_channel(
    name: str, directory: Path, *, one_way_s: float, regions: tuple[str, str]
) -> Channel:
    """Creates a channel, but does not start it.

    Args:
        name: One of `CHANNELS`.
        directory: An existing, empty directory. The caller removes it.
        one_way_s: How long a message takes from region to region.
        regions: The writer's region, then the reader's.

    Raises:
        ModuleNotFoundError: The client library of the channel is not installed.
    """
    match name:
        case "queue":
            return QueueChannel(one_way_s)
        case "redis-stream":
            return RedisStreamChannel(directory, one_way_s=one_way_s, regions=regions)
        case "rabbitmq" | "mq":
            from rendezvous_raft.lab import broker_channels as brokers  # noqa: PLC0415 - an extra

            kind = brokers.RabbitMqChannel if name == "rabbitmq" else brokers.ActiveMqChannel
            return kind(directory, one_way_s=one_way_s)
        case "sns" | "dynamodb-stream":
            from rendezvous_raft.lab import aws_channels as aws  # noqa: PLC0415 - an extra

            return (aws.SnsChannel if name == "sns" else aws.DynamoDbStreamChannel)(
                directory, one_way_s=one_way_s
            )
    raise ValueError(f"there is no channel {name!r}; choose one of {', '.join(CHANNELS)}")
