"""Measures what a request costs a cluster: CPU time, memory, disk and network.

Each request registers one branch in two regions, waits in the second region, and closes the branch
in both. The figures of the nodes are those of their metrics.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from rendezvous_raft.admin.load import drive
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.lab.capacity import Announce
from rendezvous_raft.lab.local_cluster import PATIENCE_S, SERVICE, agreed_leader, metrics_of, total
from rendezvous_raft.lab.report import Panel, Report

REGIONS = ("eu", "us", "ap")
RTT_MS = "eu-us=90,eu-ap=160,us-ap=200"
OUTSTANDING = 1_000
"""Registrations in flight while the state is filled."""
_CPU, _RESIDENT = "process_cpu_seconds_total", "process_resident_memory_bytes"
_STATE = "rendezvous_state_bytes"


async def measure_sizing(
    directory: Path, announce: Announce, *, rates: Sequence[int], seconds: float, requests: int
) -> Report:
    """Sends each rate. Then fills the state with open requests, and takes snapshots."""
    setup = f"Three nodes with emulated round trips of {RTT_MS} ms. All costs are per request."
    columns = ("per_s", "region", "role", "cpu_ms", "kB_between_nodes")
    report = Report("What a request costs", setup, columns)
    settings = ClusterSettings(
        node_count=len(REGIONS),
        regions=REGIONS,
        data_dir=directory,
        latencies=RegionLatencies.parse(RTT_MS, regions=REGIONS),
    )
    async with (
        DevCluster(settings, report=lambda _event: None) as cluster,
        AsyncClient(cluster.nodes[0].grpc_address, region="eu") as writer,
        AsyncClient(cluster.nodes[1].grpc_address, region="us") as reader,
    ):
        for rate in rates:
            announce(f"{rate} requests per second")
            leader = await agreed_leader(cluster)
            before, sent = await _metrics(cluster), _sent_bytes(cluster)
            tally = await drive(lambda: _request(writer, reader), rate=rate, seconds=seconds)
            after = await _metrics(cluster)
            report.problems += tally.problems
            report.rows += (
                {
                    "rate": rate,
                    "per_s": tally.figures["per_s"],
                    "region": node.region,
                    "role": "leader" if node == leader else "follower",
                    "cpu_ms": tally.each(total(new, _CPU) - total(old, _CPU)) * 1_000,
                    "kB_between_nodes": tally.each(_sent_bytes(cluster) - sent) / 1_000,
                }
                for node, old, new in zip(cluster.nodes, before, after, strict=True)
            )
        announce(f"{requests} open requests")
        await _fill(cluster, writer, requests, report)
    report.panels.append(Panel("CPU time", report.rows, "cpu_ms", "{rate}/s, {role} in {region}"))
    return report


async def _request(writer: AsyncClient, reader: AsyncClient) -> None:
    with writer.request() as request:
        branch = await writer.register_branch(SERVICE, regions=["eu", "us"])
    wait = reader.wait_request(request.request_id, service=SERVICE, min_revision=branch.revision)
    async with asyncio.TaskGroup() as calls:
        calls.create_task(wait)
        calls.create_task(writer.close_branch(branch.branch_id, "eu"))
        calls.create_task(reader.close_branch(branch.branch_id, "us"))


async def _fill(cluster: DevCluster, client: AsyncClient, count: int, report: Report) -> None:
    """Registers branches that stay open, and reports the memory and the disk that they take."""

    async def register() -> None:
        with client.request():
            await client.register_branch(SERVICE, regions=["eu", "us"], timeout=2 * PATIENCE_S)

    before = await _metrics(cluster)
    tally = await drive(register, count=count, outstanding=OUTSTANDING)
    report.problems += tally.problems
    rows = report.tables["open_requests"] = []
    for node, old, new in zip(cluster.nodes, before, await _metrics(cluster), strict=True):
        async with AsyncClient(node.grpc_address) as own:
            for _ in range(2):  # a node keeps the previous snapshot too
                await own.take_snapshot(timeout=2 * PATIENCE_S)
        rows.append(
            {
                "region": node.region,
                "requests": len(tally.latencies_ms),
                "bytes_each": tally.each(total(new, _RESIDENT) - total(old, _RESIDENT)),
                "estimated": tally.each(total(new, _STATE) - total(old, _STATE)),
                "MB_before": total(old, _RESIDENT) / 1e6,
                "MB_after_snapshots": total(await metrics_of([node.http_address]), _RESIDENT) / 1e6,
                "MB_on_disk": _disk_bytes(cluster.settings.data_dir / node.name / "state") / 1e6,
            }
        )


async def _metrics(cluster: DevCluster) -> list[str]:
    return await asyncio.gather(*(metrics_of([node.http_address]) for node in cluster.nodes))


def _sent_bytes(cluster: DevCluster) -> int:
    """Returns the bytes that the nodes have sent to each other."""
    counts = (link.statistics() for link in cluster.links.values())
    return sum(count.bytes_to_target + count.bytes_from_target for count in counts)


def _disk_bytes(directory: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file())
