#!/usr/bin/env python3
"""Measures what the placement of the voters costs: writes and reads from each region.

    python scripts/bench_placement.py
    python scripts/bench_placement.py --layout one-per-region --rtt-ms eu-us=90,eu-ap=160,us-ap=200

Starts a real cluster for each layout on this machine, with emulated distances between its regions.
Moves the leadership to each region that has a voter, and calls the node of every region from a
client beside it. Prints the medians of these calls, in milliseconds:

    register   registers a branch
    close      closes it in the region of the client
    release    the same close, until a wait that it unblocks has ended at the same node
    wait       waits for a request without open branches, with its context
    check      checks the same request
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable
from dataclasses import dataclass, field
from pathlib import Path

from rendezvous_raft import AsyncClient, MemberSpec, Role
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.topology import DevNode, RegionLatencies

REGIONS = ("eu", "us", "ap")
SERVICE = "post-storage"
MEASURES = ("register", "close", "release", "wait", "check")
PARK_S = 0.02
"""Time for a wait to reach its node before the branch is closed."""


@dataclass(frozen=True)
class Layout:
    """Regions of the voters, and of the members without a vote."""

    voters: tuple[str, ...]
    others: tuple[str, ...] = ()


LAYOUTS = {
    "one-per-region": Layout(("eu", "us", "ap")),
    "main-region": Layout(("eu", "eu", "us"), ("ap",)),
    "one-region": Layout(("eu", "eu", "eu"), ("us", "ap")),
    "five-voters": Layout(("eu", "eu", "us", "us", "ap")),
    "two-regions": Layout(("eu", "eu", "us", "us")),
}


@dataclass
class Timings:
    """Durations of the calls from one region, in milliseconds."""

    by_measure: dict[str, list[float]] = field(
        default_factory=lambda: {measure: [] for measure in MEASURES}
    )

    async def time(self, measure: str, call: Awaitable[object]) -> None:
        """Awaits `call` and stores how long it took."""
        began_s = time.perf_counter()
        await call
        self.by_measure[measure].append((time.perf_counter() - began_s) * 1000)

    def medians(self) -> str:
        """Returns one column for each measure."""
        return "".join(f"{statistics.median(self.by_measure[name]):10.1f}" for name in MEASURES)


async def take_votes(client: AsyncClient, nodes: tuple[DevNode, ...]) -> None:
    """Adds `nodes`, which vote, to the cluster again as members without a vote."""
    for node in nodes:
        await client.remove_member(node.name)
        await client.add_member(
            MemberSpec(
                name=node.name,
                region=node.region,
                raft_address=node.raft_address,
                grpc_address=node.grpc_address,
                http_address=node.http_address,
                non_voter=True,
            )
        )


async def lead(client: AsyncClient, node: DevNode) -> None:
    """Makes `node` the leader."""
    async with AsyncClient(node.grpc_address) as own:
        if (await own.cluster_status()).role is not Role.LEADER:
            await client.transfer_leadership(node.name)


async def measure(node: DevNode, count: int) -> Timings:
    """Makes each call `count` times from the region of `node`, one at a time."""
    timings = Timings()
    async with AsyncClient(node.grpc_address, region=node.region) as client:
        for number in range(count + 1):
            if number == 1:
                timings = Timings()  # the first round also opened the connection
            with client.request():
                branch_id = f"{SERVICE}-{time.time_ns()}-{node.name}"
                register = client.register_branch(SERVICE, regions=REGIONS, branch_id=branch_id)
                await timings.time("register", register)
                blocked = asyncio.create_task(client.wait_request(service=SERVICE))
                await asyncio.sleep(PARK_S)
                close = timings.time("close", client.close_branch(branch_id, node.region))
                await asyncio.gather(timings.time("release", blocked), close)
                await timings.time("wait", client.wait_request(service=SERVICE))
                await timings.time("check", client.check_request(service=SERVICE))
    return timings


async def run(name: str, layout: Layout, latencies: RegionLatencies, count: int) -> None:
    """Measures one layout and prints a line for each region of the leader and of the client."""
    with tempfile.TemporaryDirectory() as directory:
        regions = layout.voters + layout.others
        settings = ClusterSettings(
            node_count=len(regions),
            regions=regions,
            data_dir=Path(directory),
            latencies=latencies,
        )
        async with DevCluster(settings, report=print) as cluster:
            voters = cluster.nodes[: len(layout.voters)]
            node_by_region = {node.region: node for node in reversed(cluster.nodes)}
            async with AsyncClient(cluster.endpoints) as client:
                await lead(client, voters[0])
                await take_votes(client, cluster.nodes[len(voters) :])
                for region in dict.fromkeys(layout.voters):
                    await lead(client, node_by_region[region])
                    nodes = node_by_region.values()
                    results = await asyncio.gather(*(measure(node, count) for node in nodes))
                    for node, timings in sorted(
                        zip(nodes, results, strict=True),
                        key=lambda pair: regions.index(pair[0].region),
                    ):
                        print(f"{name:16}{region:8}{node.region:8}{timings.medians()}", flush=True)


async def main(names: list[str], latencies: RegionLatencies, count: int) -> None:
    """Measures the layouts one after the other."""
    columns = "".join(f"{measure:>10}" for measure in MEASURES)
    print(f"{'layout':16}{'leader':8}{'client':8}{columns}")
    for name in names:
        await run(name, LAYOUTS[name], latencies, count)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--layout", choices=LAYOUTS, action="append", help="default: all of them")
    parser.add_argument(
        "--rtt-ms", default="eu-us=90,eu-ap=160,us-ap=200", help="round trips between regions"
    )
    parser.add_argument("--count", type=int, default=15, help="calls of each kind")
    arguments = parser.parse_args()
    rtt_ms = RegionLatencies.parse(arguments.rtt_ms, regions=REGIONS)
    asyncio.run(main(arguments.layout or list(LAYOUTS), rtt_ms, arguments.count))
