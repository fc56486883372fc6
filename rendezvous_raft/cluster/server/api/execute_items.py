"""The items that run on one `Execute` stream, and the results that wait to leave it."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.api.failures import status_of, to_failure
from rendezvous_raft.cluster.server.api.late_waits import LATE_S
from rendezvous_raft.cluster.server.api.rpcs import Call
from rendezvous_raft.errors import DeadlineExceeded, Overloaded, RendezvousError
from rendezvous_raft.protocol.limits import GRPC_MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from rendezvous_raft.base.observability.metrics import CallCounters
    from rendezvous_raft.cluster.node.conditions import Waiter
    from rendezvous_raft.cluster.node.ports import Clock
    from rendezvous_raft.cluster.node.shared_writes import Share
    from rendezvous_raft.cluster.node.writes import Write
    from rendezvous_raft.cluster.server.access.roles import Permission
    from rendezvous_raft.cluster.server.api.failures import FailureReporter
    from rendezvous_raft.cluster.server.api.rpcs import Rpc
    from rendezvous_raft.cluster.server.api.series import Series

RESPONSE_BYTES_MAX = GRPC_MESSAGE_BYTES_MAX // 2
"""Results are split into messages of at most this size. A single result may be larger, and then
still fits a gRPC message."""
ENVELOPE_BYTES = 32
"""What a result and its response add to the response of a method, at most."""
_TOO_LATE = to_failure(
    DeadlineExceeded("the call waited beyond its timeout at a busy node; nothing was changed")
)


@dataclass(frozen=True, slots=True, eq=False)
class Operation:
    """A method that items can call."""

    kind: str
    """Its field in an item and in a result."""
    rpc: Rpc
    counters: CallCounters | None


class Item(Call):
    """An item from its start until it has a result. It is the call that its method sees."""

    __slots__ = (
        "asked", "began_s", "blocks", "operation", "place", "request", "sequences", "series",
        "weight", "work",
    )  # fmt: skip

    sequence: int  # pyright: ignore[reportIncompatibleVariableOverride]
    sequences: Sequence[int]
    """All calls for which it stands. Only the item of a run has several."""
    operation: Operation
    request: Any
    asked: Any
    """What the `read` of its steps has returned."""
    weight: int
    """The branches or closes of one call. The work for a call and the size of its result grow with
    this number, so it is what counts against `execute_items_in_flight_max`."""
    blocks: bool
    began_s: float
    work: asyncio.Task[None] | Waiter | Write | Share | None
    place: int | None
    """Its place in the write that it shares with others."""
    series: Series | None
    """The series in which it has arrived, if that is uniform."""


@dataclass(slots=True, eq=False)
class Arrival:
    """What the items of one message have in common."""

    now_s: float
    """When the reader took the message, by the node's clock."""
    timeout_s: float
    """That of an item without its own."""
    began_s: float
    """When the reader began to work on its present items, for their durations."""
    queued_s: float = 0.0
    """How long the message had waited for the reader."""
    is_screened: bool = False
    """Whether the message has passed the screen."""


@dataclass(slots=True, eq=False)
class Results:
    """A response that is being filled."""

    response: pb.ExecuteResponse
    weight: int = 0
    size_bytes: int = 0


class Items:
    """Counts the items of a stream from their start until their results have left."""

    def __init__(
        self, call: Call, *, clock: Clock, reporter: FailureReporter, weight_max: int
    ) -> None:
        self._call = call
        self._clock = clock
        self._reporter = reporter
        self.weight_max = weight_max
        self.running: dict[Item, None] = {}
        self.by_sequence: dict[int, Item] = {}
        """The running items. A client that uses a number twice can only cancel the later item."""
        self.finished: list[Results] = []
        self.weight = 0
        """Of the items that do not block, and of the results that have not left."""
        self.blocking_weight = 0
        """Of the writes that wait for a registration."""
        self.wake = asyncio.Event()
        """Wakes the writer of the stream."""
        self._uncounted: dict[tuple[Operation, float], int] = {}
        """The items that have succeeded in this turn of the event loop, by when they began."""
        self._has_new_task = False
        """Whether the task of a write has yet to take its first step."""

    def admits_freely(self, permission: Permission) -> bool:
        """Returns whether access control has no need to see each call with this permission."""
        return self._call.permit is None or self._call.permit.admits_freely(permission)

    def note_new_task(self) -> None:
        """Notes that a write has got a task."""
        if not self._has_new_task:
            self._has_new_task = True
            asyncio.get_running_loop().call_soon(self._note_tasks_begun)

    def _note_tasks_begun(self) -> None:
        self._has_new_task = False

    def in_order(self, begin: Callable[..., None], *arguments: object) -> None:
        """Begins work after the earlier writes, whose tasks take their first step in the next turn.

        The reader does not wait for that turn, or else it would begin only one write in each.
        """
        if self._has_new_task:
            asyncio.get_running_loop().call_soon(begin, *arguments)
        else:
            begin(*arguments)

    # Start

    def admit(self, message: pb.ExecuteItem, operation: Operation, arrival: Arrival) -> Item | None:
        """Counts an item as running. Returns None if the stream refuses it."""
        sequence, kind = message.sequence, operation.kind
        request = getattr(message, kind)
        if kind == "wait_request":
            weight, blocks, may_delay = 0, True, False
        elif kind in {"check_request", "register_request"}:
            weight, blocks, may_delay = 1, False, False
        else:
            weight, may_delay = _weight_of(kind, request), message.may_delay
            blocks = request.HasField("await_registration")
        if blocks and weight and self.blocking_weight >= self.weight_max:
            self.refuse(sequence, _too_many_blocked(self.weight_max))
            return None
        timeout_s = min(
            message.timeout_ms / 1000 or arrival.timeout_s, operation.rpc.duration_max_s
        )
        # The SDK gives a wait in a queue more time, but no other call.
        if arrival.queued_s > LATE_S and arrival.queued_s > timeout_s and weight:
            self.expire(sequence)
            return None
        deadline_s = min(arrival.now_s + timeout_s, self._call.deadline_s)
        item = self._new_item(sequence, operation, deadline_s)
        item.weight, item.blocks, item.began_s = weight, blocks, arrival.began_s
        item.request, item.may_delay, item.is_admitted = request, may_delay, arrival.is_screened
        self.add(item, (sequence,))
        return item

    def add_like(self, other: Item, sequence: int) -> Item:
        """Counts a call as running that differs from another only in its ids."""
        item = self._new_item(sequence, other.operation, other.deadline_s)
        item.weight, item.blocks, item.began_s = other.weight, other.blocks, other.began_s
        item.request, item.may_delay, item.series = other.request, other.may_delay, other.series
        self.add(item, (sequence,))
        return item

    def _new_item(self, sequence: int, operation: Operation, deadline_s: float) -> Item:
        call = self._call
        item = Item(call.context, deadline_s, call.id_source, sequence, call.permit)
        item.operation, item.work, item.place, item.series = operation, None, None, None
        return item

    def add(self, item: Item, sequences: Sequence[int]) -> None:
        """Counts an item that is not running, for these calls."""
        item.sequences = sequences
        self.running[item] = None
        for sequence in sequences:
            self.by_sequence[sequence] = item
        if item.blocks:
            self.blocking_weight += item.weight
        else:
            self.weight += item.weight * len(sequences)

    def forget(self, item: Item) -> None:
        """Undoes `add`."""
        del self.running[item]
        item.work = None
        for sequence in item.sequences:
            if self.by_sequence.get(sequence) is item:
                del self.by_sequence[sequence]
        if item.blocks:
            self.blocking_weight -= item.weight
        else:
            self.weight -= item.weight * len(item.sequences)

    # End

    def succeed(self, items: list[Item], fill: Callable[..., object], *arguments: object) -> None:
        """Ends an item, or several of a series, with the response that `fill` makes in place."""
        item = items[0]
        if item not in self.running:
            return
        results = self._open_results()
        result = results.add(sequence=item.sequence)
        try:
            fill(getattr(result, item.operation.kind), *arguments)
        except Exception as fault:  # noqa: BLE001  one item's fault never fails the others
            del results[-1]
            for one in items:
                self.fail(one, fault)
            return
        sequences: list[int] = []
        for one in items:
            sequences += one.sequences
            self.forget(one)
        if len(sequences) > 1:
            result.series.extend(sequences)
        self._finish(result, len(sequences) * item.weight or 1)
        if item.operation.kind == "close_branches" and item.request.release_only:
            if (counters := item.operation.counters) is not None:
                counters.released()
                counters.seconds.record(time.perf_counter() - item.began_s)
        else:
            self.count_successes(item, len(sequences))

    def count_successes(self, item: Item, count: int) -> None:
        """Counts calls that began with an item, after their results have left."""
        if not self._uncounted:  # the writer is awake, so the answer leaves first
            asyncio.get_running_loop().call_soon(self._count_uncounted)
        alike = item.operation, item.began_s
        self._uncounted[alike] = self._uncounted.get(alike, 0) + count

    def _count_uncounted(self) -> None:
        for (operation, began_s), count in self._uncounted.items():
            _count(operation, began_s, None, count)
        self._uncounted.clear()

    def fail(self, item: Item, fault: Exception) -> None:
        """Ends the calls of an item with an error, unless it has ended."""
        error = self._reporter.for_client(fault, method=f"Execute/{item.operation.kind}")
        if item in self.running:
            self.forget(item)
            _count(item.operation, item.began_s, error, len(item.sequences))
            for sequence in item.sequences:
                self.refuse(sequence, error, item.request, item.weight or 1)

    def cancel(self, item: Item) -> None:
        """Ends the item of one call without a result, unless it has ended."""
        if item not in self.running:
            return
        if item.work is not None and item.place is not None:
            cast("Write | Share", item.work).give_up(item.place)
        elif item.work is not None:
            cast("asyncio.Task[None] | Waiter", item.work).cancel()
        self.forget(item)
        self.count_cancelled(item)

    def count_cancelled(self, item: Item) -> None:
        """Counts a call that began with an item."""
        if (counters := item.operation.counters) is not None:
            waited_s = time.perf_counter() - item.began_s
            left_s = item.deadline_s - self._clock.monotonic_s()
            counters.cancelled(waited_s=waited_s, left_s=left_s)
            counters.seconds.record(waited_s)

    # Results

    def answer(self, sequence: int, weight: int = 1, **outcome: object) -> None:
        """Adds the result of a call that is not running."""
        self._finish(self._open_results().add(sequence=sequence, **outcome), weight)

    def answer_alike(self, result: pb.ExecuteResult, sequences: Sequence[int]) -> None:
        """Adds the same small result for calls of one message that are not running. Faster."""
        size_bytes = len(sequences) * (result.ByteSize() + ENVELOPE_BYTES)
        if not self.finished or self.finished[-1].size_bytes + size_bytes > RESPONSE_BYTES_MAX:
            self.finished.append(Results(pb.ExecuteResponse()))
            self.wake.set()
        last = self.finished[-1]
        append = last.response.results.append
        for sequence in sequences:
            result.sequence = sequence
            append(result)
        last.size_bytes += size_bytes
        last.weight += len(sequences)
        self.weight += len(sequences)

    def refuse(
        self, sequence: int, error: RendezvousError, request: object = None, weight: int = 1
    ) -> None:
        """Adds the error of a call that is not running."""
        self.answer(sequence, weight, failure=self._reporter.failure(error, request))

    def expire(self, sequence: int) -> None:
        """Refuses a call whose time has passed in a queue."""
        self.answer(sequence, failure=_TOO_LATE)

    def _open_results(self) -> Any:
        """Returns the results of the last response. Call `_finish` after adding one."""
        if not self.finished:
            self.finished.append(Results(pb.ExecuteResponse()))
            self.wake.set()
        return self.finished[-1].response.results

    def _finish(self, result: pb.ExecuteResult, weight: int) -> None:
        """Counts the newest result. Moves it to a new response if the last one is full."""
        last, size_bytes = self.finished[-1], result.ByteSize() + ENVELOPE_BYTES
        if last.size_bytes and last.size_bytes + size_bytes > RESPONSE_BYTES_MAX:
            self.finished.append(Results(pb.ExecuteResponse(results=[result])))
            del last.response.results[-1]
            last = self.finished[-1]
        last.size_bytes += size_bytes
        last.weight += weight
        self.weight += weight


def _count(
    operation: Operation, began_s: float, error: RendezvousError | None, count: int = 1
) -> None:
    if (counters := operation.counters) is not None:
        counters.handled(status_of(error).name if error else "OK", count, error)
        counters.seconds.record(time.perf_counter() - began_s, count)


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
