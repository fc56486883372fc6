"""Turns the registrations of clients into commands, and proposes them.

Those that arrive together become one `RegisterMany`. A single one is a `RegisterBranches`, and so
is each of them while a member of the cluster runs an older version.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby, islice
from operator import attrgetter
from typing import TypeAlias

from rendezvous_raft import errors
from rendezvous_raft.core import batches
from rendezvous_raft.core.commands import (
    BATCHES_VERSION,
    WRITERS_VERSION,
    Command,
    NewBranch,
    RegisterBranches,
)
from rendezvous_raft.node.admission import Admission
from rendezvous_raft.node.calls import BranchRegistration
from rendezvous_raft.node.ports import Clock, IdSource, Replicator
from rendezvous_raft.node.shards import Shards
from rendezvous_raft.node.writes import Write, Writes
from rendezvous_raft.protocol.limits import REGIONS_PER_CALL_MAX, NodeLimits
from rendezvous_raft.protocol.shard_map import shard_of
from rendezvous_raft.types import BranchId, RequestId

Begun: TypeAlias = Iterator[Write | errors.RendezvousError]
"""The writes, each for the next `count` registrations, and the error of each refused one."""


@dataclass(slots=True, eq=False)
class Registrations:
    """The registrations of one node."""

    replicator: Replicator
    clock: Clock
    ids: IdSource
    limits: NodeLimits
    admission: Admission
    shards: Shards
    writes: Writes

    @property
    def stores_callers(self) -> bool:
        """Whether every member can apply a command that names its caller.

        The leader takes up to a second to activate the version. Branches of that second need their
        writers too, so it is enough that all members are known to support it.
        """
        return (
            self.replicator.state.state.version >= WRITERS_VERSION
            or self.replicator.status().command_version >= WRITERS_VERSION
        )

    def storable(self, caller: str) -> str:
        """Returns the caller if a command may name it, else an empty string."""
        return caller if caller and self.stores_callers else ""

    def admit(self, request_id: RequestId, branches: Sequence[NewBranch]) -> None:
        """Raises `LimitExceeded`, `WrongShard` or `Overloaded` if the node refuses the branches."""
        count = 0
        for branch in branches:
            count += len(branch.regions)
        if count > REGIONS_PER_CALL_MAX:
            raise _too_many_regions(count)
        self.shards.refuse_foreign(request_id)
        self.admission.refuse_growth(self.replicator)

    def command_for(self, registration: BranchRegistration) -> RegisterBranches:
        """Returns the command for one attempt of an admitted registration."""
        return RegisterBranches(
            self.ids.command_id(),
            registration.request_id,
            registration.branches,
            self.clock.wall_ms(),
            self.storable(registration.caller),
        )

    def begin(self, registrations: Sequence[BranchRegistration], deadline_s: float) -> Begun:
        """Serves `Node.begin_registrations`."""
        admitted: list[BranchRegistration] = []
        may_delay = all(map(attrgetter("may_delay"), registrations))
        for caller, some in groupby(registrations, attrgetter("caller")):
            for registration in some:
                try:
                    self.admit(registration.request_id, registration.branches)
                except errors.RendezvousError as error:
                    yield from self._propose(admitted, caller, deadline_s, may_delay=may_delay)
                    yield error
                else:
                    admitted.append(registration)
            yield from self._propose(admitted, caller, deadline_s, may_delay=may_delay)

    def begin_series(
        self,
        first: BranchRegistration,
        request_ids: Sequence[RequestId],
        branch_ids: Sequence[BranchId],
        deadline_s: float,
    ) -> Write | None:
        """Proposes registrations that differ from the first one only in their ids, or none of them.

        Returns None, or raises a `RendezvousError`, if each registration needs a separate verdict.
        """
        state = self.replicator.state.state
        room = self.limits.proposals_in_flight_max - self.admission.proposals
        if state.version < BATCHES_VERSION or room < len(request_ids):
            return None
        if len(set(map(shard_of, request_ids))) > 1:
            return None
        self.admission.refuse_new_calls()
        self.admit(first.request_id, first.branches)
        command = batches.repeat(self.command_for(first), request_ids, branch_ids)
        return self.writes.begin_many(command, deadline_s, may_delay=first.may_delay)

    def _propose(
        self, admitted: list[BranchRegistration], caller: str, deadline_s: float, *, may_delay: bool
    ) -> Begun:
        """Proposes registrations in their order, and empties the list."""
        limits = self.limits
        # After a refusal, the rest go one by one, so that each gets its own verdict.
        with suppress(errors.RendezvousError):
            while len(admitted) > 1 and self.replicator.state.state.version >= BATCHES_VERSION:
                self.admission.refuse_new_calls()
                room = limits.proposals_in_flight_max - self.admission.proposals
                if room <= 0:
                    break
                command = batches.merge(
                    self.ids.command_id(),
                    islice(admitted, min(room, limits.entry_commands_max)),
                    at_ms=self.clock.wall_ms(),
                    caller=caller,
                    bytes_max=limits.entry_bytes_max,
                )
                write = self.writes.begin_many(command, deadline_s, may_delay=may_delay)
                del admitted[: write.count]
                yield write
        commands: list[Command] = [*map(self.command_for, admitted)]
        admitted.clear()
        yield from self.writes.begin_all(commands, deadline_s, may_delay=may_delay)


def _too_many_regions(count: int) -> errors.LimitExceeded:
    return errors.LimitExceeded(
        f"branches: one call may register at most {REGIONS_PER_CALL_MAX} regions, counted for"
        f" each branch, not {count}; nothing was changed. Use several calls",
        details={"limit": "regions_per_call_max", "value": str(count), "field": "branches"},
    )
