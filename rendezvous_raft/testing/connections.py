"""The two ways to a `TestServer`: clients that call it directly, and a gRPC port.

The port uses gRPC's interface for threads and not `grpc.aio`. A process can use `grpc.aio` in only
one event loop, and that may be one of the application.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator
from concurrent.futures import CancelledError, Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, ParamSpec, TypeVar, cast

import grpc
from google.protobuf.message import Message

from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.client import AsyncClient, Client, RetryPolicy, Seconds
from rendezvous_raft.client.mistakes import use_clock
from rendezvous_raft.client.transport import (
    AnswerT,
    AsyncTransport,
    Attempt,
    Call,
    CallKind,
    Method,
    ResultT,
    SyncTransport,
    error_from_call,
)
from rendezvous_raft.cluster.server.api.failures import message_of, status_of
from rendezvous_raft.cluster.server.process.grpc_server import server_options
from rendezvous_raft.errors import Unavailable
from rendezvous_raft.testing.in_process import AnswerStream, CallFailed, InProcessNode

T = TypeVar("T")
ClientT = TypeVar("ClientT", Client, AsyncClient)
P = ParamSpec("P")

ENDPOINT = "test-server:1"
"""What direct clients show as their endpoint."""
ONCE = RetryPolicy(pause_s_base=math.inf, pause_s_max=math.inf)
"""Direct clients never retry: a test wants to see an error at once, and the node is always up."""
CONNECTIONS_MAX = 1_000
"""Connections to the port. gRPC closes the others at once."""
CLOSE_S_MAX = 5.0
"""How long the port waits until its clients have received the last answers."""


class DirectClient(Client):
    """A `Client` that calls a node in this process, without a network."""

    def __init__(self, node: InProcessNode, *, region: str, timeout: Seconds) -> None:
        super().__init__(ENDPOINT, region=region, timeout=timeout, retry=ONCE)
        self._transport = _DirectTransport(node)
        use_clock(self, lambda: node.clock.wall_ms() / 1000)


class DirectAsyncClient(AsyncClient):
    """An `AsyncClient` that calls a node in this process, without a network.

    It works in every event loop, and nothing is left open if it is not closed.
    """

    def __init__(self, node: InProcessNode, *, region: str, timeout: Seconds) -> None:
        super().__init__(ENDPOINT, region=region, timeout=timeout, retry=ONCE)
        self._transport = _DirectAsyncTransport(node)
        use_clock(self, lambda: node.clock.wall_ms() / 1000)


def client_of_port(
    kind: type[ClientT], address: str, node: InProcessNode, *, region: str, timeout: Seconds
) -> ClientT:
    """Returns a client of the SDK's own class, which alone registers writes on its stream."""
    client = kind(address, region=region, timeout=timeout, retry=ONCE)
    use_clock(client, lambda: node.clock.wall_ms() / 1000)
    return client


class _DirectTransport(SyncTransport):
    def __init__(self, node: InProcessNode) -> None:
        self.closed = False
        self._node = node

    @property
    def cluster_busy_at(self) -> float:
        return -math.inf

    def send(self, call: Call[AnswerT, ResultT], attempt: Attempt) -> AnswerT:
        timeout_s = call.prepare(attempt, time.monotonic())
        method = call.method
        answer = self._node.call(method.path, call.request.SerializeToString(), timeout_s)
        try:
            return method.answer.FromString(answer.result())
        except CallFailed as failure:
            raise error_from_call(failure, method.kind, ENDPOINT, timeout_s) from None
        finally:
            answer.cancel()  # has an effect only after a KeyboardInterrupt

    def stream(
        self, endpoint: str, method: Method[AnswerT, ResultT], request: Message
    ) -> Generator[AnswerT]:
        stream = self._node.open_stream(method.path, request, None).result()
        try:
            for message in _messages(self._node, stream):
                yield method.answer.FromString(message)
        except CallFailed as failure:
            raise error_from_call(failure, CallKind.READ, endpoint, 0.0) from None

    def renew(self) -> None:
        pass  # there are no connections

    def close(self) -> None:
        self.closed = True


class _DirectAsyncTransport(AsyncTransport):
    def __init__(self, node: InProcessNode) -> None:
        self.closed = False
        self._node = node

    @property
    def cluster_busy_at(self) -> float:
        return -math.inf

    async def send(self, call: Call[AnswerT, ResultT], attempt: Attempt) -> AnswerT:
        timeout_s = call.prepare(attempt, time.monotonic())
        method = call.method
        answer = self._node.call(method.path, call.request.SerializeToString(), timeout_s)
        try:
            return method.answer.FromString(await asyncio.wrap_future(answer))
        except CallFailed as failure:
            raise error_from_call(failure, method.kind, ENDPOINT, timeout_s) from None

    async def stream(
        self, endpoint: str, method: Method[AnswerT, ResultT], request: Message
    ) -> AsyncGenerator[AnswerT]:
        node = self._node
        stream = await asyncio.wrap_future(node.open_stream(method.path, request, None))
        try:
            while True:
                message = await asyncio.wrap_future(node.submit(stream.next()))
                if message is None:
                    return
                yield method.answer.FromString(message)
        except CallFailed as failure:
            raise error_from_call(failure, CallKind.READ, endpoint, 0.0) from None
        finally:
            _close(node, stream)

    def renew(self) -> None:
        pass  # there are no connections

    async def close(self) -> None:
        self.closed = True


def _messages(node: InProcessNode, stream: AnswerStream) -> Generator[bytes]:
    try:
        while (message := node.submit(stream.next()).result()) is not None:
            yield message
    finally:
        _close(node, stream)


def _close(node: InProcessNode, stream: AnswerStream) -> None:
    with suppress(Unavailable):  # the server was closed, and has ended the stream itself
        node.submit(stream.close())


class GrpcPort(grpc.GenericRpcHandler):
    """Serves a node on a free port of 127.0.0.1."""

    def __init__(self, node: InProcessNode) -> None:
        self._node = node
        self._threads = _DaemonThreads()
        options = server_options(NodeConfig.model_construct(), CONNECTIONS_MAX)
        threads = cast("ThreadPoolExecutor", self._threads)  # gRPC only calls `submit`
        self._server = grpc.server(threads, handlers=[self], options=options)
        port = self._server.add_insecure_port("127.0.0.1:0")
        self.address = f"127.0.0.1:{port}"
        self._server.start()

    def close(self) -> None:
        """Closes the port. Call it after `InProcessNode.close`, so that all calls have ended."""
        self._server.stop(CLOSE_S_MAX).wait()
        self._threads.join()

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Returns how gRPC serves a method. Requests and answers are bytes."""
        path = handler_call_details.method
        method = self._node.methods.get(path)
        if method is None:
            return None
        if method.request_streaming:
            return grpc.stream_stream_rpc_method_handler(partial(self._stream, path))
        if method.response_streaming:
            return grpc.unary_stream_rpc_method_handler(partial(self._stream, path))
        return grpc.unary_unary_rpc_method_handler(partial(self._answer, path))

    def _answer(self, path: str, request: bytes, context: grpc.ServicerContext) -> bytes:
        with self._errors_sent(context):
            sent = context.invocation_metadata()
            answer = self._node.call(path, request, context.time_remaining(), sent)
            if not context.add_callback(partial(_cancel, answer)):
                answer.cancel()  # the client has cancelled the call already
            return answer.result()
        return b""  # the client has cancelled the call

    def _stream(
        self, path: str, request: bytes | Iterator[bytes], context: grpc.ServicerContext
    ) -> Iterator[bytes]:
        node, parse = self._node, self._node.methods[path].parse
        parsed = parse(request) if isinstance(request, bytes) else self._received(request, parse)
        with self._errors_sent(context):
            sent = context.invocation_metadata()
            # A stream of calls outlasts any jump of the clock. gRPC ends it at its real deadline.
            timeout_s = context.time_remaining() if isinstance(request, bytes) else None
            stream = node.open_stream(path, parsed, timeout_s, sent).result()
            if not context.add_callback(partial(_close, node, stream)):
                _close(node, stream)
            yield from _messages(node, stream)

    async def _received(
        self, requests: Iterator[bytes], parse: Callable[[bytes], Message]
    ) -> AsyncIterator[Message]:
        """Yields what a client sends. A thread waits for each message."""
        loop = asyncio.get_running_loop()
        with suppress(grpc.RpcError):  # the call has ended
            while True:
                request = await loop.run_in_executor(self._threads, next, requests, None)
                if request is None:
                    return
                yield parse(request)

    @contextmanager
    def _errors_sent(self, context: grpc.ServicerContext) -> Generator[None]:
        """Ends a gRPC call as the node ended it."""
        try:
            yield
        except CancelledError:
            return
        except CallFailed as error:
            failure = error
        except Unavailable as error:  # the server is closed
            trailers = self._node.reporter.trailing_metadata(error)
            failure = CallFailed(status_of(error), message_of(error), trailers)
        else:
            return
        context.set_trailing_metadata(failure.trailing_metadata())
        context.abort(failure.code(), failure.details())


def _cancel(call: Future[bytes]) -> None:
    call.cancel()


class _DaemonThreads(Executor):
    """Runs each call in a new daemon thread.

    Any number of calls can therefore wait at the same time, and a process can end while they do.
    """

    def __init__(self) -> None:
        self._name = f"rendezvous-test-call-{id(self)}"

    def join(self) -> None:
        """Blocks until the threads have ended."""
        for thread in threading.enumerate():
            if thread.name == self._name and thread.is_alive():
                thread.join(CLOSE_S_MAX)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        done: Future[T] = Future()
        done.set_running_or_notify_cancel()  # from now on, it cannot be cancelled

        def run() -> None:
            try:
                done.set_result(fn(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001  the caller gets it
                done.set_exception(error)

        threading.Thread(target=run, name=self._name, daemon=True).start()
        return done
