"""Group commit: proposals that arrive together travel as one log entry.

A proposal is one command with a deadline and an answer. A command that serves several callers has
as many parts, and the limits and counts of this module take each part as a command.

When a batch leaves. Proposals are batched at the end of a loop iteration, or after the short pause
that `pace.py` asks for. Up to `entries_in_flight_max` batches may follow each other.
While the cluster has a queue, batches that are not full also keep `interval_s` between them.

Proposals that nobody waits for leave with the next batch of others, or `entry_delay_ms_max` after
the previous one. So the first one after a quiet time leaves at once. After a batch with several
commands, the delay is `entry_delay_factor_max` times as long. `hurry` suspends the delay.

How a batch ends. This node applies the entry, and recognises it by its origin and sequence number.
Or the deadlines of all its proposals pass.

What a client learns at its deadline. While a proposal waits in the queue, it is certainly not
applied. After the engine took its batch, it may be in somebody's log, until the engine reports that
it is not. After a change of leader, or a broken connection to the leader, batches in flight are
sent again. Commands carry ids, so a command takes effect once even if it is in the log twice
(semantics G2, 5.3). The first copy that is applied answers the client.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.pace import Pace
from rendezvous_raft.protocol.consensus import HURRY_S, Clock
from rendezvous_raft.protocol.limits import COMMAND_BYTES_MAX, NodeLimits

TIMER_PRECISION_S = 0.001
"""Timers of uvloop may run this much too early."""


@dataclass(slots=True, eq=False)
class Proposal:
    """An encoded command, the deadline of its clients, and its answer. Implements `Submitted`."""

    queue: GroupCommit
    encoded: bytes
    parts: int
    queued_s: float
    deadline_s: float
    answer: asyncio.Future[Any]
    encode: Callable[[Any], bytes]
    reduced: list[object] = field(default_factory=list)
    """The replacements of the command that the queue has not taken over yet."""
    build: Callable[[], Any] | None = None
    added_bytes: int = 0
    """Makes the command after it has grown, and by about how much it exceeds `encoded`."""
    sendings: int = 0
    """How many of its sendings may be in a log."""

    @property
    def submitted(self) -> bool:
        """Whether it may be in a log."""
        return self.sendings > 0

    @property
    def is_queued(self) -> bool:
        """See `Submitted.is_queued`."""
        return not (self.sendings or self.answer.done())

    @property
    def size_bytes(self) -> int:
        """What it counts against the limits."""
        return len(self.encoded) + self.added_bytes

    def reduce(self, command: object) -> None:
        """See `Submitted.reduce`."""
        self.reduced.append(command)

    def grow(
        self,
        build: Callable[[], Any],
        parts: int,
        size_bytes: int,
        deadline_s: float,
        *,
        may_delay: bool,
    ) -> bool:
        """See `Submitted.grow`."""
        if not self.queue.take_more(parts, size_bytes, deadline_s, may_delay=may_delay):
            return False
        self.build, self.deadline_s = build, deadline_s
        self.parts += parts
        self.added_bytes += size_bytes
        return True


@dataclass(slots=True, eq=False)
class Batch:
    """The proposals of one log entry."""

    sequence: int
    proposals: list[Proposal] = field(default_factory=list)
    count: int = 0
    """The sum of their parts."""
    sent_s: float = 0.0

    def commands(self) -> list[bytes]:
        """Returns the encoded commands in their order."""
        return [proposal.encoded for proposal in self.proposals]

    def mark_sent(self) -> None:
        """Notes that the engine took the batch, which may be in a log from now on."""
        for proposal in self.proposals:
            proposal.sendings += 1

    def mark_returned(self) -> None:
        """Notes that the last sending is certainly in no log."""
        for proposal in self.proposals:
            proposal.sendings -= 1


Submit = Callable[[Batch], bool]
"""Hands a batch to the engine. Returns False if the batch was not taken and is in no log."""


class GroupCommit:
    """Collects proposals into batches and hands them to the engine.

    The engine calls `wake` when it may accept batches again, `returned` when a batch is certainly
    in no log, `resend` when batches may have been lost, and `applied` when this node applied one.

    Args:
        submit: hands a batch to the engine.
        limits: limits of this node.
        clock: the time.
        why_waiting: returns the error for proposals whose deadline passes before they were sent.
    """

    def __init__(
        self,
        submit: Submit,
        *,
        limits: NodeLimits,
        clock: Clock,
        why_waiting: Callable[[], errors.RendezvousError],
    ) -> None:
        self._submit = submit
        self._limits = limits
        self._clock = clock
        self._why_waiting = why_waiting
        self._waiting: list[Proposal] = []
        self._queued = 0
        """The commands of these proposals."""
        self._in_flight: dict[int, Batch] = {}
        self._again: dict[int, None] = {}
        """Sequence numbers of the batches in flight that must be sent again."""
        self._count = 0
        self._bytes = 0
        """Of the commands in the queue and in flight."""
        self._sequence = 0
        self._scheduled = False
        self._pace = Pace(limits)
        self.interval_s = 0.0
        """See `Replicator.space_entries`."""
        self._was_full = False
        """Whether the newest batch was full, so that proposals stayed in the queue."""
        self._is_awaited = False
        """Whether somebody waits for a proposal in the queue."""
        self._hurried_until_s = float("-inf")
        self._delay: asyncio.TimerHandle | None = None
        self._pause: asyncio.TimerHandle | None = None
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        """Returns the number of commands in the queue and in flight."""
        return self._count

    @property
    def size_bytes(self) -> int:
        """The size of the commands in the queue and in flight."""
        return self._bytes

    @property
    def delay_s(self) -> float:
        """The time between two batches that nobody waits for, at present."""
        is_hurried = self._clock.monotonic_s() < self._hurried_until_s
        factor = self._limits.entry_delay_factor_max if self._pace.size > 1 else 1
        return 0.0 if is_hurried else factor * self._limits.entry_delay_ms_max / 1000

    def hurry(self) -> None:
        """Delays no proposal for `HURRY_S`."""
        self._hurried_until_s = self._clock.monotonic_s() + HURRY_S
        self.wake()

    def submit(
        self,
        command: Any,
        deadline_s: float,
        *,
        encode: Callable[[Any], bytes] = bytes,
        may_delay: bool = False,
        parts: int = 1,
    ) -> Proposal:
        """Queues a command. See `Replicator.submit`."""
        encoded = encode(command)
        self._check_room(len(encoded), parts)
        answer = asyncio.get_running_loop().create_future()
        now_s = self._clock.monotonic_s()
        proposal = Proposal(self, encoded, parts, now_s, deadline_s, answer, encode)
        self._waiting.append(proposal)
        self._count_queued(parts, len(encoded))
        self._send_when_due(deadline_s, may_delay=may_delay)
        return proposal

    def take_more(self, parts: int, size: int, deadline_s: float, *, may_delay: bool) -> bool:
        """Counts the parts by which a queued proposal grows. Returns whether they have room."""
        try:
            self._check_room(size, parts)
        except errors.RendezvousError:
            return False
        self._count_queued(parts, size)
        self._send_when_due(deadline_s, may_delay=may_delay)
        return True

    def _send_when_due(self, deadline_s: float, *, may_delay: bool) -> None:
        if not may_delay or deadline_s < self._pace.sent_s + 2 * self.delay_s:
            self._is_awaited = True
        if not self._scheduled and (self._delay is None or not self._may_delay()):
            self.wake()
        self._watch_deadlines()

    def _check_room(self, size: int, parts: int) -> None:
        """Raises `LimitExceeded` or `Overloaded` unless a command of this size may be queued."""
        if size > COMMAND_BYTES_MAX:
            raise errors.LimitExceeded(
                f"the command has {size} bytes, the limit is {COMMAND_BYTES_MAX};"
                " nothing was changed",
                details={"limit": "command_bytes_max", "value": str(size)},
            )
        if self._count + parts > self._limits.proposals_in_flight_max:
            raise _overloaded("proposals_in_flight_max")
        bytes_max = self._limits.proposal_bytes_in_flight_max
        room = bytes_max - self._bytes
        if room < size:  # the commands whose callers have given up do not count
            room = bytes_max - sum(p.size_bytes for p in self._proposals() if not p.answer.done())
        if room < size:
            raise _overloaded("proposal_bytes_in_flight_max")

    def _count_queued(self, parts: int, size: int) -> None:
        self._queued += parts
        self._count += parts
        self._bytes += size

    def _proposals(self) -> list[Proposal]:
        return [*self._waiting, *(p for b in self._in_flight.values() for p in b.proposals)]

    def _release(self, proposals: Sequence[Proposal]) -> None:
        """Makes room for others, when proposals are neither in the queue nor in flight any more."""
        for proposal in proposals:
            self._count -= proposal.parts
            self._bytes -= proposal.size_bytes

    def _is_wanted(self, proposal: Proposal) -> bool:
        """Encodes a queued proposal again if its parts have changed. Returns whether any remains.

        So a command that was cancelled before it was sent has no effect (G7).
        """
        if proposal.answer.done():
            self._count_queued(-proposal.parts, -proposal.size_bytes)
            return False
        if proposal.reduced:
            self._replace(proposal, proposal.reduced[-1])
        elif proposal.build:
            self._replace(proposal, proposal.build())
        return True

    def _replace(self, proposal: Proposal, command: object) -> None:
        encoded, withdrawn = proposal.encode(command), len(proposal.reduced)
        self._count_queued(-withdrawn, len(encoded) - proposal.size_bytes)
        proposal.encoded, proposal.build, proposal.added_bytes = encoded, None, 0
        proposal.parts -= withdrawn
        proposal.reduced.clear()

    def wake(self) -> None:
        """Sends waiting proposals at the end of this loop iteration."""
        if not self._scheduled and (self._waiting or self._again):
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._scheduled = False
        self._send_again()
        while self._waiting and not self._again and self._may_send():
            batch = self._next_batch()
            if not batch.proposals:
                return
            if not self._submit(batch):
                self._put_back(batch)
                return
            self._in_flight[batch.sequence] = batch
            batch.sent_s = self._clock.monotonic_s()
            self._pace.sent(batch.sent_s, size=batch.count)
            batch.mark_sent()

    def _may_send(self) -> bool:
        """Returns whether another batch may leave now. Sets a timer if it is only too early."""
        if self._may_delay():
            left_s = self._pace.sent_s + self.delay_s - self._clock.monotonic_s()
            if left_s > TIMER_PRECISION_S:
                if self._delay is None:
                    self._delay = asyncio.get_running_loop().call_later(left_s, self._delay_ended)
                return False
        if len(self._in_flight) >= self._limits.entries_in_flight_max:
            return False
        due_s = self._pace.due_s(
            queued=self._queued,
            oldest_s=self._waiting[0].queued_s,
            in_flight=len(self._in_flight),
            is_full=self._was_full,
        )
        if self.interval_s and not self._is_full():
            due_s = max(due_s, self._pace.sent_s + self.interval_s)
        wait_s = due_s - self._clock.monotonic_s()
        if wait_s <= TIMER_PRECISION_S / 2:  # uvloop would spin instead of sleeping
            return True
        if self._pause is None:
            self._pause = asyncio.get_running_loop().call_later(wait_s, self._pause_ended)
        return False

    def _may_delay(self) -> bool:
        return not (self._is_awaited or self._is_full()) and self.delay_s > 0

    def _is_full(self) -> bool:
        return self._was_full or self._queued >= self._limits.entry_commands_max

    def _delay_ended(self) -> None:
        self._delay = None
        self._flush()

    def _pause_ended(self) -> None:
        self._pause = None
        self._flush()

    def _next_batch(self) -> Batch:
        """Takes the oldest proposals whose clients still wait, within the limits of an entry."""
        self._sequence += 1
        batch = Batch(self._sequence)
        size = taken = 0
        for proposal in self._waiting:
            if self._is_wanted(proposal):
                if batch.proposals and (
                    batch.count + proposal.parts > self._limits.entry_commands_max
                    or size + len(proposal.encoded) > self._limits.entry_bytes_max
                ):
                    break
                size += len(proposal.encoded)
                batch.count += proposal.parts
                batch.proposals.append(proposal)
            taken += 1
        del self._waiting[:taken]
        self._queued -= batch.count
        self._was_full = bool(self._waiting)
        self._is_awaited &= self._was_full
        return batch

    def _put_back(self, batch: Batch) -> None:
        self._waiting[:0] = batch.proposals
        self._queued += batch.count
        self._is_awaited = True

    def applied(self, sequence: int, answers: Sequence[Any]) -> None:
        """Answers the proposals of a batch that this node has applied."""
        batch = self._in_flight.pop(sequence, None)
        if batch is None:
            return
        self._release(batch.proposals)
        now_s = self._clock.monotonic_s()
        self._pace.answered(now_s, took_s=now_s - batch.sent_s, expected=self._queued + batch.count)
        if len(answers) != len(batch.proposals):
            raise ValueError(f"{len(answers)} results for {len(batch.proposals)} commands")
        for proposal, answer in zip(batch.proposals, answers, strict=True):
            if not proposal.answer.done():
                proposal.answer.set_result(answer)
        self.wake()

    def returned(self, sequence: int) -> None:
        """Puts a batch back into the queue, because its last sending is certainly in no log.

        The engine calls `wake` when the batch can be sent again.
        """
        batch = self._in_flight.pop(sequence, None)
        if batch is not None:
            batch.mark_returned()
            self._put_back(batch)

    def resend(self) -> None:
        """Sends every batch in flight again, for example after a change of leader.

        A batch that the engine does not take now is offered again at each `wake`, and ten times a
        second, before any new batch.
        """
        self._pace.forget_leader()
        self._again = dict.fromkeys(self._in_flight)
        self._send_again()

    def _send_again(self) -> None:
        for sequence in list(self._again):
            batch = self._in_flight.get(sequence)
            if batch is not None:
                if not self._submit(batch):
                    return
                batch.mark_sent()
            del self._again[sequence]

    def fail_all(self, error: errors.RendezvousError, unknown: errors.RendezvousError) -> None:
        """Fails all proposals: with `unknown` if they may be in a log, else with `error`."""
        proposals = self._proposals()
        self._waiting.clear()
        self._queued = 0
        self._in_flight.clear()
        self._again.clear()
        self._release(proposals)
        for proposal in proposals:
            if not proposal.answer.done():
                proposal.answer.set_exception(unknown if proposal.submitted else error)
        for timer in (self._timer, self._pause, self._delay):
            if timer is not None:
                timer.cancel()
        self._timer = self._pause = self._delay = None

    def _watch_deadlines(self) -> None:
        """Checks all deadlines ten times a second, while there are proposals."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(0.1, self._check_deadlines)

    def _check_deadlines(self) -> None:
        self._timer = None
        now_s = self._clock.monotonic_s()
        for proposal in self._waiting:
            if now_s >= proposal.deadline_s:
                self._expire(proposal)
        self._waiting = [p for p in self._waiting if self._is_wanted(p)]
        for batch in self._in_flight.values():
            for proposal in batch.proposals:
                if now_s >= proposal.deadline_s:
                    self._expire(proposal)
        # A batch whose clients are all gone no longer counts as in flight.
        for sequence in [
            s for s, b in self._in_flight.items() if all(p.answer.done() for p in b.proposals)
        ]:
            self._release(self._in_flight.pop(sequence).proposals)
        self.wake()
        if self._waiting or self._in_flight:
            self._watch_deadlines()

    def _expire(self, proposal: Proposal) -> None:
        if proposal.answer.done():
            return
        if proposal.submitted:
            proposal.answer.set_exception(
                errors.ProposalTimeout(
                    "the deadline passed while the command was in flight; it may still be applied,"
                    " retry with the same ids"
                )
            )
        else:
            proposal.answer.set_exception(self._why_waiting())


def _overloaded(limit: str) -> errors.Overloaded:
    return errors.Overloaded(
        f"this node has reached its limit {limit}; nothing was changed. Retry later, or use another"
        " node",
        details={"limit": limit},
    )
