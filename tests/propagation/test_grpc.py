"""The interceptors, with every kind of server, client and method."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from typing import Any

import grpc
import pytest
from web_servers import check_that_waits_cover, run_documented

from rendezvous_raft import Client, RendezvousContext, current_context, use_context
from rendezvous_raft.context import current_session
from rendezvous_raft.context.deadline import note_timeout, seconds_to_deadline
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.propagation import calls
from rendezvous_raft.propagation.grpc import (
    AioServerInterceptor,
    ClientInterceptor,
    ServerInterceptor,
    aio_client_interceptors,
)

IDENTITY = "00000000000000aa"
HANDLERS = {
    "unary_unary": grpc.unary_unary_rpc_method_handler,
    "unary_stream": grpc.unary_stream_rpc_method_handler,
    "stream_unary": grpc.stream_unary_rpc_method_handler,
    "stream_stream": grpc.stream_stream_rpc_method_handler,
}
HAS_RESPONSES = threading.Event()
"""Set once the caller has both responses of its stream."""


def write(request: bytes) -> bytes:
    """Answers with the request id, after a branch was registered and another was sent."""
    session = current_session()
    if session is None:
        return b"none"
    session.writes.begin([request.decode()])
    session.writes.fold(session.writes.min_revision + 1, IDENTITY)
    return session.request_id.encode()


class Threaded:
    """Handlers for `grpc.server`. Servers of `grpc.aio` accept them as well."""

    def unary_unary(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        context.set_trailing_metadata((("own", "kept"),))
        return write(request)

    def unary_stream(self, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        for _ in range(2):
            yield write(request)

    def stream_unary(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        return [write(request) for request in requests][-1]

    def stream_stream(
        self, requests: Iterator[bytes], context: grpc.ServicerContext
    ) -> Iterator[bytes]:
        for request in requests:
            yield write(request)
        # An asyncio server may lose the status if a thread aborts while responses are still on
        # their way, also without interceptors: https://github.com/grpc/grpc/issues/28989
        assert HAS_RESPONSES.wait(60)
        context.abort(grpc.StatusCode.ABORTED, "written, but aborted")


class Asynchronous:
    """The same handlers for `grpc.aio.server`."""

    async def unary_unary(self, request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        context.set_trailing_metadata((("own", "kept"),))
        return write(request)

    async def unary_stream(
        self, request: bytes, context: grpc.aio.ServicerContext
    ) -> AsyncIterator[bytes]:
        for _ in range(2):
            yield write(request)

    async def stream_unary(
        self, requests: AsyncIterator[bytes], context: grpc.aio.ServicerContext
    ) -> bytes:
        return [write(request) async for request in requests][-1]

    async def stream_stream(
        self, requests: AsyncIterator[bytes], context: grpc.aio.ServicerContext
    ) -> None:
        while (request := await context.read()) is not grpc.aio.EOF:
            await context.write(write(request))
        await context.abort(grpc.StatusCode.ABORTED, "written, but aborted")


@pytest.fixture(params=["threads", "asyncio", "threads of asyncio"])
async def address(request: pytest.FixtureRequest) -> AsyncIterator[str]:
    """The address of a server with the handlers above."""
    handlers = Asynchronous() if request.param == "asyncio" else Threaded()
    methods = {name: new(getattr(handlers, name)) for name, new in HANDLERS.items()}
    service = grpc.method_handlers_generic_handler("test", methods)
    with ThreadPoolExecutor(4) as pool:
        if request.param == "threads":
            with threaded_server(pool, service) as address:
                yield address
            return
        server = grpc.aio.server(pool, interceptors=[AioServerInterceptor()])
        server.add_generic_rpc_handlers([service])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        yield f"127.0.0.1:{port}"
        await server.stop(None)
        # A handler that is about to end still needs the event loop.
        await asyncio.to_thread(pool.shutdown)


@contextmanager
def threaded_server(
    pool: ThreadPoolExecutor, service: grpc.GenericRpcHandler, **options: Any
) -> Iterator[str]:
    server = grpc.server(pool, [service], interceptors=[ServerInterceptor(**options)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


def call_from_thread(address: str, method: str) -> list[bytes]:
    HAS_RESPONSES.clear()
    channel = grpc.insecure_channel(address)
    with grpc.intercept_channel(channel, ClientInterceptor()) as intercepted:
        function = getattr(intercepted, method)(f"/test/{method}")
        answer = function(iter([b"b1", b"b2"]) if method.startswith("stream") else b"b1")
        if not method.endswith("stream"):
            return [answer]
        with until_aborted() as responses:
            for response in answer:
                receive(responses, response)
        return responses


@contextmanager
def until_aborted() -> Iterator[list[bytes]]:
    try:
        yield []
    except grpc.RpcError as error:
        assert error.code() is grpc.StatusCode.ABORTED


def receive(responses: list[bytes], response: bytes) -> None:
    responses.append(response)
    if len(responses) == 2:
        HAS_RESPONSES.set()


async def call_from_loop(address: str, method: str) -> list[bytes]:
    HAS_RESPONSES.clear()
    interceptors = aio_client_interceptors()
    async with grpc.aio.insecure_channel(address, interceptors=interceptors) as channel:
        function = getattr(channel, method)(f"/test/{method}")
        call = function(iter([b"b1", b"b2"]) if method.startswith("stream") else b"b1")
        if not method.endswith("stream"):
            return [await call]
        with until_aborted() as responses:
            async for response in call:
                receive(responses, response)
        return responses


@pytest.mark.parametrize("client", ["threads", "asyncio"])
@pytest.mark.parametrize("method", HANDLERS)
async def test_a_call_belongs_to_the_request_of_its_caller(
    address: str, client: str, method: str
) -> None:
    branches = ("b1", "b2") if method.startswith("stream") else ("b1",)
    writes = 1 if method == "unary_unary" else 2
    with use_context(RendezvousContext("r", "zone", 5, ("known",))):
        if client == "threads":
            responses = await asyncio.to_thread(call_from_thread, address, method)
        else:
            responses = await call_from_loop(address, method)
        # What the handler wrote is known as soon as the call has ended.
        known = ("known", *branches)
        assert current_context() == RendezvousContext("r", "zone", 5 + writes, known, IDENTITY)
    assert set(responses) == {b"r"}
    with use_context(None):
        assert (await call_from_loop(address, method))[0] == b"none"


async def test_a_handler_keeps_its_own_trailing_metadata(address: str) -> None:
    async with grpc.aio.insecure_channel(address) as channel:
        metadata = [("rendezvous-context", "1;r=r")]
        call = channel.unary_unary("/test/unary_unary")(b"b1", metadata=metadata)
        assert await call == b"r"
        assert list(await call.trailing_metadata()) == [
            ("own", "kept"),
            ("rendezvous-context", f"1;r=r;v=1;c={IDENTITY};q=b1"),
        ]


class SlowCallback(grpc.UnaryUnaryClientInterceptor):
    """Keeps the thread busy that runs the callbacks of a channel."""

    def __init__(self) -> None:
        self.may_end = threading.Event()

    def intercept_unary_unary(self, continuation: Any, details: Any, request: bytes) -> Any:
        call = continuation(details, request)
        call.add_done_callback(lambda _: self.may_end.wait(10))
        return call


def test_whoever_sees_the_end_of_a_future_finds_the_context_updated() -> None:
    is_sent, has_ended, slow = threading.Event(), threading.Event(), SlowCallback()

    def handle(request: bytes, context: grpc.ServicerContext) -> bytes:
        assert is_sent.wait(10)
        return write(request)

    service = grpc.method_handlers_generic_handler(
        "test", {"Write": grpc.unary_unary_rpc_method_handler(handle)}
    )
    with (
        ThreadPoolExecutor(1) as pool,
        threaded_server(pool, service) as address,
        grpc.insecure_channel(address) as channel,
        use_context(RendezvousContext("r")) as session,
    ):
        assert session is not None
        intercepted = grpc.intercept_channel(channel, ClientInterceptor(), slow)
        future = intercepted.unary_unary("/test/Write").future(b"b1")
        found = []
        future.add_done_callback(
            lambda _: (found.append(session.writes.unacknowledged), has_ended.set())
        )
        is_sent.set()
        assert future.result() == b"r"
        assert session.writes.unacknowledged == ("b1",)
        slow.may_end.set()
        assert has_ended.wait(10)
        assert found == [("b1",)]


async def test_a_call_never_fails_because_of_registrations_in_flight(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(calls, "CONFIRMATION_S_MAX", 0)

    def handle(_: bytes, context: grpc.ServicerContext) -> bytes:
        session = current_session()
        return b"" if session is None else ",".join(session.writes.unacknowledged).encode()

    service = grpc.method_handlers_generic_handler(
        "test", {"Read": grpc.unary_unary_rpc_method_handler(handle)}
    )
    aio_interceptors = aio_client_interceptors()
    with (
        ThreadPoolExecutor(1) as pool,
        threaded_server(pool, service) as address,
        grpc.insecure_channel(address) as channel,
        use_context(RendezvousContext("r", unacknowledged=tuple(map(str, range(17))))),
    ):
        intercepted = grpc.intercept_channel(channel, ClientInterceptor())
        assert intercepted.unary_unary("/test/Read")(b"").decode() == calls.UNCONFIRMED
        async with grpc.aio.insecure_channel(address, interceptors=aio_interceptors) as aio_channel:
            found = await aio_channel.unary_unary("/test/Read")(b"")
        assert found.decode() == calls.UNCONFIRMED


def test_a_server_counts_what_it_cannot_read_and_may_start_requests() -> None:
    methods = {"unary_unary": grpc.unary_unary_rpc_method_handler(Threaded().unary_unary)}
    service = grpc.method_handlers_generic_handler("test", methods)
    reasons: list[str] = []
    with Client("127.0.0.1:1") as client, ThreadPoolExecutor(1) as pool:
        options = {"on_dropped": reasons.append, "start_request": client.request}
        with (
            threaded_server(pool, service, **options) as address,
            grpc.insecure_channel(address) as channel,
        ):
            call = channel.unary_unary("/test/unary_unary")
            values = ["2;r=a", "1;r=a b", "1;r=" + "a" * 3_000]
            found = [call(b"b", metadata=[("rendezvous-context", value)]) for value in values]
            assert call(b"b", metadata=[("rendezvous-context", "1;r=r1")]) == b"r1"
            with pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"):
                channel.unary_unary("/test/unknown")(b"")
    assert len({*found} - {b"none"}) == 3
    assert reasons == ["version", "malformed", "too_long"]


@pytest.mark.parametrize("has_lock", [False, True])
def test_a_caller_needs_the_writes_behind_a_lock_that_its_callee_has_taken(has_lock):
    def handle(request, _):
        if has_lock:  # This is what the hooks of locks do.
            current_session().needs.note_unknown_writes(are_own=False)
        return request

    methods = {"unary_unary": grpc.unary_unary_rpc_method_handler(handle)}
    service = grpc.method_handlers_generic_handler("test", methods)
    with (
        ThreadPoolExecutor(1) as pool,
        threaded_server(pool, service, admission=IncomingPolicy()) as address,
        grpc.intercept_channel(grpc.insecure_channel(address), ClientInterceptor()) as channel,
        use_context(RendezvousContext("r1")),
    ):
        channel.unary_unary("/test/unary_unary")(b"")
        assert current_context().request_id == "r1"
        assert (current_session().needs.since_s is not None) == has_lock


def test_the_health_service_works_behind_the_interceptor() -> None:
    """Its `Watch` returns at once and answers later, unlike any other handler."""
    health = pytest.importorskip("grpc_health.v1.health", reason="only a part of the server")
    from grpc_health.v1 import health_pb2, health_pb2_grpc

    servicer = health.HealthServicer(experimental_non_blocking=True)
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, interceptors=[ServerInterceptor()])
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
            assert next(watch).status == health_pb2.HealthCheckResponse.SERVING
            watch.cancel()
        server.stop(None).wait()


@pytest.mark.slow
def test_a_wait_covers_what_a_called_service_has_written(client: Client) -> None:
    def write_post(request: bytes, context: grpc.ServicerContext) -> bytes:
        return client.register_branch("posts", regions=["eu"]).branch_id.encode()

    methods = {"Write": grpc.unary_unary_rpc_method_handler(write_post)}
    service = grpc.method_handlers_generic_handler("posts", methods)
    with ThreadPoolExecutor(1) as pool, threaded_server(pool, service) as address:
        channel = grpc.insecure_channel(address)
        with (
            grpc.intercept_channel(channel, ClientInterceptor()) as intercepted,
            client.request() as request,
        ):
            branch_id = intercepted.unary_unary("/posts/Write")(b"").decode()
            assert request.context.min_revision > 0
            check_that_waits_cover(client, branch_id)


async def test_the_documented_programs_run() -> None:
    run_documented("gRPC", 1)["channel"].close()
    await run_documented("gRPC", 2)["channel"].close()


@pytest.mark.slow
def test_the_documented_thread_pool_writes_to_the_request(client: Client) -> None:
    with ThreadPoolExecutor(2) as pool, client.request():
        branch_ids = run_documented("Threads and thread pools")["write_everywhere"](client, pool)
        check_that_waits_cover(client, *branch_ids)


@pytest.mark.parametrize("kind", ["threads", "asyncio", "threads of asyncio"])
@pytest.mark.parametrize("timeout_s", [None, 1_000])
async def test_a_handler_learns_the_deadline_of_its_call_and_of_earlier_calls(kind, timeout_s):
    def left(*_):
        return str(seconds_to_deadline(current_session())).encode()

    async def left_async(*_):
        return left()

    handler = grpc.unary_unary_rpc_method_handler(left_async if kind == "asyncio" else left)
    service = grpc.method_handlers_generic_handler("test", {"left": handler})
    async with AsyncExitStack() as stack:
        pool = ThreadPoolExecutor(1)
        stack.push_async_callback(asyncio.to_thread, pool.shutdown)
        if kind == "threads":
            address = stack.enter_context(threaded_server(pool, service))
        else:
            server = grpc.aio.server(pool, [service], interceptors=[AioServerInterceptor()])
            address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            await server.start()
            stack.push_async_callback(server.stop, None)
        channel = grpc.aio.insecure_channel(address, interceptors=aio_client_interceptors())
        call = (await stack.enter_async_context(channel)).unary_unary("/test/left")
        with use_context(RendezvousContext("r")):
            own_s = float(await call(b"", timeout=timeout_s))
            note_timeout(current_session(), 500)
            inherited_s = float(await call(b"", timeout=timeout_s))
            metadata = [("rendezvous-timeout", "800000")]
            chosen_s = float(await call(b"", timeout=timeout_s, metadata=metadata))
    assert 600 < chosen_s <= 800
    assert own_s == pytest.approx(timeout_s, abs=200) if timeout_s else own_s == float("inf")
    assert 300 < inherited_s <= 500
