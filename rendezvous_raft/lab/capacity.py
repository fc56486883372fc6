"""What a cluster manages on its own: registrations, waits, memory and failover."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import grpc
import uvloop

from rendezvous_raft.admin.load import LoadProcess, Tally, drive, load_process
from rendezvous_raft.client import AsyncClient, BranchSpec
from rendezvous_raft.client.results import RegisterBranchResult
from rendezvous_raft.devcluster.cluster import DevCluster
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import LOOPBACK
from rendezvous_raft.lab.etcd import etcd_cluster, put_with_h2load
from rendezvous_raft.lab.local_cluster import (
    PATIENCE_S,
    REGIONS,
    SERVICE,
    agreed_leader,
    cpu_seconds,
    local_cluster,
    metrics_of,
    total,
    until,
)
from rendezvous_raft.lab.report import Panel, Report, Row, ratio

Announce = Callable[[str], None]
"""Tells the user what is being measured now."""
FILL_OUTSTANDING = 1_000
WARM_UP_CALLS = 200
SETUP = "Three nodes and the load share one machine. Every write is durable on a majority."


@dataclass(frozen=True, slots=True)
class Point:
    """One measurement of the throughput."""

    outstanding: int
    regions: int = 2
    datastores: int = 1
    """Branches in each call."""
    open_requests: int = 0
    """The cluster is first filled up to so many."""


EVALUATION = (
    *([Point(clients, regions) for clients in range(200, 1_001, 200)] for regions in (1, 10, 100)),
    [Point(200, datastores=datastores) for datastores in (1, 5, 10, 15, 20, 100)],
)
"""The series of the original's evaluation."""
PUBLISHED = (
    (Point(200, regions=1), 4_796.9, 41.7),
    (Point(1_000, regions=1), 9_130.9, 109.7),
    (Point(200, regions=10), 4_727.2, 42.3),
    (Point(1_000, regions=10), 8_470.4, 118.3),
    (Point(200, regions=100), 4_490.8, 44.6),
    (Point(1_000, regions=100), 6_632.0, 151.0),
    (Point(200, datastores=20), 4_247.0, 46.0),
)
"""Requests per second and mean latency in ms, as the authors of the original have published."""
PUBLISHED_SETUP = (
    "The rows of the original are published figures, not measured here: one server with 4 vCPUs,"
    " in memory and not replicated, and a separate machine for each 200 clients. Its clients each"
    " add branches to one request. Here, each call creates a request."
)


class Caller:
    """Calls a cluster through the SDK, in a load process."""

    def __init__(self, *, endpoints: str, pipeline: bool = True) -> None:
        self._client = AsyncClient(endpoints, region="us", timeout=PATIENCE_S, pipeline=pipeline)

    async def register(self, *, regions: int = 2, datastores: int = 1, **load: Any) -> Tally:
        """Registers a new request with each call, with a branch for each datastore."""
        names = [*REGIONS, *(f"region-{number}" for number in range(regions))][:regions]
        branches = [
            BranchSpec(service=f"{SERVICE}-{number}", regions=names, monitored=False)
            for number in range(datastores)
        ]

        async def register_all() -> None:
            with self._client.request():
                await self._client.register_branches(branches)

        return await drive(register_all if datastores > 1 else lambda: self._open(names), **load)

    async def settle(self, **load: Any) -> Tally:
        """Registers requests, and closes each in one region after the other."""
        return await drive(self.settle_one, **load)

    async def settle_one(self) -> tuple[str, int]:
        """Registers and closes a request. Returns its id, and the revision of the last close."""
        branch = await self._open()
        closes = [await self._client.close_branch(branch.branch_id, one) for one in REGIONS]
        return branch.request_id, closes[-1].revision

    async def wait(self, *, request_id: str, revision: int, **load: Any) -> Tally:
        """Waits for a request again and again."""
        return await drive(lambda: self._wait(request_id, revision), **load)

    async def release(self, *, parked: int, closes: int) -> Tally:
        """Closes one branch at a time and times its wait, while `parked` others stay blocked."""
        waits: list[tuple[str, asyncio.Task[float]]] = []

        async def park() -> None:
            branch = await self._open()
            wait = asyncio.create_task(self._wait(branch.request_id, branch.revision))
            waits.append((branch.branch_id, wait))

        async def are_parked() -> bool:
            for _, wait in waits:
                if wait.done():
                    raise RuntimeError(f"a wait ended before its close: {wait.exception()!r}")
            return (await self._client.cluster_status()).waits_in_progress >= len(waits)

        tally = Tally(errors=(await drive(park, count=parked + closes, outstanding=64)).errors)
        await until(are_parked, "the node did not park all waits")
        for branch_id, wait in waits[:closes]:
            began_s = time.monotonic()
            await self._client.close_branch(branch_id, "us")
            tally.latencies_ms.append((await wait - began_s) * 1_000)
        return tally

    async def kill(self, *, pid: int, endpoints: str) -> float:
        """Kills a node. Returns the milliseconds until a new write is acknowledged."""
        async with AsyncClient(endpoints, timeout=PATIENCE_S) as self._client:
            last = await self._open()
            began_s = time.monotonic()
            os.kill(pid, signal.SIGKILL)
            await self._open()
            failover_s = time.monotonic() - began_s
            await self._client.check_request(last.request_id)  # raises if the write was lost
        return failover_s * 1_000

    async def _open(self, regions: Sequence[str] = REGIONS) -> RegisterBranchResult:
        with self._client.request():
            return await self._client.register_branch(SERVICE, regions=regions, monitored=False)

    async def _wait(self, request_id: str, revision: int) -> float:
        await self._client.wait_request(
            request_id, service=SERVICE, min_revision=revision, on_timeout="raise"
        )
        return time.monotonic()


class EmptyServer:
    """Answers RegisterBranch without looking at it, on the same event loop as a node."""

    loop_factory = staticmethod(uvloop.new_event_loop)

    async def listen(self) -> str:
        """Starts to serve, and returns the address."""

        async def answer(_request: bytes, _context: object) -> bytes:
            return b""

        methods: Any = {"RegisterBranch": grpc.unary_unary_rpc_method_handler(answer)}
        service = grpc.method_handlers_generic_handler("rendezvous.v1.MetadataService", methods)
        self._server = grpc.aio.server(handlers=[service])
        port = self._server.add_insecure_port(f"{LOOPBACK}:0")
        await self._server.start()
        return f"{LOOPBACK}:{port}"


async def measure_throughput(
    directory: Path,
    announce: Announce,
    *,
    series: Sequence[Sequence[Point]],
    seconds: float,
    processes: int,
    unary: bool,
    etcd: bool,
) -> Report:
    """Measures registrations at the leader. Each series begins with a new cluster."""
    report = Report(
        "Registrations",
        f"{SETUP} CPU times are per call, and the server is the leader.",
        (
            *("system", "outstanding", "regions", "datastores", "open_requests"),
            *("per_s", "mean_ms", "p99_ms", "server_cpu_ms"),
        ),
    )

    async def measure(
        system: str, point: Point, pids: Sequence[int], load: Awaitable[Tally]
    ) -> None:
        """Adds a row. `pids` are those of the server and of the load."""
        announce(f"{system}, {point.outstanding} outstanding")
        before = [cpu_seconds(pid) for pid in pids]
        tally = await load
        server, *loads = (cpu_seconds(pid) - was for pid, was in zip(pids, before, strict=True))
        report.problems += (f"{system}: {problem}" for problem in tally.problems)
        report.rows.append(
            {"system": system, **asdict(point), **tally.figures}
            | {"server_cpu_ms": tally.each(server) * 1e3}
            | {"load_cpu_ms": tally.each(sum(loads) if loads else math.nan) * 1e3}
        )

    for points in series:
        async with local_cluster(directory) as cluster:
            leader = cluster.nodes[0]
            async with _callers(leader.grpc_address, processes, unary=unary) as callers:
                pids = [cluster.process(leader.name).pid, *(caller.pid for caller in callers)]
                for point in points:
                    await _fill(leader.grpc_address, point.open_requests, announce)
                    await measure("rendezvous", point, pids, _register(callers, point, seconds))
    plain = [Point(n) for n in dict.fromkeys(p.outstanding for points in series for p in points)]
    if unary:
        async with (
            load_process(EmptyServer) as server,
            _callers(await server.call("listen"), processes, unary=True) as callers,
        ):
            pids = [server.pid, *(caller.pid for caller in callers)]
            for point in plain:
                await measure("empty handler", point, pids, _register(callers, point, seconds))
    if etcd:
        async with etcd_cluster(directory) as members:
            address, pid = next(iter(members.items()))
            for point in plain:
                puts = put_with_h2load(address, directory, point.outstanding, seconds)
                await measure("etcd Put", point, [pid], puts)
    if series is EVALUATION:
        _add_published(report)
    else:
        _compare(report)
    return report


@asynccontextmanager
async def _callers(endpoint: str, count: int, *, unary: bool) -> AsyncIterator[list[LoadProcess]]:
    async with AsyncExitStack() as stack:
        callers = []
        for _ in range(count):
            caller = load_process(Caller, endpoints=endpoint, pipeline=not unary)
            callers.append(await stack.enter_async_context(caller))
            await callers[-1].call("register", count=WARM_UP_CALLS, outstanding=16)
        yield callers


async def _register(callers: Sequence[LoadProcess], point: Point, seconds: float) -> Tally:
    load = {"regions": point.regions, "datastores": point.datastores, "seconds": seconds}
    calls = (
        caller.call("register", outstanding=(point.outstanding + place) // len(callers), **load)
        for place, caller in enumerate(callers)
    )
    return Tally.merge(await asyncio.gather(*calls))


async def _fill(endpoint: str, requests: int, announce: Announce) -> None:
    """Registers open requests until the cluster has so many."""
    async with AsyncClient(endpoint, timeout=PATIENCE_S) as client:
        missing = requests - (await client.cluster_status()).requests
    if missing > 0:
        announce(f"filling the cluster with {requests:,} requests")
        async with load_process(Caller, endpoints=endpoint) as caller:
            answer = await caller.call("register", count=missing, outstanding=FILL_OUTSTANDING)
        if problems := Tally(**answer).problems:
            raise ChildProcessError(f"the cluster was not filled: {', '.join(problems)}")


def _compare(report: Report) -> None:
    """Relates the first row of each load to the other systems, and the other shapes to it."""
    fields = ("regions", "datastores", "open_requests")
    varied = [key for key in fields if len({row[key] for row in report.rows}) > 1]
    shape = "".join(f", {key.replace('_', ' ')}: {{{key}}}" for key in varied)
    first: dict[int, Row] = {}
    for row in report.rows:
        base = first.setdefault(row["outstanding"], row)
        if row is not base:
            one, other = (row, base) if row["system"] == base["system"] else (base, row)
            names = [f"{{system}}{shape}".format_map(side) for side in (one, other)]
            name = f"{row['outstanding']} outstanding: {' to '.join(names)}"
            report.ratios[name] = ratio(one["per_s"], other["per_s"])
    title, label = "by outstanding calls", f"{{system}}{shape}"
    report.panels = [Panel(title, report.rows, "mean_ms", label, "per_s", "outstanding")]


def _add_published(report: Report) -> None:
    report.title, report.setup = "The original's evaluation", f"{report.setup} {PUBLISHED_SETUP}"
    report.columns = tuple(key for key in report.columns if key != "open_requests")
    peak = max(row["per_s"] for row in report.rows)
    report.ratios["our peak to the published peak"] = peak / max(row[1] for row in PUBLISHED)
    report.rows += (
        {"system": "original", "published": True, **asdict(point), "per_s": rate, "mean_ms": mean}
        for point, rate, mean in PUBLISHED
    )
    clients = [row for row in report.rows if row["regions"] != 2]
    stores = [row for row in report.rows if row["regions"] == 2]
    label = "{system}, regions: {regions}"
    report.panels = [
        Panel("by clients", clients, "mean_ms", label, "per_s", "outstanding"),
        Panel("by datastores, 200 clients", stores, "mean_ms", label, "per_s", "datastores"),
    ]


async def measure_waits(
    directory: Path,
    announce: Announce,
    *,
    outstanding: Sequence[int],
    seconds: float,
    parked: int,
    closes: int,
) -> Report:
    """Measures waits at a follower: those that find nothing open, and those that a close ends."""
    report = Report(
        "Waits at a follower",
        f"{SETUP} A release lasts from the call that closes a branch until its wait has returned.",
        ("wait", "count", "per_s", "p50_ms", "p99_ms", "messages_to_leader"),
    )
    async with (
        local_cluster(directory) as cluster,
        load_process(Caller, endpoints=cluster.nodes[1].grpc_address) as caller,
    ):

        async def messages() -> int:
            metrics = await metrics_of(node.http_address for node in cluster.nodes)
            return int(total(metrics, "rendezvous_raft_messages_to_leader_total"))

        request_id, revision = await caller.call("settle_one")
        load = {"request_id": request_id, "revision": revision, "seconds": seconds}
        for count in outstanding:
            announce(name := f"nothing open, {count} outstanding")
            before = await messages()
            tally = Tally(**await caller.call("wait", outstanding=count, **load))
            sent = await messages() - before
            report.rows.append({"wait": name, **tally.figures, "messages_to_leader": sent})
            report.problems += tally.problems
            report.problems += [f"{name}: {sent} messages went to the leader"] * bool(sent)
        announce(name := f"release, {parked} parked")
        tally = Tally(**await caller.call("release", parked=parked, closes=closes))
        report.rows.append({"wait": name, **tally.figures})
        report.problems += tally.problems
    report.panels = [
        Panel("rate", report.rows[:-1], "per_s", "{wait}"),
        Panel("latency", report.rows, "p99_ms", "{wait}"),
    ]
    return report


async def measure_memory(directory: Path, announce: Announce, *, requests: int) -> Report:
    """Measures how a follower grows with open requests, and another one with settled ones."""
    report = Report(
        "Memory of a request",
        "Bytes per request with one branch in two regions, at a follower. Resident: the growth of"
        " the process, with its log and buffers. Restarted: the same after a snapshot and a"
        " restart. Estimated: what counts against state_bytes_max.",
        ("requests", "count", "resident", "restarted", "estimated", "snapshot"),
    )
    filled = []
    async with AsyncExitStack() as stack:
        for kind, method in (("open", "register"), ("settled", "settle")):
            announce(f"{requests:,} {kind} requests")
            cluster = await stack.enter_async_context(local_cluster(directory))
            empty = await metrics_of([cluster.nodes[1].http_address])
            async with load_process(Caller, endpoints=cluster.nodes[0].grpc_address) as caller:
                answer = await caller.call(method, count=requests, outstanding=FILL_OUTSTANDING)
            filled.append((kind, cluster, empty, Tally(**answer)))
        announce("measuring")
        for kind, cluster, empty, tally in filled:
            growth = await _growth(cluster, empty)
            sizes = {key: tally.each(size) for key, size in growth.items()}
            report.rows.append({"requests": kind, "count": len(tally.latencies_ms), **sizes})
            report.problems += tally.problems
    bars = [
        {"name": f"{row['requests']}, {key}", "bytes": row[key]}
        for row, key in itertools.product(report.rows, report.columns[2:])
    ]
    report.panels = [Panel("", bars, "bytes", "{name}")]
    return report


async def _growth(cluster: DevCluster, empty: str) -> dict[str, float]:
    """Returns by how many bytes the first follower has grown since it had the metrics `empty`."""
    node = cluster.nodes[1]

    async def grown(name: str) -> float:
        return (total(await metrics_of([node.http_address]), name) or math.nan) - total(empty, name)

    async with AsyncClient(node.grpc_address, timeout=10 * PATIENCE_S) as client:
        await client.list_requests(page_size=1)  # now the follower has applied all writes
        sizes = {
            "resident": await grown("process_resident_memory_bytes"),
            "estimated": await grown("rendezvous_state_bytes"),
            "snapshot": (await client.take_snapshot()).size_bytes,
        }
    await _restart(cluster.process(node.name))
    return {**sizes, "restarted": await grown("process_resident_memory_bytes")}


async def _restart(process: NodeProcess) -> None:
    process.kill()
    await process.wait_exit()
    await process.start()
    await process.wait_until_ready(time.monotonic() + 10 * PATIENCE_S)


async def measure_failover(directory: Path, announce: Announce, *, kills: int) -> Report:
    """Kills the leader again and again. It rejoins before the next kill."""
    report = Report(
        "Failover",
        f"{SETUP} The time from a SIGKILL of the leader until a new write is acknowledged, for a"
        " client that was connected to the leader.",
        ("count", "p50_ms", "mean_ms", "worst_ms"),
    )
    tally = Tally()
    async with (
        local_cluster(directory) as cluster,
        load_process(Caller, endpoints=cluster.endpoints) as caller,
    ):
        announce(f"killing the leader {kills} times")
        for _ in range(kills):
            leader = await agreed_leader(cluster)
            others = [node.grpc_address for node in cluster.nodes if node != leader]
            endpoints = ",".join([leader.grpc_address, *others])
            process = cluster.process(leader.name)
            tally.latencies_ms.append(
                await caller.call("kill", pid=process.pid, endpoints=endpoints)
            )
            await process.wait_exit()
            await _restart(process)
    report.rows.append({**tally.figures, "all_ms": tally.latencies_ms})
    points = [{"kill": n, "ms": ms} for n, ms in enumerate(tally.latencies_ms, start=1)]
    report.panels = [Panel("", points, "ms", "until the next write", "kill")]
    return report
