"""Nodes that run in the test, and the calls that clients make to them.

Each life of a node has its own event loop, with the real use cases behind the real servicers, over
a member of a simulated log. A call passes the wrappers of its servicer, so that it ends with a
status and the details that travel with it.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import grpc
from operations import Operation
from support.cluster import node_over
from support.execute_stream import Stream

from chaos.benches.agreed_log import AgreedLog, LogReplicator
from chaos.benches.fake_clock import WALL_BEGIN_MS
from chaos.simulation.loop import ProcessLoop
from rendezvous_raft.base.observability.metrics import MetricsRegistry, ServerMetrics
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.node.node import Node
from rendezvous_raft.cluster.node.ports import IdSource
from rendezvous_raft.cluster.server.api import metadata_service
from rendezvous_raft.cluster.server.api.drain import DrainSignal
from rendezvous_raft.cluster.server.api.failures import FailureReporter
from rendezvous_raft.cluster.server.api.rpcs import RpcHandlers
from rendezvous_raft.protocol.limits import NodeLimits

NODES = {"n1": "eu", "n2": "us", "n3": "ap"}
"""The nodes with their regions."""
LIMITS = NodeLimits(
    call_timeout_ms_max=5_000,
    wait_timeout_ms_max=30_000,
    subscription_queue_len_max=2,
    entries_unpaced_max=64,  # no pauses between entries: a step takes no time
    entry_pace_ms_max=0,
    settled_ttl_ms=6_000,
    open_ttl_ms=12_000,
    tombstone_ttl_ms=20_000,
    lease_ttl_ms=20_000,
    pulse_interval_ms=2_000,
    pulse_elapsed_ms_max=5_000,
)
PULSE_S = LIMITS.pulse_interval_ms / 1000
_METRICS = ServerMetrics(MetricsRegistry(), version="0", python="0")
CALL: contextvars.ContextVar[Call | None] = contextvars.ContextVar("call", default=None)
"""The call that the current task serves."""


class Aborted(Exception):
    """A servicer ended a call with a status."""

    def __init__(self, status: grpc.StatusCode, metadata: Sequence[tuple[str, str]]) -> None:
        super().__init__(status, metadata)
        self.status = status
        self.facts = dict(metadata)


@dataclass(eq=False)
class Call:
    """A call by a client, from its begin to its end."""

    number: int
    operation: Operation
    life: Life
    begun_s: float
    deadline_s: float | None
    begun_turn: int
    floor: int
    """The highest revision of an acknowledged write when the call began."""
    begun_revision: int
    """The revision of its node at that time."""
    status: str = ""
    """Of gRPC. CANCELLED by the client, GONE with the node; empty while the call is in progress."""
    answer: Any = None
    facts: dict[str, str] = field(default_factory=dict)
    """The details that came with an error."""
    ended_s: float = 0.0
    ended_step: int = 0
    task: asyncio.Task[None] | None = None
    is_gathered: bool = False
    """Whether it is a registration in a batch that no command has been traced to yet."""
    in_flight: list[c.Command] = field(default_factory=list)
    """Commands that it has proposed and that are not answered."""

    # Of a wait.
    fresh_index: int | None = None
    """How many entries its node must have applied before it evaluates the wait."""
    fresh_s: float | None = None
    """When the node had certainly evaluated it."""
    unconfirmed_since: int | None = None
    """The revision since which only branches of other blocked waits would block it."""

    # Of a subscription.
    events: list[Any] = field(default_factory=list)
    gate: asyncio.Future[None] | None = None
    """Set while the subscriber does not read."""
    judged: int = 0
    """How many of its events were checked."""
    synced: int | None = None
    """The revision of the event that ended its list."""
    opened: dict[str, None] = field(default_factory=dict)
    """The branches that it was told are open."""
    due: list[Any] = field(default_factory=list)
    """The events that it must get next."""
    followed: int = 0
    """The revision up to which `due` was computed."""

    @property
    def in_progress(self) -> bool:
        return not self.status

    @property
    def name(self) -> str:
        """The name of its node."""
        return self.life.name

    def __str__(self) -> str:
        return f"call {self.number} ({self.name}: {self.operation})"


class Context:
    """The parts of a gRPC context that the servicers use."""

    def __init__(self, call: Call) -> None:
        self._call = call

    def time_remaining(self) -> float | None:
        return self._call.deadline_s

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return ()

    async def write(self, message: Any) -> None:
        if self._call.gate is not None:
            await self._call.gate
        self._call.events += message.events

    async def abort(self, status: grpc.StatusCode, _message: str, metadata: Any) -> None:
        raise Aborted(status, metadata)


class Logger:
    """Drops log messages: what a servicer logs, it also tells its caller as INTERNAL."""

    def error(self, *_facts: object, **_more: object) -> None:
        """Does nothing."""


class Clock:
    """Implements `node.ports.Clock` with the event loop of a node."""

    def __init__(self, loop: ProcessLoop) -> None:
        self.monotonic_s = loop.time

    def wall_ms(self) -> int:
        return WALL_BEGIN_MS + round(self.monotonic_s() * 1000)


class Member(LogReplicator):
    """Reports which call proposes what."""

    proposed: Callable[[str, c.Command, Call | None], list[Call]]
    has_installed = False
    """Whether it has installed a snapshot, which may have hidden answers to its proposals."""

    def install(self) -> None:
        self.has_installed = True
        super().install()

    def submit(self, command, **options):
        calls = self.proposed(self.name, command, CALL.get())
        submitted = TracedProposal(self, super().submit(command, **options))
        submitted.follow(calls, command)
        return submitted


class TracedProposal:
    """A proposal that also traces the registrations that join it."""

    def __init__(self, engine, proposal):
        self._engine, self._proposal = engine, proposal

    def __getattr__(self, name):
        return getattr(self._proposal, name)

    def follow(self, calls, command):
        for call in calls:
            call.in_flight.append(command)
            self.answer.add_done_callback(partial(_answered, call, command))

    def grow(self, build, *sizes, **options):
        if has_grown := self._proposal.grow(build, *sizes, **options):
            command = build()
            self.follow(self._engine.proposed(self._engine.name, command, None), command)
        return has_grown


def _answered(call: Call, command: c.Command, _answer: object) -> None:
    call.in_flight.remove(command)


@dataclass(eq=False)
class Life:
    """One life of a node, from its start to its end."""

    name: str
    loop: ProcessLoop
    engine: Member
    node: Node
    methods: dict[str, Any]
    execute: Callable[..., Any]
    stream: Stream | None = None
    """All clients of the node share it, like the threads of an application."""
    alive: bool = True
    drained: bool = False

    @property
    def revision(self) -> int:
        return self.engine.machine.revision


def start_node(
    log: AgreedLog,
    name: str,
    loop: ProcessLoop,
    ids: IdSource,
    proposed: Callable[[str, c.Command, Call | None], list[Call]],
    calls: Sequence[Call],
) -> Life:
    """Starts a node on its own event loop. The number of a call is its sequence on a stream."""
    clock = Clock(loop)
    engine = Member(log, name, clock=clock, limits=LIMITS, post=loop.post)
    engine.proposed = proposed
    node = node_over(engine, clock, name=name, region=NODES[name], ids=ids, limits=LIMITS)
    reporter = FailureReporter(status=node.status, logger=Logger())
    handlers = RpcHandlers(node=node, metrics=_METRICS, reporter=reporter)
    rpcs = metadata_service.rpcs(node, reporter=reporter, drain=DrainSignal())
    methods = {
        method: handlers.wrap(rpc, service="MetadataService", method=method)
        for method, rpc in rpcs.items()
    }
    loop.post(lambda: loop.create_task(node.open()))

    async def traced(method: Any, request: Any, item: Any) -> Any:
        CALL.set(calls[item.sequence - 1])
        return await method(request, item)

    execute = rpcs["Execute"].method
    operations = execute.__self__.operations
    for kind, one in operations.items():
        rpc = replace(one.rpc, method=partial(traced, one.rpc.method))
        operations[kind] = replace(one, rpc=rpc)
    return Life(name, loop, engine, node, methods, execute)
