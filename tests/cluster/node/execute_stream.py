"""An `Execute` stream to a node with a real engine, without gRPC."""

from __future__ import annotations

import asyncio
import math
import re
from copy import copy
from types import SimpleNamespace

import structlog
from node_bench import Book

from chaos.benches.fake_clock import LoopClock
from chaos.benches.virtual_time import advance, settle
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.base.observability.metrics import MetricsRegistry, ServerMetrics
from rendezvous_raft.cluster.node.node import Node
from rendezvous_raft.cluster.node.system import RandomIds
from rendezvous_raft.cluster.replication.codec import decode_command
from rendezvous_raft.cluster.replication.local import LocalReplicator
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.cluster.server.api.drain import DrainSignal
from rendezvous_raft.cluster.server.api.failures import FailureReporter
from rendezvous_raft.cluster.server.api.metadata_service import rpcs
from rendezvous_raft.cluster.server.api.rpcs import Call
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import MemberConfig


class Stream:
    """A stream to a node whose engine keeps all proposals in its queue until `commit`."""

    def __init__(self, **settings):
        limits, clock, ids = NodeLimits(**settings), LoopClock(), RandomIds()
        member = MemberConfig("n1", "eu", "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")
        self.engine = LocalReplicator(member, machine=STORE, limits=limits, clock=clock)
        self.engine.machine.state.version = STORE.command_version
        self.book, self.registry = Book(), MetricsRegistry()
        self.node = Node(
            name="n1",
            region="eu",
            replicator=self.engine,
            clock=clock,
            ids=ids,
            limits=limits,
            observer=self.book,
        )
        self._methods = rpcs(
            self.node,
            reporter=FailureReporter(status=self.node.status, logger=structlog.get_logger()),
            drain=DrainSignal(),
            metrics=ServerMetrics(self.registry, version="1", python="3"),
        )
        self._open()

    def _open(self):
        self._batches, self.results = asyncio.Queue(), {}
        self.context = SimpleNamespace(write=self._write, invocation_metadata=tuple)
        call = Call(self.context, math.inf, self.node.ids)
        self.serving = asyncio.create_task(self._methods["Execute"].method(self._read(), call))

    def another(self):
        """Returns the stream of another client to the same node."""
        other = copy(self)
        other._open()
        return other

    async def _read(self):
        while True:
            yield await self._batches.get()

    async def _write(self, response):
        self.last_response = response
        self.results |= {result.sequence: result for result in response.results}

    async def send(self, *items, **fields):
        await self.send_batch(pb.ExecuteRequest(items=items, **fields))

    async def send_batch(self, batch):
        self._batches.put_nowait(batch)
        await settle()

    async def commit(self):
        await self.engine.open()
        await advance(0.2)

    async def end(self):
        self.serving.cancel()
        await asyncio.gather(self.serving, return_exceptions=True)

    @property
    def queued(self):
        return [proposal.parts for proposal in self.engine._commits._waiting]

    @property
    def kinds(self):
        encoded = [waiting.encoded for waiting in self.engine._commits._waiting]
        return [type(decode_command(one)).__name__ for one in encoded]

    @property
    def registered(self):
        return [int(branch_id[1:]) for branch_id in self.engine.machine.state.branches]

    @property
    def codes(self):
        return {sequence: result.failure.code for sequence, result in self.results.items()}

    def handled(self):
        """Scrapes the metrics, and returns the number of calls for each method and code."""
        sample = r'grpc_server_handled_total{grpc_code="(\w+)",grpc_method="(\w+)".* (.+)'
        found = re.findall(sample, self.registry.render().decode())
        return {(method, code): float(count) for code, method, count in found}
