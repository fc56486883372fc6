"""Runs further shards and gateways beside a cluster on this machine."""

from __future__ import annotations

import itertools
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.devcluster.cluster import READY_TIMEOUT_S, DevCluster, NodeEvent, node_command
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import LOOPBACK, PORTS_PER_NODE, DevNode, free_ports
from rendezvous_raft.protocol.shard_map import HOME, ShardState


@asynccontextmanager
async def running_shards(
    home: DevCluster,
    count: int,
    *,
    report: Callable[[NodeEvent], None],
    command: Callable[[DevNode, Path], Sequence[str]] = node_command,
) -> AsyncIterator[dict[str, DevCluster]]:
    """Gives a running cluster further shards, until it has `count`. Provides all by their names.

    They have the layout of `home`, and their files below its directory. Shards of an earlier run
    hold requests, so they always start again.

    Raises:
        PortsTaken, NodeFailed, OSError: As `DevCluster.start`.
        RendezvousError: A shard did not become active.
    """
    settings, shards = home.settings, {HOME: home}
    directory = settings.data_dir / "shards"
    if count == 1 and not directory.exists():
        yield shards
        return
    admin = ShardAdmin(partial(AsyncClient, credentials=home.tls_files()), home.endpoints)
    known = await admin.describe()
    states = {shard.name: shard.state for shard in (*known.map.shards, *known.retired)}
    names = [shard.name for shard in known.map.shards if (directory / shard.name).exists()]
    unused = (name for number in itertools.count(2) if (name := f"s{number}") not in states)
    names += itertools.islice(unused, max(0, count - 1 - len(names)))
    ports = PORTS_PER_NODE * max(settings.node_count, len(settings.regions))
    async with AsyncExitStack() as stack:
        for place, name in enumerate(names, start=1):
            own = replace(
                settings,
                shard=name,
                base_port=settings.base_port and settings.base_port + place * ports,
                store=None,
                monitors=(),
                watches=(),
            )
            cluster = DevCluster(own, report=report, command=command)
            shards[name] = await stack.enter_async_context(cluster)
        for name, shard in shards.items():  # also those of the map: their ports may be new
            if states.get(name) is not ShardState.RETIRING and (name != HOME or states):
                await admin.add(name, shard.endpoints)
        await home.wait_until_ready()
        yield shards


@asynccontextmanager
async def running_gateway(endpoints: str, log: Path) -> AsyncIterator[tuple[str, NodeProcess]]:
    """Runs a gateway without TLS. Provides its gRPC address and its process.

    Raises:
        NodeFailed: It did not become ready.
    """
    address, http_address = (f"{LOOPBACK}:{port}" for port in free_ports(2))
    command = (
        *(sys.executable, "-m", "rendezvous_raft", "gateway", "--endpoints", endpoints),
        *("--grpc-address", address, "--http-address", http_address, "--drain-timeout-s", "1"),
        *("--die-with-parent", str(os.getpid())),
    )
    process = NodeProcess(name=log.stem, command=command, http_address=http_address, log_path=log)
    try:
        await process.start()
        await process.wait_until_ready(time.monotonic() + READY_TIMEOUT_S)
        yield address, process
    finally:
        await process.stop()
