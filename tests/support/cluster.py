"""Real nodes in the process of a test. tests/README.md helps to choose among them.

`node_over` puts a node on any engine. `VirtualCluster` is such a node with an engine in memory, for
tests in virtual time. `start_server` starts a whole node with its ports, for tests in real time.
"""

from __future__ import annotations

from dataclasses import replace

import msgpack

from chaos.benches.fake_clock import LoopClock
from chaos.benches.virtual_time import advance
from rendezvous_raft.cluster.core import invariants, snapshot
from rendezvous_raft.cluster.core.commands import EVIDENCE_VERSION, AnnounceNames, BeginPast
from rendezvous_raft.cluster.node.node import Node
from rendezvous_raft.cluster.node.ports import SilentObserver
from rendezvous_raft.cluster.node.system import RandomIds
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION
from rendezvous_raft.cluster.replication.local import LocalReplicator
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.cluster.server.build import build_server
from rendezvous_raft.errors import Unavailable
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import MemberConfig
from support.waiting import until

MINUTE, HOUR, DAY = 60, 3_600, 86_400
JUMPING_LIMITS = NodeLimits(pulse_elapsed_ms_max=DAY * 1000, entry_pace_ms_max=0)
"""With these limits, one pulse can advance the time of the state machine by a day."""


def node_over(engine, clock, name=None, **arguments):
    """Returns a node that is not open yet. `arguments` replace the defaults for `Node`."""
    defaults = {
        "name": name or engine.status().name,
        "region": "eu",
        "ids": RandomIds(),
        "limits": NodeLimits(),
        "observer": SilentObserver(),
    }
    return Node(replicator=engine, clock=clock, **defaults | arguments)


async def start_server(stack, config, **closing):
    """Starts a node with its ports. `stack` closes the node, with the arguments `closing`."""
    server = await build_server(config)
    stack.push_async_callback(server.close, **closing)
    await server.start()
    return server


async def activate_commands(node):
    """Returns when a new cluster of one node has activated the commands that keep evidence."""
    await node.keep_house()
    await until(lambda: node.replicator.machine.state.past is not None, "the activation")


class JumpingClock(LoopClock):
    """The clock of the event loop, which can skip days without running the timers in between."""

    skipped_s = 0

    def monotonic_s(self):
        return super().monotonic_s() + self.skipped_s

    async def jump(self, seconds):
        """Skips time in steps, so that what expires in one step is forgotten in the next."""
        step = 11 * MINUTE
        while seconds > 0:
            self.skipped_s += min(step, seconds)
            seconds, step = seconds - step, min(6 * step, DAY - 5)
            await advance(1)


class _Engine(LocalReplicator):
    """One member. With a lower `version`, it builds the state that an older release has stored."""

    version = COMMAND_VERSION

    def status(self):
        return replace(super().status(), command_version=self.version)

    async def propose(self, command, **options):
        if isinstance(command, BeginPast) and self.version < EVIDENCE_VERSION:
            return None
        if isinstance(command, AnnounceNames) and self.version < EVIDENCE_VERSION:
            raise Unavailable("that release announces no names")
        return await super().propose(command, **options)


class VirtualCluster:
    """A cluster of one node in the region `us`, in memory and in virtual time.

    A subclass adds the callers of its suite.
    """

    def __init__(self, clock, address=""):
        self.clock = clock
        self.address = address

    async def start_node(self, backup=None, version=COMMAND_VERSION):
        """Starts a new node, which is empty or has the state of a backup."""
        member = MemberConfig("n1", "us", "", grpc_address=self.address)
        self.engine = _Engine(member, machine=STORE, limits=JUMPING_LIMITS, clock=self.clock)
        self.engine.version = version
        if backup:
            self.engine._replica.replace(snapshot.load(msgpack.unpackb(backup)))
        self.node = node_over(self.engine, self.clock, region="us", limits=JUMPING_LIMITS)
        self.connect()
        await self.node.open()

    def connect(self):
        """Connects the callers of a subclass to `self.node`, before each new node opens."""

    @property
    def state(self):
        return self.engine.machine.state

    def backup(self):
        return msgpack.packb(list(snapshot.rows(self.state)))

    async def restore(self, backup):
        """Replaces the node by one with the state of a backup, or by an empty one for `None`."""
        await self.node.close()
        await advance(1)
        await self.start_node(backup, self.engine.version)

    def restart(self):
        """Continues with only what a snapshot keeps."""
        loaded = snapshot.load(msgpack.unpackb(self.backup()))
        assert snapshot.digest(loaded.state) == snapshot.digest(self.state)
        assert loaded.state.size_bytes == self.state.size_bytes
        assert invariants.check_basic(self.state) == []
        self.engine._replica.replace(loaded)

    async def run_out_of_memory(self):
        """Makes the node evict all that it may."""
        self.engine.state_bytes_max = 1
        await advance(1)
        self.engine.state_bytes_max = JUMPING_LIMITS.state_bytes_max
