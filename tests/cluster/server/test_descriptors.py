"""Callers that connect to any port and say nothing cannot take the descriptors of the node."""

from __future__ import annotations

import json
import resource
import signal
import socket
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import grpc
import pytest
from node_process import PROGRAM, start_process

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin_pb
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1.admin_service_pb2_grpc import AdminServiceStub
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2_grpc import MetadataServiceStub
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.cluster.server import descriptors
from rendezvous_raft.devcluster.topology import free_ports

LIMIT = 700
OWN_LIMIT = 8 * LIMIT
"""For the test process, which holds the other ends."""
SOFT_LIMIT = 256
LIMITED = f"""
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, ({SOFT_LIMIT}, {LIMIT}))
{PROGRAM}"""


@contextmanager
def soft_limit(limit: int) -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def status_of(http_address: str) -> dict[str, object]:
    with urllib.request.urlopen(f"http://{http_address}/statusz", timeout=30) as answer:
        return json.load(answer)


@pytest.mark.slow
def test_silent_callers_on_every_port_leave_the_node_its_files(tmp_path: Path) -> None:
    """A snapshot, a new segment and a vote need new files."""
    compat = {
        f"RENDEZVOUS_COMPAT_{name}_ADDRESS": f"127.0.0.1:{port}"
        for name, port in zip(("MAIN", "WORDS23"), free_ports(2), strict=True)
    }
    node = start_process(LIMITED, RENDEZVOUS_DATA_DIR=str(tmp_path / "n1"), **compat)
    with soft_limit(OWN_LIMIT), ExitStack() as opened:
        opened.callback(node.communicate)
        opened.callback(node.kill)
        assert node.stdout is not None
        notice = json.loads(node.stdout.readline())
        channel = opened.enter_context(grpc.insecure_channel(notice["grpc_address"]))
        stub, admin = MetadataServiceStub(channel), AdminServiceStub(channel)
        stub.RegisterRequest(pb.RegisterRequestRequest(), wait_for_ready=True, timeout=30)
        (member,) = status_of(notice["http_address"])["members"]
        ports = [notice["grpc_address"], *compat.values(), member["raft_address"]]
        for address in [*ports, notice["http_address"]]:
            host, _, port = address.rpartition(":")
            for _ in range(LIMIT):
                opened.enter_context(socket.create_connection((host, int(port)), timeout=30))
        found = status_of(notice["http_address"])
        assert found["descriptors"]["max"] == LIMIT
        assert found["descriptors"]["open"] < LIMIT - 200
        stub.RegisterRequest(pb.RegisterRequestRequest(), timeout=30)
        assert admin.TakeSnapshot(admin_pb.TakeSnapshotRequest(), timeout=30).size_bytes
        assert status_of(notice["http_address"])["read_only"] is None
        node.send_signal(signal.SIGTERM)
        assert node.wait(timeout=30) == 0


def test_the_ports_share_what_the_node_does_not_need() -> None:
    one, name = Address("127.0.0.1", 7600), Address("localhost", 7600)
    listeners = len(socket.getaddrinfo("localhost", 7600, type=socket.SOCK_STREAM))
    with soft_limit(1024):
        assert descriptors.grpc_connections_max([one]) == 512
        assert descriptors.grpc_connections_max([one, one]) == 256
        assert descriptors.grpc_connections_max([one, one], fitting=100) == 50
        assert descriptors.grpc_connections_max([name]) == 512 // listeners
    with soft_limit(2624):
        assert (descriptors.grpc_connections_max([one]), descriptors.http_spare()) == (2012, 100)
    with soft_limit(300), pytest.raises(OSError, match="may open 300 files, and a node needs"):
        descriptors.grpc_connections_max([one])
