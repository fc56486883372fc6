"""A node in a thread of this process, and the calls that reach it without a network.

The node has its own event loop. Its services are the ones that gRPC clients call, and they receive
the same bytes. It differs from a production node in its engine, which keeps the data in memory.
"""

from __future__ import annotations

import asyncio
import os
import platform
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import Future
from copy import deepcopy
from dataclasses import replace
from functools import lru_cache, partial
from importlib import metadata
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, TypeVar

import grpc
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from rendezvous_raft import errors
from rendezvous_raft.base.observability.logs import get_logger
from rendezvous_raft.base.observability.metrics import MetricsRegistry, ServerMetrics
from rendezvous_raft.cluster.node.node import Node
from rendezvous_raft.cluster.node.ports import SilentObserver
from rendezvous_raft.cluster.node.system import RandomIds
from rendezvous_raft.cluster.replication.local import LocalReplicator
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.cluster.server.api import admin_service, metadata_service
from rendezvous_raft.cluster.server.api.drain import DrainSignal
from rendezvous_raft.cluster.server.api.failures import FailureReporter
from rendezvous_raft.cluster.server.api.health import HealthChecks
from rendezvous_raft.cluster.server.api.rpcs import Call, RpcHandlers
from rendezvous_raft.cluster.server.api.series import calls_of, item_of
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import MemberConfig
from rendezvous_raft.testing.clock import ServerClock, SkippingLoop
from rendezvous_raft.types import NodeName, Region

if TYPE_CHECKING:
    from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb

T = TypeVar("T")
Metadata: TypeAlias = tuple[tuple[str, str | bytes], ...]

METHODS = tuple(name for name in vars(metadata_service.MetadataService) if name[0] != "_")
"""The methods whose calls are reported. They have the names of the clients' methods."""


class Method(NamedTuple):
    """A gRPC method of the node."""

    answer: Callable[[Any, Any], Awaitable[Any]]
    """Takes the request (or an iterator of requests) and the context."""
    parse: Callable[[bytes], Message]
    """Parses a request."""
    request_streaming: bool
    response_streaming: bool


class CallFailed(Exception):
    """The node ended a call with an error. Has the methods of a failed gRPC call."""

    def __init__(self, status: grpc.StatusCode, message: str, trailers: Metadata) -> None:
        super().__init__(status, message)
        self._status, self._message, self._trailers = status, message, trailers

    def code(self) -> grpc.StatusCode:
        """Returns the status code."""
        return self._status

    def details(self) -> str:
        """Returns the message."""
        return self._message

    def trailing_metadata(self) -> Metadata:
        """Returns what the client needs to rebuild the error."""
        return self._trailers


class CallContext:
    """The parts of a gRPC context that the services of a node use."""

    def __init__(self, timeout_s: float | None, sent: Metadata = ()) -> None:
        self._timeout_s = timeout_s
        self._sent = sent

    def time_remaining(self) -> float | None:
        """Returns the timeout of the call. The node asks once, at the start."""
        return self._timeout_s

    def invocation_metadata(self) -> Metadata:
        """Returns the metadata that the client sent."""
        return self._sent

    async def abort(self, status: grpc.StatusCode, message: str, trailers: Metadata) -> None:
        """Ends the call with an error."""
        raise CallFailed(status, message, trailers)


class AnswerStream(CallContext):
    """A call whose answer is a stream. Its client takes the messages one by one.

    Use it on the event loop of the node.
    """

    def __init__(
        self, method: Method, request: object, timeout_s: float | None, sent: Metadata
    ) -> None:
        super().__init__(timeout_s, sent)
        self._written: asyncio.Queue[Message | CallFailed | None] = asyncio.Queue(1)
        """The next message, and at last how the call ended. None: well."""
        self._serving = asyncio.create_task(self._serve(method.answer(request, self)))

    async def _serve(self, answer: Awaitable[None]) -> None:
        end = None
        try:
            await answer
        except CallFailed as failure:
            end = failure
        await self._written.put(end)

    async def write(self, message: Message) -> None:
        """Sends a message. Blocks until the client has taken the one before it."""
        await self._written.put(message)

    async def next(self) -> bytes | None:
        """Returns the next message, or None at the end. Raises `CallFailed`."""
        message = await self._written.get()
        if isinstance(message, CallFailed):
            raise message
        return None if message is None else message.SerializeToString()

    async def close(self) -> None:
        """Ends the call, and a `next` that is still waiting."""
        self._serving.cancel()
        await asyncio.wait((self._serving,))
        if self._written.empty():
            self._written.put_nowait(None)


class _ReportingService(metadata_service.MetadataService):
    """Serves each call by `serve(name, method, request, call)`."""

    def __init__(self, node: Node, serve: Callable[..., Awaitable[Any]]) -> None:
        super().__init__(node)
        for name in METHODS:
            setattr(self, name, partial(serve, name, getattr(self, name)))


@lru_cache(maxsize=1)
def _metrics() -> ServerMetrics:
    """Returns metrics that nobody reads. All nodes share them, because creating them takes time."""
    return ServerMetrics(MetricsRegistry(), version="", python=platform.python_version())


class InProcessNode:
    """Runs a node in a daemon thread.

    Args:
        on_call: Receives the name and the request of each call before the node serves it. An error
            that it raises ends the call.
        on_idle: Called on the event loop each time before it waits, because nothing is left to do.
        batches: Whether `Execute` serves its items together, as in production. Otherwise each item
            passes the method of a single call.
    """

    def __init__(
        self,
        *,
        on_call: Callable[[str, Message], None],
        on_idle: Callable[[], None],
        batches: bool = False,
    ) -> None:
        self._on_call = on_call
        self._loop = SkippingLoop(on_idle)
        self.clock = ServerClock(self._loop, self.submit)
        # No pauses between log entries: they only serve to gather the commands of many clients.
        limits = NodeLimits(entries_unpaced_max=64, entry_pace_ms_max=0, entry_delay_ms_max=0)
        name, region = NodeName("test-server"), Region("test")
        member = MemberConfig(name, region, raft_address="")
        self.node = Node(
            name=name,
            region=region,
            replicator=LocalReplicator(member, machine=STORE, limits=limits, clock=self.clock),
            clock=self.clock,
            ids=RandomIds(),
            limits=limits,
            observer=SilentObserver(),
        )
        self.node.names.expects_monitors = False
        self.reporter = FailureReporter(status=self.node.status, logger=get_logger())
        self._drain = DrainSignal()
        self.methods = self._create_methods(batches=batches)
        """The gRPC methods by path."""
        self._in_progress: dict[asyncio.Timeout, None] = {}
        self._quiet = asyncio.Event()
        """Set when the last call in progress ends."""
        self._end: errors.RendezvousError | None = None
        """Why `end_calls` ended the calls in progress."""
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._closed = False
        self._closing = asyncio.Event()
        started = threading.Event()
        self._thread = threading.Thread(
            target=self._run, args=(started,), name="rendezvous-test-server", daemon=True
        )
        self._thread.start()
        started.wait()

    def _create_methods(self, *, batches: bool) -> dict[str, Method]:
        node, reporter = self.node, self.reporter
        checks = HealthChecks(
            node=node,
            drain=self._drain,
            loop_idle_s=lambda: 0.0,
            engine_idle_s=lambda: 0.0,
        )
        checks.started()
        reporting = _ReportingService(node, self._serve)
        services = {
            metadata_service.DESCRIPTOR: metadata_service.rpcs(
                node, reporter=reporter, drain=self._drain, service=reporting
            ),
            admin_service.DESCRIPTOR: admin_service.rpcs(
                node, node, checks, version=metadata.version("rendezvous-raft")
            ),
        }
        if batches:
            execute = metadata_service.rpcs(node, reporter=reporter, drain=self._drain)["Execute"]
            serve = partial(self._serve_stream, execute.method)
            services[metadata_service.DESCRIPTOR]["Execute"] = replace(execute, method=serve)
        handlers = RpcHandlers(node=node, metrics=_metrics(), reporter=reporter)
        return {
            f"/{service.full_name}/{name}": Method(
                handlers.wrap(rpcs[name], service=service.full_name, method=name),
                GetMessageClass(method.input_type).FromString,
                request_streaming=method.client_streaming,
                response_streaming=method.server_streaming,
            )
            for service, rpcs in services.items()
            for name, method in service.methods_by_name.items()
        }

    def _run(self, started: threading.Event) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._live(started))

    async def _live(self, started: threading.Event) -> None:
        await self.node.open()
        await self.node.keep_house()
        started.set()
        await self._closing.wait()
        self._end_calls(_closed())
        self._drain.give()
        if self._in_progress:
            self._quiet.clear()
            await self._quiet.wait()
        await self.node.close()

    def close(self) -> None:
        """Ends all calls, and blocks until the thread has ended."""
        with self._lock:
            was_closed, self._closed = self._closed, True
        if not was_closed:
            self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()

    async def _serve(
        self,
        name: str,
        method: Callable[[Message, Call], Awaitable[T]],
        request: Message,
        call: Call,
    ) -> T:
        self._on_call(name, request)
        return await self._until_ended(method(request, call))

    async def _serve_stream(
        self, method: Callable[..., Awaitable[T]], batches: AsyncIterator[Any], call: Call
    ) -> T:
        reported = (await self._report_items(batch, call) async for batch in batches)
        return await self._until_ended(method(reported, call))

    async def _report_items(self, batch: pb.ExecuteRequest, call: Call) -> pb.ExecuteRequest:
        """Reports each call of a batch. Answers those that must fail, and returns the others."""
        passed, failed = [], []
        for item in map(item_of, calls_of(deepcopy(batch))):  # it changes its argument
            try:
                if name := item.WhichOneof("operation"):
                    self._on_call(name, getattr(item, name))
                passed.append(item)
            except errors.RendezvousError as error:
                failed.append({"sequence": item.sequence, "failure": self.reporter.failure(error)})
        if failed:
            del batch.items[:]
            batch.items.extend(passed)
            output = metadata_service.DESCRIPTOR.methods_by_name["Execute"].output_type
            fields: dict[str, Any] = {"results": failed}
            await call.write(GetMessageClass(output)(**fields))
        return batch

    async def _until_ended(self, answer: Awaitable[T]) -> T:
        """Serves a call until it is answered, or until `end_calls`."""
        limit = asyncio.timeout(None)
        self._in_progress[limit] = None
        try:
            async with limit:
                return await answer
        except TimeoutError:
            if self._end is None or not limit.expired():
                raise
            raise self._end from None
        finally:
            del self._in_progress[limit]
            if not self._in_progress:
                self._quiet.set()

    def _end_calls(self, error: errors.RendezvousError) -> None:
        self._end = error
        for limit in self._in_progress:
            limit.reschedule(0.0)

    # For other threads

    def wake(self) -> None:
        """Makes the event loop call `on_idle` again."""
        with self._lock:
            if not self._closed:
                self._loop.call_soon_threadsafe(lambda: None)

    def end_calls(self, error: errors.RendezvousError) -> None:
        """Ends the calls in progress with an error."""
        with self._lock:
            if not self._closed:
                self._loop.call_soon_threadsafe(self._end_calls, error)

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Runs a coroutine on the event loop of the node.

        Raises:
            Unavailable: The server is closed.
            RuntimeError: This process is a fork of the one in which the server runs.
        """
        if os.getpid() != self._pid:
            coroutine.close()
            raise RuntimeError(
                "the TestServer runs in the parent process, so this client cannot be used after a"
                " fork; create a client for `server.address` instead"
            )
        with self._lock:
            if not self._closed:
                return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        coroutine.close()
        raise _closed()

    def call(
        self, path: str, request: bytes, timeout_s: float | None, sent: Metadata = ()
    ) -> Future[bytes]:
        """Begins a call. The result is the answer, or the exception `CallFailed`."""
        return self.submit(_answer(self.methods[path], request, CallContext(timeout_s, sent)))

    def open_stream(
        self, path: str, request: object, timeout_s: float | None, sent: Metadata = ()
    ) -> Future[AnswerStream]:
        """Begins a call whose answer is a stream."""

        async def open_on_loop() -> AnswerStream:
            return AnswerStream(self.methods[path], request, timeout_s, sent)

        return self.submit(open_on_loop())


async def _answer(method: Method, request: bytes, context: CallContext) -> bytes:
    answer: Message = await method.answer(method.parse(request), context)
    return answer.SerializeToString()


def _closed() -> errors.Unavailable:
    error = errors.Unavailable("the TestServer was closed")
    error.retryable = False  # no client should wait for another one
    return error
