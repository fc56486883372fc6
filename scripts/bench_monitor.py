#!/usr/bin/env python3
"""Measures the CPU time of a monitor with many open branches, and how fast it closes others.

    python scripts/bench_monitor.py
    python scripts/bench_monitor.py --branches 10000 --seconds 30 --without-stream

Starts a Redis server, a node in this process, and a monitor in a separate process. Registers
branches whose data never arrives. Then writes other data at a steady rate, and measures the time
from the answer of Redis until the node has closed the branch. With `--without-stream`, the writer
adds no entries to the stream of Redis, so the monitor has to find everything with probes.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import secrets
import statistics
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

from rendezvous_raft import AsyncClient, BranchSpec
from rendezvous_raft.client.results import SubscriptionEventKind
from rendezvous_raft.devcluster.node_process import NodeProcess, fetch_status
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.redis import RedisServer, connect
from rendezvous_raft.protocol.markers import MARKER_TTL_S, marker_key
from rendezvous_raft.shims.redis import add_marker
from rendezvous_raft.testing import TestServer

SERVICE, REGION = "post-storage", "eu"
START_S = 60.0


async def register(client: AsyncClient, count: int) -> None:
    """Registers branches whose data never arrives, 1,000 in each request."""
    for start in range(0, count, 1_000):
        specs = [BranchSpec(SERVICE, regions=(REGION,)) for _ in range(min(1_000, count - start))]
        with client.request():
            await client.register_branches(specs, timeout=START_S)


async def fetch_totals(http_address: str) -> tuple[float, float]:
    """Returns the CPU time that the monitor has used, and how many branches it has probed for."""
    page = await asyncio.to_thread(urllib.request.urlopen, f"http://{http_address}/metrics")
    text = page.read().decode()
    cpu_s, probes = (
        sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE)))
        for name in ("process_cpu_seconds_total", "rendezvous_monitor_probes_total")
    )
    return cpu_s, probes


async def measure(client: AsyncClient, redis_port: int, options: argparse.Namespace) -> list[float]:
    """Writes data for some seconds. Returns the time until each branch was closed, in ms."""
    written_s: dict[str, float] = {}
    closed_s: dict[str, float] = {}
    closed = asyncio.Event()

    async def follow() -> None:
        async for event in client.subscribe(SERVICE, REGION):
            if event.kind is SubscriptionEventKind.CLOSED:
                closed_s[event.branch_id] = time.perf_counter()
                closed.set()

    ends_s = time.perf_counter() + options.seconds
    following = asyncio.create_task(follow())
    store = connect(redis_port)
    while time.perf_counter() < ends_s:
        branch_id = f"post-{secrets.token_hex(8)}"
        with client.request():
            await client.register_branch(SERVICE, regions=[REGION], branch_id=branch_id)
        await asyncio.sleep(options.lag_ms / 1_000)
        async with store.pipeline(transaction=True) as transaction:
            if options.without_stream:
                transaction.set(marker_key(branch_id), "", ex=MARKER_TTL_S)
            else:
                add_marker(transaction, branch_id, SERVICE)
            await transaction.execute()
        written_s[branch_id] = time.perf_counter()
    while written_s.keys() - closed_s.keys():
        closed.clear()
        await closed.wait()
    following.cancel()
    await store.aclose()
    return [(closed_s[branch_id] - at_s) * 1_000 for branch_id, at_s in written_s.items()]


async def run(options: argparse.Namespace, directory: Path) -> None:
    """Starts everything, measures, and prints the result."""
    server = RedisServer(directory)
    await server.start()
    http_address = f"{LOOPBACK}:{free_ports(1)[0]}"
    with TestServer() as node:
        command = (
            *(sys.executable, "-m", "rendezvous_raft", "monitor", "run", "--datastore", "redis"),
            *("--service", SERVICE, "--region", REGION, "--endpoint", server.url),
            *("--endpoints", node.address, "--http-address", http_address),
        )
        monitor = NodeProcess(
            name="the monitor",
            command=command,
            http_address=http_address,
            log_path=directory / "monitor.log",
        )
        try:
            async with AsyncClient(node.address, region=REGION) as client:
                await register(client, options.branches)
                await monitor.start()
                await monitor.wait_until_ready(time.monotonic() + START_S)
                before, began_s = await fetch_totals(http_address), time.perf_counter()
                lags_ms = sorted(await measure(client, server.port, options))
                after, took_s = await fetch_totals(http_address), time.perf_counter() - began_s
                status: dict[str, Any] = await fetch_status(http_address)
        finally:
            await monitor.stop()
            await server.stop()
    cores, probes_per_s = ((new - old) / took_s for new, old in zip(after, before, strict=True))
    (watch,) = status["watches"]
    print(f"{watch['pending']} open branches, the feeds are trusted: {watch['feeds_trusted']}")
    print(f"the monitor uses {cores:.2f} cores and probes for {probes_per_s:.0f} branches/s")
    print(
        f"from the write to the close, {len(lags_ms)} times:"
        f" p50 {statistics.median(lags_ms):.1f} ms, p99 {lags_ms[int(len(lags_ms) * 0.99)]:.1f} ms"
    )


def main() -> None:
    """Parses the arguments and runs the measurement."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--branches", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--lag-ms", type=float, default=20.0, help="from registration to write")
    parser.add_argument("--without-stream", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(run(options, Path(directory)))


if __name__ == "__main__":
    main()
