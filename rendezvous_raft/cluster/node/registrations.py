"""Turns the registrations of clients into commands, and proposes them.

Those that arrive together become one `RegisterMany`. A single one is a `RegisterBranches`, which
later ones may join (`shared_writes.py`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TypeAlias, cast

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core.commands import (
    NewBranch,
    RegisterBranches,
    RegisterMany,
    RegisterNumbered,
)
from rendezvous_raft.cluster.node.admission import Admission
from rendezvous_raft.cluster.node.calls import BranchRegistration, NumberedRegistration
from rendezvous_raft.cluster.node.ports import Clock, IdSource, Replicator
from rendezvous_raft.cluster.node.shards import Shards
from rendezvous_raft.cluster.node.shared_writes import Share, SharedWrites
from rendezvous_raft.cluster.node.shedding import Shedding
from rendezvous_raft.cluster.node.writes import Write, Writes
from rendezvous_raft.protocol.limits import REGIONS_PER_CALL_MAX, NodeLimits
from rendezvous_raft.protocol.pushback import refusal
from rendezvous_raft.types import BranchId, RequestId

Batch: TypeAlias = Sequence[BranchRegistration] | tuple[NumberedRegistration]
"""A numbered registration comes alone, because a `RegisterMany` needs all ids."""
_Admitted: TypeAlias = list[BranchRegistration | NumberedRegistration]
_Registering: TypeAlias = RegisterBranches | RegisterMany | RegisterNumbered
Begun: TypeAlias = Iterator[Write | Share | errors.RendezvousError]
"""The writes, each for the next `count` registrations, and the error of each refused one."""


@dataclass(slots=True, eq=False)
class Registrations:
    """The registrations of one node."""

    replicator: Replicator
    clock: Clock
    ids: IdSource
    limits: NodeLimits
    admission: Admission
    shedding: Shedding
    shards: Shards
    writes: Writes
    shared: SharedWrites = field(init=False)

    def __post_init__(self) -> None:
        self.shared = SharedWrites(self.clock, self.limits)

    def admit(
        self,
        request_id: RequestId,
        branches: Sequence[NewBranch],
        *,
        is_admitted: bool = False,
        calls: int = 1,
    ) -> None:
        """Raises `LimitExceeded`, `WrongShard` or `Overloaded` if the node refuses the branches.

        `calls` is the number of registrations with such branches, for requests of one shard.
        """
        count = 0
        for branch in branches:
            count += len(branch.regions)
        if count > REGIONS_PER_CALL_MAX:
            raise _too_many_regions(count)
        self.shards.refuse_foreign(request_id)
        self.admission.refuse_growth(self.replicator)
        service = branches[0].service if branches else ""
        if not is_admitted and (cause := self.shedding.admit(service, calls * len(branches) or 1)):
            raise refusal(service, cause)

    def begin(self, registrations: Batch, deadline_s: float, *, may_share: bool) -> Begun:
        """Serves `Node.begin_registrations`."""
        self.shedding.step_if_due()
        admitted: _Admitted = []
        for registration in registrations:
            if admitted and admitted[0].caller != registration.caller:
                yield from self._propose(admitted, deadline_s)
            try:
                self.admit(
                    registration.request_id,
                    registration.branches,
                    is_admitted=registration.is_admitted,
                )
            except errors.RendezvousError as error:
                yield from self._propose(admitted, deadline_s)
                yield error
            else:
                admitted.append(registration)
        # If the batch was divided, its last part must not overtake the others.
        is_whole = len(admitted) == len(registrations)
        yield from self._propose(admitted, deadline_s, may_share=may_share and is_whole)

    def begin_run(
        self,
        first: BranchRegistration,
        request_ids: tuple[RequestId, ...],
        branch_ids: tuple[BranchId, ...],
        deadline_s: float,
    ) -> Write | None:
        """Serves `Node.begin_run`."""
        limits, count = self.limits, len(request_ids)
        command = batches.of_run(
            self.ids.command_id(),
            request_ids,
            branch_ids,
            first.branches,
            at_ms=self.clock.wall_ms(),
            caller=first.caller,
        )
        room = min(
            limits.proposals_in_flight_max - self.admission.proposals, limits.entry_commands_max
        )
        if count > room or batches.bytes_of(command) > limits.entry_bytes_max:
            return None
        self.shedding.step_if_due()
        self.admit(first.request_id, first.branches, is_admitted=first.is_admitted, calls=count)
        try:
            write = self.writes.begin(command, deadline_s, may_delay=first.may_delay)
        except errors.RendezvousError:
            return None  # each registration gets its own verdict
        self.shedding.note_proposed(write.answer, len(branch_ids))
        return write

    def _propose(self, admitted: _Admitted, deadline_s: float, *, may_share: bool = False) -> Begun:
        """Proposes registrations of one caller in their order, and empties the list."""
        may_merge = True
        may_delay = all(map(attrgetter("may_delay"), admitted))
        shareable = cast("list[BranchRegistration]", admitted if may_share else [])
        if shareable and (share := self.shared.join(shareable, deadline_s, may_delay=may_delay)):
            self.shedding.note_proposed(share.answer, sum(len(one.branches) for one in admitted))
            admitted.clear()
            yield share
        while admitted:
            room = self.limits.proposals_in_flight_max - self.admission.proposals
            count = min(room, self.limits.entry_commands_max) if may_merge and room > 0 else 1
            command = self._command_for(admitted[:count])
            try:
                write = self.writes.begin(command, deadline_s, may_delay=may_delay)
            except errors.RendezvousError as error:
                may_merge = False  # from here on, each registration gets its own verdict
                if not isinstance(command, RegisterMany):
                    del admitted[0]
                    yield error
            else:
                own = shareable[: write.count]
                del admitted[: write.count]
                self.shedding.note_proposed(write.answer, _count_branches(command))
                yield self.shared.open(write, command.command_id, own, deadline_s) if own else write

    def _command_for(self, registrations: _Admitted) -> _Registering:
        """Returns a command with as many of the first registrations as fit into a log entry."""
        first, command_id, at_ms = registrations[0], self.ids.command_id(), self.clock.wall_ms()
        caller, most = first.caller, self.limits.entry_bytes_max
        if isinstance(first, NumberedRegistration):
            command_id = first.command_id or command_id
            return RegisterNumbered(
                command_id, first.request_id, first.prefix, first.branches, at_ms, caller
            )
        if len(registrations) == 1:
            branches = first.branches
            if first.branch_ids:
                branches = tuple(map(batches.with_id, branches, first.branch_ids))
            return RegisterBranches(command_id, first.request_id, branches, at_ms, caller)
        return batches.merge(command_id, registrations, at_ms=at_ms, caller=caller, bytes_max=most)


def _count_branches(command: _Registering) -> int:
    return len(command.branch_ids if isinstance(command, RegisterMany) else command.branches)


def _too_many_regions(count: int) -> errors.LimitExceeded:
    return errors.LimitExceeded(
        f"branches: one call may register at most {REGIONS_PER_CALL_MAX} regions, counted for"
        f" each branch, not {count}; nothing was changed. Use several calls",
        details={"limit": "regions_per_call_max", "value": str(count), "field": "branches"},
    )
