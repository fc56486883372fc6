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
from functools import partial
from pathlib import Path
from random import randrange
from typing import Any, Literal, NamedTuple

import grpc
import uvloop

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client import AsyncClient, BranchSpec, Client
from rendezvous_raft.client.results import RegisterBranchResult
from rendezvous_raft.devcluster.cluster import DevCluster
from rendezvous_raft.devcluster.topology import LOOPBACK, DevNode
from rendezvous_raft.lab.etcd import etcd_call, etcd_cluster, h2load
from rendezvous_raft.lab.local_cluster import (
    PATIENCE_S,
    REGIONS,
    SERVICE,
    agreed_leader,
    cpu_seconds,
    local_cluster,
    metrics_of,
    restart,
    total,
    until,
)
from rendezvous_raft.lab.report import Panel, Report, Row, ratio
from rendezvous_raft.operations.admin.load import (
    LoadProcess,
    Tally,
    drive,
    load_process,
    load_processes,
    together,
)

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


class Load(NamedTuple):
    """Who sends which call. Each blocking caller is a process."""

    sender: Literal["concurrent", "blocking", "h2load"]
    outstanding: int
    call: Literal["alike", "varied", "wait"]


LOADS = {
    "one-wait": Load("blocking", 1, "wait"),
    "unary-wait": Load("h2load", 64, "wait"),
    "one": Load("blocking", 1, "varied"),
    "workers": Load("blocking", 8, "varied"),
    "unary": Load("h2load", 64, "alike"),
    "varied": Load("concurrent", 64, "varied"),
    "alike": Load("concurrent", 64, "alike"),
}
"""Those that add least to the state come first, because all share one cluster."""


def varied_branch() -> dict[str, Any]:
    """Returns the arguments of a registration with a random service, tag and locator."""
    names = {"service": f"{SERVICE}-{randrange(12)}", "tag": f"write-{randrange(9)}"}  # noqa: S311
    return {**names, "locator": os.urandom(12), "regions": REGIONS, "monitored": False}


class Caller:
    """Calls a cluster through the SDK, in a load process."""

    def __init__(self, *, endpoints: str, pipeline: bool = True) -> None:
        self._client = AsyncClient(endpoints, region="us", timeout=PATIENCE_S, pipeline=pipeline)
        self._endpoints = endpoints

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

    async def register_varied(self, **load: Any) -> Tally:
        """Registers a new request with each call, and no two have the same branch."""
        return await drive(self._open_varied, **load)

    async def block(self, *, wait: dict[str, Any], seconds: float) -> Tally:
        """Repeats a wait with the synchronous client. Without one, registers varied branches."""

        def register() -> None:
            with client.request():
                client.register_branch(**varied_branch())

        with Client(self._endpoints, region="us", timeout=PATIENCE_S) as client:
            call = partial(client.wait_request, on_timeout="raise", **wait) if wait else register
            return await asyncio.to_thread(_repeat, call, seconds)

    async def block_etcd(self, *, reads: bool, seconds: float) -> Tally:
        """Does the counterpart of `block` with a member of etcd."""
        path, body = etcd_call(reads=reads)
        with grpc.insecure_channel(self._endpoints, [("grpc.enable_http_proxy", 0)]) as channel:
            call: Any = channel.unary_unary(path)
            return await asyncio.to_thread(_repeat, partial(call, body, PATIENCE_S), seconds)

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

    async def _open_varied(self) -> RegisterBranchResult:
        with self._client.request():
            return await self._client.register_branch(**varied_branch())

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
                puts = h2load(
                    address, etcd_call(reads=False), directory, point.outstanding, seconds
                )
                await measure("etcd Put", point, [pid], puts)
    if series is EVALUATION:
        _add_published(report)
    else:
        _compare(report)
    return report


@asynccontextmanager
async def _callers(endpoint: str, count: int, *, unary: bool) -> AsyncIterator[list[LoadProcess]]:
    async with load_processes(count, Caller, endpoints=endpoint, pipeline=not unary) as callers:
        await together(callers, "register", count=WARM_UP_CALLS, outstanding=16)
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


async def measure_loads(
    directory: Path, announce: Announce, *, names: Sequence[str], seconds: float, etcd: bool
) -> Report:
    """Sends each load to a follower, and then perhaps its counterpart to a follower of etcd."""
    columns = ("load", "system", "per_s", "mean_ms", "p99_ms")
    report = Report("Single calls", f"{SETUP} All calls go to a follower.", columns)

    def add(name: str, system: str, tally: Tally) -> None:
        report.rows.append({"load": name, "system": system, **tally.figures})
        report.problems += (f"{name}, {system}: {problem}" for problem in tally.problems)

    async with local_cluster(directory) as cluster:
        for name in names:
            announce(name)
            add(name, "rendezvous", await _send(LOADS[name], cluster.nodes[1], directory, seconds))
    if etcd:
        async with etcd_cluster(directory) as (_, member, _):
            await h2load(member, etcd_call(reads=False), directory, 1, 1)  # adds the key to read
            for name, ours in [(row["load"], row["per_s"]) for row in report.rows]:
                announce(f"{name}, etcd")
                count, reads = LOADS[name].outstanding, LOADS[name].call == "wait"
                if LOADS[name].sender == "blocking":
                    async with load_processes(count, Caller, endpoints=member) as callers:
                        tally = await together(callers, "block_etcd", reads=reads, seconds=seconds)
                else:
                    tally = await h2load(member, etcd_call(reads=reads), directory, count, seconds)
                add(name, "etcd", tally)
                report.ratios[f"{name}: ours to etcd"] = ratio(ours, tally.figures["per_s"])
    report.panels = [Panel("", report.rows, "per_s", "{load}, {system}")]
    return report


async def _send(load: Load, node: DevNode, directory: Path, seconds: float) -> Tally:
    """Sends a load to a node. Its waits find nothing open, and need no message to the leader."""
    address, processes = node.grpc_address, load.outstanding if load.sender == "blocking" else 1
    async with _callers(address, processes, unary=False) as callers:
        request_id, revision = await callers[0].call("settle_one")
        wait = {"request_id": request_id, "min_revision": revision} if load.call == "wait" else {}
        if load.sender == "blocking":
            return await together(callers, "block", wait=wait, seconds=seconds)
        if load.sender == "concurrent":
            method = "register" if load.call == "alike" else "register_varied"
            return await together(callers, method, outstanding=load.outstanding, seconds=seconds)
    method = "WaitRequest" if wait else "RegisterBranch"
    fields = wait or {"branch": {"service": SERVICE, "regions": REGIONS, "monitored": False}}
    body = getattr(pb, f"{method}Request")(**fields).SerializeToString()
    call = f"/rendezvous.v1.MetadataService/{method}", body
    return await h2load(address, call, directory, load.outstanding, seconds, node.http_address)


def _repeat(call: Callable[[], object], seconds: float) -> Tally:
    call()  # connects
    tally, began_s = Tally(), time.monotonic()
    while tally.seconds < seconds:
        with tally.timing():
            call()
        tally.seconds = time.monotonic() - began_s
    return tally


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
    await restart(cluster.process(node.name))
    return {**sizes, "restarted": await grown("process_resident_memory_bytes")}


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
            await restart(process)
    report.rows.append({**tally.figures, "all_ms": tally.latencies_ms})
    points = [{"kill": n, "ms": ms} for n, ms in enumerate(tally.latencies_ms, start=1)]
    report.panels = [Panel("", points, "ms", "until the next write", "kill")]
    return report
