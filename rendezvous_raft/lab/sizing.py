#!/usr/bin/env python3
"""Measures what a request costs a cluster: CPU time, memory, disk and network.

    python scripts/bench_sizing.py
    python scripts/bench_sizing.py --rate 100 --rate 200 --seconds 20

Starts three nodes on this machine, in regions that are 90 to 200 ms apart. Each request registers
one branch in two regions, waits in the second region, and closes the branch in both. The requests
begin at a fixed rate. Then fills the state with open requests, and lets each node take a snapshot.

The figures of the nodes are those of their metrics: `process_cpu_seconds_total`,
`process_resident_memory_bytes` and `rendezvous_state_bytes`.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from urllib.request import urlopen

from rendezvous_raft import AsyncClient
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.topology import DevNode, RegionLatencies

REGIONS = ("eu", "us", "ap")
RTT_MS = "eu-us=90,eu-ap=160,us-ap=200"
SERVICE = "post-storage"
OUTSTANDING = 1_000
"""Registrations in flight while the state is filled."""
METRICS = (
    "process_cpu_seconds_total",
    "process_resident_memory_bytes",
    "rendezvous_state_bytes",
    "rendezvous_raft_is_leader",
)


async def read_metrics(node: DevNode) -> tuple[float, ...]:
    """Returns the values of `METRICS` at a node."""

    def fetch() -> str:
        with urlopen(f"http://{node.http_address}/metrics", timeout=10) as answer:
            return str(answer.read(), "utf-8")

    lines = (line.rpartition(" ") for line in (await asyncio.to_thread(fetch)).splitlines())
    values = {name: text for name, _, text in lines}
    return tuple(float(values[name]) for name in METRICS)


async def read_all(nodes: Sequence[DevNode]) -> list[tuple[float, ...]]:
    """Returns the values of `METRICS` at each node."""
    return await asyncio.gather(*(read_metrics(node) for node in nodes))


def sent_bytes(cluster: DevCluster) -> int:
    """Returns the bytes that the nodes have sent to each other."""
    counts = (link.statistics() for link in cluster.links.values())
    return sum(count.bytes_to_target + count.bytes_from_target for count in counts)


def disk_bytes(directory: Path) -> int:
    """Returns the room that the files in a directory take on the disk."""
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file())


async def use(writer: AsyncClient, reader: AsyncClient) -> None:
    """Makes one request: a registration, a wait in the other region, and two closes."""
    with writer.request() as request:
        branch = await writer.register_branch(SERVICE, regions=["eu", "us"])
        revision = branch.revision
    wait = reader.wait_request(request.request_id, service=SERVICE, min_revision=revision)
    async with asyncio.TaskGroup() as calls:
        calls.create_task(wait)
        calls.create_task(writer.close_branch(branch.branch_id, "eu"))
        calls.create_task(reader.close_branch(branch.branch_id, "us"))


async def load(
    cluster: DevCluster, clients: Sequence[AsyncClient], rate: int, seconds: int
) -> None:
    """Begins `rate` requests per second, and prints what one of them cost."""
    before, sent_before = await read_all(cluster.nodes), sent_bytes(cluster)
    began_s = time.perf_counter()
    async with asyncio.TaskGroup() as requests:
        for number in range(rate * seconds):
            await asyncio.sleep(max(0.0, began_s + number / rate - time.perf_counter()))
            requests.create_task(use(clients[0], clients[1]))
    elapsed_s = time.perf_counter() - began_s
    after, sent = await read_all(cluster.nodes), sent_bytes(cluster) - sent_before
    count = rate * seconds
    cpu_ms = [(new[0] - old[0]) / count * 1000 for old, new in zip(before, after, strict=True)]
    (leader,) = {
        node.region for node, values in zip(cluster.nodes, after, strict=True) if values[3]
    }
    columns = "   ".join(
        f"{node.region} {ms:.2f} ms" for node, ms in zip(cluster.nodes, cpu_ms, strict=True)
    )
    print(
        f"{count / elapsed_s:.0f} requests/s: CPU time per request {columns} (leader: {leader});"
        f" {sent / count / 1000:.1f} kB between the nodes",
        flush=True,
    )


async def fill(cluster: DevCluster, client: AsyncClient, count: int, directory: Path) -> None:
    """Registers `count` branches that stay open, and prints the memory and disk that they take."""
    before = await read_all(cluster.nodes)
    numbers = iter(range(count))

    async def caller() -> None:
        for _ in numbers:
            with client.request():
                await client.register_branch(SERVICE, regions=["eu", "us"], timeout=60)

    await asyncio.gather(*(caller() for _ in range(OUTSTANDING)))
    after = await read_all(cluster.nodes)
    for node, old, new in zip(cluster.nodes, before, after, strict=True):
        print(
            f"{node.region}: {count} open requests take {(new[1] - old[1]) / count:.0f} bytes of"
            f" memory each, estimated as {(new[2] - old[2]) / count:.0f};"
            f" resident memory before: {old[1] / 1e6:.0f} MB"
        )
    for node, number in itertools.product(cluster.nodes, (1, 2)):
        async with AsyncClient(node.grpc_address) as own:
            await own.take_snapshot(timeout=60)
        size = disk_bytes(directory / node.name / "state")
        resident = (await read_metrics(node))[1]
        print(
            f"{node.region}: after snapshot {number}, {size / 1e6:.0f} MB on disk and"
            f" {resident / 1e6:.0f} MB of resident memory"
        )


async def run(rates: Sequence[int], seconds: int, count: int) -> None:
    """Runs all measurements on one cluster."""
    with tempfile.TemporaryDirectory() as name:
        settings = ClusterSettings(
            node_count=len(REGIONS),
            regions=REGIONS,
            data_dir=Path(name),
            latencies=RegionLatencies.parse(RTT_MS, regions=REGIONS),
        )
        async with DevCluster(settings, report=print) as cluster:
            eu, us, _ = cluster.nodes
            async with (
                AsyncClient(eu.grpc_address, region="eu") as writer,
                AsyncClient(us.grpc_address, region="us") as reader,
            ):
                for rate in rates:
                    await load(cluster, (writer, reader), rate, seconds)
                await fill(cluster, writer, count, Path(name))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--rate", type=int, action="append", help="requests per second (default: 100, then 400)"
    )
    parser.add_argument("--seconds", type=int, default=10, help="duration of each rate")
    parser.add_argument("--count", type=int, default=50_000, help="requests to fill the state with")
    arguments = parser.parse_args()
    asyncio.run(run(arguments.rate or [100, 400], arguments.seconds, arguments.count))
