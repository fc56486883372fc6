"""When the queue server runs, and what it promises beyond the contract of both servers."""

from __future__ import annotations

import asyncio
import re
import sys
import threading
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import grpc
import pytest
from front_end import loopback_config
from structlog.testing import capture_logs
from support.cluster import start_server
from support.waiting import until

from rendezvous_raft import AsyncClient
from rendezvous_raft.cluster.server.gateway.process import Gateway
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.cluster.server.process import queue_server
from rendezvous_raft.cluster.server.process.server_choice import TESTED_GRPCIO
from rendezvous_raft.protocol.slices import ENDINGS_MAX

ROOT = Path(__file__).parents[3]
ANY_PORT = "127.0.0.1:0"


async def servers_in_use(**settings):
    """Calls a node through a gateway. Returns what both call their server, and the warnings."""
    async with AsyncExitStack() as stack:
        logs = stack.enter_context(capture_logs())
        node = await start_server(stack, loopback_config(**settings))
        ports = {"grpc_address": ANY_PORT, "http_address": ANY_PORT}
        gateway = Gateway(GatewayConfig(endpoints=(node.grpc_address,), **ports, **settings))
        await gateway.start()
        stack.push_async_callback(gateway.close)
        async with AsyncClient(gateway.grpc_address) as client:
            await client.register_request("r")
        names = [line["grpc_server"] for line in logs if "grpc_server" in line]
        for process in (node, gateway):
            async with aiohttp.request("GET", f"http://{process.http_address}/statusz") as page:
                names.append((await page.json())["grpc_server"])
    return names, [line["reason"] for line in logs if line["event"] == "grpc_server_fallback"]


async def test_the_queue_server_runs_unless_the_operator_chooses_the_other():
    assert await servers_in_use() == (["queue"] * 4, [])
    assert await servers_in_use(grpc_server="aio") == (["aio"] * 4, [])


@pytest.mark.parametrize("version", ["1.71.0", "1.720.0", "2.72.0", "unknown"])
async def test_an_untested_grpcio_gets_the_fallback_and_one_warning(monkeypatch, version):
    monkeypatch.setattr(grpc, "__version__", version)
    names, (reason,) = await servers_in_use()
    assert names == ["aio"] * 4
    assert f"not been tested with grpcio {version}" in reason


@pytest.mark.parametrize("missing", ["module", "CompletionQueue", "auth_context"])
async def test_a_changed_private_layer_gets_the_fallback_and_one_warning(monkeypatch, missing):
    monkeypatch.setattr(grpc, "__version__", f"{grpc.__version__}+without.{missing}")
    if missing == "module":
        monkeypatch.setitem(sys.modules, queue_server.__name__, None)
    else:
        rest = {name: one for name, one in vars(queue_server._core).items() if name != missing}
        monkeypatch.setattr(queue_server, "_core", SimpleNamespace(**rest))
    names, (reason,) = await servers_in_use()
    assert names == ["aio"] * 4
    assert "failed its test call" in reason


def test_ci_runs_the_oldest_and_the_newest_tested_grpcio():
    (oldest,) = re.findall(r'"grpcio>=(\d+\.\d+)[\d.]*"', (ROOT / "pyproject.toml").read_text())
    (newest,) = re.findall(r"\ngrpcio==(\d+\.\d+)", (ROOT / "constraints.txt").read_text())
    assert (TESTED_GRPCIO[0], TESTED_GRPCIO[-1]) == (oldest, newest)
    assert f"grpcio {oldest} to {newest}" in (ROOT / "docs/configuration.md").read_text()


async def serve(stack, handler, kind=grpc.unary_unary_rpc_method_handler):
    """Returns a channel to a queue server with the method `/s/m`."""
    server = queue_server.QueueServer([])
    methods = {"m": kind(handler, bytes, bytes)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("s", methods)])
    port = server.add_insecure_port(ANY_PORT)
    await server.start()
    stack.push_async_callback(server.stop, None)
    return await stack.enter_async_context(grpc.aio.insecure_channel(f"127.0.0.1:{port}"))


async def test_other_calls_do_not_wait_behind_a_flood_of_registrations():
    # semantics: G8
    served, service = [], "rendezvous.v1.MetadataService"

    async def note(request, context):
        served.append((request, context.time_remaining() is not None))
        return request

    server = queue_server.QueueServer([("grpc.absolute_max_metadata_size", 10_000)])
    handler = grpc.unary_unary_rpc_method_handler(note, bytes, bytes)
    methods = {"RegisterBranch": handler, "CloseBranch": handler}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, methods)])
    with grpc.insecure_channel(f"127.0.0.1:{server.add_insecure_port(ANY_PORT)}") as channel:
        await server.start()
        register, close = (channel.unary_unary(f"/{service}/{name}") for name in methods)
        await asyncio.to_thread(close, b"connect")
        calls = [register.future(b"register", timeout=100) for _ in range(600)]
        calls.append(close.future(b"close"))
        # The loop stands still. gRPC's core refuses this call itself, when the others have arrived.
        with pytest.raises(grpc.RpcError, match="metadata size"):
            close(b"", metadata=[("large", "x" * 20_000)])
        await until(lambda: all(call.done() for call in calls), "all answers")
        await server.stop(None)
    assert served.count((b"register", True)) == 600
    assert served.index((b"close", False)) < 300


@pytest.mark.parametrize(("cost_s", "most"), [(0.4 * queue_server.SLICE_S, 3), (1, 1)])
async def test_a_flood_leaves_turns_for_heartbeats(monkeypatch, cost_s, most):
    started, turn = Counter(), 0
    clock = SimpleNamespace(time=time.time, monotonic=lambda: started.total() * cost_s)
    monkeypatch.setattr(queue_server, "time", clock)

    async def work(request, context):
        started[turn] += 1
        return request

    async with AsyncExitStack() as stack:
        call = (await serve(stack, work)).unary_unary("/s/m")
        flood = asyncio.gather(*(call(b"") for _ in range(200)))
        while not flood.done():
            turn += 1
            await asyncio.sleep(0)
    assert flood.result() == [b""] * 200
    assert max(started.values()) <= most


@pytest.mark.parametrize(
    ("size", "count", "most"),
    [
        (4, 3_000, queue_server.READ_AHEAD_BYTES_MAX // queue_server.MESSAGE_BYTES + 1),
        (queue_server.READ_AHEAD_BYTES_MAX // 4, 12, 4),
    ],
)
async def test_the_backlog_of_a_stream_arrives_in_order_and_shares_turns(size, count, most):
    sent = [number.to_bytes(size) for number in range(count)]
    received, per_turn, turn, is_free = [], Counter(), 0, asyncio.Event()

    async def read(requests, context):
        await is_free.wait()
        async for request in requests:
            received.append(request)
            per_turn[turn] += 1
        return b""

    async with AsyncExitStack() as stack:
        channel = await serve(stack, read, grpc.stream_unary_rpc_method_handler)
        call = channel.stream_unary("/s/m")()
        for message in sent:
            await call.write(message)
        await call.done_writing()
        await channel.unary_unary("/s/other")(b"").code()  # follows them on the connection
        is_free.set()
        while not call.done():
            turn += 1
            await asyncio.sleep(0)
    assert received == sent
    assert 1 < max(per_turn.values()) <= most


async def test_a_crowd_that_disconnects_leaves_turns_for_heartbeats():
    blocked, ended, turn = [], Counter(), 0

    async def block(request, context):
        blocked.append(request)
        try:
            await asyncio.Event().wait()
        finally:
            ended[turn] += 1

    async with AsyncExitStack() as stack:
        channel = await serve(stack, block)
        calls = [channel.unary_unary("/s/m")(b"") for _ in range(200)]
        await until(lambda: len(blocked) == len(calls))
        await channel.close()
        while ended.total() < len(calls):
            turn += 1
            await asyncio.sleep(0)
    assert max(ended.values()) <= ENDINGS_MAX


async def test_a_call_that_cannot_be_answered_fails_alone_and_no_thread_stays():
    async def answer(request, context):
        context.set_trailing_metadata([(request.decode(), "text")])
        return request

    before = set(threading.enumerate())
    async with AsyncExitStack() as stack:
        channel = await serve(stack, answer)
        (watcher,) = (one for one in set(threading.enumerate()) - before if one.name == "grpc")
        calls = [channel.unary_unary("/s/m")(key) for key in (b"no key", b"a-bin", b"good")]
        calls.append(channel.stream_unary("/s/m")(iter([])))
        codes = [(await call.code()).name for call in calls]
    assert codes == ["INTERNAL", "INTERNAL", "OK", "UNIMPLEMENTED"]
    await until(lambda: not watcher.is_alive())
