"""Lets the registrations of separate callers share a write while it waits for its log entry.

A worker sends one registration at a time, so its message holds nothing to merge. But the commands
of a busy node wait some milliseconds for the next log entry. A registration that arrives in that
time joins the waiting write of its kind, and both can then form a run. No write waits longer for
that, and a lone registration keeps its short command.

A registration that joins a write overtakes the commands that were proposed in between. So its
client must have no earlier write in progress whose order matters.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.cluster.node.calls import BranchRegistration
from rendezvous_raft.cluster.node.ports import Clock
from rendezvous_raft.cluster.node.writes import Outcome, Write
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import CommandId

LATENESS_MAX = 0.025
"""A shared write has the latest of its deadlines. No timeout grows by more than this part."""

Kind: TypeAlias = tuple[str, str, str]


def kind_of(registration: BranchRegistration) -> Kind:
    """Returns what neighbours should have in common: the caller, the service and the tag."""
    first = registration.branches[0]
    return registration.caller, first.service, first.tag


@dataclass(slots=True, eq=False)
class _Shared:
    """A write that others may join."""

    write: Write
    command_id: CommandId
    registrations: list[BranchRegistration]
    earliest_s: float
    latest_s: float
    """The range of their deadlines."""
    size_bytes: int = 0
    """An upper estimate for the command, once somebody has joined."""
    outcomes: Sequence[Outcome] | None = None


@dataclass(slots=True, eq=False)
class Share:
    """The `count` parts of a shared write that belong to one caller. Use it like a `Write`."""

    _shared: _Shared
    _start: int
    count: int
    answer: asyncio.Future[Applied]

    def give_up(self, place: int) -> None:
        """See `Write.give_up`."""
        self._shared.write.give_up(self._start + place)

    def end(self) -> Sequence[Outcome]:
        """See `Write.end`."""
        shared = self._shared
        if shared.outcomes is None:
            shared.outcomes = shared.write.end()
        return shared.outcomes[self._start : self._start + self.count]


@dataclass(slots=True, eq=False)
class SharedWrites:
    """The newest write of each kind, until it is over."""

    _clock: Clock
    _limits: NodeLimits
    _newest: dict[Kind, _Shared] = field(default_factory=dict)

    def open(
        self,
        write: Write,
        command_id: CommandId,
        registrations: list[BranchRegistration],
        deadline_s: float,
    ) -> Share:
        """Lets others join a write that has just been proposed for these registrations."""
        kind = kind_of(registrations[-1])
        shared = _Shared(write, command_id, registrations, deadline_s, deadline_s)
        self._newest[kind] = shared
        write.answer.add_done_callback(partial(self._forget, kind, shared))
        return Share(shared, 0, write.count, write.answer)

    def _forget(self, kind: Kind, shared: _Shared, _answer: object) -> None:
        if self._newest.get(kind) is shared:
            del self._newest[kind]

    def join(
        self, registrations: list[BranchRegistration], deadline_s: float, *, may_delay: bool
    ) -> Share | None:
        """Adds registrations of one caller to a waiting write. None: no write can take them."""
        shared = self._newest.get(kind_of(registrations[0]))
        if shared is None or not shared.write.may_grow:
            return None
        write, count = shared.write, len(registrations)
        earliest_s, latest_s = min(shared.earliest_s, deadline_s), max(shared.latest_s, deadline_s)
        added_bytes = batches.bytes_at_most(registrations)
        size_bytes = (
            shared.size_bytes or batches.bytes_at_most(shared.registrations)
        ) + added_bytes
        if (
            latest_s - earliest_s > LATENESS_MAX * (earliest_s - self._clock.monotonic_s())
            or write.count + count > self._limits.entry_commands_max
            or size_bytes > self._limits.entry_bytes_max
        ):
            return None
        joined, at_ms = shared.registrations + registrations, self._clock.wall_ms()
        build = partial(
            batches.merge,
            *(shared.command_id, joined),
            at_ms=at_ms,
            caller=joined[0].caller,
            bytes_max=size_bytes,
        )
        if not write.grow(build, count, added_bytes, latest_s, may_delay=may_delay):
            return None
        shared.registrations, shared.size_bytes = joined, size_bytes
        shared.earliest_s, shared.latest_s = earliest_s, latest_s
        return Share(shared, write.count - count, count, write.answer)
