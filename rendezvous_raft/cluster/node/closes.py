"""Closes branches for the callers of this node (semantics W4, W5).

A close first releases the local waits, and then goes through the log. It can arrive before the
registration of its branch, and waits for that registration if the caller asks. The state machine
does not check who sent a close, so this module proposes only what the caller's role allows.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import starmap
from typing import cast

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import queries
from rendezvous_raft.cluster.core.commands import (
    RUNS_VERSION,
    Barrier,
    Close,
    CloseBranches,
    CloseRun,
    runs_of,
)
from rendezvous_raft.cluster.core.model import State
from rendezvous_raft.cluster.core.results import (
    BranchesClosed,
    CloseOutcome,
)
from rendezvous_raft.cluster.node.calls import (
    BranchClosing,
    CloseGuard,
)
from rendezvous_raft.cluster.node.parked_waits import AwaitedBranches, ParkedWaits
from rendezvous_raft.cluster.node.ports import (
    Clock,
    IdSource,
    Replicator,
)
from rendezvous_raft.cluster.node.urgency import Urgency
from rendezvous_raft.cluster.node.writes import Writes
from rendezvous_raft.types import (
    BranchId,
    Revision,
)


class Closes:
    """Turns the closes of a call into commands, and collects one outcome for each close."""

    def __init__(
        self,
        *,
        replicator: Replicator,
        clock: Clock,
        ids: IdSource,
        writes: Writes,
        waits: ParkedWaits,
        awaited_branches: AwaitedBranches,
        urgency: Urgency,
        releases_early: bool,
    ) -> None:
        self._replicator = replicator
        self._clock = clock
        self._ids = ids
        self._writes = writes
        self._waits = waits
        self._awaited_branches = awaited_branches
        self._urgency = urgency
        self._releases_early = releases_early

    async def close(
        self, closing: BranchClosing, deadline_s: float
    ) -> tuple[BranchesClosed, Revision]:
        """Serves `Node.close_branches`."""
        guard = closing.guard
        is_feed = closing.may_delay and (guard is None or guard.monitors_by_id(closing.closes[0]))
        if is_feed and self._releases_early:
            self._urgency.note_feed(closing.closes)
        with self._waits.released_early(closing.closes, guard):
            return await self._close_all(closing, deadline_s)

    async def _close_all(
        self, closing: BranchClosing, deadline_s: float
    ) -> tuple[BranchesClosed, Revision]:
        patience_s = closing.await_registration_s
        end_s = min(self._clock.monotonic_s() + patience_s, deadline_s)
        if patience_s:
            await self._await_any_branch(closing, deadline_s)
        outcomes, revision = await self._close(closing, closing.closes, deadline_s)
        while patience_s:
            unknown = [i for i, o in enumerate(outcomes) if o is CloseOutcome.BRANCH_UNKNOWN]
            try:
                awaited = [closing.closes[i].branch_id for i in unknown]
                appeared = await self._awaited_branches.wait_any(
                    awaited, end_s, is_urgent=not closing.may_delay
                )
                if not appeared:
                    break
                again = [i for i in unknown if closing.closes[i].branch_id in appeared]
                late, at = await self._close(
                    closing, tuple(closing.closes[i] for i in again), deadline_s
                )
            except errors.RendezvousError as error:
                if CloseOutcome.CLOSED not in outcomes:
                    raise
                raise _partly_closed(error, revision) from error
            revision = max(revision, at)
            for i, outcome in zip(again, late, strict=True):
                outcomes[i] = outcome
        return BranchesClosed(tuple(outcomes)), revision

    async def _await_any_branch(self, closing: BranchClosing, deadline_s: float) -> None:
        """Blocks while the closes could close nothing, because that is not worth a log entry.

        Leaves half of the time for the command, whose answer does not depend on this node's lag.
        """
        state, now_s = self._replicator.machine.state, self._clock.monotonic_s()
        branch_ids = [one for run in runs_of(closing.closes) for one in run.branch_ids]
        guard = closing.guard
        if not state.branch_index.keys().isdisjoint(branch_ids):
            return
        if guard is not None and all(guard.allows(one, None) is False for one in closing.closes):
            return
        expired = state.expired_branches or ()
        if state.look_ups.keys().isdisjoint(branch_ids) and not any(
            map(expired.__contains__, branch_ids)
        ):
            end_s = now_s + min(closing.await_registration_s, (deadline_s - now_s) / 2)
            await self._awaited_branches.wait_any(
                branch_ids, end_s, is_urgent=not closing.may_delay
            )

    async def _close(
        self, closing: BranchClosing, closes: Sequence[Close], deadline_s: float
    ) -> tuple[list[CloseOutcome], Revision]:
        guard, state = closing.guard, self._replicator.machine.state
        if guard is None or all(starmap(guard.allows, queries.samples(state, closes))):
            return await self._propose_closes(closing, closes, deadline_s)
        verdicts = [guard.allows(close, state.branches.get(close.branch_id)) for close in closes]
        return await self._close_allowed(closing, guard, closes, verdicts, deadline_s)

    async def _close_allowed(
        self,
        closing: BranchClosing,
        guard: CloseGuard,
        closes: Sequence[Close],
        verdicts: list[bool | None],
        deadline_s: float,
    ) -> tuple[list[CloseOutcome], Revision]:
        """Proposes only what the guard allows: the state machine does not check who sent a close.

        A branch that this replica lacks may be in the log already. So the node first commits and
        applies another command. The answer then does not depend on its lag.
        """
        outcomes, revision = [CloseOutcome.REGION_NOT_OF_BRANCH] * len(closes), Revision(0)

        async def propose(places: list[int]) -> Revision:
            some = tuple(closes[place] for place in places)
            found, at = await self._propose_closes(closing, some, deadline_s)
            for place, outcome in zip(places, found, strict=True):
                outcomes[place] = outcome
            return at

        unknown = [place for place, verdict in enumerate(verdicts) if verdict is None]
        if allowed := [place for place, verdict in enumerate(verdicts) if verdict]:
            revision = await propose(allowed)
        elif unknown:
            barrier = Barrier(self._ids.command_id())
            _, revision = await self._writes.begin(
                barrier, deadline_s, may_delay=closing.may_delay
            ).result()
        state, late = self._replicator.machine.state, []
        for place in unknown:
            close = closes[place]
            branch, look_up = (
                state.branches.get(close.branch_id),
                state.look_ups.get(close.branch_id),
            )
            if branch is not None:
                if guard.allows(close, branch):
                    late.append(place)
            elif close.branch_id in state.expired_branches:
                outcomes[place] = CloseOutcome.REQUEST_EXPIRED
            elif look_up is not None and guard.monitors(look_up.service, close.region):
                late.append(place)
            else:
                outcomes[place] = CloseOutcome.BRANCH_UNKNOWN
        try:
            return outcomes, await propose(late) if late else revision
        except errors.RendezvousError as error:
            if CloseOutcome.CLOSED not in outcomes:
                raise
            raise _partly_closed(error, revision) from error

    async def _propose_closes(
        self, closing: BranchClosing, closes: Sequence[Close], deadline_s: float
    ) -> tuple[list[CloseOutcome], Revision]:
        state, runs, order = self._replicator.machine.state, runs_of(closes), None
        sent: tuple[Close, ...] | CloseRun
        # A repeated command id gets the first outcomes, so its order must not depend on the state.
        if len(runs) == 1 < len(closes) and closing.command_id is None:
            sent = runs[0]
            if order := _order_by_run(state, sent.branch_ids):
                sent = sent.of(tuple(map(sent.branch_ids.__getitem__, order)))
            # Upgrade from 0.11.0: its members halt at a run.
            if state.version < RUNS_VERSION:
                sent = tuple(sent)
        else:
            sent = tuple(closes)
        command_id = closing.command_id or self._ids.command_id()
        command = CloseBranches(command_id, sent, self._clock.wall_ms(), closing.caller)
        result, revision = await self._writes.begin(
            command, deadline_s, may_delay=closing.may_delay
        ).result()
        outcomes = list(cast("BranchesClosed", result).outcomes)
        if order and outcomes.count(outcomes[0]) < len(outcomes):
            by_place = dict(zip(order, outcomes, strict=True))
            outcomes = [by_place[place] for place in range(len(order))]
        return outcomes, revision


def _order_by_run(state: State, branch_ids: tuple[BranchId, ...]) -> list[int] | None:
    """Returns the positions of the closes with those of each run together. None: they already are.

    A monitor reports writes as its datastore lists them. Mixed closes would take the runs apart.
    """
    held = [*map(state.branch_index.get, branch_ids)]
    ranks = {branch: rank for rank, branch in enumerate(dict.fromkeys(held))}
    if len(ranks) in (1, len(held)):
        return None
    return sorted(range(len(held)), key=[*map(ranks.__getitem__, held)].__getitem__)


def _partly_closed(error: errors.RendezvousError, revision: Revision) -> errors.OutcomeUnknown:
    """Returns an error that does not claim that nothing happened (G6)."""
    return errors.OutcomeUnknown(
        f"some branches were closed before the call failed ({error.code}); close all of them again,"
        " which is safe",
        revision=revision,
    )
