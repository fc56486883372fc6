"""A revocation ends the idle connections of its certificate on the ports for clients."""

from __future__ import annotations

import asyncio
import ssl

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from support.waiting import until
from test_gateway_roles import start_gateway

from rendezvous_raft.cluster.server.access import control

READY = grpc.ChannelConnectivity.READY


@pytest.fixture(autouse=True)
def quick_reviews(monkeypatch):
    monkeypatch.setattr(control, "REVIEW_INTERVAL_S", 0.02)


async def check_health(channel):
    return await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())


@pytest.mark.parametrize("port", ["grpc", "compat", "gateway"])
async def test_idle_grpc_connections_end(secured, port):
    await secured.start()
    address = secured.server.grpc_address
    if port == "compat":
        address = secured.server.compat_addresses["compat_main_address"]
    elif port == "gateway":
        gateway = await start_gateway(secured, grpc_tls_crl=secured.authority.revocation_file)
        address = gateway.grpc_address
    used, unused, other = (secured.channel(one, address) for one in ("client", "client", "viewer"))
    await asyncio.gather(check_health(used), unused.channel_ready(), check_health(other))
    secured.authority.revoke([secured.authority.serial_of(secured.issued["client"].certificate)])
    await until(lambda: READY not in {used.get_state(), unused.get_state()})
    assert other.get_state() is READY
    with pytest.raises(grpc.aio.AioRpcError, match="is revoked"):
        await check_health(used)
    await until(lambda: used.get_state() is not READY)  # also a connection after the revocation
    assert other.get_state() is READY


async def test_idle_http_connections_end(secured):
    await secured.start(http_tls=True)
    host, port = secured.server.http_address.split(":")

    async def connect(name):
        context = ssl.create_default_context(cafile=secured.authority.file)
        context.load_cert_chain(secured.issued[name].certificate, secured.issued[name].key)
        reader, writer = await asyncio.open_connection(host, port, ssl=context)
        secured._stack.callback(writer.close)
        return reader, writer

    async def ask(reader, writer):
        writer.write(b"HEAD /livez HTTP/1.1\r\nHost: node\r\n\r\n")
        assert b" 200 " in await reader.readuntil(b"\r\n\r\n")

    revoked, other = await connect("viewer"), await connect("operator")
    await asyncio.gather(ask(*revoked), ask(*other))
    await secured.revoke("viewer")
    assert await asyncio.wait_for(revoked[0].read(), 30) == b""
    await ask(*other)
