"""A gRPC server whose event loop reads gRPC's completion queue itself.

`grpc.aio` passes every completion through a thread and a socket, and runs several tasks for each
call. This server avoids both. It uses the same gRPC core for HTTP/2, TLS, deadlines and limits,
through `cygrpc`, grpcio's private layer. No other server file may import it. The classes have only
the methods of `grpc.aio.Server` and `grpc.aio.ServicerContext` that nodes and gateways use.

Each operation, such as "accept a call" or "send this message", starts with a callback as its tag.
gRPC puts exactly one completion with that tag into the queue, even if the operation fails.

One thread reads the queue at a time. While completions keep coming, that is the event loop, which
never blocks on the queue. When the queue stays empty, the loop hands it to the *watcher* thread.
The watcher blocks until the next completion, and gives the queue back together with it. All other
code runs on the event loop, except for two calls of the shutdown.

Calls and messages that cannot begin yet wait here, and not in gRPC's core. So their delay is known
to the admission control, operators' calls go first, and a call whose time is over costs nothing.
Under a heavy flood, registrations also wait in the core. The core keeps them in separate queues, so
they do not delay closes, waits or operators' calls.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NoReturn, Self

import grpc
import grpc.aio
from grpc._cython import cygrpc  # type: ignore[attr-defined]  # noqa: TID251

from rendezvous_raft.base.observability.logs import get_logger
from rendezvous_raft.protocol.slices import ENDINGS_MAX, SLICE_S

if TYPE_CHECKING:
    from rendezvous_raft.cluster.server.api.screening import Refusal, Screen

CALLS_PER_TURN_MAX = 64
"""Calls that begin in one turn of the event loop."""
QUEUED_CALLS_MAX = 5_000
"""Calls that wait for such a turn. Further ones wait in gRPC's core."""
COMPLETIONS_PER_TURN_MAX = 4 * CALLS_PER_TURN_MAX
"""A unary call has up to four. Thousands arrive at once when a client with parked waits leaves."""
QUIET_TURNS = 2
"""Turns without a completion before the watcher takes over. Most answers leave within them."""
READ_AHEAD_BYTES = 16_384
READ_AHEAD_BYTES_MAX = 512 * 1024
ALL_READ_AHEAD_BYTES_MAX = 16 * 1024 * 1024
"""A stream reads ahead of its handler up to the first limit, and up to the second while all streams
together stay within the third."""
MESSAGE_BYTES = 256
"""The memory of a message that was read ahead, apart from its content."""
_OPERATORS_PATHS = (b"/rendezvous.v1.AdminService/", b"/grpc.health.v1.Health/Check")
_FLOOD_PATHS = tuple(f"/rendezvous.v1.MetadataService/RegisterBranch{s}" for s in ("", "es"))
_OTHER_PATHS = ""
_NO_DEADLINE_S = 1e12
"""gRPC gives a call without a deadline one that is even later."""
_core: Any = cygrpc
_EMPTY = _core.CompletionType.queue_timeout
_Status = _core.StatusCode


class QueueServer:
    """Serves coroutine handlers on the running event loop."""

    def __init__(self, options: Sequence[tuple[str, int]]) -> None:
        self.loop = asyncio.get_running_loop()
        self.operations = 0
        """Operations whose completion has not been read."""
        self.endings = 0
        """Blocked calls whose client has left, in this turn."""
        self.screen: Screen | None = None
        self.read_ahead_bytes = 0
        self.looked_s = time.monotonic()
        """When the queue was last read. What it has now may have waited since then."""
        self._queued: deque[_Call] = deque()
        self._begun = self._refused = 0
        """Calls that have begun in this turn, and calls that were refused unread."""
        self._queue = _core.CompletionQueue()
        self._server = _core.Server(tuple(options), xds=False)
        self._server.register_completion_queue(self._queue)
        for path in _FLOOD_PATHS:
            self._server.register_method(path)
        self._services: list[Any] = []
        self._handlers: dict[bytes, Any] = {}
        self._accepting = dict.fromkeys((_OTHER_PATHS, *_FLOOD_PATHS), 0)
        """Operations that wait for a new call, for each queue of the core."""
        self._short = set(self._accepting)
        """The queues that lack some of these operations."""
        self._new: list[tuple[_Call, asyncio.Task[None]]] = []
        """The calls that got their task in the last turn."""
        self._blocked: set[asyncio.Task[None]] = set()
        """Keeps tasks alive, also while they clean up after a cancellation."""
        self._finished: list[tuple[_Call, list[Any]]] = []
        """Calls with their last operations, which have yet to start."""
        self._slice_end_s: float | None = None
        self._postponed = 0
        """Handlers that wait for the slice of a later turn."""
        self._should_watch = SimpleQueue[bool]()  # tidy: allow unbounded-queues: one item at most
        self._is_started = self._is_stopping = False
        self._shutdown: asyncio.Future[None] | None = None
        self._ending = threading.Lock()
        """Keeps the server alive while a thread visits its connections."""
        self._stopped: asyncio.Future[None] = self.loop.create_future()

    def add_generic_rpc_handlers(self, services: Iterable[grpc.GenericRpcHandler], /) -> None:
        """Adds services. Their choice of a handler must depend only on the method."""
        self._services += services

    def add_insecure_port(self, address: str, /) -> int:
        """Binds a port without TLS and returns it. Raises `RuntimeError` if that fails."""
        return self._bind(address, None)

    def add_secure_port(self, address: str, credentials: grpc.ServerCredentials, /) -> int:
        """Binds a port with TLS and returns it. Raises `RuntimeError` if that fails."""
        return self._bind(address, vars(credentials)["_credentials"])

    def _bind(self, address: str, credentials: object) -> int:
        if not (port := self._server.add_http2_port(address.encode(), credentials)):
            raise RuntimeError(f"Failed to bind to address {address}")
        return int(port)

    async def start(self) -> None:
        """Begins to accept calls."""
        arguments = (contextvars.copy_context(),)
        threading.Thread(target=self._watch, args=arguments, name="grpc", daemon=True).start()
        self._server.start(backup_queue=False)
        self._is_started = True
        self._accept_more()
        self._should_watch.put(item=True)

    async def stop(self, grace: float | None, /) -> None:
        """Refuses new calls, cancels the others after `grace` seconds, and frees the ports."""
        if not self._is_started:
            await self.start()  # gRPC can only free a server that has run
        if self._shutdown is None:
            self._is_stopping = True
            self.operations += 1
            self._shutdown = self._for_all_connections(self._server.shutdown, self._queue, _ignore)
        await asyncio.shield(self._shutdown)
        if grace:
            await asyncio.wait([self._stopped], timeout=grace)
        if not self._stopped.done():
            await self._for_all_connections(self._server.cancel_all_calls)
            await asyncio.shield(self._stopped)

    def _for_all_connections(
        self, method: Callable[..., None], *arguments: object
    ) -> asyncio.Future[None]:
        """Calls gRPC in a thread, because it writes to every connection before it returns."""

        def call() -> None:
            with self._ending:
                method(*arguments)

        thread = ThreadPoolExecutor(1, "grpc-shutdown")
        called = self.loop.run_in_executor(thread, call)
        thread.shutdown(wait=False)
        return called

    # Reading the queue

    def _watch(self, variables: contextvars.Context) -> None:
        with suppress(RuntimeError):  # the loop was closed
            while self._should_watch.get():
                event = self._queue.poll()
                self.looked_s = time.monotonic()
                self.loop.call_soon_threadsafe(self._turn, event, context=variables)
                del event  # or else freeing its call would delay the next one

    def _turn(self, event: Any = None, quiet_turns: int = 0) -> None:
        """Handles the completions that are ready, and decides who reads the queue next."""
        try:
            self._slice_end_s, self.endings = None, 0
            if self._new:
                self._follow_blocked_calls()
            if self._finished:
                self._send_finished()
            self._begun, self._refused = self._postponed, 0
            while self._queued and self._begun < CALLS_PER_TURN_MAX:
                self._begun += 1
                self._queued.popleft().begin()
            if self._short:
                self._accept_more()
            for _ in range(COMPLETIONS_PER_TURN_MAX):
                event = event or self._queue.poll(0)
                if event.completion_type == _EMPTY:
                    break
                self.operations -= 1
                quiet_turns = 0
                event.tag(event)
                event = None
                if self.endings >= ENDINGS_MAX or self._refused >= CALLS_PER_TURN_MAX:
                    break
            if self._refused < CALLS_PER_TURN_MAX:  # Otherwise older calls are left in the core.
                self.looked_s = time.monotonic()
        finally:
            if quiet_turns < QUIET_TURNS or self._postponed or self._queued:
                self.loop.call_soon(self._turn, None, quiet_turns + 1)
            elif self.operations:
                self._should_watch.put(item=True)
            else:  # every live call has an operation, and so has a server that accepts calls
                self._should_watch.put(item=False)
                self._stopped.set_result(None)
                with self._ending:
                    self._server.destroy()

    def _accept_more(self) -> None:
        room = min(CALLS_PER_TURN_MAX, QUEUED_CALLS_MAX - len(self._queued))
        accepting, queue = self._accepting, self._queue
        for source in self._short:
            while accepting[source] < room and not self._is_stopping:
                accepted = partial(self._accepted, source)
                if source == _OTHER_PATHS:
                    self._server.request_call(queue, queue, accepted)
                else:
                    self._server.request_registered_call(queue, queue, source, accepted)
                accepting[source] += 1
                self.operations += 1
        if room == CALLS_PER_TURN_MAX:
            self._short.clear()

    def _accepted(self, source: str, event: Any) -> None:
        self._accepting[source] -= 1
        self._short.add(source)
        if event.success:
            path = source.encode() or event.call_details.method
            call = _Call(self, event, path, self._handlers.get(path) or self._find_handler(path))
            screen = self.screen
            if (
                screen
                and screen.shedding.is_active
                and (refusal := screen.refuse_unread(path, call.peer()))
            ):
                self._refused += 1
                call.refuse(refusal)
            elif self._begun < CALLS_PER_TURN_MAX:
                self._begun += 1
                call.begin()
            elif path.startswith(_OPERATORS_PATHS):
                self._queued.appendleft(call)
            else:
                self._queued.append(call)
        if not self._accepting[source]:
            self._accept_more()

    def _find_handler(self, path: bytes) -> Any:
        details = SimpleNamespace(method=path.decode(errors="replace"), invocation_metadata=())
        for service in self._services:
            if handler := service.service(details):
                self._handlers[path] = handler
                return handler
        return None

    # What calls need

    def run_handler(self, call: _Call) -> None:
        """Gives a call its task, which takes its first step before the next `_turn`."""
        self._new.append((call, self.loop.create_task(call.serve())))

    def _follow_blocked_calls(self) -> None:
        """Lets clients cancel the new calls that have blocked. The others save that operation."""
        new, self._new = self._new, []
        for call, task in new:
            if not task.done():
                self._blocked.add(task)
                task.add_done_callback(self._blocked.discard)
                call.cancel_with_client(task)

    def has_time(self) -> bool:
        """Returns whether another handler may start in this turn. The first one always may."""
        if self._slice_end_s is None:
            self._slice_end_s = time.monotonic() + SLICE_S
            return True
        return time.monotonic() < self._slice_end_s

    async def wait_for_time(self) -> None:
        """Blocks until `has_time`. The handlers keep their order."""
        self._postponed += 1
        try:
            while not self.has_time():  # noqa: ASYNC110  each turn starts at least one handler
                await asyncio.sleep(0)
        finally:
            self._postponed -= 1

    def finish_soon(self, call: _Call, operations: list[Any]) -> None:
        """Sends an answer after the other handlers of this turn, which saves thread switches."""
        if not self._finished:
            self.loop.call_soon(self._send_finished)
        self._finished.append((call, operations))

    def _send_finished(self) -> None:
        finished, self._finished = self._finished, []
        for call, operations in finished:
            call.start(operations, _ignore)


class _Call:
    """One call. Its handler gets it as the context.

    A node's garbage collector never looks at old objects, so an ended call must leave no reference
    cycle. The call therefore forgets its task when it is over, and keeps no exception.
    """

    __slots__ = (
        "_arrived_s", "_call", "_deadline_s", "_handler", "_has_headers", "_is_over", "_metadata",
        "_path", "_request", "_server", "_task", "_trailers", "is_admitted", "queued_s",
    )  # fmt: skip

    def __init__(self, server: QueueServer, event: Any, path: bytes, handler: Any) -> None:
        self._server, self._call, self._handler = server, event.call, handler
        self._path = path
        self._deadline_s: float = event.call_details.deadline
        self._arrived_s = server.looked_s
        self.queued_s = 0.0
        """How long the latest message of a stream has waited for the handler."""
        self.is_admitted = False
        """Whether the call has passed the screen."""
        self._metadata = event.invocation_metadata
        self._request: bytes | None = None
        self._task: asyncio.Task[None] | None = None
        """Set while an operation waits for the client's cancellation."""
        self._has_headers = self._is_over = False
        self._trailers: tuple[Any, ...] = ()

    def begin(self) -> None:
        """Reads the request, and then runs the handler."""
        if self._handler is None:
            self._finish(_Status.unimplemented, "Method not found!")
        elif self._deadline_s < time.time():
            self._finish(_Status.deadline_exceeded, "the call has waited beyond its deadline")
        elif self._handler.request_streaming:
            self._server.run_handler(self)
        else:
            if screen := self._server.screen:
                screen.shedding.note_calls(time.monotonic() - self._arrived_s, 1)
            self.start([_core.ReceiveMessageOperation(0)], self._received)

    def _received(self, event: Any) -> None:
        self._request, screen = event.batch_operations[0].message(), self._server.screen
        if self._request is None:  # also if gRPC has ended the call, whose status then stands
            self._finish(_Status.unimplemented, "the call has no request message")
        elif not (screen and screen.shedding.is_active):
            self._server.run_handler(self)
        elif refusal := screen.refuse_call(self._path, self.peer(), self._request):
            self.refuse(refusal)
        else:
            self.is_admitted = True
            self._server.run_handler(self)

    def refuse(self, refusal: Refusal) -> None:
        """Ends a call that the node sheds."""
        code, details, self._trailers = refusal
        self._finish(code.value[0], details)

    async def serve(self) -> None:
        """Runs the handler, and ends the call with its outcome."""
        handler = self._handler
        try:
            if not self._server.has_time():
                await self._server.wait_for_time()
            if self._request is None:
                with closing(_Requests(self, self._server, handler.request_deserializer)) as stream:
                    response = await (handler.stream_stream or handler.stream_unary)(stream, self)
            else:
                request, self._request = handler.request_deserializer(self._request), None
                response = await (handler.unary_unary or handler.unary_stream)(request, self)
            last = None if handler.response_streaming else handler.response_serializer(response)
            self._finish(_Status.ok, "", last)
        except grpc.aio.AbortError:
            return
        except asyncio.CancelledError:
            self._finish(_Status.cancelled, "the server has cancelled the call")
        except Exception as error:  # noqa: BLE001  the client gets a status
            get_logger().exception("grpc_handler_failed")
            self._finish(_Status.unknown, f"Unexpected {type(error)}")

    def cancel_with_client(self, task: asyncio.Task[None]) -> None:
        """Cancels the task when the client cancels or disconnects, or the deadline passes."""
        if not self._is_over:
            self._task = task
            self.start([_core.ReceiveCloseOnServerOperation(0)], self._closed)

    def _closed(self, _event: object = None) -> None:
        task, self._task, self._is_over = self._task, None, True
        if task is not None:
            task.cancel()
            self._server.endings += 1

    def _finish(self, code: int, details: str, last: bytes | None = None) -> None:
        if self._is_over:
            return
        operations = self._sending(last)
        operations.append(_core.SendStatusFromServerOperation(self._trailers, code, details, 0))
        if self._task is None:  # without this operation, gRPC cancels the call when it is freed
            operations.append(_core.ReceiveCloseOnServerOperation(0))
        self._task, self._is_over = None, True
        self._server.finish_soon(self, operations)

    def _sending(self, message: bytes | None) -> list[Any]:
        operations = [] if self._has_headers else [_core.SendInitialMetadataOperation(None, 0)]
        self._has_headers = True
        if message is not None:
            operations.append(_core.SendMessageOperation(message, 0))
        return operations

    def start(self, operations: list[Any], then: Callable[[Any], None]) -> None:
        """Starts operations that complete together. If gRPC refuses them, only this call fails."""
        try:
            refusal = self._call.start_server_batch(operations, then)
        except (TypeError, ValueError) as error:  # metadata or details that cannot be encoded
            refusal = repr(error)
        if refusal:
            get_logger().error("grpc_operation_refused", reason=refusal)
            self._call.cancel(_Status.internal, "the server could not send its answer")
        else:
            self._server.operations += 1

    def perform(self, operations: list[Any], then: Callable[[Any], None]) -> None:
        """Starts operations. `then` gets the first one, or None if the call is over."""
        if self._is_over:
            then(None)
        else:
            self.start(operations, partial(self._performed, then))

    def _performed(self, then: Callable[[Any], None], event: Any) -> None:
        if not event.success:  # gRPC has ended the call
            self._closed()
        then(event.batch_operations[0] if event.success else None)

    # What handlers use

    async def write(self, message: object) -> None:
        """Sends one response. Blocks while the client does not read."""
        sent: asyncio.Future[None] = self._server.loop.create_future()
        operations = self._sending(self._handler.response_serializer(message))
        self.perform(operations, partial(_resolve, sent))
        await sent

    async def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: Iterable[Any] = ()
    ) -> NoReturn:
        """Ends the call with an error."""
        self._trailers = tuple(trailing_metadata) or self._trailers
        self._finish(code.value[0], details)
        raise grpc.aio.AbortError

    def set_trailing_metadata(self, metadata: Iterable[Any]) -> None:
        """Sets the metadata that leaves with the status."""
        self._trailers = tuple(metadata)

    def time_remaining(self) -> float | None:
        """Returns the seconds until the deadline. None: the client has set none."""
        if self._deadline_s > _NO_DEADLINE_S:
            return None
        return max(self._deadline_s - time.time(), 0.0)

    def invocation_metadata(self) -> Any:
        """Returns the client's metadata."""
        return self._metadata

    def peer(self) -> str:
        """Returns the client's address."""
        return str(self._call.peer().decode())

    def auth_context(self) -> dict[str, list[bytes]]:
        """Returns what TLS has verified."""
        return {key.decode(): values for key, values in _core.auth_context(self._call).items()}


class _Requests:
    """The messages of a client's stream. Those that have arrived reach the handler in one turn.

    gRPC delivers one message for each operation. If only the handler started the next operation,
    each message would take several turns. A busy node would then fall behind a client that sends
    many small messages, and work only on calls that the client has already given up.
    """

    __slots__ = (
        "_arrived", "_call", "_inbox", "_is_closed", "_is_reading", "_parse", "_read_bytes",
        "_server",
    )  # fmt: skip

    def __init__(self, call: _Call, server: QueueServer, parse: Callable[[bytes], object]) -> None:
        self._call, self._server, self._parse = call, server, parse
        self._inbox: deque[tuple[bytes | None, float]] = deque()
        """The messages, and when they arrived. None is the end of the stream."""
        self._arrived: asyncio.Future[None]
        self._is_reading = self._is_closed = False
        self._read_bytes = 0
        """Of the inbox."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> object:
        if not self._inbox:
            self._arrived = asyncio.get_running_loop().create_future()
            self._read_if_room()
            await self._arrived
        message, arrived_s = self._inbox.popleft()
        if message is None:
            raise StopAsyncIteration
        self._call.queued_s = time.monotonic() - arrived_s
        self._count(-len(message) - MESSAGE_BYTES)
        self._read_if_room()
        return self._parse(message)

    def close(self) -> None:
        """Drops the messages that the handler has not taken."""
        self._count(-self._read_bytes)
        self._inbox.clear()
        self._is_closed = True

    def _count(self, size_bytes: int) -> None:
        self._read_bytes += size_bytes
        self._server.read_ahead_bytes += size_bytes

    def _read_if_room(self) -> None:
        is_crowded = self._server.read_ahead_bytes >= ALL_READ_AHEAD_BYTES_MAX
        bytes_max = READ_AHEAD_BYTES if is_crowded else READ_AHEAD_BYTES_MAX
        if not self._is_reading and self._read_bytes < bytes_max:
            self._is_reading = True
            self._call.perform([_core.ReceiveMessageOperation(0)], self._received)

    def _received(self, operation: Any) -> None:
        _resolve(self._arrived, operation)
        if operation is None or self._is_closed:
            self._is_reading = False
            return
        message = operation.message()
        self._inbox.append((message, self._server.looked_s))
        if message is not None:
            self._is_reading = False
            self._count(len(message) + MESSAGE_BYTES)
            self._read_if_room()


def _resolve(done: asyncio.Future[None], operation: object) -> None:
    """Wakes the task that waits for an operation. Cancels that task if the call is over."""
    if operation is None:
        done.cancel()
    elif not done.done():
        done.set_result(None)


def _ignore(_event: object) -> None:
    """Takes a completion for which nobody waits."""
