"""Follows the writes of clients from their proposal to their results.

A `Write` is one command. The registrations that arrive together are the parts of one command, so
they share an admission, a deadline, a future and the updates of the metrics, and need no task.
Every other command has one part.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias, cast

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core.commands import Command, RegisterMany
from rendezvous_raft.cluster.core.results import (
    Applied,
    BranchesRegistered,
    ManyRegistered,
    Rejected,
    Result,
)
from rendezvous_raft.cluster.node.admission import Admission
from rendezvous_raft.cluster.node.ports import Clock, NodeObserver, Replicator
from rendezvous_raft.cluster.node.rejections import rejection_error
from rendezvous_raft.protocol.consensus import Submitted
from rendezvous_raft.types import Revision

Outcome: TypeAlias = Applied | errors.RendezvousError | None
"""How one part ended. None: its caller had given it up."""


@dataclass(slots=True, eq=False)
class Writes:
    """Begins the writes of clients, within the limits of the node."""

    replicator: Replicator
    clock: Clock
    admission: Admission
    observer: NodeObserver

    def begin(self, command: Command, deadline_s: float, *, may_delay: bool = False) -> Write:
        """Proposes a command. Raises the errors of `Admission` and `Replicator.submit`."""
        self.admission.admit_proposal()
        many = command if isinstance(command, RegisterMany) else None
        count = len(many.counts) if many else 1
        try:
            submitted = self.replicator.submit(
                command, deadline_s=deadline_s, may_delay=may_delay, parts=count
            )
        except errors.RendezvousError as error:
            if many is None:  # otherwise each part gets another attempt
                self.observer.proposal_done(error.code, 0.0)
            raise
        self.admission.proposal_begun(submitted.answer, count)
        return Write(self, submitted, count, self.clock.monotonic_s(), many)


@dataclass(slots=True, eq=False)
class Write:
    """A proposed command with `count` parts. End it only once, with `result` or an `end`."""

    _writes: Writes
    _submitted: Submitted[Applied]
    count: int
    _started_s: float
    _many: RegisterMany | None
    _given_up: set[int] = field(default_factory=set)
    _build: Callable[[], RegisterMany] | None = None
    """Makes the command that replaces `_many`, after the write has grown."""

    @property
    def answer(self) -> asyncio.Future[Applied]:
        """Done when the write is over."""
        return self._submitted.answer

    @property
    def may_grow(self) -> bool:
        """Whether the write has all of its parts, and has not been sent."""
        return self._submitted.is_queued and not self._given_up

    def grow(
        self,
        build: Callable[[], RegisterMany],
        count: int,
        size_bytes: int,
        deadline_s: float,
        *,
        may_delay: bool,
    ) -> bool:
        """Adds parts to a write that `may_grow`. See `Submitted.grow`."""
        writes, earlier = self._writes, self._build
        self._build = build
        if not (
            writes.admission.has_room_for(count)
            and self._submitted.grow(
                self._batch, count, size_bytes, deadline_s, may_delay=may_delay
            )
        ):
            self._build = earlier
            return False
        writes.admission.proposal_begun(self.answer, count)
        self.count += count
        # The metrics get the average duration of the parts.
        self._started_s += (writes.clock.monotonic_s() - self._started_s) * count / self.count
        return True

    def _batch(self) -> RegisterMany | None:
        """Returns the command, if it is one for several parts."""
        if self._build is not None:
            self._many, self._build = self._build(), None
        return self._many

    def give_up(self, place: int) -> None:
        """Gives up one part, which frees its place at once. The others continue (G7)."""
        self._given_up.add(place)
        self._writes.admission.command_withdrawn(self.answer)
        self._report("cancelled", 1)
        if len(self._given_up) == self.count:
            self.answer.cancel()
        elif (many := self._batch()) is not None:
            self._many = batches.without(many, place)
            self._submitted.reduce(self._many)

    async def result(self) -> tuple[Result, Revision]:
        """Blocks until a write with one part is over, and returns its result.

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

    def end_if_usual(self) -> Revision | None:
        """Ends a write that is over if each part has added its branches. Otherwise call `end`.

        Returns the revision of the first part. Each later part has the next one.
        """
        answer = self.answer
        if self._given_up or answer.cancelled() or answer.exception() is not None:
            return None
        result = answer.result().result
        if not isinstance(result, ManyRegistered) or result.unusual:
            return None
        self._leave()
        self._report("applied", self.count)
        return result.first

    def end(self) -> Sequence[Outcome]:
        """Returns the outcome of each part of a write that is over. A rejection is an error."""
        answer = self._leave()
        outcomes: list[Outcome]
        wanted = self.count - len(self._given_up)
        if answer.cancelled():
            self._report("cancelled", wanted)
            return [None] * self.count
        if isinstance(error := answer.exception(), errors.RendezvousError):
            self._report(error.code, wanted)
            return [None if place in self._given_up else error for place in range(self.count)]
        results = _of_parts(self._many, answer.result()) if self._many else [answer.result()]
        outcomes, rejected = [*results], 0
        for place, applied in enumerate(results):
            if place in self._given_up:
                outcomes[place] = None
            elif isinstance(applied.result, Rejected):
                rejected += 1
                outcomes[place] = self._rejection(applied.result, applied.revision)
        self._report("applied", wanted - rejected)
        self._report("rejected", rejected)
        return outcomes

    def _rejection(self, result: Rejected, at: Revision) -> errors.RendezvousError:
        error = rejection_error(result, at)
        if isinstance(error, errors.LimitExceeded):
            self._writes.observer.limit_exceeded(result.detail)
        return error

    def _leave(self) -> asyncio.Future[Applied]:
        answer = self.answer
        self._writes.admission.proposal_ended(answer)
        del self._submitted  # the traceback of its error refers to this object
        self._build = None  # the engine has called it if the command was sent
        return answer

    def _report(self, outcome: str, count: int) -> None:
        if count:
            writes = self._writes
            seconds = writes.clock.monotonic_s() - self._started_s
            writes.observer.proposal_done(outcome, seconds, count)


def _of_parts(command: RegisterMany, applied: Applied) -> list[Applied]:
    """Returns what each part would have got as a command of its own, without the events."""
    result, branch_ids = cast("ManyRegistered", applied.result), command.branch_ids
    unusual, end = dict(result.unusual), 0
    results: list[Applied] = []
    for place, request_id in enumerate(command.request_ids):
        own = branch_ids[end : (end := end + command.counts[place])]
        found = unusual.get(place) or BranchesRegistered(request_id, own, already_existed=False)
        results.append(Applied(Revision(result.first + place), found))
    return results
