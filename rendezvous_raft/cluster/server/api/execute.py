"""`Execute`, the pipelined form of writes, waits and checks (semantics W7).

Each item of a batch ends on its own. Registrations (`execute_registrations.py`) and waits
(`execute_waits.py`) need no task, and similar ones are served together. Other items get a task; a
monitor sends all its closes in one item. Results leave as soon as they are ready, and all results
of one turn of the event loop share a message. If the node ends the stream with an error, it first
sends the result of every item that it had begun. A write without a result therefore did not happen,
and its client can send it to another node at once. That does not hold if gRPC itself ends the
stream, as it does for an oversized message.

The node stops reading a stream that has too many writes in progress, or too many unread results.
Items that block do not count there, because the item that ends them may come later on the same
stream. The limits of the node refuse them instead.
"""

from __future__ import annotations

import asyncio
import math
import time
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Protocol

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2
from rendezvous_raft.client.relay import hurry as hurry_relays
from rendezvous_raft.cluster.core.runs import RUN_MIN
from rendezvous_raft.cluster.server.access.permits import cut_off
from rendezvous_raft.cluster.server.access.roles import Permission
from rendezvous_raft.cluster.server.api.execute_items import (
    ENVELOPE_BYTES,
    Arrival,
    Item,
    Items,
    Operation,
)
from rendezvous_raft.cluster.server.api.execute_registrations import StreamRegistrations
from rendezvous_raft.cluster.server.api.execute_waits import StreamWaits
from rendezvous_raft.cluster.server.api.fields import check_count, duration_s
from rendezvous_raft.cluster.server.api.late_waits import LATE_S, LateWaits
from rendezvous_raft.cluster.server.api.rpcs import (
    MALFORMED,
    Call,
    WaitSteps,
    WriteSteps,
    check_size,
)
from rendezvous_raft.cluster.server.api.series import SentCall, calls_of, count_following, item_of
from rendezvous_raft.cluster.server.api.similar_waits import SimilarWaits, group_waits
from rendezvous_raft.errors import Draining, InvalidArgument
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX
from rendezvous_raft.protocol.slices import Slicer, copy_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence

    from rendezvous_raft._proto.rendezvous.v1.types_pb2 import ShardMap
    from rendezvous_raft.base.observability.metrics import ServerMetrics
    from rendezvous_raft.cluster.node.ports import Clock
    from rendezvous_raft.cluster.server.api.drain import DrainSignal
    from rendezvous_raft.cluster.server.api.failures import FailureReporter
    from rendezvous_raft.cluster.server.api.rpcs import Rpc
    from rendezvous_raft.cluster.server.api.screening import Screen
    from rendezvous_raft.errors import Unauthenticated
    from rendezvous_raft.protocol.limits import NodeLimits

WAITS_PER_STEP = 16
"""So many waits of a group begin in about the time of a lone one."""
_TIMED_OUT = pb.WaitRequestResponse(outcome=types_pb2.WAIT_OUTCOME_TIMED_OUT, timed_out=True)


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
        screen: refuses the registrations that the node sheds. None: a gateway.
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
        screen: Screen | None = None,
    ) -> None:
        self.screen = screen
        self.limits = limits
        self.clock = clock
        self.hurry = hurry
        self.delay_s = delay_s
        self.shards = shards
        self.reporter = reporter
        self.drain = drain
        self.slicer = Slicer()
        """Begins the waits of all streams, and cancels their items."""
        self.backlogs = Slicer()
        """Once this has no steps left in a turn, each stream begins only one message in it."""
        self.orphans: set[asyncio.Task[None]] = set()
        """The tasks of writes that nobody waited for, and whose stream has ended."""
        self._streams: set[ExecuteStream] = set()
        if metrics:
            metrics.watch_limits(self._limit_usage)
        self.operations: dict[str | None, Operation] = {}
        self.routed: dict[str, Operation] = {}
        service = pb.DESCRIPTOR.services_by_name["MetadataService"].full_name
        for field in pb.ExecuteItem.DESCRIPTOR.oneofs_by_name["operation"].fields:
            if (name := field.name.title().replace("_", "")) in rpcs:
                counters = metrics.call_counters(service=service, method=name) if metrics else None
                self.operations[field.name] = Operation(field.name, rpcs[name], counters)
                self.routed[field.name] = Operation(field.name, (routed or rpcs)[name], counters)

    async def execute(self, batches: AsyncIterator[pb.ExecuteRequest], call: Call) -> None:
        """Serves one stream until its client finishes or goes away, or the node drains.

        Raises:
            Draining: the node is shutting down. Writes without a result did not happen.
            InvalidArgument: a batch cannot be parsed or has too many items. Writes without a result
                did not happen.
            Unauthenticated: the certificate was revoked or has expired. The same holds.
        """
        self._streams.add(stream := ExecuteStream(self, call))
        try:
            await stream.run(batches)
        finally:
            self._streams.remove(stream)

    def _limit_usage(self) -> dict[str, float]:
        """Only blocked writes count. For the others, the limit slows the client down."""
        most = max((stream.items.blocking_weight for stream in self._streams), default=0)
        return {"execute_items_in_flight_max": most / self.limits.execute_items_in_flight_max}


class ExecuteStream:
    """One stream: a reader that starts items, and a writer that sends their results."""

    def __init__(self, method: ExecuteMethod, call: Call) -> None:
        self._method = method
        self._call = call
        self.items = items = Items(
            call,
            clock=method.clock,
            reporter=method.reporter,
            weight_max=method.limits.execute_items_in_flight_max,
        )
        self._registrations = StreamRegistrations(items)
        self._waits = StreamWaits(items)
        self._late: LateWaits[tuple[pb.ExecuteItem, float]]
        self._late = LateWaits(method.clock, self._begin_late, self._time_out_late)
        self._room = asyncio.Event()
        self._invalid: Unauthenticated | None = None
        self._map_version = 0
        """Of the map that the client has got."""

    async def run(self, batches: AsyncIterator[pb.ExecuteRequest]) -> None:
        """Serves the stream. `ExecuteMethod.execute` describes how it ends."""
        drain, permit, items = self._method.drain, self._call.permit, self.items
        reader = asyncio.create_task(self._read(batches))
        reader.add_done_callback(lambda _: items.wake.set())
        drain.add_listener(items.wake.set)
        shut_out = partial(self._shut_out, reader)
        if permit is not None:
            permit.access.watch(permit.caller, shut_out)
        try:
            while self._has_calls() or items.finished or not reader.done():
                if drain.given:
                    reader.cancel()  # begin no more items; those begun still get their results
                await items.wake.wait()
                items.wake.clear()
                await self._send_finished()
            if permit is not None and self._invalid is not None:
                raise permit.ended(self._invalid, writes=False)
            if reader.cancelled():
                raise Draining("the node is shutting down; writes without a result did not happen")
            reader.result()
        finally:
            drain.remove_listener(items.wake.set)
            if permit is not None:
                permit.access.unwatch(shut_out)
            await self._end(reader)

    def _has_calls(self) -> bool:
        return bool(self.items.running or self._waits.grouped or self._late)

    def _shut_out(self, reader: asyncio.Task[None], cause: Unauthenticated) -> None:
        """Begins no more items, and ends those that block. The others get their true results."""
        self._invalid, items = cause, self.items
        reader.cancel()
        self._late.clear()

        def refuse_calls() -> Iterator[None]:
            # The groups come first, because a wait that leaves its group becomes an item.
            for sequence in copy_of(self._waits.grouped):
                if self._waits.cancel(sequence):
                    items.refuse(sequence, cut_off(cause, writes=False))
                yield
            for item in copy_of(items.running):
                if item.blocks and item in items.running:
                    items.cancel(item)
                    items.refuse(item.sequence, cut_off(cause, writes=item.weight > 0))
                yield

        self._method.slicer.run(refuse_calls())

    async def _end(self, reader: asyncio.Task[None]) -> None:
        """Cancels the items, except for those that only the delay has kept from the log."""
        reader.cancel()
        self._late.close()
        tasks: set[asyncio.Task[None]] = set()
        orphans, are_cancelled = self._method.orphans, asyncio.Event()

        def cancel_calls() -> Iterator[object]:
            yield from map(self._waits.cancel, copy_of(self._waits.grouped))
            for item in copy_of(self.items.running):
                task = item.work if isinstance(item.work, asyncio.Task) else None
                if task is not None:
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
                if not item.may_delay:
                    for one in self._registrations.take_apart(item):
                        self.items.cancel(one)
                elif task is not None:
                    orphans.add(task)
                    task.add_done_callback(orphans.discard)
                yield None
            are_cancelled.set()

        if self._has_calls():
            self._method.slicer.run(cancel_calls())
            await are_cancelled.wait()
        await asyncio.gather(reader, return_exceptions=True)
        # The tasks may still read the call's context, which `grpc.aio` frees after the handler.
        while tasks:
            await asyncio.wait([tasks.pop()])

    async def _read(self, batches: AsyncIterator[pb.ExecuteRequest]) -> None:
        view, backlogs, items = self._method.shards, self._method.backlogs, self.items
        async for batch in batches:
            shards = view if view is not None and view.map_for_clients() is not None else None
            if batch is MALFORMED:
                raise InvalidArgument("a batch cannot be parsed")
            # Too many items end the stream: one failure per item would cost the node far more than
            # the items cost the client.
            calls = calls_of(batch)
            check_count(len(batch.cancelled), "cancelled", count_max=BRANCHES_PER_CALL_MAX)
            for sequence in batch.cancelled[:]:
                self._cancel(sequence)
            if batch.hurry:
                items.in_order(self._method.hurry)
                if shards is not None:
                    items.in_order(hurry_relays)
            weight_before = items.weight
            await self._begin_message(calls, batch, shards)
            backlogs.take(max(len(calls) + len(batch.cancelled), items.weight - weight_before))
            del batch, calls  # an idle stream keeps no message; see `process/trimming.py`
            if not backlogs.take():
                await asyncio.sleep(0)

    def _cancel(self, sequence: int) -> None:
        if (item := self.items.by_sequence.get(sequence)) is not None:
            self._registrations.take_apart(item)
            self.items.cancel(self.items.by_sequence[sequence])
        self._waits.cancel(sequence)
        self._late.cancel(sequence)

    async def _begin_message(
        self, calls: list[SentCall], batch: pb.ExecuteRequest, shards: ShardView | None
    ) -> None:
        method, screen = self._method, self._method.screen
        # Only the queue server knows how long the message has waited.
        queued_s = getattr(self._call.context, "queued_s", 0.0)
        arrival = Arrival(method.clock.monotonic_s(), 0.0, time.perf_counter(), queued_s)
        if screen is not None:
            screen.shedding.note_calls(queued_s, len(calls))
        if self._late:
            self._late.note_message(queued_s)
        if screen is not None and screen.shedding.is_active:
            arrival.is_screened = True
            await self._wait_for_room(arrival)
            calls, refused = screen.refuse_items(calls)
            for failure, sequences in refused:
                self.items.answer_alike(pb.ExecuteResult(failure=failure), sequences)
        try:
            arrival.timeout_s = duration_s(batch.timeout, "timeout") or math.inf
        except InvalidArgument as fault:
            refusal = method.reporter.for_client(fault, method="Execute")
            for call in calls:
                await self._wait_for_room(arrival)
                self.items.refuse(item_of(call).sequence, refusal)
        else:
            await self._begin_calls(self._with_groups(calls, arrival), shards, arrival)

    def _with_groups(
        self, calls: list[SentCall], arrival: Arrival
    ) -> Sequence[SentCall | SimilarWaits]:
        """Moves the waits behind the other calls and groups them, if they are enough for that."""
        if len(calls) < RUN_MIN or (arrival.is_screened and arrival.queued_s > LATE_S):
            return calls
        waits: list[pb.ExecuteItem] = []
        others: list[SentCall] = []
        for call in calls:
            if isinstance(call, tuple) or not call.HasField("wait_request"):
                others.append(call)
            else:
                waits.append(call)
        if (
            len(waits) >= RUN_MIN
            and isinstance(self._method.operations["wait_request"].rpc.steps, WaitSteps)
            and self.items.admits_freely(Permission.WAIT)
        ):
            return [*chain(others, group_waits(waits))]
        return calls

    async def _begin_calls(
        self, calls: Sequence[SentCall | SimilarWaits], shards: ShardView | None, arrival: Arrival
    ) -> None:
        """Begins calls of one message. Writes are proposed in the order of their items."""
        method, items, end = self._method, self.items, 0
        while end < len(calls):
            call, end = calls[end], end + 1
            if items.weight >= items.weight_max:
                await self._wait_for_room(arrival)
            if isinstance(call, SimilarWaits):
                await self._begin_group(call, shards, arrival)
                continue
            message = item_of(call)
            operation = method.operations.get(message.WhichOneof("operation"))
            if operation is None:
                items.refuse(message.sequence, _without_operation())
                continue
            if operation.kind == "wait_request":
                if arrival.is_screened and self._sets_aside(message, shards, arrival):
                    continue
                if not method.slicer.take():
                    self._registrations.propose_gathered()
                    await method.slicer.turn()
            if shards and not shards.is_own(getattr(message, operation.kind)):
                operation = method.routed[operation.kind]
            if (item := items.admit(message, operation, arrival)) is None:
                continue
            if isinstance(call, tuple) and call[0].is_uniform:
                item.series = call[0]
                self._begin(item, arrival.now_s)
                following = count_following(calls, end - 1)
                end += self._registrations.gather_following(item, call[1], following)
            else:
                self._begin(item, arrival.now_s)
        self._registrations.propose_gathered()

    async def _begin_group(
        self, waits: SimilarWaits, shards: ShardView | None, arrival: Arrival
    ) -> None:
        slicer, messages = self._method.slicer, [*waits.items.values()]
        self._registrations.propose_gathered()
        if not slicer.take(steps := 1 + len(messages) // WAITS_PER_STEP):
            await slicer.turn(steps)
        is_own = shards is None or shards.is_own(messages[0].wait_request)
        operation = self._method.operations["wait_request"]
        if not (is_own and self._waits.begin_group(waits, operation, arrival)):
            await self._begin_calls(messages, shards, arrival)

    def _sets_aside(
        self, message: pb.ExecuteItem, shards: ShardView | None, arrival: Arrival
    ) -> bool:
        """Returns whether a wait is late, and `_late` has taken it."""
        if arrival.queued_s <= LATE_S or (shards and not shards.is_own(message.wait_request)):
            return False
        if screen := self._method.screen:
            screen.shedding.note_wait()  # or other members would think that no reader is delayed
        self._late.note_message(arrival.queued_s)
        left_s = (message.timeout_ms / 1000 or arrival.timeout_s) - arrival.queued_s
        late = message, arrival.timeout_s
        return self._late.add(message.sequence, late, arrival.now_s + left_s)

    def _time_out_late(self, late: tuple[pb.ExecuteItem, float]) -> None:
        """Ends a wait that has had no turn. An error sends the caller on to another node."""
        message = late[0]
        # Only this node gets the releases for branches whose registration may have been shed.
        if message.wait_request.required_branches and not message.wait_request.look_once:
            self.items.answer(message.sequence, wait_request=_TIMED_OUT)
        else:
            self.items.expire(message.sequence)

    def _begin_late(self, late: tuple[pb.ExecuteItem, float]) -> None:
        arrival = Arrival(self._method.clock.monotonic_s(), late[1], time.perf_counter())
        if item := self.items.admit(late[0], self._method.operations["wait_request"], arrival):
            self._begin(item, arrival.now_s)

    def _begin(self, item: Item, now_s: float) -> None:
        steps = item.operation.rpc.steps
        if isinstance(steps, WaitSteps) and not steps.needs_method(item.request):
            self.items.in_order(self._waits.begin, item, steps)
        elif isinstance(steps, WriteSteps) and not item.blocks:
            self._registrations.gather(item, steps, now_s)
        elif item.operation.kind in {"wait_request", "check_request"}:
            item.work = asyncio.create_task(self._perform(item))
        else:
            self._registrations.propose_gathered()
            item.work = asyncio.create_task(self._perform(item))
            self.items.note_new_task()

    async def _wait_for_room(self, arrival: Arrival) -> None:
        while self.items.weight >= self.items.weight_max:
            self._registrations.propose_gathered()
            self._room.clear()
            await self._room.wait()
        arrival.began_s = time.perf_counter()

    async def _perform(self, item: Item) -> None:
        try:
            response = await item.operation.rpc.method(item.request, item)
            if item.operation.kind == "check_request":
                check_size(response, room_bytes=ENVELOPE_BYTES)
        except Exception as fault:  # noqa: BLE001  one item's fault never fails the others
            self.items.fail(item, fault)
        else:
            self.items.succeed([item], type(response).CopyFrom, response)

    async def _send_finished(self) -> None:
        finished, self.items.finished = self.items.finished, []
        for results in finished:
            # Upgrade from 0.11.0: its SDK sends series only after this field.
            results.response.takes_series = True
            results.response.delay_ms = round(self._method.delay_s() * 1000)
            if screen := self._method.screen:
                results.response.batch_interval_ms = round(screen.shedding.batch_interval_s * 1000)
            shard_map = shards.map_for_clients() if (shards := self._method.shards) else None
            if shard_map is not None and shard_map.version != self._map_version:
                self._map_version = shard_map.version
                results.response.shard_map.CopyFrom(shard_map)
            await self._call.write(results.response)
            self.items.weight -= results.weight
            self._room.set()


def _without_operation() -> InvalidArgument:
    return InvalidArgument.for_field("items.operation", "must be given")
