"""Reads a series: one item of `Execute` for many registrations that differ only in their ids.

A series is only a shorter form on the wire (semantics W7.4). Its calls stay together while all
goes well (`execute_registrations.py`). Otherwise each call gets an item, so a series needs no rules
for errors, cancellations, routing or quotas.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import repeat
from typing import Any, TypeAlias, cast

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.node.calls import BranchRegistration
from rendezvous_raft.cluster.server.api.fields import are_ids, check_count
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX, GRPC_MESSAGE_BYTES_MAX
from rendezvous_raft.protocol.shard_map import SHARD_MARK, shard_of
from rendezvous_raft.types import BranchId, RequestId


class Series:
    """The calls of one series."""

    def __init__(self, template: pb.ExecuteItem, ids: pb.ExecuteSeries) -> None:
        self.template, self.sequences = template, ids.sequences[:]
        self.request_ids = cast("tuple[RequestId, ...]", tuple(ids.request_ids[:]))
        self.branch_ids = cast("tuple[BranchId, ...]", tuple(ids.branch_ids[:]))
        """The branches of each call in turn."""
        self.is_uniform = (
            are_ids(self.request_ids + self.branch_ids)
            and len(set(self.branch_ids)) == len(self.branch_ids)
            and (
                SHARD_MARK not in "".join(self.request_ids)
                or len(set(map(shard_of, self.request_ids))) == 1
            )
        )
        """Whether the validation and the route of one call hold for all of them."""

    def item(self, place: int) -> pb.ExecuteItem:
        """Returns one call as a single item."""
        item = pb.ExecuteItem()
        item.CopyFrom(self.template)
        request, branches = registration_in(item)
        item.sequence, request.request_id = self.sequences[place], self.request_ids[place]
        for at, branch in enumerate(branches, place * len(branches)):
            branch.branch_id = self.branch_ids[at]
        return item

    def ids(self, places: range) -> tuple[tuple[RequestId, ...], tuple[BranchId, ...]]:
        """Returns the requests and the branches of some calls."""
        start, end, width = places.start, places.stop, len(self.branch_ids) // len(self.sequences)
        return self.request_ids[start:end], self.branch_ids[start * width : end * width]

    def registration(self, place: int, other: BranchRegistration) -> BranchRegistration:
        """Returns what one call of a uniform series asks for, given what another call asks for."""
        width = len(other.branches)
        return BranchRegistration(
            self.request_ids[place],
            other.branches,
            other.await_registration_s,
            other.may_delay,
            other.caller,
            self.branch_ids[place * width : (place + 1) * width],
            other.is_admitted,
        )


SentCall: TypeAlias = pb.ExecuteItem | tuple[Series, int]
"""A single item, or a series and a place in it."""


def calls_of(batch: pb.ExecuteRequest) -> list[SentCall]:
    """Returns the calls of a batch in their order.

    Raises:
        InvalidArgument: a series is malformed, or the batch would be too large with single items.
    """
    count, size_bytes = len(batch.items), 0
    check_count(count, "items", count_max=BRANCHES_PER_CALL_MAX)
    calls: list[SentCall] = []
    for item in batch.items[:]:
        if not item.HasField("series"):
            calls.append(item)
            continue
        ids, length = item.series, len(item.series.sequences)
        count += length - 1
        check_count(count, "items", count_max=BRANCHES_PER_CALL_MAX)
        width = len(registration_in(item)[1])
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
        series = Series(item, ids)
        calls += zip(repeat(series), range(length))
    return calls


def count_following(calls: Sequence[object], at: int) -> int:
    """Returns how many calls after the one at a position are the next ones of its series."""
    series, place = cast("tuple[Series, int]", calls[at])
    count = min(len(calls) - at, len(series.sequences) - place) - 1
    while calls[at + count] != (series, place + count):  # the screen has refused some
        count -= 1
    return count


def item_of(call: SentCall) -> pb.ExecuteItem:
    """Returns a call as a single item."""
    return call[0].item(call[1]) if isinstance(call, tuple) else call


def registration_in(item: pb.ExecuteItem) -> tuple[Any, Any]:
    """Returns the request and the branches of an item. Other operations have no branches."""
    if item.register_branch.HasField("branch"):
        return item.register_branch, [item.register_branch.branch]
    return item.register_branches, item.register_branches.branches
