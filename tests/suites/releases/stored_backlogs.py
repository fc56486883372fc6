"""Records a node that has evicted requests, whose writes one region still lacks.

The node remembers such a request only as a backlog: its service, and the region where it was open.
One backlog is in the snapshot, and the other follows from the log after it.
"""

from __future__ import annotations

import json

from support.waiting import until_sync
from versions import Node, pack

from rendezvous_raft import Client, CloseSpec, VisibilityUnknown

SERVICES = ("snapshot", "log")


def record(version, directory, target):
    node = Node(directory)
    node.configure("limits = { open_ttl_ms = 1000, overdue_ttl_ms = 1000 }")
    with node.run(version), Client(node.grpc) as client:  # ends with SIGKILL
        node.wait_until_ready()
        until_sync(lambda: node.status()["commands"]["version"] > 1, "the activation")
        requests = {}
        for service in SERVICES:
            with client.request() as request:
                branch = client.register_branch(service, regions=["eu", "us"])
                client.close_branches([CloseSpec(branch.branch_id, "eu", in_order=True)])
                requests[service] = request.request_id
            until_sync(lambda: not client.list_requests().requests, "the eviction")
            if service == "snapshot":
                client.take_snapshot()
        contents = {"requests": requests, "answers": answers(client, requests)}
        version.command(f"snapshot save --endpoints {node.grpc}", directory / "backup")
    (target / "backlogs.json").write_text(json.dumps(contents, indent=1) + "\n")
    pack(target / "backlogs.tar.xz", node.data, directory / "backup")


def answers(client, requests):
    """Returns how a wait for each service's request ends in each region."""

    def answer(service, region):
        try:
            result = client.wait_request(requests[service], service=service, region=region)
        except VisibilityUnknown as error:
            return error.details["cause"]
        return "timed out" if result.timed_out else "visible"

    return {service: {one: answer(service, one) for one in ("eu", "us")} for service in requests}
