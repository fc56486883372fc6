"""A backup leaves a running node as a stream, and costs the node nothing after it ended."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
from front_end import CLOCK_STOPPED, failure_of, loopback_config

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin_pb
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1.admin_service_pb2_grpc import AdminServiceStub
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2_grpc import MetadataServiceStub
from rendezvous_raft.cluster.replication.raft.tools.new_cluster import read_backup
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.cluster.server.api import admin_service
from rendezvous_raft.cluster.server.build import build_server
from rendezvous_raft.cluster.server.process.lifecycle import Server

LOCATOR = bytes(512)


@pytest.fixture
async def server(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Server]:
    data_dir = tmp_path / "state" if request.param == "disk" else None
    server = await build_server(loopback_config(data_dir=data_dir, limits=CLOCK_STOPPED))
    await server.start()
    yield server
    await server.close(drain_timeout_s=5)


@pytest.fixture
async def channel(server: Server) -> AsyncIterator[grpc.aio.Channel]:
    async with grpc.aio.insecure_channel(server.grpc_address) as channel:
        yield channel


async def register(channel: grpc.aio.Channel, calls: int, *, requests: int) -> None:
    """Registers half a megabyte of branches with each call."""
    stub = MetadataServiceStub(channel)
    for number in range(calls):
        branches = [
            pb.BranchSpec(service="posts", branch_id=f"b{number}-{i}", locator=LOCATOR)
            for i in range(900)
        ]
        request_id = f"r{number % requests}"
        await stub.RegisterBranches(
            pb.RegisterBranchesRequest(request_id=request_id, branches=branches)
        )


@pytest.mark.parametrize("server", ["memory", "disk"], indirect=True)
async def test_the_file_contains_the_state(
    server: Server, channel: grpc.aio.Channel, tmp_path: Path
) -> None:
    await register(channel, 5, requests=2)  # more of each than a message may contain
    received = [
        part
        async for part in AdminServiceStub(channel).SaveSnapshot(admin_pb.SaveSnapshotRequest())
    ]
    content = b"".join(part.data for part in received)
    assert received[-1].sha256 == hashlib.sha256(content).hexdigest()
    (tmp_path / "backup").write_bytes(content)
    saved = read_backup(tmp_path / "backup", STORE)
    state = server.node.replicator.machine.state
    assert saved.machine.state.requests.keys() == state.requests.keys()
    assert received[-1].revision == saved.machine.revision == state.revision == 5
    assert saved.membership.names() == (server.node.name,)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["memory"], indirect=True)
async def test_a_client_that_stops_reading_ends_the_transfer(
    server: Server, channel: grpc.aio.Channel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin_service, "UNREAD_S_MAX", 0.2)
    await register(channel, 40, requests=40)  # 20 MB, more than the buffers on the way
    machine = server.node.replicator.machine
    call = AdminServiceStub(channel).SaveSnapshot(admin_pb.SaveSnapshotRequest())
    await call.read()
    assert machine.watchers
    while machine.watchers:
        await asyncio.sleep(0)

    async def read_all() -> None:
        while await call.read() is not grpc.aio.EOF:
            """The buffers on the way still have some."""

    error = await failure_of(read_all())
    assert error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    assert "the backup is incomplete" in str(error.details())


@pytest.mark.slow
@pytest.mark.parametrize("server", ["memory"], indirect=True)
async def test_a_client_that_leaves_ends_the_transfer(
    server: Server, channel: grpc.aio.Channel
) -> None:
    await register(channel, 40, requests=40)
    machine = server.node.replicator.machine
    call = AdminServiceStub(channel).SaveSnapshot(admin_pb.SaveSnapshotRequest())
    await call.read()
    assert machine.watchers
    call.cancel()
    while machine.watchers:
        await asyncio.sleep(0)
