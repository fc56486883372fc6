"""Clients and handlers cannot tell the queue server from `grpc.aio`. Each test runs with both.

`scripts/test_sdk` also runs this file with the oldest grpcio.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import AsyncExitStack, suppress
from datetime import timedelta

import grpc
import pytest
from access.secured import Secured
from front_end import failure_of, loopback_config
from support.waiting import until

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.gateway.batching import Batching
from rendezvous_raft.cluster.server.gateway.process import Gateway
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.cluster.server.process.grpc_server import server_options
from rendezvous_raft.cluster.server.process.server_choice import name_of, new_server
from rendezvous_raft.protocol.limits import GRPC_MESSAGE_BYTES_MAX

Code = grpc.StatusCode
METHODS = "/rendezvous.v1.MetadataService/"
MANY = 100
"""More calls than a server takes in one turn of the event loop."""
SETTINGS = {"queue": "auto", "aio": "aio"}


class Rig:
    """A server with a node's options, and with handlers that tell what happens to them."""

    def __init__(self, kind, stack):
        self.kind, self.stack = kind, stack
        self.go = asyncio.Event()
        self.contexts = []  # like a delayed write, which keeps a context after its call
        self.cancelled = self.written = 0

    async def start(self, options=()):
        options = dict([*server_options(loopback_config(), 100), *options])
        self.server = await new_server(SETTINGS[self.kind], [*options.items()])
        self.stack.push_async_callback(self.server.stop, None)
        assert name_of(self.server) == self.kind
        shapes = {
            self.block: grpc.unary_unary_rpc_method_handler,
            self.fail: grpc.unary_unary_rpc_method_handler,
            self.publish: grpc.unary_stream_rpc_method_handler,
            self.join: grpc.stream_unary_rpc_method_handler,
            self.echo: grpc.stream_stream_rpc_method_handler,
        }
        methods = {f.__name__: make(self.observed(f), bytes, bytes) for f, make in shapes.items()}
        self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("s", methods)])
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        await self.server.start()
        self.channel = self.connect(self.port)
        self.call = self.channel.unary_unary("/s/block")
        return self

    def connect(self, port):
        options = [("grpc.http2.bdp_probe", 0), ("grpc.max_receive_message_length", -1)]
        channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}", options)
        self.stack.push_async_callback(channel.close)
        return channel

    def observed(self, handler):
        async def serve(request, context):
            self.contexts.append(context)
            try:
                return await handler(request, context)
            except (asyncio.CancelledError, grpc.aio.InternalError):  # the latter from a write
                self.cancelled += 1
                raise

        return serve

    async def block(self, request, context):
        await self.go.wait()
        context.set_trailing_metadata((("last-bin", b"\xff"),))
        return request

    async def fail(self, request, context):
        if request == b"abort":
            await context.abort(Code.NOT_FOUND, "100 % fehlt: ü", (("why-bin", b"\0"),))
        if request == b"large":
            return bytes(GRPC_MESSAGE_BYTES_MAX + 1)
        raise LookupError

    async def publish(self, request, context):
        for number in range(MANY):
            await context.write(bytes([number]) * 100_000)
            self.written += 1

    async def join(self, requests, context):
        return b",".join([one async for one in requests])

    async def echo(self, requests, context):
        async for one in requests:
            await context.write(one)
        await self.go.wait()


@pytest.fixture(params=SETTINGS)
def kind(request):
    return request.param


@pytest.fixture
async def stack():
    async with AsyncExitStack() as stack:
        yield stack


@pytest.fixture
async def rig(kind, stack):
    return await Rig(kind, stack).start()


@pytest.fixture
async def secured(kind, stack, tmp_path):
    """A real node with roles, and with an open branch in the request `r`."""
    secured = await Secured(tmp_path, stack).start(grpc_server=SETTINGS[kind])
    assert {name_of(one) for one in secured.server.grpc_servers} == {kind}
    await register(secured.stub("client"))
    return secured


def register(stub):
    branch = pb.BranchSpec(service="posts", regions=["eu"])
    return stub.RegisterBranch(pb.RegisterBranchRequest(request_id="r", branch=branch))


async def park(secured, stub, count):
    expected = secured.node.statistics().waits_in_progress + count
    waits = [stub.WaitRequest(pb.WaitRequestRequest(request_id="r")) for _ in range(count)]
    await until(lambda: secured.node.statistics().waits_in_progress == expected)
    return waits


async def test_each_call_gets_its_own_answer_and_metadata(rig):
    messages = [bytes(size) for size in range(MANY)]
    calls = [rig.call(one, metadata=[("key-bin", one)]) for one in messages]
    await until(lambda: len(rig.contexts) == MANY)
    assert sorted(dict(one.invocation_metadata())["key-bin"] for one in rig.contexts) == messages
    rig.go.set()
    assert await asyncio.gather(*calls) == messages
    assert (await calls[0].trailing_metadata())["last-bin"] == b"\xff"


async def test_streams_keep_their_order_and_their_empty_messages(rig):
    rig.go.set()
    messages = [b"a", b"", b"b"]
    assert await rig.channel.stream_unary("/s/join")(iter(messages)) == b"a,,b"
    assert [one async for one in rig.channel.stream_stream("/s/echo")(iter(messages))] == messages


async def test_errors_reach_the_client(rig):
    fail = rig.channel.unary_unary("/s/fail")
    error = await failure_of(fail(b"abort"))
    assert (error.code(), error.details()) == (Code.NOT_FOUND, "100 % fehlt: ü")
    assert error.trailing_metadata()["why-bin"] == b"\0"
    assert await fail(b"bug").code() is Code.UNKNOWN
    assert await fail(b"large").code() is Code.RESOURCE_EXHAUSTED


async def test_a_handler_knows_its_deadline_and_its_peer(rig):
    calls = []
    for timeout in (None, 1000):
        calls.append(rig.call(b"", timeout=timeout))
        await until(lambda: len(rig.contexts) == len(calls))
    assert [one.time_remaining() for one in rig.contexts] == [None, pytest.approx(1000, abs=100)]
    assert rig.contexts[0].peer().startswith("ipv4:127.0.0.1:")
    assert "x509_pem_cert" not in rig.contexts[0].auth_context()


async def test_a_deadline_cancels_the_handler(rig):
    while not rig.contexts:  # on a slow machine, a call can expire before its handler starts
        assert await rig.call(b"", timeout=0.05).code() is Code.DEADLINE_EXCEEDED
    await until(lambda: rig.cancelled == len(rig.contexts))


async def test_a_client_cancels_its_handlers_and_no_others(rig):
    kept, *calls = [rig.call(b"") for _ in range(MANY)]
    calls.append(rig.channel.stream_stream("/s/echo")())
    await until(lambda: len(rig.contexts) == MANY + 1)
    assert all(call.cancel() for call in calls)
    await until(lambda: rig.cancelled == MANY)
    rig.go.set()
    assert await kept.code() is Code.OK


async def test_a_cancellation_at_any_moment_leaves_no_handler(rig):
    await rig.channel.channel_ready()
    for turns in range(MANY):
        call = rig.call(b"")
        for _ in range(turns):
            await asyncio.sleep(0)
        call.cancel()
    await rig.channel.stream_unary("/s/join")(iter([]))
    await until(lambda: rig.cancelled == len(rig.contexts) - 1)


@pytest.mark.parametrize("how", ["disconnected", pytest.param("silent", marks=pytest.mark.slow)])
async def test_a_vanished_client_cancels_its_handlers(kind, stack, how):
    pings = [("grpc.keepalive_time_ms", 100), ("grpc.keepalive_timeout_ms", 2000)]
    pings += [("grpc.http2.ping_timeout_ms", 2000)]
    rig = await Rig(kind, stack).start(pings if how == "silent" else ())
    transports, loop = [], asyncio.get_running_loop()

    class Relay(asyncio.Protocol):
        def connection_made(self, transport):
            self.other = 1 - len(transports)
            transports.append(transport)
            stack.callback(transport.abort)

        def data_received(self, data):
            transports[self.other].write(data)

    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    listener.setblocking(False)
    channel = rig.connect(listener.getsockname()[1])
    calls = [channel.unary_unary("/s/block")(b""), channel.stream_stream("/s/echo")()]
    ends = (await loop.sock_accept(listener))[0], socket.create_connection(("127.0.0.1", rig.port))
    await asyncio.gather(*(loop.create_connection(Relay, sock=end) for end in ends))
    await until(lambda: len(rig.contexts) == len(calls))
    for transport in transports:
        transport.pause_reading() if how == "silent" else transport.abort()
    await until(lambda: rig.cancelled == len(calls))


@pytest.mark.parametrize("then", ["reads", "cancels", "server stops"])
async def test_a_subscriber_that_does_not_read_blocks_only_its_handler(rig, then):
    rig.go.set()
    stream = rig.channel.unary_stream("/s/publish")(b"")
    await stream.read()
    for _ in range(MANY // 2):
        await rig.call(b"")
    assert rig.written < MANY // 4
    if then == "reads":
        assert [(await stream.read())[0] for _ in range(1, MANY)] == [*range(1, MANY)]
        assert await stream.read() is grpc.aio.EOF
    else:
        stream.cancel() if then == "cancels" else await rig.server.stop(0.01)
        await until(lambda: rig.cancelled == 1)


async def test_calls_that_withhold_their_message_block_no_others(rig):
    rig.go.set()
    silent = [rig.channel.stream_unary("/s/block")() for _ in range(MANY)]
    assert await rig.call(b"a") == b"a"
    assert all(call.cancel() for call in silent)
    assert len(rig.contexts) == 1


async def test_oversized_and_unknown_calls_reach_no_handler(rig):
    large = bytes(GRPC_MESSAGE_BYTES_MAX + 1)
    assert await rig.channel.unary_unary("/s/other")(b"").code() is Code.UNIMPLEMENTED
    assert await rig.call(large).code() is Code.RESOURCE_EXHAUSTED
    assert await rig.call(b"", metadata=[("a", "b" * 50_000)]).code() is Code.RESOURCE_EXHAUSTED
    assert not rig.contexts


async def test_the_limit_of_metadata_is_sharp(kind, stack):
    rig = await Rig(kind, stack).start([("grpc.http.tarpit", 0)])  # It delays each refusal.
    rig.go.set()
    for size, code in ((19_500, Code.OK), (20_500, Code.RESOURCE_EXHAUSTED)):
        for _ in range(10):
            assert await rig.call(b"", metadata=[("a", "b" * size)]).code() is code


async def test_an_oversized_message_ends_its_stream(rig):
    stream = rig.channel.stream_stream("/s/echo")()
    with suppress(grpc.aio.AioRpcError):
        await stream.write(bytes(GRPC_MESSAGE_BYTES_MAX + 1))
    assert await stream.code() is Code.RESOURCE_EXHAUSTED
    await until(lambda: rig.cancelled == len(rig.contexts))


@pytest.mark.parametrize("is_hurried", [False, True])
async def test_a_stop_waits_for_calls_unless_it_is_hurried(rig, is_hurried):
    call = rig.call(b"")
    await until(lambda: rig.contexts)
    stopping = asyncio.create_task(rig.server.stop(50))
    await until(lambda: rig.channel.get_state() is not grpc.ChannelConnectivity.READY)
    assert await rig.call(b"").code() is Code.UNAVAILABLE
    assert not stopping.done()
    if is_hurried:
        await rig.server.stop(None)
        await until(lambda: rig.cancelled)
    rig.go.set()
    assert await call.code() is (Code.UNAVAILABLE if is_hurried else Code.OK)
    await stopping


async def test_malformed_messages_are_explained(secured):
    channel = secured.channel("client")
    unary = channel.unary_unary(METHODS + "RegisterBranch")(b"\xff")
    stream = channel.stream_stream(METHODS + "Execute")()
    await stream.write(b"\xff")
    for call in (unary, stream):
        assert await call.code() is Code.INVALID_ARGUMENT
        assert "cannot be parsed" in await call.details()


async def test_the_certificate_decides_the_role(secured):
    expected = {
        "client": Code.OK,
        "viewer": Code.PERMISSION_DENIED,
        "nobody": Code.UNAVAILABLE,
        "plain": Code.UNAVAILABLE,
    }
    assert {name: await register(secured.stub(name)).code() for name in expected} == expected


async def test_a_revocation_ends_only_the_waits_of_its_certificate(secured):
    (revoked,) = await park(secured, secured.stub("client"), 1)
    (other,) = await park(secured, secured.stub("client-2"), 1)
    await secured.revoke("client")
    assert await revoked.code() is Code.UNAUTHENTICATED
    assert secured.node.statistics().waits_in_progress == 1
    assert other.cancel()


@pytest.mark.slow
async def test_new_connections_get_a_renewed_certificate_and_old_ones_stay(secured):
    (wait,) = await park(secured, secured.stub("client"), 1)
    file, client = secured.issued["member"].certificate, secured.issued["client"]
    secured.set_validity(file, ends_in=timedelta(hours=5))
    tls = ssl.create_default_context(cafile=secured.authority.file)
    tls.load_cert_chain(client.certificate, client.key)
    tls.set_alpn_protocols(["h2"])

    def is_renewed():
        host, port = secured.server.grpc_address.split(":")
        with tls.wrap_socket(socket.create_connection((host, port)), server_hostname=host) as end:
            return end.getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert(file.read_text())

    await until(lambda: asyncio.to_thread(is_renewed))
    assert await register(secured.stub("client")).code() is Code.OK
    assert wait.cancel()


async def test_a_shutdown_sends_parked_waits_to_another_node(secured):
    waits = await park(secured, secured.stub("client"), MANY)
    await secured.server.close(drain_timeout_s=50)
    assert {await wait.code() for wait in waits} == {Code.UNAVAILABLE}
    (details,) = {await wait.details() for wait in waits}
    assert "use another node" in details


async def test_a_delayed_write_outlives_its_stream_at_a_gateway(kind, stack, secured, monkeypatch):
    """The gateway reads the caller's certificate from the call after the client has left."""
    held, departure = [], asyncio.Event()

    async def hold(batching):
        held.append(asyncio.current_task())
        await departure.wait()

    monkeypatch.setattr(Batching, "__aenter__", hold)
    config = GatewayConfig(
        endpoints=(secured.server.grpc_address,),
        grpc_address="127.0.0.1:0",
        http_address="127.0.0.1:0",
        grpc_tls_cert=secured.issued["gateway"].certificate,
        grpc_tls_key=secured.issued["gateway"].key,
        grpc_tls_client_ca=secured.authority.file,
        grpc_server=SETTINGS[kind],
    )
    gateway = Gateway(config)
    await gateway.start()
    stack.push_async_callback(gateway.close, at_once=True)
    channel = secured.channel("client", gateway.grpc_address)
    write = {"request_id": "late", "branch": {"branch_id": "b", "service": "posts"}}
    items = [
        pb.ExecuteItem(sequence=1, register_branch=write, may_delay=True),
        pb.ExecuteItem(sequence=2, wait_request={"request_id": "r"}),
    ]
    stream = channel.stream_stream(METHODS + "Execute")()
    await stream.write(pb.ExecuteRequest(items=items).SerializeToString())
    await until(lambda: len(held) == 2)
    stream.cancel()
    await until(held[1].done)
    await channel.unary_unary("/grpc.health.v1.Health/Check")(b"")
    departure.set()
    await until(lambda: "late" in secured.state.requests)


async def test_a_distant_client_may_send_several_large_messages_in_one_round_trip(rig):
    """The node needs no pings to find this window. An old grpcio would keep 64 kB without them."""
    reader, writer = await asyncio.open_connection("127.0.0.1", rig.port)
    rig.stack.callback(writer.close)
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0")
    settings, window_update, initial_window = 4, 8, b"\0\4"
    frames = {}
    async with asyncio.timeout(10):
        while window_update not in frames:
            header = await reader.readexactly(9)
            frames.setdefault(header[3], await reader.readexactly(int.from_bytes(header[:3])))
    pairs = frames[settings]
    values = {pairs[at : at + 2]: pairs[at + 2 : at + 6] for at in range(0, len(pairs), 6)}
    assert int.from_bytes(values[initial_window]) > 3 * GRPC_MESSAGE_BYTES_MAX
    assert int.from_bytes(frames[window_update]) > 3 * GRPC_MESSAGE_BYTES_MAX
