"""A node begins a bounded number of TLS handshakes at a time, and the others follow."""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import sys
from contextlib import AsyncExitStack, suppress

import aiohttp
import pytest
from access.secured import Secured

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.process import grpc_server, handshakes
from rendezvous_raft.cluster.server.process.handshakes import PLACES_MIN

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux paces handshakes")


class SlowNode:
    """A node with the fewest places, and clients that control each step of their handshakes."""

    def __init__(self, secured, stack):
        self.secured, self.stack = secured, stack
        host, port = secured.server.grpc_address.split(":")
        self.address = host, int(port)
        self.tls = ssl.create_default_context(cafile=secured.authority.file)
        self.tls.load_cert_chain(secured.issued["client"].certificate, secured.issued["client"].key)
        self.tls.set_alpn_protocols(["h2"])

    def connect(self):
        return self.stack.enter_context(socket.create_connection(self.address, timeout=30))

    def first_unanswered(self):
        """Begins handshakes until one gets no answer. Blocks the loop, so no place returns."""
        for _ in range(PLACES_MIN + 1):
            end = self.tls.wrap_socket(
                self.connect(), server_hostname=self.address[0], do_handshake_on_connect=False
            )
            self.stack.enter_context(end).setblocking(False)
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
                continue
            if not select.select([end], [], [], 0.2)[0]:
                end.settimeout(30)
                return end
        pytest.fail("the node has begun more handshakes than it has places")


@pytest.fixture(params=["auto", "aio"])
async def start(request, tmp_path, monkeypatch):
    monkeypatch.setattr(handshakes, "cpu_quota", lambda: 0.08)
    monkeypatch.setattr(handshakes, "SHARE_MIN", 4)  # places return soon, also on a busy machine
    async with AsyncExitStack() as stack:

        async def start(*, timeout_ms=3_600_000):
            monkeypatch.setattr(grpc_server, "HANDSHAKE_TIMEOUT_MS", timeout_ms)
            return SlowNode(await Secured(tmp_path, stack).start(grpc_server=request.param), stack)

        yield start


async def test_a_handshake_without_a_place_waits_and_then_succeeds(start):
    waiting = (await start()).first_unanswered()
    await asyncio.to_thread(waiting.do_handshake)  # no further connection wakes gRPC
    assert waiting.selected_alpn_protocol() == "h2"


async def test_the_metrics_show_that_no_place_is_left(start):
    node = await start()
    node.first_unanswered()
    assert node.secured.server.grpc_servers[0].limit_usage()["grpc_handshakes_max"] >= 1
    url = f"http://{node.secured.server.http_address}/metrics"
    async with aiohttp.ClientSession() as http, http.get(url) as page:
        assert 'usage_ratio{limit="grpc_handshakes_max"}' in await page.text()


async def test_silent_connections_keep_no_client_out(start):
    node = await start()
    for _ in range(2 * PLACES_MIN):
        await asyncio.to_thread(node.connect)
    answer = await node.secured.stub("client").RegisterRequest(pb.RegisterRequestRequest())
    assert answer.request_id


async def test_a_silent_connection_times_out(start):
    silent = (await start(timeout_ms=50)).connect()
    assert await asyncio.to_thread(silent.recv, 1) == b""


async def test_a_node_without_a_free_place_releases_its_port_when_it_stops(start):
    node = await start()
    node.first_unanswered()
    await node.secured.server.grpc_servers[0].stop(None)
    with pytest.raises(ConnectionRefusedError):
        node.connect()
