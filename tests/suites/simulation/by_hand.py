"""Simulated clusters without random faults, for scripted scenarios."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from chaos.simulation.host import Host
from chaos.simulation.profile import Profile
from chaos.simulation.workload import Write
from chaos.simulation.world import World
from rendezvous_raft.cluster.core.commands import Barrier
from rendezvous_raft.cluster.replication.codec import encode_command
from rendezvous_raft.cluster.replication.entries import encode_entry
from rendezvous_raft.types import CommandId

ELECTED_S = 2.0
"""Time after which a healthy cluster has a leader."""
QUIET = Profile(clients=1, quiet_s=4.0)


@contextmanager
def cluster(seed: int = 1, *, ends_well: bool = True, **changes: Any) -> Iterator[World]:
    """Yields a cluster with a leader.

    At the end it repairs all faults and checks all invariants.
    """
    world = World(seed, profile=replace(QUIET, **changes), keep=10_000)
    with world.session():
        world.clients.end()
        world.begin()
        world.advance(ELECTED_S)
        yield world
        if ends_well:
            world.heal()
            world.settle()
    assert not world.judge.violations, "\n".join(
        [*world.trace.lines(60), *map(str, world.judge.violations)]
    )


def followers(world: World) -> list[Host]:
    """Returns all nodes except the leader."""
    leader = world.leader()
    return [host for host in world.hosts if host is not leader]


def write(world: World, host: Host, count: int) -> list[Write]:
    """Starts writes at a node."""
    return [world.clients.write_once(host) for _ in range(count)]


def append(host: Host, count: int) -> None:
    """Appends single entries to the log of a leader."""
    entry = encode_entry(b"test", 1, [encode_command(Barrier(CommandId(b"b")))])
    for _ in range(count):
        host.running.loop.post(host.running.raft.propose, entry)
    host.running.loop.post(host.running.engine.wake)


def fill_disk(world: World, host: Host) -> list[Write]:
    """Fills the disk of a node with writes, until the node notices."""
    host.disk.fill(0)
    tried: list[Write] = []
    for _ in range(200):
        if not host.running.raft.log.takes_entries:
            return tried
        tried += write(world, world.leader(), 5)
        world.advance(0.01)
    raise AssertionError(f"{host.name} still finds room")


def isolate(world: World, host: Host) -> None:
    """Cuts a node off from the others. Its clients still reach it."""
    for other in world.hosts:
        if other is not host:
            world.network.cut(host.name, other.name)
            world.network.cut(other.name, host.name)


def reconnect(world: World, host: Host) -> None:
    """Ends `isolate`. Delayed messages arrive now."""
    for other in world.hosts:
        if other is not host:
            world.network.restore(host.name, other.name)
            world.network.restore(other.name, host.name)


def term(host: Host) -> int:
    """Returns the term of a node."""
    return int(host.running.raft.term)
