"""Simulates the rest of the cluster for one node: a replicator that a test controls.

`FakeReplicator` is the only member of an `AgreedLog`, which keeps the committed commands. It
replaces that member's group commit, so that a test decides the fate of each proposal. By default,
a proposal is committed and applied in the next iteration of the event loop. Attributes and methods
change that: commands can wait, fail or get lost, and the node can fall behind.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from chaos.benches.agreed_log import AgreedLog, LogReplicator
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import Command
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.cluster.node.ports import AppliedListener, Clock, ClusterStatus, MemberStatus
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION, encode_command
from rendezvous_raft.cluster.replication.entries import encode_entry
from rendezvous_raft.protocol.consensus import Load
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import MembershipChange
from rendezvous_raft.types import NodeName, Region, RequestId, Role


@dataclass(slots=True, eq=False)
class Proposal:
    """A command that this node proposed and that is not committed yet."""

    command: Command
    answer: asyncio.Future[Applied]
    is_queued: bool = False

    def reduce(self, command: Command) -> None:
        """Does nothing, because the command has been sent."""

    def grow(self, *_parts: object, **_options: object) -> bool:
        """Refuses, because the command has been sent."""
        return False


@dataclass(frozen=True, slots=True)
class Fault:
    """The result of a future proposal: `error` is raised, and the command may still take effect."""

    error: errors.RendezvousError
    takes_effect: bool


class FakeReplicator(LogReplicator):
    """Implements `node.ports.Replicator` with a real state machine, under control of a test."""

    # Plain attributes replace these properties, so that a test can set them.
    identity = 1
    apply_delay_s = entry_interval_s = 0.0
    state_bytes_max = NodeLimits().state_bytes_max

    def __init__(self, clock: Clock) -> None:
        log = AgreedLog(["n1"], soon=_at_once)
        super().__init__(log, "n1", clock=clock, limits=NodeLimits(), post=_at_once)
        self.holding = False
        """Whether proposals wait until `commit` is called."""
        self.confirming = True
        """Whether a leader confirms reads. Otherwise they fail with `NoLeader`."""
        self.proposed: list[Command] = []
        """Every command that this node has proposed."""
        self.proposals: list[Proposal] = []
        """The proposals that are not committed yet, oldest first."""
        self.faults: list[Fault] = []
        """The results of the next proposals, one for each."""
        self.others: list[FakeReplicator] = []
        """The replicators of the other nodes, which get the commands that are committed here."""
        self.parked_by_others: tuple[RequestId, ...] = ()
        self.reported_load: Load | None = None
        self.loads_of_others: dict[NodeName, Load] = {}

        # What the status shows
        self.role = Role.LEADER
        self.removed = False
        self.halted: str | None = None
        self.members: tuple[MemberStatus, ...] = ()
        self.command_version = COMMAND_VERSION

        # What the node has called
        self.opened = self.closed = False
        self.barriers = self.hurries = 0
        self.reported: list[tuple[RequestId, ...]] = []
        self.membership_changes: list[MembershipChange] = []

        self._clock = clock
        self._listener: AppliedListener = lambda _batch: None
        self._batch: list[Applied] = []
        self._answers: deque[asyncio.Future[Applied] | None] = deque()
        """For each committed command that is not applied yet, the future that awaits its result."""
        self.set_listener(self._listener, lambda: None)
        self.machine.state.version = log.machine.state.version = COMMAND_VERSION
        self._is_running = True  # Most tests never open their node.
        log.join(self)

    # Decisions of the test

    def commit(self, count: int | None = None) -> None:
        """Commits the oldest `count` proposals, or all."""
        taken = self.proposals[:count]
        del self.proposals[: len(taken)]
        self._commit((proposal.command, proposal.answer) for proposal in taken)
        for other in self.others:
            other.commit_elsewhere(*[proposal.command for proposal in taken])

    def commit_elsewhere(self, *commands: Command) -> None:
        """Commits commands of another node. Does not forward them to `others`."""
        self._commit((command, None) for command in commands)

    def lose(self) -> None:
        """Drops all proposals. They are never committed and never answered."""
        self.proposals.clear()

    def fail_next(self, error: errors.RendezvousError, *, takes_effect: bool = False) -> None:
        """Makes the next proposal without a planned result fail with an error."""
        self.faults.append(Fault(error, takes_effect))

    def catch_up(self, count: int | None = None) -> None:
        """Applies the next `count` committed commands, or all, even if the node is `lagging`."""
        self.advance(len(self._answers) if count is None else count)

    def catch_up_by_snapshot(self) -> None:
        """Replaces the state by that of all committed commands, without one event for each."""
        self._answers.clear()
        self.install()

    def confirm(self) -> None:
        """Confirms the waiting reads and all later ones."""
        self.confirming = True
        self._reads.ask_again()

    def proposed_of(self, kind: type[Command]) -> list[Command]:
        """Returns the commands of one kind that this node has proposed."""
        return [command for command in self.proposed if isinstance(command, kind)]

    def advance(self, count: int | None = None) -> None:
        """See `LogReplicator.advance`. The node gets the results of all entries as one batch."""
        super().advance(count)
        batch = self._batch.copy()
        self._batch.clear()
        answers = [self._answers.popleft() for _ in batch]
        if batch:
            self._listener(batch)
        for applied, answer in zip(batch, answers, strict=True):
            if answer is not None and not answer.done():
                answer.set_result(applied)

    def _commit(self, commands: Iterable[tuple[Command, asyncio.Future[Applied] | None]]) -> None:
        for command, answer in commands:
            self.log.waiting.append(encode_entry(b"test", 0, [encode_command(command)]))
            self._answers.append(answer)
        self.log.commit()

    def _ask(self, read_id: int) -> bool:
        return self.confirming and super()._ask(read_id)

    # The port

    def set_listener(self, listener: AppliedListener, state_replaced: Callable[[], None]) -> None:
        """See `Replicator.set_listener`."""
        self._listener = listener
        super().set_listener(self._batch.extend, state_replaced)

    async def open(self) -> None:
        """See `Replicator.open`."""
        self.opened = True

    async def close(self) -> None:
        """See `Replicator.close`."""
        self.closed = True
        for proposal in self.proposals:
            if not proposal.answer.done():
                proposal.answer.set_exception(errors.OutcomeUnknown("the node has stopped"))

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
        await super().read_barrier(deadline_s=deadline_s)

    def status(self) -> ClusterStatus:
        """See `Replicator.status`. The node is the only member unless `members` is set."""
        return replace(
            super().status(),
            region=Region("eu"),
            role=self.role,
            leader=NodeName("n1" if self.role is Role.LEADER else "n2"),
            not_member=self.removed,
            members=self.members,
            halted=self.halted,
            cut_off=self.cut_off,
            command_version=self.command_version,
        )

    async def transfer_leadership(self, target: NodeName | None, *, deadline_s: float) -> NodeName:
        """See `Replicator.transfer_leadership`. The target, or `n2`, takes over at once."""
        if self.role is not Role.LEADER:
            raise errors.Unavailable("this node does not lead")
        self.role = Role.FOLLOWER
        return target or NodeName("n2")

    async def change_membership(self, change: MembershipChange, *, deadline_s: float) -> None:
        """See `Replicator.change_membership`. Only records the change in `membership_changes`."""
        self.membership_changes.append(change)

    def hurry(self) -> None:
        """See `Replicator.hurry`."""
        self.hurries += 1

    def report_parked(self, request_ids: Sequence[RequestId]) -> None:
        """See `Replicator.report_parked`."""
        self.reported.append(tuple(request_ids))

    def parked_elsewhere(self) -> tuple[RequestId, ...]:
        """See `Replicator.parked_elsewhere`."""
        return self.parked_by_others

    def space_entries(self, interval_s: float) -> None:
        """See `Replicator.space_entries`."""
        self.entry_interval_s = interval_s

    def report_load(self, load: Load) -> None:
        """See `Replicator.report_load`."""
        self.reported_load = load

    def loads_elsewhere(self) -> dict[NodeName, Load]:
        """See `Replicator.loads_elsewhere`."""
        return self.loads_of_others


def _at_once(callback: Callable[[], object]) -> None:
    callback()
