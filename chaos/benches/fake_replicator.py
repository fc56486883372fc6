"""Simulates the rest of the cluster for one node: a replicator that a test controls.

The cluster's history is a list of committed commands, and the node has applied the first part of
it. By default each proposal is committed and applied in the next iteration of the event loop.
Attributes and methods change that: commands can wait, fail or get lost, and the node can fall
behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass

from rendezvous_raft import errors
from rendezvous_raft.core.commands import Command
from rendezvous_raft.core.machine import StateMachine
from rendezvous_raft.core.results import Applied
from rendezvous_raft.node.ports import (
    AppliedListener,
    Clock,
    ClusterStatus,
    MemberStatus,
    SnapshotInfo,
    SnapshotPart,
)
from rendezvous_raft.protocol.limits import NodeLimits, StateLimits
from rendezvous_raft.protocol.membership import MembershipChange
from rendezvous_raft.replication.codec import COMMAND_VERSION
from rendezvous_raft.types import NodeName, Region, RequestId, Revision, Role


@dataclass(slots=True, eq=False)
class Proposal:
    """A command that this node proposed and that is not committed yet."""

    command: Command
    answer: asyncio.Future[Applied]

    def reduce(self, command: Command) -> None:
        """Does nothing, because the command has been sent."""


@dataclass(frozen=True, slots=True)
class Fault:
    """The result of a future proposal: `error` is raised, and the command may still take effect."""

    error: errors.RendezvousError
    takes_effect: bool


class FakeReplicator:
    """Implements `node.ports.Replicator` with a real state machine, under control of a test."""

    cut_off: str | None = None
    """See `Replicator.cut_off`."""

    def __init__(self, clock: Clock, limits: StateLimits | None = None) -> None:
        self.holding = False
        """Whether proposals wait until `commit` is called."""
        self.lagging = False
        """Whether committed commands wait until `catch_up` is called."""
        self.confirming = True
        """Whether a leader confirms reads. Otherwise they fail with `NoLeader`."""
        self.role = Role.LEADER
        self.proposed: list[Command] = []
        """Every command that this node has proposed."""
        self.proposals: list[Proposal] = []
        """The proposals that are not committed yet, oldest first."""
        self.faults: list[Fault] = []
        """The results of the next proposals, one for each."""
        self.barriers = 0
        """Number of read barriers that were requested."""
        self.reported: list[tuple[RequestId, ...]] = []
        """The reports of parked requests that this node sent."""
        self.membership_changes: list[MembershipChange] = []
        self.removed = False
        """Whether the leader no longer counts this node as a member."""
        self.parked_by_others: tuple[RequestId, ...] = ()
        self.halted: str | None = None
        """Why the engine has halted, as shown in its status."""
        self.members: tuple[MemberStatus, ...] = ()
        """The members that the status lists."""
        self.identity = 1
        """See `Replicator.identity`."""
        self.state_bytes_max = NodeLimits().state_bytes_max
        """See `Replicator.state_bytes_max`."""
        self.command_version = COMMAND_VERSION
        """The newest version of commands that every member can apply."""
        self.others: list[FakeReplicator] = []
        """The replicators of the other nodes. Commands that are committed here are committed there,
        too."""
        self.opened = self.closed = False
        self._clock = clock
        self._limits = limits
        self._machine = self._begin()
        self._history: list[tuple[Command, asyncio.Future[Applied] | None]] = []
        self._applied = 0
        self._listener: AppliedListener = lambda _batch: None
        self._state_replaced: Callable[[], None] = lambda: None
        self._waiting: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []

    # Decisions of the test

    def commit(self, count: int | None = None) -> None:
        """Commits the oldest `count` proposals, or all."""
        taken = self.proposals[:count]
        del self.proposals[: len(taken)]
        self._history.extend((proposal.command, proposal.answer) for proposal in taken)
        self._advance()
        for other in self.others:
            other.commit_elsewhere(*[proposal.command for proposal in taken])

    def commit_elsewhere(self, *commands: Command) -> None:
        """Commits commands of another node. Does not forward them to `others`."""
        self._history.extend((command, None) for command in commands)
        self._advance()

    def lose(self) -> None:
        """Drops all proposals. They are never committed and never answered."""
        self.proposals.clear()

    def fail_next(self, error: errors.RendezvousError, *, takes_effect: bool = False) -> None:
        """Makes the next proposal without a planned result fail with an error."""
        self.faults.append(Fault(error, takes_effect))

    def catch_up(self, count: int | None = None) -> None:
        """Applies the next `count` committed commands, or all, as one batch."""
        end = len(self._history) if count is None else self._applied + count
        taken = self._history[self._applied : end]
        self._applied += len(taken)
        batch = [self._machine.apply(command) for command, _ in taken]
        self._listener(batch)
        for applied, (_, answer) in zip(batch, taken, strict=True):
            if answer is not None and not answer.done():
                answer.set_result(applied)
        self._notify()

    def catch_up_by_snapshot(self) -> None:
        """Replaces the state by that of all committed commands, without one event for each."""
        machine = self._begin()
        for command, _ in self._history:
            machine.apply(command)
        self._machine = machine
        self._applied = len(self._history)
        self._state_replaced()
        self._notify()

    def confirm(self) -> None:
        """Confirms the waiting reads and all later ones."""
        self.confirming = True
        self._notify()

    def proposed_of(self, kind: type[Command]) -> list[Command]:
        """Returns the commands of one kind that this node has proposed."""
        return [command for command in self.proposed if isinstance(command, kind)]

    def _begin(self) -> StateMachine:
        """Returns the initial state of a cluster in which every member has this version."""
        machine = StateMachine(self._limits)
        machine.state.version = COMMAND_VERSION
        return machine

    def _advance(self) -> None:
        if not self.lagging:
            self.catch_up()

    def _notify(self) -> None:
        for holds, future in self._waiting:
            if holds() and not future.done():
                future.set_result(None)

    # The port

    @property
    def machine(self) -> StateMachine:
        """See `Replicator.machine`."""
        return self._machine

    def set_halt_listener(self, halted: Callable[[str], None]) -> None:
        """Does nothing, because this engine never halts by itself."""

    def set_listener(self, listener: AppliedListener, state_replaced: Callable[[], None]) -> None:
        """See `Replicator.set_listener`."""
        self._listener = listener
        self._state_replaced = state_replaced

    async def open(self) -> None:
        """See `Replicator.open`."""
        self.opened = True

    async def close(self) -> None:
        """See `Replicator.close`."""
        self.closed = True
        for proposal in self.proposals:
            if not proposal.answer.done():
                proposal.answer.set_exception(errors.OutcomeUnknown("the node has stopped"))

    async def propose(
        self, command: Command, *, deadline_s: float, may_delay: bool = False
    ) -> Applied:
        """See `Replicator.propose`."""
        return await self.submit(command, deadline_s=deadline_s, may_delay=may_delay).answer

    def submit(
        self, command: Command, *, deadline_s: float, may_delay: bool = False, parts: int = 1
    ) -> Proposal:
        """See `Replicator.submit`. A proposal stays in flight after its caller gave up."""
        del parts
        self.proposed.append(command)
        loop = asyncio.get_running_loop()
        proposal = Proposal(command, loop.create_future())
        if self.faults:
            loop.call_soon(self._fail, proposal, self.faults.pop(0))
            return proposal
        self.proposals.append(proposal)
        if not self.holding:
            loop.call_soon(self.commit, 1)
        late = errors.ProposalTimeout("the deadline passed; it may be applied still")
        left_s = max(0.0, deadline_s - self._clock.monotonic_s())
        timer = loop.call_later(left_s, self._fail, proposal, Fault(late, takes_effect=False))
        proposal.answer.add_done_callback(lambda _: timer.cancel())
        return proposal

    def _fail(self, proposal: Proposal, fault: Fault) -> None:
        if fault.takes_effect:
            self.commit_elsewhere(proposal.command)
        if not proposal.answer.done():
            proposal.answer.set_exception(fault.error)

    async def read_barrier(self, *, deadline_s: float) -> None:
        """See `Replicator.read_barrier`."""
        self.barriers += 1
        if not await self._holds_in_time(lambda: self.confirming, deadline_s):
            raise errors.NoLeader("no leader confirmed in time that this node is current")
        committed = len(self._history)
        if not await self._holds_in_time(lambda: self._applied >= committed, deadline_s):
            raise errors.DeadlineExceeded("this node has not caught up in time")

    async def wait_applied(self, revision: Revision, *, deadline_s: float) -> None:
        """See `Replicator.wait_applied`."""
        if not await self._holds_in_time(lambda: self._machine.revision >= revision, deadline_s):
            raise errors.DeadlineExceeded(f"revision {revision} has not reached this node in time")

    async def _holds_in_time(self, holds: Callable[[], bool], deadline_s: float) -> bool:
        await asyncio.sleep(0)
        if holds():
            return True
        waiting = (holds, asyncio.get_running_loop().create_future())
        self._waiting.append(waiting)
        try:
            async with asyncio.timeout(max(0.0, deadline_s - self._clock.monotonic_s())):
                await waiting[1]
        except TimeoutError:
            return False
        finally:
            self._waiting.remove(waiting)
        return True

    def status(self) -> ClusterStatus:
        """See `Replicator.status`. The node is the only member unless `members` is set."""
        return ClusterStatus(
            name=NodeName("n1"),
            region=Region("eu"),
            role=self.role,
            term=1,
            leader=NodeName("n1") if self.role is Role.LEADER else NodeName("n2"),
            revision=self._machine.revision,
            commit_index=len(self._history),
            applied_index=self._applied,
            log_entries=len(self._history),
            durability="memory",
            not_member=self.removed,
            members=self.members,
            halted=self.halted,
            cut_off=self.cut_off,
            command_version=self.command_version,
            identity=self.identity,
        )

    async def take_snapshot(self) -> SnapshotInfo:
        """See `Replicator.take_snapshot`. Writes nothing."""
        return SnapshotInfo(self._machine.revision, self._applied, 0)

    def save_snapshot(self) -> AsyncGenerator[SnapshotPart]:
        """Refuses, because this engine has no files."""
        raise errors.Unavailable("this engine has no files")

    async def transfer_leadership(self, target: NodeName | None, *, deadline_s: float) -> NodeName:
        """See `Replicator.transfer_leadership`. The target, or `n2`, takes over at once."""
        if self.role is not Role.LEADER:
            raise errors.Unavailable("this node does not lead")
        self.role = Role.FOLLOWER
        return target or NodeName("n2")

    async def change_membership(self, change: MembershipChange, *, deadline_s: float) -> None:
        """See `Replicator.change_membership`. Only records the change in `membership_changes`."""
        self.membership_changes.append(change)

    delay_s = 0.0
    """See `Replicator.delay_s`. This engine delays nothing."""
    hurries = 0
    """How often `hurry` was called."""

    def hurry(self) -> None:
        """See `Replicator.hurry`."""
        self.hurries += 1

    def report_parked(self, request_ids: Sequence[RequestId]) -> None:
        """See `Replicator.report_parked`."""
        self.reported.append(tuple(request_ids))

    def parked_elsewhere(self) -> tuple[RequestId, ...]:
        """See `Replicator.parked_elsewhere`."""
        return self.parked_by_others
