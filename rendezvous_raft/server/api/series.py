"""Reads a series: one item of `Execute` for many registrations that differ only in their ids.

A series means exactly what its calls mean as single items (semantics W7.4). Usually the node
validates only the first call in full, proposes one command and sends one result. In every other
case, such as an invalid id, a cancellation or a rejection, `execute.py` unfolds the series into
single items. So a series needs no rules for errors, routing or quotas.
"""

from __future__ import annotations

from typing import Any

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.core.batches import ID_OVERHEAD_BYTES
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.protocol.limits import (
    BRANCHES_PER_CALL_MAX,
    GRPC_MESSAGE_BYTES_MAX,
    NodeLimits,
)
from rendezvous_raft.server.api.fields import are_ids, check_count
from rendezvous_raft.types import value


@value
class Series:
    """As many calls of a series as fit into one log entry."""

    template: pb.ExecuteItem
    sequences: list[int]
    request_ids: list[str]
    branch_ids: list[str]
    """The branches of each call in turn."""

    @property
    def has_valid_ids(self) -> bool:
        """Whether every id is given and well-formed, and no branch id occurs twice."""
        are_unique = len(set(self.branch_ids)) == len(self.branch_ids)
        return are_unique and are_ids(self.request_ids + self.branch_ids)

    def item(self, place: int) -> pb.ExecuteItem:
        """Returns one call as a single item."""
        item = pb.ExecuteItem()
        item.CopyFrom(self.template)
        request, branches = _registration_in(item)
        item.sequence, request.request_id = self.sequences[place], self.request_ids[place]
        for at, branch in enumerate(branches, place * len(branches)):
            branch.branch_id = self.branch_ids[at]
        return item


def calls_of(batch: pb.ExecuteRequest, limits: NodeLimits) -> list[pb.ExecuteItem | Series]:
    """Returns the single items and the series of a batch in their order.

    Raises:
        InvalidArgument: a series is malformed, or the batch would be too large with single items.
    """
    count, size_bytes = len(batch.items), 0
    check_count(count, "items", count_max=BRANCHES_PER_CALL_MAX)
    calls: list[pb.ExecuteItem | Series] = []
    for item in batch.items[:]:
        if not item.HasField("series"):
            calls.append(item)
            continue
        ids, length = item.series, len(item.series.sequences)
        count += length - 1
        check_count(count, "items", count_max=BRANCHES_PER_CALL_MAX)
        width = len(_registration_in(item)[1])
        if not (0 < length == len(ids.request_ids) and 0 < length * width == len(ids.branch_ids)):
            raise InvalidArgument.for_field(
                "items.series",
                "needs a registration of branches, at least one sequence, and for each sequence"
                " one request id and one id for each branch",
            )
        item.ClearField("series")
        size_bytes += length * item.ByteSize()
        if size_bytes > GRPC_MESSAGE_BYTES_MAX:
            raise InvalidArgument.for_field(
                "items.series", f"must be at most {GRPC_MESSAGE_BYTES_MAX} bytes as single items"
            )
        calls += _split(item, ids, width, limits)
    return calls


def _split(
    template: pb.ExecuteItem, ids: pb.ExecuteSeries, width: int, limits: NodeLimits
) -> list[Series]:
    """Cuts a series with `width` branches in each call into parts that keep within the limits."""
    sequences, request_ids, branch_ids = ids.sequences[:], ids.request_ids[:], ids.branch_ids[:]
    call_bytes = max(map(len, request_ids)) + width * max(map(len, branch_ids))
    call_bytes += (1 + width) * ID_OVERHEAD_BYTES
    fitting = (limits.entry_bytes_max - template.ByteSize()) // call_bytes
    in_flight = limits.execute_items_in_flight_max // width
    step = max(1, min(fitting, in_flight, limits.entry_commands_max))
    return [
        Series(
            template,
            sequences[at : at + step],
            request_ids[at : at + step],
            branch_ids[at * width : (at + step) * width],
        )
        for at in range(0, len(sequences), step)
    ]


def _registration_in(item: pb.ExecuteItem) -> tuple[Any, Any]:
    """Returns the request and the branches of an item. Other operations have no branches."""
    if item.register_branch.HasField("branch"):
        return item.register_branch, [item.register_branch.branch]
    return item.register_branches, item.register_branches.branches
