"""Starts the three nodes of a benchmark, and reads what processes have counted and used."""

from __future__ import annotations

import asyncio
import json
import math
import re
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Literal

import grpc

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import (
    ClusterSettings,
    DevCluster,
    MonitorSettings,
    node_command,
)
from rendezvous_raft.devcluster.node_process import NodeProcess, fetch_page
from rendezvous_raft.devcluster.topology import DevNode, RegionLatencies
from rendezvous_raft.errors import NoLeader, RendezvousError

SERVICE = "posts"
REGIONS = ("eu", "us")
"""The regions of the data. The third node is in a region without any."""
NODE_REGIONS = (*REGIONS, "ap")
NO_DISTANCE = RegionLatencies()
PATIENCE_S = 30.0
CALL_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 0.05


@asynccontextmanager
async def local_cluster(
    directory: Path,
    *monitors: MonitorSettings,
    authorization: Literal["off", "enforce"] | None = None,
    latencies: RegionLatencies = NO_DISTANCE,
    node_settings: Mapping[str, object] | None = None,
) -> AsyncIterator[DevCluster]:
    """Runs three new nodes. The first one is the leader.

    With any value of `authorization`, they use TLS. `node_settings` has tables of their settings.
    """
    tables = (node_settings or {}).items()
    variables = [f"RENDEZVOUS_{name.upper()}={json.dumps(table)}" for name, table in tables]

    def command(node: DevNode, config_path: Path) -> Sequence[str]:
        return "env", *variables, *node_command(node, config_path)

    with tempfile.TemporaryDirectory(dir=directory) as own:
        settings = ClusterSettings(
            node_count=3,
            regions=NODE_REGIONS,
            latencies=latencies,
            data_dir=Path(own),
            monitors=monitors,
            tls=authorization is not None,
            authorization=authorization or "off",
        )
        async with DevCluster(settings, report=lambda _event: None, command=command) as cluster:
            await let_lead(cluster, NODE_REGIONS[0])
            yield cluster


async def move_leader(cluster: DevCluster, region: str) -> DevNode:
    """Moves the leadership to the first node of a region, and returns the leader.

    The leader is another node if the move has not succeeded within `PATIENCE_S`.

    Raises:
        NoLeader: The cluster has no leader.
    """
    target, deadline_s = _first_node(cluster, region), time.monotonic() + PATIENCE_S
    while (leader := await _leader(cluster)) != target and time.monotonic() < deadline_s:
        if leader is not None:
            async with AsyncClient(leader.grpc_address, credentials=cluster.tls_files()) as client:
                with suppress(RendezvousError):  # The next attempt may find a new leader.
                    await client.transfer_leadership(target.name, timeout=CALL_TIMEOUT_S)
        await asyncio.sleep(POLL_INTERVAL_S)
    if leader is None:
        raise NoLeader(f"the cluster elected no leader within {PATIENCE_S:g} s")
    return leader


async def let_lead(cluster: DevCluster, region: str) -> None:
    """Calls `move_leader`, and raises `TimeoutError` unless all nodes then name that leader."""
    await move_leader(cluster, region)
    if await agreed_leader(cluster) != (target := _first_node(cluster, region)):
        raise TimeoutError(f"{target.name} did not become the leader within {PATIENCE_S:g} s")


def _first_node(cluster: DevCluster, region: str) -> DevNode:
    return next(node for node in cluster.nodes if node.region == region)


async def _leader(cluster: DevCluster) -> DevNode | None:
    """Returns the node that says it is the leader, the one with the highest term if two do."""
    by_term: dict[int, DevNode] = {}

    async def ask(node: DevNode) -> None:
        async with AsyncClient(node.grpc_address, credentials=cluster.tls_files()) as client:
            with suppress(RendezvousError):  # A node that is down does not lead.
                status = await client.cluster_status(timeout=CALL_TIMEOUT_S)
                if status.leader == node.name:
                    by_term[status.term] = node

    await asyncio.gather(*map(ask, cluster.nodes))
    return by_term[max(by_term)] if by_term else None


async def restart(process: NodeProcess) -> None:
    """Kills a node if it still runs, starts it again, and blocks until it is ready."""
    process.kill()
    await process.wait_exit()
    await process.start()
    await process.wait_until_ready(time.monotonic() + 10 * PATIENCE_S)


async def agreed_leader(cluster: DevCluster) -> DevNode:
    """Blocks until all nodes name the same leader, and returns it."""
    names: set[str] = set()

    async def agree() -> bool:
        names.clear()
        for node in cluster.nodes:
            async with AsyncClient(node.grpc_address, credentials=cluster.tls_files()) as client:
                names.add((await client.cluster_status()).leader)
        return len(names) == 1 and all(names)

    await until(agree, "the nodes did not agree on a leader")
    return next(node for node in cluster.nodes if node.name in names)


def own_channel(address: str) -> grpc.aio.Channel:
    """Returns a channel with its own connection. By default, those of a process would share one."""
    options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
    return grpc.aio.insecure_channel(address, options)


async def until(
    condition: Callable[[], Awaitable[object]], failure: str, *, interval_s: float = POLL_INTERVAL_S
) -> None:
    """Polls a condition.

    Raises:
        TimeoutError: It stayed false. The message begins with `failure`.
    """
    deadline_s = time.monotonic() + PATIENCE_S
    while not await condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"{failure} within {PATIENCE_S:g} s")
        await asyncio.sleep(interval_s)


async def metrics_of(addresses: Iterable[str]) -> str:
    """Returns the metrics of some processes as one text.

    Raises:
        OSError: One of them does not answer.
    """

    async def fetch(address: str) -> str:
        for _ in range(int(PATIENCE_S)):  # a node that takes a snapshot can be slow
            try:
                return (await fetch_page(address, "/metrics"))[1]
            except TimeoutError:
                continue
        raise TimeoutError(f"no metrics from {address}")

    return "\n".join([await fetch(address) for address in addresses])


def total(metrics: str, name: str, labels: str = "") -> float:
    """Adds up the samples of a metric whose labels contain a match of the pattern `labels`."""
    samples = re.findall(rf"^{name}(\{{.*\}})? (\S+)$", metrics, re.MULTILINE)
    return sum(float(value) for found, value in samples if re.search(labels, found))


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process with all its threads. Not a number outside of Linux."""
    # This is the result of clock_getcpuclockid(3), which Python lacks. /proc counts only in 10 ms.
    clock_id = ~pid << 3 | 2
    try:
        return time.clock_gettime(clock_id) if sys.platform == "linux" else math.nan
    except OSError:  # the process has ended
        return math.nan
