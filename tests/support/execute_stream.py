"""The client's end of an `Execute` stream, for models that run in virtual time.

It stands in for the SDK's pipeline, which needs threads. Like the pipeline, it sends the calls of
one turn as one batch, folds similar registrations into a series, and reports cancellations.
"""

from __future__ import annotations

import asyncio
import math
from copy import deepcopy
from itertools import groupby

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.api.rpcs import Call

FIELDS = {
    field.name.title().replace("_", ""): field.name
    for field in pb.ExecuteItem.DESCRIPTOR.oneofs_by_name["operation"].fields
}
"""The methods that can travel on a stream, each with its field in an item."""


class Stream:
    """Opens a stream to `execute`, the method of a node. It is also the gRPC context of it."""

    def __init__(self, execute, ids):
        self.shared_results = 0
        """How many series the node has answered as a whole."""
        self._items, self._cancelled, self._results = [], [], {}
        self._has_news = asyncio.Event()
        serving = execute(self._batches(), Call(self, math.inf, ids))
        self.serving = asyncio.create_task(serving)

    async def send(self, sequence, method, request, timeout_s=None, *, may_delay=False):
        """Returns the response to a call, or its `Failure`."""
        timeout_ms = math.ceil((timeout_s or 0) * 1_000)
        item = pb.ExecuteItem(sequence=sequence, timeout_ms=timeout_ms, may_delay=may_delay)
        getattr(item, FIELDS[method]).CopyFrom(request)
        self._items.append(item)
        self._has_news.set()
        self._results[sequence] = asyncio.get_running_loop().create_future()
        try:
            result = await self._results[sequence]
        except asyncio.CancelledError:
            self._items = [one for one in self._items if one is not item]
            self._cancelled.append(sequence)
            self._has_news.set()
            raise
        response = deepcopy(getattr(result, result.WhichOneof("outcome")))
        if sequence in result.series[1:]:  # the result is that of the first call (W7.4)
            response.revision += result.series[:].index(sequence)
            response.request_id = request.request_id
            if method == "RegisterBranch":
                response.branch_id = request.branch.branch_id
            else:
                response.branch_ids[:] = [one.branch_id for one in request.branches]
        return response

    def invocation_metadata(self):
        return ()

    async def write(self, response):
        for result in response.results:
            self.shared_results += bool(result.series)
            for sequence in result.series or [result.sequence]:
                if not (waiting := self._results.pop(sequence)).cancelled():
                    waiting.set_result(result)

    async def _batches(self):
        while await self._has_news.wait():
            self._has_news.clear()
            batch = pb.ExecuteRequest(items=_folded(self._items), cancelled=self._cancelled)
            self._items, self._cancelled = [], []
            yield batch


def _folded(items):
    for template, group in groupby(items, _without_ids):
        similar = list(group)
        if len(similar) == 1:
            yield from similar
            continue
        series = deepcopy(template)
        for item in similar:
            request, branches = _registration(item)
            series.series.sequences.append(item.sequence)
            series.series.request_ids.append(request.request_id)
            series.series.branch_ids.extend(one.branch_id for one in branches)
        yield series


def _without_ids(item):
    request, branches = _registration(template := deepcopy(item))
    for branch in branches:
        template.sequence, request.request_id, branch.branch_id = 0, "", ""
    return template


def _registration(item):
    if item.HasField("register_branch"):
        return item.register_branch, [item.register_branch.branch]
    return item.register_branches, item.register_branches.branches
