"""Subscribers that take one event in each message leave the event loop to other calls."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from rendezvous_raft import AsyncClient, BranchSpec
from rendezvous_raft._proto.compat import main_pb2, words23_pb2
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.node.read_turns import MESSAGES_PER_TURN_MAX
from rendezvous_raft.cluster.server.api.metadata_service import MetadataService
from rendezvous_raft.cluster.server.compat.main_service import MainService
from rendezvous_raft.cluster.server.compat.words23_service import Words23Service

STREAMS = 4 * MESSAGES_PER_TURN_MAX
BRANCHES = 20


class Counter:
    """A stand-in for gRPC's calls. It counts the messages in each turn of the event loop."""

    def __init__(self, *, reads=True):
        self._reads = reads
        self.total = self.in_turn = self.most_in_turn = 0
        self.changed = asyncio.Event()

    def metadata(self, _key):
        return None

    async def write(self, _message):
        if not self.in_turn:
            asyncio.get_running_loop().call_soon(setattr, self, "in_turn", 0)
        self.total, self.in_turn = self.total + 1, self.in_turn + 1
        self.most_in_turn = max(self.most_in_turn, self.in_turn)
        self.changed.set()
        await (asyncio.sleep(0) if self._reads else asyncio.Event().wait())

    async def reach(self, total):
        async with asyncio.timeout(30):
            while self.total < total:
                self.changed.clear()
                await self.changed.wait()


@pytest.mark.parametrize(
    ("service", "method", "message"),
    [
        (MetadataService, "subscribe", pb.SubscribeRequest),
        (MainService, "subscribe", main_pb2.SubscribeMessage),
        (Words23Service, "subscribe_branches", words23_pb2.SubscribeBranchesMessage),
    ],
)
async def test_all_streams_together_send_few_messages_in_a_turn(server, service, method, message):
    subscribe = getattr(service(server.node), method)
    stuck, reading = Counter(reads=False), Counter()
    async with AsyncClient(server.grpc_address) as client, AsyncExitStack() as stack:
        await client.register_branches([BranchSpec("s")] * BRANCHES, request_id="listed")
        tasks = [
            asyncio.create_task(subscribe(message(service="s", region=f"x{number}"), call))
            for call in (stuck, reading)
            for number in range(STREAMS)
        ]
        stack.push_async_callback(asyncio.wait, tasks)
        for task in tasks:
            stack.callback(task.cancel)
        await reading.reach(STREAMS * BRANCHES)
        await client.register_branches([BranchSpec("s")] * BRANCHES, request_id="later")
        await reading.reach(2 * STREAMS * BRANCHES)
    assert stuck.total == STREAMS
    assert reading.most_in_turn <= MESSAGES_PER_TURN_MAX
