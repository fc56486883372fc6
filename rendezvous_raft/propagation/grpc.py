"""Carries the context through gRPC calls, with interceptors for servers and clients.

Clients send the current context as metadata. Servers report their new writes in the trailing
metadata, even if the call fails. The client adds those writes to its `Session`, which is the
request's state in this process.

Example:
    ```python
    channel = grpc.intercept_channel(grpc.insecure_channel(address), ClientInterceptor())
    server = grpc.server(ThreadPoolExecutor(), interceptors=[ServerInterceptor()])

    channel = grpc.aio.insecure_channel(address, interceptors=aio_client_interceptors())
    server = grpc.aio.server(interceptors=[AioServerInterceptor()])
    ```
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Iterator
from contextlib import aclosing, contextmanager, suppress
from functools import partial, wraps
from typing import Any, TypeAlias, TypeVar, cast

import grpc
import grpc.aio

from rendezvous_raft.base.system import process
from rendezvous_raft.context import (
    CONTEXT_HEADER,
    CONTEXT_HEADER_JMS,
    DropHook,
    RendezvousContext,
    Session,
    current_session,
    serving,
    workload,
)
from rendezvous_raft.context.claims import is_unverified
from rendezvous_raft.context.deadline import TIMEOUT_HEADER, note_timeout, timeout_headers
from rendezvous_raft.propagation.answers import NO_WRITES, reports_writes
from rendezvous_raft.propagation.baggage import in_metadata
from rendezvous_raft.propagation.calls import (
    Admission,
    CallDetails,
    IncomingCall,
    RequestStarter,
    context_to_send,
    context_to_send_async,
    learn,
)
from rendezvous_raft.propagation.dropped_contexts import counting_drops
from rendezvous_raft.propagation.edge import ADDRESS_HEADERS
from rendezvous_raft.propagation.signatures import signed
from rendezvous_raft.protocol.off_switch import is_disabled

ResultT = TypeVar("ResultT")
Metadata = tuple[tuple[str, str | bytes], ...]
Handler = Callable[..., Any]
SessionHook = Callable[[Session], object]
MethodHandler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"
_HANDLERS = {
    (False, False): ("unary_unary", grpc.unary_unary_rpc_method_handler),
    (False, True): ("unary_stream", grpc.unary_stream_rpc_method_handler),
    (True, False): ("stream_unary", grpc.stream_unary_rpc_method_handler),
    (True, True): ("stream_stream", grpc.stream_stream_rpc_method_handler),
}
"""Maps (requests are streamed, responses are streamed) to the name of the handler's attribute that
has the application's function, and to gRPC's factory for such a handler."""


class _Server:
    """What both server interceptors have in common.

    Args:
        on_dropped: Called with the reason when a received context is ignored, for example
            `hooks.context_dropped`. The call is served all the same.
        start_request: Starts a request for calls that have no context, for example
            `client.request`. None: these calls get no context.
        admission: Only for the instrumentation, in place of `start_request`.
    """

    def __init__(
        self,
        *,
        on_dropped: DropHook | None = None,
        start_request: RequestStarter | None = None,
        admission: Admission | None = None,
    ) -> None:
        self._on_dropped = counting_drops("grpc", on_dropped)
        self._start_request = start_request
        self._admission = admission

    def _within_request(
        self, handler: MethodHandler | None, details: grpc.HandlerCallDetails
    ) -> MethodHandler | None:
        """Returns a handler that does the same within the request of the call."""
        if handler is None or (is_disabled() and self._start_request is None):
            return handler
        name, new_handler = _HANDLERS[handler.request_streaming, handler.response_streaming]
        function = getattr(handler, name)
        if getattr(function, "experimental_non_blocking", False):
            return handler  # It returns before it has done its work, as gRPC's health service does.
        metadata = details.invocation_metadata
        # gRPC does not give an interceptor the peer's address, so only proxies' headers are used.
        addresses = (str(value) for key, value in metadata if key in ADDRESS_HEADERS)
        texts = ((key, str(value)) for key, value in metadata)
        call = IncomingCall(
            CallDetails(metadata, (details.method,), addresses, all_headers=texts),
            on_dropped=self._on_dropped,
            start_request=self._start_request,
            admission=self._admission,
        )
        if call.session is not None and (handler.request_streaming or handler.response_streaming):
            call.session.handling.quiet_s = 0.0  # Each message may bring or report news.
        return new_handler(
            _within(call, function, streams=handler.response_streaming),
            request_deserializer=handler.request_deserializer,
            response_serializer=handler.response_serializer,
        )


class ServerInterceptor(_Server, grpc.ServerInterceptor):
    """Makes the context of each call the current one in its handler. For `grpc.server`."""

    def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], MethodHandler | None],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> MethodHandler | None:
        """Returns the method's handler, wrapped so that it runs within the call's request."""
        return self._within_request(continuation(handler_call_details), handler_call_details)


class AioServerInterceptor(_Server, grpc.aio.ServerInterceptor):
    """Makes the context of each call the current one in its handler. For `grpc.aio.server`."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[MethodHandler | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> MethodHandler | None:
        """Returns the method's handler, wrapped so that it runs within the call's request."""
        return self._within_request(await continuation(handler_call_details), handler_call_details)


def _within(call: IncomingCall, function: Handler, *, streams: bool) -> Handler:
    """Wraps a handler so that it runs within the call's request, and applies the call's hold.

    A *hold* delays each response, and the end of a stream, until the request's writes have
    replicated. The wrapper is the same kind of function as the handler, because asyncio servers
    treat each kind differently.
    """

    def held(response: object) -> object:
        if call.hold is not None:
            call.hold.wait()
        return response

    async def held_async(response: object) -> object:
        if call.hold is not None:
            await call.hold.wait_async()
        return response

    @wraps(function)
    async def respond(request: object, context: grpc.ServicerContext) -> object:
        with _answering(call, context) as servicer:
            return await held_async(await function(request, servicer))

    @wraps(function)
    async def stream(request: object, context: grpc.ServicerContext) -> AsyncIterator[Any]:
        with _answering(call, context) as servicer:
            async with aclosing(function(request, servicer)) as responses:
                async for response in responses:
                    yield await held_async(response)
            await held_async(None)

    @wraps(function)
    def respond_in_thread(request: object, context: grpc.ServicerContext) -> object:
        with _answering(call, context) as servicer:
            return held(function(request, servicer))

    @wraps(function)
    def stream_in_thread(request: object, context: grpc.ServicerContext) -> Iterator[Any]:
        with _answering(call, context) as servicer:
            responses = function(request, servicer)
            yield from responses if call.hold is None else map(held, responses)
            held(None)

    if inspect.iscoroutinefunction(function):
        return respond
    if inspect.isasyncgenfunction(function):
        return stream
    return stream_in_thread if streams else respond_in_thread


@contextmanager
def _answering(call: IncomingCall, context: grpc.ServicerContext) -> Generator[_ServicerContext]:
    """Serves a call within the block. Then returns the context to the caller, also on an error."""
    servicer = _ServicerContext(call, context)
    if call.session is not None and (timeout_s := context.time_remaining()) is not None:
        note_timeout(call.session, timeout_s)
    with serving(call.session):
        key = workload.begin_call(call.session, on_event_loop=process.is_in_event_loop())
        try:
            yield servicer
        finally:
            workload.open_calls.discard(key)
            servicer.set_trailing_metadata(servicer.trailing_metadata())


class _ServicerContext:
    """Wraps gRPC's servicer context, and adds the call's new writes to the trailing metadata."""

    def __init__(self, call: IncomingCall, context: Any) -> None:
        self._call = call
        self._context = context
        # Synchronous handlers on an asyncio server cannot read their metadata.
        self._metadata = tuple(getattr(context, "trailing_metadata", tuple)() or ())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def trailing_metadata(self) -> Metadata:
        return self._metadata

    def set_trailing_metadata(self, trailing_metadata: Iterable[tuple[str, str | bytes]]) -> None:
        self._metadata = tuple(trailing_metadata)
        new = [*self._call.response_headers().items()] or [NO_WRITES] * self._call.knows_writes
        self._context.set_trailing_metadata((*self._metadata, *new))

    def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()
    ) -> Any:
        # An asyncio server sends the status at once, so the metadata must be complete before.
        self.set_trailing_metadata(trailing_metadata or self._metadata)
        return self._context.abort(code, details)

    def abort_with_status(self, status: grpc.Status) -> Any:
        return self.abort(status.code, status.details, status.trailing_metadata)


class _Client:
    """What the client interceptors have in common."""

    _on_dropped: DropHook | None
    _on_unreported: SessionHook | None = None

    def _learn(self, session: Session, metadata: Iterable[tuple[str, object]] | None) -> None:
        """Adds to the session what the trailing metadata of an ended call says, or fails to say."""
        learn(session, pairs := tuple(metadata or ()), self._on_dropped)
        if self._on_unreported is not None and not reports_writes(pairs):
            self._on_unreported(session)


def expect_reports(interceptor: ResultT, on_unreported: SessionHook) -> ResultT:
    """Makes a client interceptor call a function after each call that may have hidden writes.

    That is a call that ends without the context, and without the sign of `answers.py`.
    """
    cast("_Client", interceptor)._on_unreported = on_unreported  # noqa: SLF001
    return interceptor


class ClientInterceptor(
    _Client,
    grpc.UnaryUnaryClientInterceptor,
    grpc.UnaryStreamClientInterceptor,
    grpc.StreamUnaryClientInterceptor,
    grpc.StreamStreamClientInterceptor,
):
    """Sends the current context with each call, and updates it when the call ends.

    For `grpc.intercept_channel`. The context is up to date when the caller gets the result, or the
    end of a stream.

    Args:
        on_dropped: Called with the reason when a returned context is ignored.
        baggage: Whether calls also have the context in their W3C baggage.
    """

    def __init__(self, *, on_dropped: DropHook | None = None, baggage: bool = False) -> None:
        self._baggage = baggage
        self._on_dropped = counting_drops("grpc", on_dropped)

    def _intercept(
        self,
        continuation: Callable[[grpc.ClientCallDetails, Any], Any],
        client_call_details: grpc.ClientCallDetails,
        request: Any,
    ) -> Any:
        session, context = current_session(), context_to_send()
        if session is None or context is None:
            return continuation(client_call_details, request)
        with in_metadata(client_call_details.metadata or (), context, adds=self._baggage) as own:
            call = continuation(_Details(_extended(own, session, context)), request)
        pending = _PendingCall(call, partial(self._learn, session))
        return call if pending.update() else pending

    intercept_unary_unary: Any = _intercept
    intercept_unary_stream: Any = _intercept
    intercept_stream_unary: Any = _intercept
    intercept_stream_stream: Any = _intercept


def _extended(own: Metadata, session: Session, context: RendezvousContext) -> Metadata:
    """Adds the context and the request's deadline. gRPC sends the call's own deadline by itself."""
    timeout = timeout_headers(session, own=dict(own).get(TIMEOUT_HEADER))
    # The application may have copied an unverified context, which must not travel on as it is.
    replaced = {*timeout, CONTEXT_HEADER, CONTEXT_HEADER_JMS} if is_unverified(session) else timeout
    kept = (pair for pair in own if pair[0] not in replaced)
    return (*kept, (CONTEXT_HEADER, signed(context)), *timeout.items())


class _Details(grpc.ClientCallDetails):
    """Replaces a call's metadata. gRPC takes all other details from the original call."""

    def __init__(self, metadata: Metadata) -> None:
        self.metadata = metadata


class _PendingCall:
    """A call that updates the session before anybody sees that it has ended.

    The callbacks of gRPC are too late for this: they run after the waiting thread was woken.
    """

    def __init__(self, call: Any, on_end: Callable[[Any], None]) -> None:
        self._call, self._on_end = call, on_end

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return self._call_and_update(next, self._call)

    def result(self, timeout: float | None = None) -> Any:
        return self._call_and_update(self._call.result, timeout)

    def exception(self, timeout: float | None = None) -> Any:
        return self._call_and_update(self._call.exception, timeout)

    def add_done_callback(self, function: Callable[[Any], object]) -> None:
        self._call.add_done_callback(lambda _: (self.update(), function(self)))

    def _call_and_update(self, function: Callable[..., ResultT], *arguments: Any) -> ResultT:
        try:
            return function(*arguments)
        finally:
            self.update()

    def update(self) -> bool:
        """Updates the session if the call has ended, and returns whether it has."""
        has_ended: bool = self._call.done()
        if has_ended:
            self._on_end(self._call.trailing_metadata())
        return has_ended


class _AioClientInterceptor(_Client):
    """Sends the current context with an asyncio call, and updates it when the call ends."""

    def __init__(self, on_dropped: DropHook | None, *, baggage: bool) -> None:
        self._on_dropped, self._baggage = on_dropped, baggage

    async def intercept(
        self,
        continuation: Callable[[grpc.aio.ClientCallDetails, Any], Awaitable[Any]],
        client_call_details: grpc.aio.ClientCallDetails,
        request: Any,
    ) -> Any:
        session, context = current_session(), await context_to_send_async()
        if session is None or context is None:
            return await continuation(client_call_details, request)
        with in_metadata(client_call_details.metadata or (), context, adds=self._baggage) as own:
            details = grpc.aio.ClientCallDetails(
                client_call_details.method,
                client_call_details.timeout,
                grpc.aio.Metadata(*_extended(own, session, context)),
                client_call_details.credentials,
                client_call_details.wait_for_ready,
            )
            call = await continuation(details, request)
        with suppress(NotImplementedError):  # Another interceptor has answered, without metadata.
            call.add_done_callback(partial(self._update, session))
        return call

    def _update(self, session: Session, call: grpc.aio.Call) -> None:
        # The call has ended, so the coroutine returns without waiting. A separate task would update
        # the session only after the caller has continued.
        try:
            call.trailing_metadata().send(None)
        except StopIteration as result:
            self._learn(session, result.value)


class _UnaryUnary(_AioClientInterceptor, grpc.aio.UnaryUnaryClientInterceptor):
    intercept_unary_unary: Any = _AioClientInterceptor.intercept


class _UnaryStream(_AioClientInterceptor, grpc.aio.UnaryStreamClientInterceptor):
    intercept_unary_stream: Any = _AioClientInterceptor.intercept


class _StreamUnary(_AioClientInterceptor, grpc.aio.StreamUnaryClientInterceptor):
    intercept_stream_unary: Any = _AioClientInterceptor.intercept


class _StreamStream(_AioClientInterceptor, grpc.aio.StreamStreamClientInterceptor):
    intercept_stream_stream: Any = _AioClientInterceptor.intercept


def aio_client_interceptors(
    *, on_dropped: DropHook | None = None, baggage: bool = False
) -> list[grpc.aio.ClientInterceptor]:
    """Returns the equivalent of `ClientInterceptor` for a channel of `grpc.aio`.

    Such a channel needs one interceptor for each kind of method.
    """
    kinds = (_UnaryUnary, _UnaryStream, _StreamUnary, _StreamStream)
    hook = counting_drops("grpc", on_dropped)
    return [kind(hook, baggage=baggage) for kind in kinds]
