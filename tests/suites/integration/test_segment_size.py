"""A node keeps the packets of each connection within 1,280 bytes, whatever its peer does.

The peers are plain sockets, like those of an older release or of a client in another language.
`test_chaos_packets.py` runs a cluster on a path that really drops larger packets.
"""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from rendezvous_raft.cluster.replication.raft.links.messages import split_address
from rendezvous_raft.devcluster.cluster import MONITOR, ClusterSettings, DevCluster, StoreSettings

pytestmark = pytest.mark.slow

IPV6_AND_TCP_HEADER_BYTES = 60


def packet_bytes(peer: socket.socket) -> int:
    return peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) + IPV6_AND_TCP_HEADER_BYTES


async def test_every_port_and_every_dialed_link_has_small_segments(tmp_path: Path) -> None:
    settings = ClusterSettings(
        node_count=2,
        regions=("eu",),
        data_dir=tmp_path,
        tls=True,
        compat=True,
        store=StoreSettings(services=("posts",), replication_delay_s=0),
        ready_timeout_s=90,
    )
    sizes = {}
    async with DevCluster(settings, report=lambda _: None) as cluster:
        node, other = cluster.nodes
        for address in (*node.addresses, cluster.process(MONITOR).http_address):
            with socket.create_connection(split_address(address)) as peer:
                sizes[address] = packet_bytes(peer)
        await cluster.process(other.name).stop()
        with socket.create_server(split_address(other.raft_address)) as listener:
            listener.settimeout(30)
            with (await asyncio.to_thread(listener.accept))[0] as peer:
                sizes["dialed"] = packet_bytes(peer)
    assert len(sizes) == 7
    assert max(sizes.values()) <= 1280, sizes
