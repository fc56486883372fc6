"""A cluster whose map has a shard in each lasting state, and the recording of its data."""

from __future__ import annotations

import json
from contextlib import ExitStack, contextmanager

from versions import Node, application, pack

from rendezvous_raft import Client

# The stored map contains the addresses. These ports are below those that the kernel hands out.
ADDRESSES = {
    "home": "127.0.0.1:27611",
    "active": "127.0.0.1:27612",
    "draining": "127.0.0.1:27613",
    "retired": "127.0.0.1:27614",
}
HOME = ADDRESSES["home"]
LIVE = ("home", "active", "draining")


def nodes_in(directory, names=LIVE):
    return {name: Node(directory, name, ADDRESSES[name]) for name in names}


@contextmanager
def running(version, nodes):
    """Runs the nodes, and ends them with SIGKILL."""
    with ExitStack() as stack:
        for node in nodes.values():
            stack.enter_context(node.run(version))
        for node in nodes.values():
            node.wait_until_ready()
        yield


def states(version):
    shards = version.command("shard list --all --endpoints", HOME)["shards"]
    return {one["name"]: one["state"] for one in shards}


def record(version, directory, target):
    """Stores the data directories, their backups, and what they contain."""
    nodes = nodes_in(directory, ADDRESSES)
    with running(version, nodes):
        for name in list(ADDRESSES)[1:]:
            version.command(f"shard add {name} {ADDRESSES[name]} --endpoints {HOME}")
        contexts = application(version, "fill_shards", HOME, *ADDRESSES)
        for address in ADDRESSES.values():
            with Client(address) as client:
                client.take_snapshot()
        # The rest is only in the logs.
        contexts += application(version, "fill_shards", HOME, *ADDRESSES)
        for line in ("drain draining", "drain retired", "remove retired"):
            version.command(f"shard {line} --endpoints {HOME}")
        contents = {
            "states": states(version),
            "contexts": contexts,
            "requests": application(version, "contents", HOME),
        }
        backups = directory / "backups"
        backups.mkdir()
        version.command(f"snapshot save --endpoints {HOME}", backups / "home")
    (target / "shards.json").write_text(json.dumps(contents, indent=1) + "\n")
    pack(target / "shards.tar.xz", backups, *(nodes[name].data for name in LIVE))
