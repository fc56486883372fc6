"""Real nodes: a lost majority is recovered from one survivor, and a backup starts a new cluster."""

from __future__ import annotations

import asyncio
import hashlib
import json
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster, node_command
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import DevNode, free_ports
from rendezvous_raft.types import Standing

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


async def rendezvous(*arguments: str, exit_code: int = 0) -> Any:
    """Runs a command in another process, and returns its answer or its error."""
    command = (sys.executable, "-m", "rendezvous_raft", "-o", "json", *arguments)
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert done.returncode == exit_code, done.stderr
    return json.loads(done.stdout) if exit_code == 0 else done.stderr


@asynccontextmanager
async def running_cluster(data_dir: Path) -> AsyncIterator[DevCluster]:
    settings = ClusterSettings(node_count=3, regions=("eu", "us", "ap"), data_dir=data_dir)
    async with DevCluster(settings, report=lambda _event: None) as cluster:
        yield cluster


@asynccontextmanager
async def running_alone(node: DevNode, config: Path) -> AsyncIterator[AsyncClient]:
    """Starts one node and waits until it is ready."""
    process = NodeProcess(
        name=node.name,
        command=node_command(node, config),
        http_address=node.http_address,
        log_path=config.with_name("node.log"),
    )
    await process.start()
    try:
        await process.wait_until_ready(time.monotonic() + 60)
        async with AsyncClient(node.grpc_address, timeout=20.0) as client:
            yield client
    finally:
        await process.stop()


async def write(client: AsyncClient, prefix: str, count: int) -> list[str]:
    """Registers branches, and returns the acknowledged ones."""
    made = await asyncio.gather(
        *(
            client.register_branch(
                "posts", regions=["eu"], branch_id=f"{prefix}-{i}", request_id=f"r{i}"
            )
            for i in range(count)
        )
    )
    return [one.branch_id for one in made]


async def branches_of(client: AsyncClient) -> set[str]:
    return {
        branch.branch_id
        async for request in client.iter_requests()
        for branch in (await client.describe_request(request.request_id)).branches
    }


async def test_one_survivor_of_three_serves_everything(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        async with AsyncClient(cluster.endpoints, timeout=20.0) as client:
            acknowledged = await write(client, "b", 200)
            leader = (await client.cluster_status()).leader
        node = next(node for node in cluster.nodes if node.name == leader)
        lost = [other.name for other in cluster.nodes if other is not node]
        for name in lost:
            cluster.process(name).kill()
            await cluster.process(name).wait_exit()
        save = ("snapshot", "save", "--endpoints", node.grpc_address, f"{tmp_path}/backup")
        assert "--local" in await rendezvous(*save, exit_code=3)
        saved = await rendezvous(*save, "--local")
        config = tmp_path / node.name / "node.toml"
        in_use = await rendezvous(
            "cluster", "recover", "--config", str(config), "--yes", exit_code=1
        )
        assert "another process uses this directory" in in_use
    for name in lost:
        shutil.rmtree(tmp_path / name / "state")
    seen = await rendezvous("cluster", "recover", "--config", str(config), "--dry-run")
    assert (seen["requests"], seen["branches_open"]) == (200, 200)
    # The leader may have written a last pulse to its log, which no other node has confirmed.
    assert seen["revision"] >= saved["revision"]
    done = await rendezvous("cluster", "recover", "--config", str(config), "--yes")
    assert done["revision"] == seen["revision"]
    assert done["identity"] not in (None, seen["identity"])
    async with running_alone(node, config) as client:
        assert await branches_of(client) == set(acknowledged)
        acknowledged += await write(client, "after", 10)
        status = await client.cluster_status()
        standings = {member.name: member.standing for member in status.members}
        assert standings == {node.name: Standing.VOTER, **dict.fromkeys(lost, Standing.JOINING)}
        await client.remove_member(lost[0])
    async with running_alone(node, config) as client:
        assert await branches_of(client) == set(acknowledged)


async def test_a_backup_under_load_starts_another_cluster(tmp_path: Path) -> None:
    backup = tmp_path / "cluster.backup"
    async with (
        running_cluster(tmp_path / "old") as cluster,
        AsyncClient(cluster.endpoints, timeout=20.0) as client,
    ):
        before = await write(client, "before", 200)
        load = asyncio.create_task(write(client, "during", 2_000))
        saved = await rendezvous("snapshot", "save", str(backup), "--endpoints", cluster.endpoints)
        await load
    assert saved["sha256"] == hashlib.sha256(backup.read_bytes()).hexdigest()
    assert [path.name for path in tmp_path.iterdir() if path.name != "old"] == [backup.name]
    shown = await rendezvous("snapshot", "inspect", str(backup))
    assert (shown["revision"], shown["sha256"]) == (saved["revision"], saved["sha256"])

    ports = free_ports(3)
    grpc, http, raft = (f"127.0.0.1:{port}" for port in ports)
    node = DevNode("n9", "eu", grpc, http, raft)
    config = tmp_path / "node.toml"
    config.write_text(
        f'name = "n9"\nregion = "eu"\ncluster_id = "other"\ndata_dir = "{tmp_path}/new"\n'
        f'grpc_address = "{grpc}"\nhttp_address = "{http}"\nraft_address = "{raft}"\n'
    )
    done = await rendezvous("snapshot", "restore", str(backup), "--config", str(config))
    assert done["identity"] not in (None, saved["identity"])
    refused = await rendezvous(
        "snapshot", "restore", str(backup), "--config", str(config), exit_code=2
    )
    assert "contains the data of a node" in refused
    async with running_alone(node, config) as client:
        assert (await client.digest()).digest == shown["state_digest"]
        assert set(before) <= await branches_of(client)
