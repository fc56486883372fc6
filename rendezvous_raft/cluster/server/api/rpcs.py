"""Connects service methods to gRPC.

Every method gets the same surroundings: a deadline, metrics, a limit on the size of its response,
and errors translated to a gRPC status. A method is wrapped once, when its handler is registered.
`grpc.aio` interceptors would look up and wrap the method again for each call, which costs more than
the call itself.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

import grpc
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from rendezvous_raft.cluster.server.api.failures import message_of, status_of
from rendezvous_raft.cluster.server.api.fields import check_id
from rendezvous_raft.errors import InvalidArgument, LimitExceeded, RendezvousError, Unavailable
from rendezvous_raft.protocol.compatibility import why_caller_is_too_old
from rendezvous_raft.protocol.limits import GRPC_MESSAGE_BYTES_MAX
from rendezvous_raft.types import BranchId, RequestId

if TYPE_CHECKING:
    from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
    from google.protobuf.message import Message

    from rendezvous_raft.base.observability.metrics import ServerMetrics
    from rendezvous_raft.cluster.node.calls import BranchRegistration, WaitAnswer, WaitQuery
    from rendezvous_raft.cluster.node.conditions import Waiter
    from rendezvous_raft.cluster.node.ports import Clock, IdSource
    from rendezvous_raft.cluster.node.registrations import Begun
    from rendezvous_raft.cluster.node.wait_groups import GroupCaller, Members, WaitGroup
    from rendezvous_raft.cluster.node.writes import Write
    from rendezvous_raft.cluster.server.access.permits import Permit
    from rendezvous_raft.cluster.server.api.failures import FailureReporter
    from rendezvous_raft.cluster.server.api.responses import Responses

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
Behaviour: TypeAlias = Callable[[Any, Context], Awaitable[Any]]
"""What gRPC calls, with the request (or the stream of requests) and the context."""
PlainGuard: TypeAlias = Callable[[Behaviour, str, str], Behaviour]
"""`Authorizer.plain` for one port."""
Method: TypeAlias = Callable[[Any, "Call"], Awaitable[Any]]
"""What a service implements. Takes the request (or the stream of requests) and the call."""

IDEMPOTENCY_KEY = "rendezvous-idempotency-key"
"""Metadata that a client sends with every attempt of one call."""
WAIT_MARGIN_S = 5.0
"""How much longer the RPC of a wait may last than the longest wait. The wait then times out first,
and the client gets its result instead of an error."""
MALFORMED = object()
"""Replaces a request whose bytes could not be parsed."""


@dataclass(frozen=True, slots=True)
class WriteSteps:
    """The steps of registrations that arrive together. None of them blocks."""

    read: Callable[[Any, Call], BranchRegistration]
    begin: Callable[..., Begun]
    """`Node.begin_registrations`."""
    responses: Callable[[], Responses]
    begin_run: Callable[
        [BranchRegistration, tuple[RequestId, ...], tuple[BranchId, ...], float], Write | None
    ]


@dataclass(frozen=True, slots=True)
class WaitSteps:
    """The steps of a wait. None of them blocks."""

    read: Callable[[Any, Call], WaitQuery]
    begin: Callable[[WaitQuery, float, Waiter | None], WaitAnswer | Waiter]
    respond: Callable[[Any, WaitQuery, WaitAnswer], None]
    """Fills the response."""
    needs_method: Callable[[Any], bool]
    """Returns whether the steps cannot serve a request."""
    begin_group: Callable[[WaitQuery, Members, float, GroupCaller], WaitGroup | None]


@dataclass(frozen=True, slots=True)
class Rpc:
    """One RPC method of a service."""

    method: Method
    duration_max_s: float
    """Longest time that a call may take, whatever deadline its client sets."""
    parse: Callable[[bytes], Message] | None = None
    """Reads a request that has several layouts. Raises `DecodeError`."""
    steps: WriteSteps | WaitSteps | None = None
    """The same method without a task. A write that waits for a registration needs `method`."""


Guard: TypeAlias = Callable[[Rpc, str, str, Callable[[Method], Method] | None], Rpc]
"""`Authorizer.call`."""


class Host(Protocol):
    """A node or a gateway."""

    @property
    def clock(self) -> Clock:
        """Measures the deadlines."""
        ...

    @property
    def ids(self) -> IdSource:
        """Issues the ids that clients leave empty."""
        ...


class RpcHandlers:
    """Makes the gRPC handlers of services."""

    def __init__(
        self,
        *,
        node: Host,
        metrics: ServerMetrics,
        reporter: FailureReporter,
        guard: Guard | None = None,
    ) -> None:
        self._guard = guard
        self._node = node
        self._metrics = metrics
        self._reporter = reporter

    def for_service(
        self,
        descriptor: ServiceDescriptor,
        rpcs: dict[str, Rpc],
        *,
        path: str = "",
        wire: str = "",
        surround: Callable[[Method], Method] | None = None,
    ) -> grpc.GenericRpcHandler:
        """Returns the handler of a service, to be added to a gRPC server before it starts.

        Args:
            descriptor: lists the methods of the service and their message types.
            rpcs: the implementation of each method, by name.
            path: the service in the URL path of a call; its full name by default.
            wire: the wire format of the original Rendezvous that the service speaks. Metrics and
                logs then call the service `compat.` and this name, instead of by its full name.
            surround: see `Authorizer.call`.
        """
        service = f"compat.{wire}" if wire else descriptor.full_name
        if (guard := self._guard) is not None:
            rpcs = {name: guard(rpc, service, name, surround) for name, rpc in rpcs.items()}
        return grpc.method_handlers_generic_handler(
            path or descriptor.full_name,
            {
                name: _method_handler(
                    method,
                    self.wrap(rpcs[name], service=service, method=name, wire=wire),
                    rpcs[name],
                )
                for name, method in descriptor.methods_by_name.items()
            },
        )

    def for_http(self, rpc: Rpc, service: str, method: str) -> Behaviour:
        """Returns a unary method as `for_service` serves it, except that it returns its errors."""
        guarded = self._guard(rpc, service, method, None) if self._guard else rpc
        return self.wrap(guarded, service=service, method=method, aborts=False)

    def wrap(
        self, rpc: Rpc, *, service: str, method: str, wire: str = "", aborts: bool = True
    ) -> Behaviour:
        """Surrounds a method with its deadline, metrics, size limit and error translation."""
        counters = self._metrics.call_counters(service=service, method=method, wire=wire)
        started, handled = counters.started, counters.handled
        monotonic_s, ids, reporter = self._node.clock.monotonic_s, self._node.ids, self._reporter
        call_method, duration_max_s, name = rpc.method, rpc.duration_max_s, f"{service}/{method}"

        async def serve(request: object, context: Context) -> object:
            error: RendezvousError
            if request is MALFORMED:
                error = InvalidArgument("the request message cannot be parsed")
            else:
                started()
                began_s = time.perf_counter()
                # None when the client set no deadline, although the type stubs exclude it.
                remaining_s: float | None = context.time_remaining()
                if remaining_s is None or remaining_s > duration_max_s:
                    remaining_s = duration_max_s
                call = Call(context, monotonic_s() + remaining_s, ids)
                call.is_admitted = getattr(context, "is_admitted", False)  # see the queue server
                try:
                    response = await call_method(request, _unless_too_old(call))
                    if response is not None:
                        check_size(response)
                except asyncio.CancelledError:
                    waited_s = time.perf_counter() - began_s
                    counters.cancelled(waited_s=waited_s, left_s=remaining_s - waited_s)
                    raise
                except Exception as fault:  # noqa: BLE001  gRPC would not explain it to the client
                    error = reporter.for_client(fault, method=name)
                    handled(status_of(error).name, error=error)
                else:
                    if method == "CloseBranches" and getattr(request, "release_only", False):
                        counters.released()
                    else:
                        handled("OK")
                    return response
                finally:
                    counters.seconds.record(time.perf_counter() - began_s)
            if not aborts:
                return error
            metadata = reporter.trailing_metadata(error, request)
            ending = context.abort(status_of(error), message_of(error), metadata)
            # The context keeps the exception that ends the call, and the exception keeps this frame
            # by its traceback. If the frame kept the context, or a `Call` with it, only the garbage
            # collector could free this reference cycle (see `main.py`).
            del context
            return await ending

        return serve


def _unless_too_old(call: Call) -> Call:
    # `Unavailable` makes an application treat the refusal as an outage, in which it fails open.
    if reason := why_caller_is_too_old(call.metadata("user-agent") or ""):
        raise Unavailable(reason)
    return call


def _method_handler(
    method: MethodDescriptor, behaviour: Behaviour, rpc: Rpc
) -> grpc.RpcMethodHandler[Any, Any]:
    make = {
        (False, False): grpc.unary_unary_rpc_method_handler,
        (False, True): grpc.unary_stream_rpc_method_handler,
        (True, False): grpc.stream_unary_rpc_method_handler,
        (True, True): grpc.stream_stream_rpc_method_handler,
    }[method.client_streaming, method.server_streaming]
    parse = rpc.parse or GetMessageClass(method.input_type).FromString
    serialize = GetMessageClass(method.output_type).SerializeToString

    def parse_or_mark(raw: bytes) -> object:
        # An exception from here would never reach `serve`, which explains errors to clients.
        try:
            return parse(raw)
        except DecodeError:
            return MALFORMED

    return make(behaviour, parse_or_mark, serialize)


def check_size(message: Message, *, room_bytes: int = 0) -> None:
    """Refuses a response that is larger than a gRPC message may be.

    The transport would refuse it with a bare RESOURCE_EXHAUSTED, which clients read as an
    overloaded node. The error is definite because only reads have such responses: the size of a
    write's response is bounded by what one call may write.
    """
    size = message.ByteSize() + room_bytes
    if size > GRPC_MESSAGE_BYTES_MAX:
        raise LimitExceeded(
            f"the response has {size} bytes, and at most {GRPC_MESSAGE_BYTES_MAX} are allowed "
            "(grpc_message_bytes_max); ask for less",
            details={"limit": "grpc_message_bytes_max", "value": str(size)},
        )


class Call:
    """One call, as a service method sees it."""

    __slots__ = (
        "context", "deadline_s", "id_source", "is_admitted", "may_delay", "permit", "sequence",
    )  # fmt: skip

    def __init__(
        self,
        context: Context,
        deadline_s: float,
        ids: IdSource,
        sequence: int | None = None,
        permit: Permit | None = None,
    ) -> None:
        self.context = context
        self.permit = permit
        """Who calls. None while the node has no access control."""
        self.id_source = ids
        self.sequence = sequence
        self.deadline_s = deadline_s
        """Absolute, in seconds of the node's monotonic clock."""
        self.may_delay = False
        """Whether nobody waits for the answer."""
        self.is_admitted = False
        """Whether the admission control has already let this registration pass (`screening.py`)."""

    def item(self, sequence: int, deadline_s: float) -> Call:
        """Returns the call for one item of an `Execute` stream.

        The sequence becomes part of the ids that are derived from an idempotency key, so that two
        writes of one stream never get the same ids.
        """
        return Call(self.context, deadline_s, self.id_source, sequence, self.permit)

    def ids(self, method: str) -> CallIds:
        """Returns the source of the ids that the client left empty in a call of this method."""
        place = method if self.sequence is None else f"{method} {self.sequence}"
        return CallIds(self.id_source, self.idempotency_key, place)

    def idempotency_key(self) -> str | None:
        """Returns the client's idempotency key, not validated; None if it sent none."""
        return self.metadata(IDEMPOTENCY_KEY)

    def metadata(self, key: str) -> str | None:
        """Returns a value of the client's metadata; None if it sent none."""
        for name, value in self.context.invocation_metadata() or ():
            if name == key:
                return value if isinstance(value, str) else value.decode("ascii", "replace")
        return None

    async def write(self, message: Message) -> None:
        """Sends one message of a response stream. Blocks while the client does not read.

        Raises:
            LimitExceeded: the message is larger than a gRPC message may be.
        """
        check_size(message)
        await self.context.write(message)


class CallIds:
    """Chooses the ids that a client left empty, before anything is proposed (semantics G2).

    With an idempotency key the ids are derived from the key, so every attempt of a call gets the
    same ids on whichever node it arrives. The derivation is therefore part of the protocol and must
    not change. Without a key the ids are new. The key is looked up only when an id is missing,
    because most calls bring their ids.
    """

    __slots__ = ("_key", "_place", "_source")

    def __init__(self, source: IdSource, key: Callable[[], str | None], place: str) -> None:
        """Keeps what the ids depend on.

        Args:
            source: issues new ids.
            key: returns the idempotency key of the call, or None.
            place: the method, and for an item of `Execute` also its sequence.
        """
        self._source = source
        self._key = key
        self._place = place

    def request_id(self) -> RequestId:
        """Returns the id of the call's request.

        Raises:
            InvalidArgument: the idempotency key is not a valid id.
        """
        key = self._key()
        if key is None:
            return self._source.request_id()
        return RequestId(f"r-{self._derive(key, 'request')}")

    def branch_id(self, service: str, index: int) -> BranchId:
        """Returns the id of the branch at `index` in the call.

        Raises:
            InvalidArgument: the idempotency key is not a valid id.
        """
        key = self._key()
        if key is None:
            return self._source.branch_id(service)
        return BranchId(f"b-{self._derive(key, f'branch {index}')}")

    def _derive(self, key: str, part: str) -> str:
        check_id(key, IDEMPOTENCY_KEY)
        # Neither a key nor a method contains a space, so different inputs never give one text.
        return hashlib.sha256(f"{key} {self._place} {part}".encode()).hexdigest()[:32]
