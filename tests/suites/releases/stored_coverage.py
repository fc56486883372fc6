"""Records a node whose branches are open in a region that only a monitor has named.

The node keeps the monitor's coverage, and for each branch the regions that its writer did not list.
One service has both in the snapshot, and the other in the log after it.
"""

from __future__ import annotations

import json
from contextlib import ExitStack, closing
from pathlib import Path

from support.released import Version
from support.waiting import until_sync
from versions import Node, pack

from rendezvous_raft import Client

SERVICES = ("snapshot", "log")


def record(version: Version, directory: Path, target: Path) -> None:
    node = Node(directory)
    # The node ends first, with SIGKILL, while the monitors are subscribed.
    with ExitStack() as monitors, Client(node.grpc) as client, node.run(version):
        node.wait_until_ready()
        for service in SERVICES:
            next(monitors.enter_context(closing(client.subscribe(service, "us"))))
            until_sync(lambda one=service: "us" in write(client, one), "the coverage")
            client.register_branch(service, request_id=service, regions=["eu"])
            if service == "snapshot":
                client.take_snapshot()
        contents = {service: regions_of(client, service) for service in SERVICES}
        version.command(f"snapshot save --endpoints {node.grpc}", directory / "backup")
    (target / "coverage.json").write_text(json.dumps(contents, indent=1) + "\n")
    pack(target / "coverage.tar.xz", node.data, directory / "backup")


def write(client: Client, service: str) -> list[str]:
    """Registers a branch for `eu` in a new request, and returns the regions in which it opens."""
    with client.request() as request:
        client.register_branch(service, regions=["eu"])
        return regions_of(client, request.request_id)


def regions_of(client: Client, request_id: str) -> list[str]:
    """Returns the regions of a request's only branch."""
    (branch,) = client.describe_request(request_id).branches
    return [one.region for one in branch.regions]
