"""Follows the writes of clients from their proposal to their results.

The commands that arrive together are one `Write`. They share an admission, a deadline, a future and
the updates of the metrics, and need no task. A single command is a batch of one. Registrations also
share one command, and the write then stands for its parts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias, cast

from rendezvous_raft import errors
from rendezvous_raft.core import batches
from rendezvous_raft.core.commands import Command, RegisterMany
from rendezvous_raft.core.results import (
    Applied,
    BranchesRegistered,
    ManyRegistered,
    Rejected,
    Result,
)
from rendezvous_raft.node.admission import Admission
from rendezvous_raft.node.ports import Clock, NodeObserver, Replicator
from rendezvous_raft.node.rejections import rejection_error
from rendezvous_raft.protocol.consensus import Submitted
from rendezvous_raft.types import Revision

Outcome: TypeAlias = Applied | errors.RendezvousError | None
"""How one command ended. None: its caller had given it up."""


@dataclass(slots=True, eq=False)
class Writes:
    """Begins the writes of clients, within the limits of the node."""

    replicator: Replicator
    clock: Clock
    admission: Admission
    observer: NodeObserver

    def begin(self, command: Command, deadline_s: float, *, may_delay: bool = False) -> Write:
        """Proposes a command. Raises the errors of `Admission` and `Replicator.submit`."""
        return self._begin_first([command], deadline_s, may_delay=may_delay)

    def begin_all(
        self, commands: list[Command], deadline_s: float, *, may_delay: bool
    ) -> Iterator[Write | errors.RendezvousError]:
        """Proposes commands in their order, in as few writes as the limits allow.

        Yields each write, which stands for the next `count` commands, and the error of each command
        that is refused.
        """
        while commands:
            try:
                write = self._begin_first(commands, deadline_s, may_delay=may_delay)
            except errors.RendezvousError as error:
                commands = commands[1:]
                yield error
            else:
                commands = commands[write.count :]
                yield write

    def begin_many(self, command: RegisterMany, deadline_s: float, *, may_delay: bool) -> Write:
        """Proposes registrations that the admission has room for. Raises as the engine does."""
        count = len(command.request_ids)
        submitted = self.replicator.submit(
            (command,), deadline_s=deadline_s, may_delay=may_delay, parts=count
        )
        self.admission.proposal_begun(submitted.answer, count)
        return Write(self, submitted, count, self.clock.monotonic_s(), command)

    def _begin_first(self, commands: list[Command], deadline_s: float, *, may_delay: bool) -> Write:
        admitted = commands[: self.admission.admit_proposal()]
        try:
            submitted = self.replicator.submit(admitted, deadline_s=deadline_s, may_delay=may_delay)
        except errors.RendezvousError as error:
            self.observer.proposal_done(error.code, 0.0)
            raise
        self.admission.proposal_begun(submitted.answer, submitted.count)
        return Write(self, submitted, submitted.count, self.clock.monotonic_s())


@dataclass(slots=True, eq=False)
class Write:
    """Proposed commands. Call either `result` or `end`, and only once."""

    _writes: Writes
    _submitted: Submitted[Applied]
    count: int
    _started_s: float
    _many: RegisterMany | None = None
    """The only command, if the write stands for its parts."""
    _given_up: set[int] = field(default_factory=set)

    @property
    def answer(self) -> asyncio.Future[list[Applied | None]]:
        """Done when the write is over."""
        return self._submitted.answer

    def give_up(self, place: int) -> None:
        """Gives up one command, which frees its place at once. The others continue (G7)."""
        self._given_up.add(place)
        self._writes.admission.command_withdrawn(self.answer)
        self._report("cancelled", 1)
        if len(self._given_up) == self.count:
            self.answer.cancel()
        elif self._many is None:
            self._submitted.withdraw(place)
        else:
            self._many = batches.without(self._many, place)
            self._submitted.reduce(self._many)

    async def result(self) -> tuple[Result, Revision]:
        """Blocks until the write of a single command is over, and returns its result.

        Raises:
            RendezvousError: the state machine rejected the command, or see `Replicator.propose`.
        """
        try:
            await self.answer
        except errors.RendezvousError:
            pass  # `end` returns it
        except BaseException:
            self._leave()
            self._report("cancelled", 1)
            raise
        outcomes = list(self.end())
        if isinstance(outcomes[0], Applied):
            return outcomes[0].result, outcomes[0].revision
        # The traceback of the error refers to this frame, so no variable may keep the error.
        raise cast("errors.RendezvousError", outcomes.pop())

    def end(self) -> Sequence[Outcome]:
        """Returns the outcome of each command of a write that is over. A rejection is an error."""
        answer = self._leave()
        outcomes: list[Outcome]
        wanted = self.count - len(self._given_up)
        if answer.cancelled():
            self._report("cancelled", wanted)
            return [None] * self.count
        if isinstance(error := answer.exception(), errors.RendezvousError):
            self._report(error.code, wanted)
            return [None if place in self._given_up else error for place in range(self.count)]
        results = answer.result()
        if self._many is not None:
            results = _of_parts(self._many, cast("Applied", results[0]))
        outcomes, rejected = [*results], 0
        for place, applied in enumerate(results):
            if applied is None or place in self._given_up:
                outcomes[place] = None
            elif isinstance(applied.result, Rejected):
                rejected += 1
                outcomes[place] = self._rejection(applied.result, applied.revision)
        self._report("applied", wanted - rejected)
        self._report("rejected", rejected)
        return outcomes

    def end_if_all_new(self) -> tuple[BranchesRegistered, Revision] | None:
        """Replaces `end` if every part has registered new branches. Returns the first result.

        Otherwise it returns None and changes nothing.
        """
        answer, command = self.answer, self._many
        if command is None or self._given_up or answer.cancelled() or answer.exception():
            return None
        result = cast("ManyRegistered", cast("Applied", answer.result()[0]).result)
        if result.unusual:
            return None
        self._leave()
        self._report("applied", self.count)
        ids = command.request_ids[0], command.branch_ids[: command.counts[0]]
        return BranchesRegistered(*ids, already_existed=False), result.first

    def _rejection(self, result: Rejected, at: Revision) -> errors.RendezvousError:
        error = rejection_error(result, at)
        if isinstance(error, errors.LimitExceeded):
            self._writes.observer.limit_exceeded(result.detail)
        return error

    def _leave(self) -> asyncio.Future[list[Applied | None]]:
        answer = self.answer
        self._writes.admission.proposal_ended(answer)
        del self._submitted  # the traceback of its error refers to this object
        return answer

    def _report(self, outcome: str, count: int) -> None:
        if count:
            writes = self._writes
            seconds = writes.clock.monotonic_s() - self._started_s
            writes.observer.proposal_done(outcome, seconds, count)


def _of_parts(command: RegisterMany, applied: Applied) -> list[Applied | None]:
    """Returns what each part would have got as a command of its own, without the events."""
    result, branch_ids = cast("ManyRegistered", applied.result), command.branch_ids
    unusual, end = dict(result.unusual), 0
    results: list[Applied | None] = []
    for place, request_id in enumerate(command.request_ids):
        own = branch_ids[end : (end := end + command.counts[place])]
        found = unusual.get(place) or BranchesRegistered(request_id, own, already_existed=False)
        results.append(Applied(cast("Revision", result.first + place), found))
    return results
