"""Begins the waits of an `Execute` stream, alone or in groups, and gives each its result."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, cast

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.node.calls import WaitAnswer
from rendezvous_raft.errors import RendezvousError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from rendezvous_raft.cluster.node.calls import WaitQuery
    from rendezvous_raft.cluster.node.conditions import Waiter
    from rendezvous_raft.cluster.node.wait_groups import WaitGroup
    from rendezvous_raft.cluster.server.api.execute_items import Arrival, Item, Items, Operation
    from rendezvous_raft.cluster.server.api.rpcs import WaitSteps
    from rendezvous_raft.cluster.server.api.similar_waits import SimilarWaits
    from rendezvous_raft.types import RequestId


class StreamWaits:
    """The waits of one stream that need no task."""

    def __init__(self, items: Items) -> None:
        self.items = items
        self.grouped: dict[int, tuple[_Group, RequestId]] = {}
        """The waits in groups, by their sequence. They have no item of their own."""

    def begin(self, item: Item, steps: WaitSteps, earlier: Waiter | None = None) -> None:
        """Begins a wait alone. `earlier` is the same wait in the group that it has left."""
        if item not in self.items.running:  # it was cancelled
            return
        try:
            item.asked = steps.read(item.request, item)
            begun = steps.begin(item.asked, item.deadline_s, earlier)
        except Exception as fault:  # noqa: BLE001  one item's fault never fails the others
            self.items.fail(item, fault)
            return
        if isinstance(begun, WaitAnswer):
            self._end(item, steps, begun)
        else:
            item.work, begun.on_end = begun, partial(self._end, item, steps)

    def _end(self, item: Item, steps: WaitSteps, outcome: WaitAnswer | Exception) -> None:
        if isinstance(outcome, Exception):
            self.items.fail(item, outcome)
        else:
            self.items.succeed([item], steps.respond, item.asked, outcome)

    def begin_group(self, waits: SimilarWaits, operation: Operation, arrival: Arrival) -> bool:
        """Begins waits together. Returns False if each of them must begin alone."""
        steps, messages = cast("WaitSteps", operation.rpc.steps), waits.items
        sequences = {message.sequence: request_id for request_id, message in messages.items()}
        if len(sequences) < len(messages) or not self.grouped.keys().isdisjoint(sequences):
            return False
        shared = cast("Item", self.items.admit(waits.shared(), operation, arrival))
        self.items.forget(shared)
        group = _Group(
            self, shared, arrival, {one: number for number, one in sequences.items()}, messages
        )
        for sequence, request_id in sequences.items():
            self.grouped[sequence] = group, request_id
        at_node = None
        with suppress(RendezvousError):  # each wait gets its own error
            if not steps.needs_method(shared.request):
                query = steps.read(shared.request, shared)
                at_node = steps.begin_group(query, waits.members, shared.deadline_s, group)
        if at_node is None:
            group.remove(messages)
        elif group.sequences:
            group.at_node = at_node
        return at_node is not None

    def cancel(self, sequence: int) -> bool:
        """Ends a wait in a group without a result. Returns False if there is no such wait."""
        if sequence not in self.grouped:
            return False
        group, request_id = self.grouped[sequence]
        cast("WaitGroup", group.at_node).cancel(request_id)
        group.remove((request_id,))
        self.items.count_cancelled(group.shared)
        return True


@dataclass(slots=True, eq=False)
class _Group:
    """The `GroupCaller` of waits that have begun together."""

    waits: StreamWaits
    shared: Item
    """What they have in common. It is not running."""
    arrival: Arrival
    sequences: dict[RequestId, int]
    """The waits that are still in the group."""
    messages: dict[RequestId, pb.ExecuteItem]
    at_node: WaitGroup | None = None

    def answered(
        self, request_ids: Collection[RequestId], query: WaitQuery, answer: WaitAnswer
    ) -> None:
        """See `GroupCaller`."""
        result, items = pb.ExecuteResult(), self.waits.items
        cast("WaitSteps", self.shared.operation.rpc.steps).respond(
            result.wait_request, query, answer
        )
        items.answer_alike(result, self.remove(request_ids))
        items.count_successes(self.shared, len(request_ids))

    def left(self, request_id: RequestId, earlier: Waiter) -> None:
        """See `GroupCaller`."""
        operation = self.shared.operation
        self.remove((request_id,))
        if item := self.waits.items.admit(self.messages[request_id], operation, self.arrival):
            self.waits.begin(item, cast("WaitSteps", operation.rpc.steps), earlier)

    def remove(self, request_ids: Iterable[RequestId]) -> list[int]:
        """Forgets some waits, and returns their sequences."""
        sequences = [*map(self.sequences.pop, request_ids)]
        for sequence in sequences:
            del self.waits.grouped[sequence]
        if not self.sequences:
            self.at_node = None  # it refers to this object
        return sequences
