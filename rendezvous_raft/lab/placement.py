"""Measures what the placement of the voters costs: writes and reads from each region.

| column | call |
|---|---|
| register | registers a branch |
| close | closes it in the region of the client |
| release | the same close, until a wait that it unblocks has ended at the same node |
| wait | waits for a request without open branches, with its context |
| check | checks the same request |
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Sequence
from pathlib import Path
from typing import TypeVar

from rendezvous_raft.client import AsyncClient, MemberSpec
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.topology import DevNode, RegionLatencies
from rendezvous_raft.lab.capacity import Announce
from rendezvous_raft.lab.local_cluster import SERVICE, let_lead
from rendezvous_raft.lab.report import Panel, Report, Row
from rendezvous_raft.operations.admin.load import Tally

REGIONS = ("eu", "us", "ap")
CALLS = ("register", "close", "release", "wait", "check")
PARK_S = 0.02
"""Time for a wait to reach its node before the branch is closed."""
LAYOUTS: dict[str, tuple[tuple[str, ...], tuple[str, ...]]] = {
    "one-per-region": (("eu", "us", "ap"), ()),
    "main-region": (("eu", "eu", "us"), ("ap",)),
    "one-region": (("eu", "eu", "eu"), ("us", "ap")),
    "five-voters": (("eu", "eu", "us", "us", "ap"), ()),
    "two-regions": (("eu", "eu", "us", "us"), ()),
}
"""The regions of the voters, and those of the members without a vote."""
_T = TypeVar("_T")


async def measure_placement(
    directory: Path,
    announce: Announce,
    *,
    layouts: Sequence[str],
    latencies: RegionLatencies,
    count: int,
) -> Report:
    """Starts a cluster for each layout, and lets each region that has a voter lead in turn."""
    setup = f"Medians of {count} calls, each at the node of its region. Distances are emulated."
    columns = ("layout", "leader", "client", *(f"{call}_ms" for call in CALLS))
    report = Report("Latency by the placement of the voters", setup, columns)
    for name in layouts:
        announce(name)
        voters, others = LAYOUTS[name]
        regions = voters + others
        settings = ClusterSettings(
            node_count=len(regions), regions=regions, data_dir=directory / name, latencies=latencies
        )
        async with (
            DevCluster(settings, report=lambda _event: None) as cluster,
            AsyncClient(cluster.endpoints) as client,
        ):
            first = {region: cluster.nodes[regions.index(region)] for region in regions}
            await let_lead(cluster, voters[0])
            for node in cluster.nodes[len(voters) :]:
                await _take_vote(client, node)
            for leader in dict.fromkeys(voters):
                await let_lead(cluster, leader)
                rows = await asyncio.gather(*(_measure(node, count) for node in first.values()))
                report.rows += ({"layout": name, "leader": leader, **row} for row in rows)
    label = "{layout}, led in {leader}, from {client}"
    report.panels.append(Panel("Registration", report.rows, "register_ms", label))
    return report


async def _take_vote(client: AsyncClient, node: DevNode) -> None:
    """Adds a voter to the cluster again, as a member without a vote."""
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


async def _measure(node: DevNode, count: int) -> Row:
    """Makes each call `count` times from the region of `node`, one at a time."""
    tallies: dict[str, Tally] = defaultdict(Tally)

    async def timed(name: str, call: Awaitable[_T]) -> _T:
        with tallies[name].timing():
            return await call

    async with AsyncClient(node.grpc_address, region=node.region) as client:
        for number in range(count + 1):
            if number == 1:
                tallies.clear()  # the first round also opened the connection
            with client.request():
                branch = await timed("register", client.register_branch(SERVICE, regions=REGIONS))
                blocked = asyncio.create_task(client.wait_request(service=SERVICE))
                await asyncio.sleep(PARK_S)
                close = timed("close", client.close_branch(branch.branch_id, node.region))
                await asyncio.gather(timed("release", blocked), close)
                await timed("wait", client.wait_request(service=SERVICE))
                await timed("check", client.check_request(service=SERVICE))
    return {
        "client": node.region,
        **{f"{call}_ms": tallies[call].figures["p50_ms"] for call in CALLS},
    }
