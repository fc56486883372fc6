"""Starts the deployment for one incident: nodes, monitors, a datastore, and callers.

The nodes n1, n2 and n3 run in eu, us and ap. Callers and monitors run in eu and us. The datastore
is a stand-in: each replica is an SQLite file, to which callers copy their markers after a delay.
For network faults, the replicas in us are two of the Redis-protocol servers of `rendezvous dev`.
The incidents with an application have a real Redis or PostgreSQL instead (`application.py`).
"""

from __future__ import annotations

import asyncio
import json
import sqlite3
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import aiohttp
from redis.asyncio import Redis

from chaos.drill.application import JOB, RENDEZVOUS, Application
from chaos.drill.evidence import TIMED_OUT, Alert, Call
from chaos.drill.prometheus import CLUSTER, RATE_S
from chaos.running.hooks import Hooks, hooks_of
from chaos.running.nodes import READY_TIMEOUT_S
from rendezvous_raft.base.settings.toml import to_toml
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.cluster.interceptor.dev import DevReplicas
from rendezvous_raft.devcluster.cluster import (
    ClusterSettings,
    DevCluster,
    monitor_command,
    node_command,
)
from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.store import DevStore
from rendezvous_raft.devcluster.topology import LOOPBACK, DevNode, free_ports
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.lab.replicated_log import LOG_APP
from rendezvous_raft.operations.admin.scaling.ceilings import Ceilings
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.tls.identity import ClientRole

REGIONS = ("eu", "us")
SERVICE = "posts"
REPLICATION_LAG_S = 0.8
TIMEOUT_S = 5.0
CEILINGS = Ceilings(shard=12, gateway=12, monitor=10)
"""So low that the usual load needs one shard, and twice that load needs two."""
SPARE_SHARD = "auto1"
TIMERS = {"profile": "wan", "rtt_max_ms": 250}
"""With these Raft timers, a busy machine causes no elections."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """What an incident needs beyond the usual deployment."""

    monitors: Sequence[str] = ("eu-monitor-1", "us-monitor-1")
    group: str = ""
    limits: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """The limits of each node."""
    tls: bool = False
    compat: bool = False
    """Whether the nodes serve the original Rendezvous's API."""
    has_redis: bool = False
    has_cluster: bool = True
    has_application: bool = False
    has_postgres: bool = False
    """Whether the application uses PostgreSQL instead of Redis."""
    has_gateway: bool = False
    """Whether the callers in us know only a gateway."""
    has_scaler: bool = False
    """Whether a scaler runs. Its provider is a stand-in, which hands out a running shard."""
    has_links: bool = False
    """Whether the traffic between regions passes proxies that can be cut."""
    replicate: Mapping[str, object] | None = None
    """Runs `rendezvous replicate` with these settings instead of a metadata store."""


class Site:
    """The parts that an incident can break. Closing `stack` stops all of them."""

    cluster: DevCluster
    service: DevReplicas
    operator: Target

    def __init__(self, directory: Path, layout: Layout, stack: AsyncExitStack) -> None:
        self.directory = directory
        self.layout = layout
        self.http = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=30))
        self.processes: dict[str, NodeProcess] = {}
        self.targets: dict[str, dict[str, str]] = {}
        """The Prometheus labels of each HTTP address."""
        self.prometheus_address = ""
        self.clients: dict[str, AsyncClient] = {}
        self.replica_links: list[DelayLink] = []
        self.region_links: dict[tuple[str, str], DelayLink] = {}
        """The links from the callers and monitors of a region to a node of another region."""
        self.application = Application(directory, stack)
        self.firing: list[Alert] = []
        self.backlogs: dict[str, list[str]] = {}
        """The markers that each stalled region lacks."""
        self.stopped_regions: set[str] = set()
        self.calls: list[Call] = []
        self.started_s = time.time()
        self.bugs: list[BaseException] = []
        """The exceptions of background tasks."""
        self._stack = stack
        self._starting: list[NodeProcess] = []
        self._servers: list[Redis] = []
        self._files: dict[str, sqlite3.Connection] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        stack.push_async_callback(self.http.close)

    async def start(self) -> None:
        """Starts all processes, and blocks until they are ready."""
        if self.layout.has_cluster:
            await (self._start_store() if self.layout.replicate is None else self._start_service())
        if self.layout.has_application:
            await self._start_application()
        for process in self._starting:
            await process.wait_until_ready(time.monotonic() + READY_TIMEOUT_S)
        self.prometheus_address = f"{LOOPBACK}:{free_ports(1)[0]}"
        if self.layout.has_scaler:
            await self._start_scaler()
        self._stack.push_async_callback(self._end_tasks)

    def hooks(self, node: str) -> Hooks:
        """Returns the switches for the disk, the clock and the memory of a node."""
        return hooks_of(self.directory / node / "node.toml")

    def spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Runs a coroutine in the background, at most until the incident ends."""

        def ended(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if not task.cancelled() and (error := task.exception()):
                self.bugs.append(error)

        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(ended)
        return task

    def repeat(self, request: Callable[[Site, str], Coroutine[object, object, None]]) -> None:
        """Begins one request per second in each region, however long earlier requests take."""

        async def run() -> None:
            while True:
                for region in REGIONS:
                    if region not in self.stopped_regions:
                        self.spawn(request(self, region))
                    await asyncio.sleep(1 / len(REGIONS))

        self.spawn(run())

    async def call(self, kind: str, region: str, call: Awaitable[object]) -> bool:
        """Records the outcome of a call. Returns whether it succeeded."""
        began_s = time.time()
        try:
            error = TIMED_OUT if getattr(await call, "timed_out", False) else ""
        except RendezvousError as failure:
            error = failure.code
        except (aiohttp.ClientError, TimeoutError) as failure:
            error = str(getattr(failure, "status", "no answer"))
        ended_s = time.time()
        self.calls.append(Call(ended_s - self.started_s, kind, region, error, ended_s - began_s))
        return not error

    async def replicate(self, branch_id: str) -> None:
        """Stores the marker of a write on the replicas, after the replication lag."""
        await asyncio.sleep(REPLICATION_LAG_S)
        for region, file in self._files.items():
            if region in self.backlogs:
                self.backlogs[region].append(branch_id)
            else:
                file.execute("INSERT OR IGNORE INTO rendezvous_branches VALUES (?)", (branch_id,))
        for server in self._servers:
            await server.set(f"rendezvous:{branch_id}", int(time.time() * 1000))

    async def _start_store(self) -> None:
        layout, enter = self.layout, self._stack.enter_async_context
        settings = ClusterSettings(
            node_count=3,
            regions=(*REGIONS, "ap"),
            data_dir=self.directory,
            all_links=layout.has_links,
            tls=layout.tls,
            compat=layout.compat,
            ready_timeout_s=READY_TIMEOUT_S,
        )
        cluster = DevCluster(settings, report=lambda _event: None, command=self._node_command)
        self.cluster = await enter(cluster)
        self.operator = Target(cluster.endpoints, cluster.tls_files())
        for node in cluster.nodes:
            self._add(cluster.process(node.name), "node", node.region)
            self._stack.callback(cluster.process(node.name).kill)
        for region in REGIONS:
            endpoints, probe = await self._endpoints(region), await self._start_replicas(region)
            for name in (name for name in layout.monitors if name.startswith(region)):
                watch = {"service": SERVICE, "region": region, "group": layout.group}
                await self._start_monitor(name, endpoints, {**watch, "probe": probe})
            if layout.has_gateway and region == "us":
                endpoints = [await self._start_gateway(region, endpoints)]
            files = cluster.tls_files(ClientRole.CLIENT)
            self.clients[region] = await enter(
                AsyncClient(endpoints, region=region, timeout=TIMEOUT_S, credentials=files)
            )

    async def _start_application(self) -> None:
        endpoints = await self._endpoints(REGIONS[0]) if self.layout.has_cluster else []
        await self.application.start(",".join(endpoints), has_postgres=self.layout.has_postgres)
        self.targets[self.application.metrics_address] = {"job": JOB}
        if endpoints:
            await self._start_monitor("shop-monitor", endpoints, self.application.watch())

    async def _start_gateway(self, region: str, endpoints: Sequence[str]) -> str:
        """Starts a gateway, and returns its address for clients."""
        grpc, http = (f"{LOOPBACK}:{port}" for port in free_ports(2))
        flags = ("--endpoints", ",".join(endpoints), "--grpc-address", grpc, "--http-address", http)
        command = (*RENDEZVOUS, "gateway", *flags)
        await self._start(f"{region}-gateway", command, http, role="gateway", region=region)
        return grpc

    async def _start_scaler(self) -> None:
        settings = replace(
            self.cluster.settings, shard=SPARE_SHARD, node_count=1, regions=REGIONS[:1]
        )
        spare = DevCluster(settings, report=lambda _event: None, command=self._node_command)
        (node,) = (await self._stack.enter_async_context(spare)).nodes
        self._add(spare.process(node.name), "node", node.region)
        self._stack.callback(spare.process(node.name).kill)
        self.targets[node.http_address]["cluster"] = f"{CLUSTER}/{SPARE_SHARD}"
        address, ceilings = f"{LOOPBACK}:{free_ports(1)[0]}", self.directory / "ceilings.toml"
        ceilings.write_text(CEILINGS.as_toml(), "utf-8")
        command = (
            *(*RENDEZVOUS, "scale", "run", "--endpoints", self.cluster.endpoints),
            *("--prometheus", f"http://{self.prometheus_address}", "--ceilings", str(ceilings)),
            *("--provider", f"sh -c 'echo {spare.endpoints}'", "--max-shards", "2"),
            *("--window", f"{RATE_S}s", "--interval", "2s", "--cool-down", "1s"),
            *("--http-address", address),
        )
        await self._start("scaler", command, address, role="scaler", region=REGIONS[0])
        await self.processes["scaler"].wait_until_ready(time.monotonic() + READY_TIMEOUT_S)

    async def _start_replicas(self, region: str) -> dict[str, object]:
        """Creates the replicas of a region. Returns the settings of their probe."""
        if not (self.layout.has_redis and region == "us"):
            path = self.directory / f"replica-{region}.sqlite"
            file = self._files[region] = sqlite3.connect(path, isolation_level=None)
            self._stack.callback(file.close)
            file.executescript(
                "PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL;"
                " CREATE TABLE rendezvous_branches (branch_id TEXT PRIMARY KEY)"
            )
            return {"kind": "embedded", "path": str(path)}
        for _ in range(2):
            store = DevStore((region,), delay_s=0)
            self._stack.push_async_callback(store.stop)
            await store.start({})
            url = store.urls[region]
            self._servers.append(await self._stack.enter_async_context(Redis.from_url(url)))
            self.replica_links.append(await self._link(url))
        return {
            "kind": "redis",
            "primary": True,
            "endpoints": [f"redis://{one.address}" for one in self.replica_links],
        }

    async def _start_service(self) -> None:
        settings = {"timers": TIMERS, **(self.layout.replicate or {})}
        service = DevReplicas(LOG_APP, directory=self.directory, settings=settings)
        async with asyncio.timeout(READY_TIMEOUT_S):
            self.service = await self._stack.enter_async_context(service)
        self.operator = Target(",".join(one.grpc_address for one in service.replicas))
        for replica in service.replicas:
            self._add(replica.process, "node", REGIONS[0])

    def _node_command(self, node: DevNode, config_path: Path) -> Sequence[str]:
        _python, _option, _module, *arguments = node_command(node, config_path)
        variables = (
            f"RENDEZVOUS_LIMITS={json.dumps(self.layout.limits.get(node.name, {}))}",
            f"RENDEZVOUS_TIMERS={json.dumps(TIMERS)}",
            f"PYTHONPATH={Path(__file__).parents[2]}",
        )
        return ("env", *variables, sys.executable, "-m", "chaos.running.hooks", *arguments)

    async def _endpoints(self, region: str) -> list[str]:
        endpoints = []
        for node in sorted(self.cluster.nodes, key=lambda node: node.region != region):
            address = node.grpc_address
            if self.layout.has_links and node.region != region:
                link = self.region_links[region, node.name] = await self._link(address)
                address = link.address
            endpoints.append(address)
        return endpoints

    async def _link(self, address: str) -> DelayLink:
        port = int(address.rpartition(":")[2])
        link = DelayLink(target_host=LOOPBACK, target_port=port, one_way_s=0)
        return await self._stack.enter_async_context(link)

    async def _start_monitor(
        self, name: str, endpoints: Sequence[str], watch: Mapping[str, Any]
    ) -> None:
        region = watch["region"]
        address, path = f"{LOOPBACK}:{free_ports(1)[0]}", self.directory / f"{name}.toml"
        settings: dict[str, object] = {"endpoints": endpoints, "http_address": address}
        if issuer := self.cluster.certificates:
            settings |= asdict(
                issuer.issue_for_monitor(name, services=(SERVICE,), regions=(region,))
            )
        path.write_text(to_toml({**settings, "watch": [watch]}), "utf-8")
        await self._start(name, monitor_command(path), address, role="monitor", region=region)

    async def _start(
        self, name: str, command: Sequence[str], address: str, *, role: str, region: str
    ) -> None:
        log_path = self.directory / f"{name}.log"
        process = NodeProcess(name=name, command=command, http_address=address, log_path=log_path)
        self._stack.push_async_callback(process.stop, grace_s=0)
        self._add(process, role, region)
        self._starting.append(process)
        await process.start()

    def _add(self, process: NodeProcess, role: str, region: str) -> None:
        self.processes[process.name] = process
        labels = {"cluster": CLUSTER, "role": role, "node": process.name, "region": region}
        self.targets[process.http_address] = labels

    async def _end_tasks(self) -> None:
        while tasks := list(self._tasks):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=1)
