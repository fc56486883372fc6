"""Measures what a request costs a cluster: CPU time, memory, disk and network.

Each request registers one branch in two regions, and waits in the second region. A monitor in each
region finds the write at once, and closes the branch. The figures of the nodes are those of their
metrics.

A load of a minute or more also gets one row for each minute. These rows show whether local waits
stay fast while the state grows, requests expire and the nodes take snapshots.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import time
from collections.abc import Sequence
from pathlib import Path

import uvloop

from rendezvous_raft.base.observability.logs import configure_logs
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.lab.capacity import Announce
from rendezvous_raft.lab.local_cluster import PATIENCE_S, SERVICE, agreed_leader, metrics_of, total
from rendezvous_raft.lab.report import Panel, Report, Row, heading
from rendezvous_raft.monitor import close_visible_branches
from rendezvous_raft.operations.admin.figures import cell
from rendezvous_raft.operations.admin.load import LoadProcess, Tally, drive, load_process

REGIONS = ("eu", "us", "ap")
RTT_MS = "eu-us=90,eu-ap=160,us-ap=200"
OUTSTANDING = 1_000
"""Registrations in flight while the state is filled."""
MINUTE_S = 60.0
LOCAL_WAITS_PER_S = 60
"""The waits that measure the latency. The nodes take turns to answer them."""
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
    ):
        addresses = [node.grpc_address for node in cluster.nodes]
        for rate in rates:
            announce(f"{rate} requests per second")
            leader = await agreed_leader(cluster)
            before, sent = await _metrics(cluster), _sent_bytes(cluster)
            async with load_process(Requests, addresses=addresses) as load:
                await load.call("begin", rate=rate, seconds=seconds)
                if minutes := int(seconds / MINUTE_S):
                    await _watch(cluster, load, minutes, report, announce)
                tally = Tally(**await load.call("finish"))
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


class LocalWaits:
    """Waits for a settled request at each node. It has its own process, apart from the load."""

    def __init__(self, addresses: list[str]) -> None:
        self._clients = [AsyncClient(address, region="eu") for address in addresses]
        self._request_id, self._revision = "", 0

    async def renew(self) -> None:
        """Settles a new request to wait for, because the previous one will expire."""
        first = self._clients[0]
        with first.request() as request:
            branch = await first.register_branch(SERVICE, regions=["eu"])
        closed = await first.close_branch(branch.branch_id, "eu")
        for client in self._clients:
            await client.wait_request(request.request_id, min_revision=closed.revision)
        self._request_id, self._revision = request.request_id, closed.revision
        gc.freeze()  # a full collection in this process would look like a slow node

    async def measure(self, seconds: float) -> Tally:
        """Starts waits on a fixed schedule, and times each one from its start to its answer."""
        tally, clients = Tally(seconds), itertools.cycle(self._clients)

        async def wait() -> None:
            with tally.timing():
                await next(clients).wait_request(self._request_id, min_revision=self._revision)

        waits, renewal = await asyncio.gather(
            drive(wait, rate=LOCAL_WAITS_PER_S, seconds=seconds), drive(self.renew, count=1)
        )
        tally.errors = renewal.errors | waits.errors
        return tally


class Requests:
    """The writer, the reader and their monitors.

    They have their own process, or they would delay the emulated network between the nodes.
    """

    loop_factory = staticmethod(uvloop.new_event_loop)

    def __init__(self, addresses: list[str]) -> None:
        configure_logs(level="error", style="console")
        self._places: dict[str, str] = dict(zip(REGIONS[:2], addresses, strict=False))
        self._writer, self._reader = map(self._client, self._places)
        self._monitors = [
            asyncio.create_task(close_visible_branches(client, SERVICE, _all_visible))
            for client in map(self._client, self._places)
        ]
        self._counts = {"requests": 0, "failed": 0}
        self._sending: asyncio.Task[Tally]

    async def begin(self, rate: int, seconds: float) -> None:
        """Starts requests on a fixed schedule, and returns at once."""
        gc.freeze()
        self._sending = asyncio.create_task(drive(self._request, rate=rate, seconds=seconds))

    async def counts(self) -> dict[str, int]:
        """Returns how many requests have succeeded and failed so far."""
        return self._counts

    async def finish(self) -> Tally:
        """Blocks until the last request has ended."""
        return await self._sending

    def _client(self, region: str) -> AsyncClient:
        return AsyncClient(self._places[region], region=region)

    async def _request(self) -> None:
        try:
            with self._writer.request():
                await self._writer.register_branch(SERVICE, regions=REGIONS[:2])
                await self._reader.wait_request(
                    service=SERVICE, timeout=PATIENCE_S, on_timeout="raise"
                )
        except Exception:
            self._counts["failed"] += 1
            raise
        self._counts["requests"] += 1


async def _all_visible(branch_ids: Sequence[str]) -> Sequence[str]:
    return branch_ids


async def _watch(
    cluster: DevCluster, load: LoadProcess, minutes: int, report: Report, announce: Announce
) -> None:
    """Adds a row for each minute of a load, and announces the row at once."""
    end_s, before = time.monotonic(), await _counts(cluster, load)
    rows: list[Row] = []
    addresses = [node.grpc_address for node in cluster.nodes]
    async with load_process(LocalWaits, addresses=addresses) as probe:
        await probe.call("renew")
        for minute in range(1, minutes + 1):
            end_s += MINUTE_S
            waits = Tally(**await probe.call("measure", seconds=max(1, end_s - time.monotonic())))
            after = await _counts(cluster, load)
            row: dict[str, float] = {"minute": minute}
            row |= {name: round(count - before[name]) for name, count in after.items()}
            row["failed"] += sum(waits.errors.values())
            row |= {
                f"wait_{name}": waits.figures[name] for name in ("p50_ms", "p99_ms", "worst_ms")
            }
            pages = await _metrics(cluster)
            for name, metric in ("state_MB", _STATE), ("resident_MB", _RESIDENT):
                row[name] = round(max(total(page, metric) for page in pages) / 1e6)
            announce(", ".join(f"{heading(name)} {cell(value)}" for name, value in row.items()))
            report.problems += waits.problems
            rows.append(row)
            before = after
    report.tables.setdefault("minutes", []).extend(rows)


async def _counts(cluster: DevCluster, load: LoadProcess) -> dict[str, float]:
    """Returns what has happened since the start. Snapshots are those of all nodes together."""
    pages = await _metrics(cluster)
    return {
        **await load.call("counts"),
        "refused": total("\n".join(pages), "rendezvous_registrations_shed_total"),
        "elections": max(total(page, "rendezvous_raft_term") for page in pages),
        "snapshots": total("\n".join(pages), "rendezvous_raft_snapshot_duration_seconds_count"),
        "expired": total(pages[0], "rendezvous_requests_expired_total"),
    }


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
