"""`Execute`, the pipelined form of writes, waits and checks (semantics W7).

Each item of a batch ends on its own. A registration needs no task; other items get one. Results
leave as soon as they are ready, and all results of one turn of the event loop share a message. If
the node ends the stream with an error, it first sends the result of every item that it had begun. A
write without a result therefore did not happen, and its client can send it to another node at once.

The node stops reading a stream that has too many writes in progress, or too many unread results.
Items that block do not count there, because the item that ends them may come later on the same
stream. The limits of the node refuse them instead.
"""

from __future__ import annotations

import asyncio
import math
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client.relay import hurry as hurry_relays
from rendezvous_raft.errors import Draining, InvalidArgument, Overloaded, RendezvousError
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX, GRPC_MESSAGE_BYTES_MAX
from rendezvous_raft.server.access.permits import cut_off
from rendezvous_raft.server.api.failures import status_of
from rendezvous_raft.server.api.fields import check_count, duration_s
from rendezvous_raft.server.api.rpcs import MALFORMED, check_size

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from google.protobuf.message import Message

    from rendezvous_raft._proto.rendezvous.v1.types_pb2 import ShardMap
    from rendezvous_raft.errors import Unauthenticated
    from rendezvous_raft.node.ports import Clock
    from rendezvous_raft.node.writes import Write
    from rendezvous_raft.observability.metrics import CallCounters, ServerMetrics
    from rendezvous_raft.protocol.limits import NodeLimits
    from rendezvous_raft.server.api.drain import DrainSignal
    from rendezvous_raft.server.api.failures import FailureReporter
    from rendezvous_raft.server.api.rpcs import Call, Rpc, Steps

RESPONSE_BYTES_MAX = GRPC_MESSAGE_BYTES_MAX // 2
"""Results are split into messages of at most this size. A single result may be larger, and then
still fits a gRPC message."""
_ENVELOPE_BYTES = 32
"""What a result and its response add to the response of a method, at most."""


@dataclass(frozen=True, slots=True)
class _Operation:
    kind: str
    """Its field in an item and in a result."""
    rpc: Rpc
    counters: CallCounters | None


@dataclass(slots=True, eq=False)
class _Item:
    """An item from its start until it has a result."""

    sequence: int
    operation: _Operation
    request: Any
    weight: int
    """Its branches or closes. The work for it and the size of its result grow with this number, so
    it is what counts against `execute_items_in_flight_max`."""
    blocks: bool
    may_delay: bool
    began_s: float
    work: asyncio.Future[Any] | None = None
    """Its task, or the answer to its write."""


@dataclass(slots=True, eq=False)
class _Results:
    """A response that is being filled."""

    response: pb.ExecuteResponse
    weight: int = 0
    size_bytes: int = 0


class ShardView(Protocol):
    """What a node or a gateway knows of the shards."""

    def map_for_clients(self) -> ShardMap | None:
        """Returns the map. None: there is only one cluster."""
        ...

    def is_own(self, request: Any) -> bool:
        """Returns whether an item needs no routing."""
        ...


class ExecuteMethod:
    """The RPC method, with what all of its streams share.

    Args:
        rpcs: the methods that an item can name, by their names in the proto.
        limits: those of the node.
        clock: measures the deadlines.
        hurry: ends the delay of writes.
        delay_s: returns that delay.
        reporter: explains failed items.
        drain: ends the streams when the node shuts down.
        metrics: counts each item that ends like a call of its method.
        shards: knows the other shards. None: there are none.
        routed: the methods for the items that `rpcs` cannot serve.
    """

    def __init__(
        self,
        rpcs: dict[str, Rpc],
        *,
        limits: NodeLimits,
        clock: Clock,
        hurry: Callable[[], None],
        delay_s: Callable[[], float],
        reporter: FailureReporter,
        drain: DrainSignal,
        metrics: ServerMetrics | None = None,
        shards: ShardView | None = None,
        routed: dict[str, Rpc] | None = None,
    ) -> None:
        self.limits = limits
        self.clock = clock
        self.hurry = hurry
        self.delay_s = delay_s
        self.shards = shards
        self.reporter = reporter
        self.drain = drain
        self.orphans: set[asyncio.Future[Any]] = set()
        """Writes that nobody waited for, and whose stream has ended."""
        self.operations: dict[str | None, _Operation] = {}
        self.routed: dict[str, _Operation] = {}
        service = pb.DESCRIPTOR.services_by_name["MetadataService"].full_name
        for field in pb.ExecuteItem.DESCRIPTOR.oneofs_by_name["operation"].fields:
            if (name := field.name.title().replace("_", "")) in rpcs:
                counters = metrics.call_counters(service=service, method=name) if metrics else None
                self.operations[field.name] = _Operation(field.name, rpcs[name], counters)
                self.routed[field.name] = _Operation(field.name, (routed or rpcs)[name], counters)

    async def execute(self, batches: AsyncIterator[pb.ExecuteRequest], call: Call) -> None:
        """Serves one stream until its client finishes or goes away, or the node drains.

        Raises:
            Draining: the node is shutting down. Writes without a result did not happen.
            InvalidArgument: a batch cannot be parsed or has too many items. Writes without a result
                did not happen.
            Unauthenticated: the certificate was revoked or has expired. The same holds.
        """
        await ExecuteStream(self, call).run(batches)


class ExecuteStream:
    """One stream: a reader that starts items, and a writer that sends their results."""

    def __init__(self, method: ExecuteMethod, call: Call) -> None:
        self._method = method
        self._call = call
        self._weight_max = method.limits.execute_items_in_flight_max
        self._running: dict[_Item, None] = {}
        self._by_sequence: dict[int, _Item] = {}
        """The running items. A client that uses a number twice can only cancel the later item."""
        self._finished: list[_Results] = []
        self._weight = 0
        """Of the items that do not block, and of the results that have not left."""
        self._blocking_weight = 0
        """Of the writes that wait for a registration."""
        self._has_new_task = False
        """Whether the task of a write has yet to take its first step."""
        self._wake = asyncio.Event()
        self._room = asyncio.Event()
        self._invalid: Unauthenticated | None = None
        self._map_version = 0
        """Of the map that the client has got."""

    async def run(self, batches: AsyncIterator[pb.ExecuteRequest]) -> None:
        """Serves the stream. `ExecuteMethod.execute` describes how it ends."""
        drain, permit = self._method.drain, self._call.permit
        reader = asyncio.create_task(self._read(batches))
        reader.add_done_callback(lambda _: self._wake.set())
        drain.add_listener(self._wake.set)
        shut_out = partial(self._shut_out, reader)
        if permit is not None:
            permit.access.watch(permit.caller, shut_out)
        try:
            while self._running or self._finished or not reader.done():
                if drain.given:
                    reader.cancel()  # begin no more items; those begun still get their results
                await self._wake.wait()
                self._wake.clear()
                await self._send_finished()
            if permit is not None and self._invalid is not None:
                raise permit.ended(self._invalid, writes=False)
            if reader.cancelled():
                raise Draining("the node is shutting down; writes without a result did not happen")
            reader.result()
        finally:
            drain.remove_listener(self._wake.set)
            if permit is not None:
                permit.access.unwatch(shut_out)
            await self._end(reader)

    def _shut_out(self, reader: asyncio.Task[None], cause: Unauthenticated) -> None:
        """Begins no more items, and ends those that block. The others get their true results."""
        self._invalid = cause
        reader.cancel()
        for item in [item for item in self._running if item.blocks]:
            if item.work is not None:
                item.work.cancel()
            self._forget(item)
            self._refuse(item.sequence, cut_off(cause, writes=item.weight > 0))

    async def _end(self, reader: asyncio.Task[None]) -> None:
        """Cancels the items, except for those that only the delay has kept from the log."""
        cancelled: list[asyncio.Future[Any]] = [reader]
        orphans = self._method.orphans
        for item in self._running:
            if item.work is not None and item.may_delay:
                orphans.add(item.work)
                item.work.add_done_callback(orphans.discard)
            elif item.work is not None:
                cancelled.append(item.work)
        for work in cancelled:
            work.cancel()
        await asyncio.gather(*cancelled, return_exceptions=True)

    async def _read(self, batches: AsyncIterator[pb.ExecuteRequest]) -> None:
        view = self._method.shards
        async for batch in batches:
            shards = view if view is not None and view.map_for_clients() is not None else None
            if batch is MALFORMED:
                raise InvalidArgument("a batch cannot be parsed")
            # Too many items end the stream: one failure per item would cost the node far more than
            # the items cost the client.
            check_count(len(batch.items), "items", count_max=BRANCHES_PER_CALL_MAX)
            check_count(len(batch.cancelled), "cancelled", count_max=BRANCHES_PER_CALL_MAX)
            for sequence in batch.cancelled:
                self._cancel(sequence)
            if batch.hurry:
                self._method.hurry()
                if shards is not None:
                    hurry_relays()
            timeout_s, refusal = 0.0, None
            try:
                timeout_s = duration_s(batch.timeout, "timeout") or math.inf
            except InvalidArgument as fault:
                refusal = self._method.reporter.for_client(fault, method="Execute")
            now_s = self._method.clock.monotonic_s()
            for item in batch.items:
                while self._weight >= self._weight_max:
                    self._room.clear()
                    await self._room.wait()
                if refusal is not None:
                    self._refuse(item.sequence, refusal)
                    continue
                operation = self._method.operations.get(item.WhichOneof("operation"))
                if shards and operation and not shards.is_own(getattr(item, operation.kind)):
                    operation = self._method.routed[operation.kind]
                if self._has_new_task and operation is not None and operation.rpc.steps:
                    self._has_new_task = False
                    await asyncio.sleep(0)  # writes are proposed in the order of their items
                self._begin(item, operation, now_s, item.timeout_ms / 1000 or timeout_s)
            # Waits that end at once must count before the next batch begins more of them.
            self._has_new_task = False
            await asyncio.sleep(0)

    def _begin(
        self, message: pb.ExecuteItem, operation: _Operation | None, now_s: float, timeout_s: float
    ) -> None:
        sequence = message.sequence
        if operation is None:
            self._refuse(sequence, InvalidArgument.for_field("items.operation", "must be given"))
            return
        kind = operation.kind
        request = getattr(message, kind)
        if kind == "wait_request":
            weight, blocks, may_delay = 0, True, False
        elif kind in {"check_request", "register_request"}:
            weight, blocks, may_delay = 1, False, False
        else:
            weight, may_delay = _weight_of(kind, request), message.may_delay
            blocks = request.HasField("await_registration")
        if not blocks:
            self._weight += weight
        elif weight and self._blocking_weight >= self._weight_max:
            self._refuse(sequence, _too_many_blocked(self._weight_max))
            return
        else:
            self._blocking_weight += weight
        deadline_s = now_s + min(timeout_s, operation.rpc.duration_max_s)
        call = self._call.item(sequence, min(deadline_s, self._call.deadline_s))
        call.may_delay = may_delay
        item = _Item(sequence, operation, request, weight, blocks, may_delay, time.perf_counter())
        self._running[item] = None
        self._by_sequence[sequence] = item
        steps = operation.rpc.steps
        if steps is None or blocks:
            item.work = asyncio.create_task(self._perform(item, call))
            self._has_new_task |= kind not in {"wait_request", "check_request"}
            return
        try:
            write, asked = steps.begin(request, call)
        except Exception as fault:  # noqa: BLE001  one item's fault never fails the others
            self._fail(item, fault)
        else:
            item.work = write.answer
            write.answer.add_done_callback(partial(self._end_write, item, steps, write, asked))

    async def _perform(self, item: _Item, call: Call) -> None:
        try:
            response = await item.operation.rpc.method(item.request, call)
            if item.operation.kind == "check_request":
                check_size(response, room_bytes=_ENVELOPE_BYTES)
        except asyncio.CancelledError:
            _count(item, "CANCELLED")
            raise
        except Exception as fault:  # noqa: BLE001
            self._fail(item, fault)
        else:
            self._succeed(item, response)

    def _end_write(self, item: _Item, steps: Steps, write: Write, asked: Any, _: object) -> None:
        try:
            result, at = write.end()
            response = steps.respond(asked, result, at)
        except asyncio.CancelledError:
            _count(item, "CANCELLED")
        except Exception as fault:  # noqa: BLE001
            self._fail(item, fault)
        else:
            self._succeed(item, response)

    def _succeed(self, item: _Item, response: Message) -> None:
        _count(item, "OK")
        if self._forget(item):
            self._finish(item.sequence, item.operation.kind, response, item.weight or 1)

    def _fail(self, item: _Item, fault: Exception) -> None:
        reporter = self._method.reporter
        error = reporter.for_client(fault, method=f"Execute/{item.operation.kind}")
        _count(item, status_of(error).name)
        if self._forget(item):
            failure = reporter.failure(error, item.request)
            self._finish(item.sequence, "failure", failure, item.weight or 1)

    def _cancel(self, sequence: int) -> None:
        item = self._by_sequence.get(sequence)
        if item is not None and item.work is not None:
            item.work.cancel()
            self._forget(item)

    def _forget(self, item: _Item) -> bool:
        """Notes that an item no longer runs. Returns False if that was known."""
        if item not in self._running:
            return False
        del self._running[item]
        item.work = None
        if self._by_sequence.get(item.sequence) is item:
            del self._by_sequence[item.sequence]
        if item.blocks:
            self._blocking_weight -= item.weight
        else:
            self._weight -= item.weight
        return True

    def _refuse(self, sequence: int, error: RendezvousError) -> None:
        self._finish(sequence, "failure", self._method.reporter.failure(error), 1)

    def _finish(self, sequence: int, field: str, outcome: Message, weight: int) -> None:
        """Adds a result to the last response, or to a new one if that is full."""
        finished, size_bytes = self._finished, outcome.ByteSize() + _ENVELOPE_BYTES
        if not finished or finished[-1].size_bytes + size_bytes > RESPONSE_BYTES_MAX:
            finished.append(_Results(pb.ExecuteResponse()))
            self._wake.set()
        results = finished[-1]
        add: Callable[..., object] = results.response.results.add
        add(sequence=sequence, **{field: outcome})
        results.size_bytes += size_bytes
        results.weight += weight
        self._weight += weight

    async def _send_finished(self) -> None:
        finished, self._finished = self._finished, []
        for results in finished:
            results.response.delay_ms = round(self._method.delay_s() * 1000)
            shard_map = shards.map_for_clients() if (shards := self._method.shards) else None
            if shard_map is not None and shard_map.version != self._map_version:
                self._map_version = shard_map.version
                results.response.shard_map.CopyFrom(shard_map)
            await self._call.write(results.response)
            self._weight -= results.weight
            self._room.set()


def _count(item: _Item, status: str) -> None:
    if (counters := item.operation.counters) is not None:
        counters.handled(status)
        counters.seconds.observe(time.perf_counter() - item.began_s)


def _weight_of(kind: str, request: Any) -> int:
    if kind == "register_branches":
        return len(request.branches) or 1
    return (len(request.closes) or 1) if kind == "close_branches" else 1


def _too_many_blocked(weight_max: int) -> Overloaded:
    return Overloaded(
        f"{weight_max} writes of this client wait for a registration, the limit"
        " execute_items_in_flight_max; nothing was changed. Retry later",
        details={"limit": "execute_items_in_flight_max"},
    )
