"""The most that a shard, a gateway and a monitor can do, and what a gateway saves a node."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import redis.asyncio
import uvloop

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster, MonitorSettings
from rendezvous_raft.devcluster.shards import running_gateway
from rendezvous_raft.lab.capacity import Announce, Caller
from rendezvous_raft.lab.local_cluster import (
    PATIENCE_S,
    REGIONS,
    SERVICE,
    cpu_seconds,
    local_cluster,
    until,
)
from rendezvous_raft.lab.per_core import measure_callers
from rendezvous_raft.lab.report import Panel, Report, Row, ratio
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.operations.admin.load import (
    Tally,
    drive,
    load_process,
    load_processes,
    together,
)
from rendezvous_raft.operations.admin.scaling.ceilings import UNITS, Ceilings
from rendezvous_raft.shims.redis import AsyncRedisShim

BACKLOG = 2_000
"""Branches that wait for the monitor in each round."""
SHARD_CALLERS = ("stream", "instrumented", "fleet")
CHANGES_PER_REQUEST = 1 + len(REGIONS)
WARM_UP_S = 0.3
SATURATED_CORES = 0.8
"""A process that used less did not get a whole core, or waited for something else."""


class Saturator(Caller):
    """Loads one part as cheaply as possible, in a load process."""

    loop_factory = staticmethod(uvloop.new_event_loop)

    async def call(self, *, seconds: float) -> Tally:
        """Repeats a unary wait that finds nothing open, the cheapest call for the node behind."""
        known = await self._client.register_request()
        wait = pb.WaitRequestRequest(request_id=known.request_id, min_revision=known.revision)
        message = wait.SerializeToString()
        async with grpc.aio.insecure_channel(self._endpoints) as channel:
            send: Any = channel.unary_unary("/rendezvous.v1.MetadataService/WaitRequest")
            return await drive(
                lambda: send(message, timeout=PATIENCE_S), seconds=seconds, outstanding=128
            )

    async def write(self, *, url: str, count: int) -> Tally:
        """Writes a backlog of posts to Redis."""
        async with redis.asyncio.Redis.from_url(url) as store:
            shim = AsyncRedisShim(self._client, store, SERVICE, regions=REGIONS[:1])

            async def write() -> None:
                with self._client.request():
                    await shim.write("post", b"text")

            return await drive(write, count=count, outstanding=64)


async def measure_ceilings(
    directory: Path, announce: Announce, *, seconds: float, processes: int, file: Path
) -> Report:
    """Saturates one part after the other, and writes their rates to a file for the scaler."""
    report = Report(
        "Ceilings",
        "Each part is loaded alone, with its load on the same machine. A shard has three nodes,"
        " and gets each kind of callers of `bench throughput --callers`. Its ceiling is the lowest"
        " of their rates per core, because the load takes CPU time from the nodes. Cores: what the"
        " busiest node, the gateway or the monitor used.",
        ("kind", "unit", "ceiling", "per_s", "cores", "per_core", "load"),
    )
    shard = await measure_callers(
        directory, announce, kinds=SHARD_CALLERS, seconds=seconds, runs=1, etcd=False, rate=math.inf
    )
    report.problems += shard.problems
    report.tables["shard_loads"] = [_shard_row(row) for row in shard.rows]
    report.rows.append(min(report.tables["shard_loads"], key=lambda row: row["ceiling"]))
    announce("a gateway and a monitor")
    async with _node_with_monitor(directory) as (node, url, monitor_pid):
        async with running_gateway(node.endpoints, directory / "gateway.log") as (address, gateway):
            async with load_processes(processes, Saturator, endpoints=address) as loads:
                await together(loads, "call", seconds=WARM_UP_S)
                load = together(loads, "call", seconds=seconds)
                tally, cpu_s = await _with_cpu(gateway.pid, load)
            report.problems += tally.problems
            calls = len(tally.latencies_ms), tally.seconds, cpu_s
        closes = await _drain_backlogs(node.endpoints, url, monitor_pid, seconds)
    report.rows += [_row("gateway", "unary-wait", *calls), _row("monitor", "backlog", *closes)]
    for row in report.rows:
        if not row["per_s"] >= 1:
            report.problems.append(f"the {row['kind']} did next to nothing; raise --duration")
        if row["kind"] != "shard" and row["cores"] < SATURATED_CORES:
            report.setup += f" The {row['kind']} did not use a whole core, so it may manage more."
    report.panels = [Panel("", report.rows, "ceiling", "{kind}, {load}: {unit}")]
    if not report.problems:
        text = Ceilings(**{row["kind"]: row["ceiling"] for row in report.rows}).as_toml()
        await asyncio.to_thread(file.write_text, text, "utf-8")
        report.setup += f" The ceilings are in {file}."
    return report


def _shard_row(measured: Row) -> Row:
    """Converts requests to changes. Without CPU times, the rate itself is the ceiling."""
    per_s = measured["per_s"] * CHANGES_PER_REQUEST
    row = _row("shard", measured["callers"], per_s, 1, measured["cores"])
    return row if math.isnan(row["per_core"]) else {**row, "ceiling": row["per_core"]}


def _row(kind: str, load: str, count: float, took_s: float, cpu_s: float) -> Row:
    return {
        "kind": kind,
        "unit": UNITS[kind],
        "ceiling": ratio(count, took_s),
        "per_s": ratio(count, took_s),
        "cores": ratio(cpu_s, took_s),
        "per_core": ratio(count, cpu_s),
        "load": load,
    }


async def _with_cpu(pid: int, load: Awaitable[Tally]) -> tuple[Tally, float]:
    before_s = cpu_seconds(pid)
    return await load, cpu_seconds(pid) - before_s


@asynccontextmanager
async def _node_with_monitor(directory: Path) -> AsyncIterator[tuple[DevCluster, str, int]]:
    """Runs one node, Redis and a monitor. Provides the node, Redis' URL and the monitor's pid."""
    server = RedisServer(directory / "redis")
    try:
        await server.start()
        probe = {"kind": "redis", "endpoints": [server.url]}
        monitor = MonitorSettings(service=SERVICE, region=REGIONS[0], probe=probe)
        settings = ClusterSettings(
            node_count=1, regions=REGIONS, data_dir=directory / "node", monitors=(monitor,)
        )
        async with DevCluster(settings, report=lambda _event: None) as node:
            yield node, server.url, node.process(monitor.name).pid
    finally:
        await server.kill()


async def _drain_backlogs(
    endpoint: str, url: str, pid: int, seconds: float
) -> tuple[int, float, float]:
    """Pauses a monitor while a backlog is written, and times it while nothing else runs.

    Returns the number of closes, the time that they took, and the monitor's CPU time.
    """
    closes, took_s, before_s = 0, 0.0, cpu_seconds(pid)
    async with (
        AsyncClient(endpoint) as client,
        load_processes(1, Saturator, endpoints=endpoint) as loads,
    ):

        async def is_drained() -> bool:
            return not (await client.cluster_status()).branches_open

        while took_s < seconds:
            os.kill(pid, signal.SIGSTOP)
            try:
                tally = await together(loads, "write", url=url, count=BACKLOG)
            finally:
                os.kill(pid, signal.SIGCONT)
            began_s = time.monotonic()
            if tally.problems:
                raise ChildProcessError(f"the backlog is incomplete: {', '.join(tally.problems)}")
            await until(is_drained, "the monitor did not close its backlog", interval_s=0.01)
            closes, took_s = closes + BACKLOG, took_s + time.monotonic() - began_s
    return closes, took_s, cpu_seconds(pid) - before_s


async def measure_gateway(
    directory: Path, announce: Announce, *, seconds: float, outstanding: int
) -> Report:
    """Measures the CPU time of the leader for unary calls, with a gateway and without."""
    report = Report(
        "Unary calls through a gateway",
        "Three nodes, the gateway and the load share one machine. CPU times are per call, and the"
        " server is the leader.",
        ("call", "route", "per_s", "p50_ms", "server_cpu_ms", "gateway_cpu_ms"),
    )
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(local_cluster(directory))
        leader = cluster.nodes[0]
        starting = running_gateway(leader.grpc_address, directory / "gateway.log")
        address, gateway = await stack.enter_async_context(starting)
        for route, endpoint in (("direct", leader.grpc_address), ("gateway", address)):
            announce(route)
            async with load_process(Caller, endpoints=endpoint, pipeline=False) as caller:
                request_id, revision = await caller.call("settle_one")
                settled = {"request_id": request_id, "revision": revision}
                for call, more in (("register", {}), ("wait", settled)):
                    load = partial(together, [caller], call, outstanding=outstanding, **more)
                    await load(seconds=WARM_UP_S)
                    before_s = cpu_seconds(gateway.pid)
                    pid = cluster.process(leader.name).pid
                    tally, cpu_s = await _with_cpu(pid, load(seconds=seconds))
                    report.problems += tally.problems
                    report.rows.append(
                        {"call": call, "route": route, **tally.figures}
                        | {"server_cpu_ms": tally.each(cpu_s) * 1e3}
                        | {"gateway_cpu_ms": tally.each(cpu_seconds(gateway.pid) - before_s) * 1e3}
                    )
    for direct, through in zip(report.rows[:2], report.rows[2:], strict=True):
        name = f"{direct['call']}: gateway to direct, by the node's CPU time"
        report.ratios[name] = ratio(direct["server_cpu_ms"], through["server_cpu_ms"])
    report.panels = [Panel("", report.rows, "server_cpu_ms", "{call}, {route}")]
    return report
