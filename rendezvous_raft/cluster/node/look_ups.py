"""Asks monitors for the branches that waits require and that nobody registers (semantics T7).

It also asks for registered branches that lack the region of a wait (A4).

A writer can die between its write and the registration. Its message still names the branch, and the
marker is in the datastore. The question goes through the log, because the monitors may use other
nodes than the reader. Most missing branches are registered a moment later, so a node asks only for
those that stay missing. Nor does it ask for a branch that a monitor has released meanwhile: in an
overload, that would cost more than the registration that was shed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import coverage
from rendezvous_raft.cluster.core.commands import Close, LookUpBranches, Scope, WantedBranch
from rendezvous_raft.cluster.core.evidence import service_to_ask
from rendezvous_raft.cluster.node.ports import Clock, IdSource, Replicator
from rendezvous_raft.types import BranchId, RequestId

PATIENCE_S = 0.25
"""How long a branch must stay missing. Longer than a registration takes between regions."""
REPEAT_MS = 2_000
"""Cluster time after which a question is repeated, for monitors that have subscribed since."""
BRANCHES_PER_COMMAND = 250
"""With one command per `PATIENCE_S`, a node asks for at most 1,000 branches per second."""
WANTED_MAX = 10_000
"""Branches that wait for their turn. Blocked waits name the others again every second."""


class LookUps:
    """Collects the missing branches of this node's waits, and proposes their look-ups."""

    def __init__(self, replicator: Replicator, clock: Clock, ids: IdSource) -> None:
        self._replicator = replicator
        self._clock = clock
        self._ids = ids
        self._wanted: dict[BranchId, tuple[WantedBranch, Scope]] = {}
        self._asking: asyncio.Task[None] | None = None

    def want(self, request_id: RequestId, branch_id: BranchId, scope: Scope) -> None:
        """Notes that a wait misses a branch. The look-up continues when the wait has ended."""
        if branch_id in self._wanted or len(self._wanted) >= WANTED_MAX:
            return
        state = self._replicator.machine.state
        branch = state.branches.get(branch_id)
        service = service_to_ask(state, branch_id, scope) if branch is None else branch.service
        if service is None or not self._is_due(branch_id):
            return
        self._wanted[branch_id] = WantedBranch(branch_id, request_id, service), scope
        if self._asking is None or self._asking.done():
            self._asking = asyncio.get_running_loop().create_task(self._ask())

    def note_released(self, closes: Iterable[Close]) -> None:
        """Drops the questions that releases have answered (R6.5)."""
        branches = self._replicator.machine.state.branch_index
        for close in closes:
            if close.branch_id in self._wanted and close.branch_id not in branches:
                _, scope = self._wanted[close.branch_id]
                if scope.region == close.region and not scope.wait_dependencies:
                    del self._wanted[close.branch_id]

    async def close(self) -> None:
        """Stops asking."""
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.gather(self._asking, return_exceptions=True)

    def _is_due(self, branch_id: BranchId) -> bool:
        state = self._replicator.machine.state
        look_up = state.look_ups.get(branch_id)
        is_recent = look_up is not None and look_up.time_ms > state.time_ms - REPEAT_MS
        branch = state.branches.get(branch_id)
        return not is_recent and (branch is None or bool(coverage.unconfirmed(state, branch)))

    async def _ask(self) -> None:
        while self._wanted:
            aged = list(self._wanted)
            await asyncio.sleep(PATIENCE_S)
            taken = (self._wanted.pop(one)[0] for one in aged if one in self._wanted)
            due = (wanted for wanted in taken if self._is_due(wanted.branch_id))
            if branches := tuple(islice(due, BRANCHES_PER_COMMAND)):
                command = LookUpBranches(self._ids.command_id(), branches, self._clock.wall_ms())
                deadline_s = self._clock.monotonic_s() + REPEAT_MS / 1000
                with suppress(errors.RendezvousError):  # a wait that is still blocked asks again
                    await self._replicator.propose(command, deadline_s=deadline_s)
