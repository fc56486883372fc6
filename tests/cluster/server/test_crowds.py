"""Idle streams cause no work, and the events that concern all of them are divided among turns."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from contextlib import AsyncExitStack
from types import SimpleNamespace

import aiohttp
import pytest
from front_end import loopback_config
from grpc_health.v1 import health_pb2
from support.cluster import start_server

from chaos.benches.virtual_time import advance, run_virtual, settle, turns
from rendezvous_raft.cluster.server.api.drain import DrainSignal
from rendezvous_raft.cluster.server.api.health import HealthService
from rendezvous_raft.cluster.server.gateway.process import Gateway
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.cluster.server.process import memory
from rendezvous_raft.protocol.slices import ENDINGS_MAX, STEPS_MAX

CROWD = 5 * STEPS_MAX


@pytest.mark.parametrize("event", ["not ready", "shutdown"])
def test_health_watches_share_one_check_and_learn_of_a_change_in_slices(event):
    report, checks, sent = SimpleNamespace(ok=True), [], []

    async def write(response):
        sent.append((turns(), response.status))

    async def run():
        drain = DrainSignal()
        readiness = SimpleNamespace(ready=lambda: checks.append(turns()) or report)
        service = HealthService(readiness, services=(), drain=drain)
        request, context = health_pb2.HealthCheckRequest(), SimpleNamespace(write=write)
        watches = [asyncio.create_task(service.watch(request, context)) for _ in range(CROWD)]
        await settle()
        del checks[:], sent[:]
        await advance(10.1)
        assert (len(checks), sent) == (20, [])
        if event == "shutdown":
            drain.give()
        else:
            report.ok = False
        await advance(1)
        for watch in watches:
            watch.cancel()
        await settle()
        checks.clear()
        await advance(10)
        assert not checks

    run_virtual(run())
    assert [status for _, status in sent] == [health_pb2.HealthCheckResponse.NOT_SERVING] * CROWD
    most = ENDINGS_MAX if event == "shutdown" else STEPS_MAX
    assert max(Counter(turn for turn, _ in sent).values()) <= most


@pytest.mark.parametrize(("is_gateway", "fitting"), [(False, 3), (True, 5)])
async def test_the_memory_limits_the_connections(monkeypatch, is_gateway, fitting):
    monkeypatch.setattr(memory, "PLAIN_CONNECTION_BYTES", 50_000_000)
    monkeypatch.setattr(memory, "free_bytes", lambda *_: 2**30)
    async with AsyncExitStack() as stack:
        process = await start_server(stack, loopback_config())
        if is_gateway:
            ports = {"grpc_address": "127.0.0.1:0", "http_address": "127.0.0.1:0"}
            process = Gateway(GatewayConfig(endpoints=(process.grpc_address,), **ports))
            await process.start()
            stack.push_async_callback(process.close)
        async with aiohttp.request("GET", f"http://{process.http_address}/metrics") as page:
            assert f"rendezvous_grpc_connections_max {fitting}.0" in await page.text()
        host, _, port = process.grpc_address.rpartition(":")

        def is_accepted():
            link = stack.enter_context(socket.create_connection((host, int(port)), timeout=60))
            try:
                link.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
                return bool(link.recv(1))
            except ConnectionError:
                return False

        assert [is_accepted() for _ in range(fitting + 1)] == [True] * fitting + [False]
