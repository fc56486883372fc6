"""Decides which calls this node takes on, and ends those that it can no longer serve.

Every call passes here, so the blocks are classes: a generator would cost several times as much.
"""

from __future__ import annotations

import asyncio
import math
from functools import partial
from operator import methodcaller
from typing import Any

from rendezvous_raft import errors
from rendezvous_raft.cluster.node.calls import WaitQuery
from rendezvous_raft.cluster.node.ports import NodeObserver, Replicator
from rendezvous_raft.cluster.node.read_turns import ReadTurns
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.slices import Slicer, copy_of

WAIT_BYTES = 4_500
"""The memory of a parked wait on an Execute stream, which the SDK uses."""
CALL_BYTES = 25_000
"""The additional memory of a wait that has its own gRPC call or HTTP request."""
NAME_BYTES = 500
"""The additional memory for each required branch and each service of a wait."""
BLOCKED_SHARE = 0.9
"""The share of the waits' memory that blocked waits may fill. The rest serves calls that only wait
for the log, which takes a moment."""


class _Places:
    """A `with` block that counts the calls in it."""

    __slots__ = ("taken",)

    def __init__(self) -> None:
        self.taken = 0

    def __enter__(self) -> None:
        self.taken += 1

    def __exit__(self, *_: object) -> None:
        self.taken -= 1


class _EngineWait:
    """A `with` block that `interrupt` ends with an error, as `asyncio.timeout` does."""

    __slots__ = ("_all", "_reason", "_task")

    def __init__(self, all_waits: dict[_EngineWait, None]) -> None:
        self._all = all_waits
        self._reason: str | None = None
        self._task: asyncio.Task[Any] | None = asyncio.current_task()

    def __enter__(self) -> None:
        self._all[self] = None

    def interrupt(self, reason: str) -> None:
        if self._task is not None and self._reason is None:
            self._reason = reason
            self._task.cancel()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        task, self._task = self._task, None
        del self._all[self]
        if task is None or self._reason is None:
            return
        if task.uncancel() == 0 and kind is asyncio.CancelledError:
            raise errors.NotReady(f"{self._reason}; use another node") from None


class Admission:
    """Limits how many calls are in progress on this node, and refuses calls that it cannot serve.

    Calls do not queue. A call beyond a limit fails at once with `Overloaded`.
    """

    def __init__(
        self, limits: NodeLimits, observer: NodeObserver, wait_bytes_max: float = math.inf
    ) -> None:
        self._limits = limits
        self._observer = observer
        self.draining = False
        self._writes: dict[asyncio.Future[Any], int] = {}
        """The answers to the proposals in progress, each with the number of its parts."""
        self.proposals = 0
        """The sum of these numbers."""
        self._waits = _Places()
        self._wait_bytes = 0
        self._wait_bytes_max = wait_bytes_max
        self._stalled: str | None = None
        """Why this replica no longer receives changes, or None while it does."""
        self._blocked: dict[_EngineWait, None] = {}
        """The calls that wait for the engine. `stall` ends them."""
        self._slicer = Slicer()
        self.turns = ReadTurns()
        self._measured_at = -1
        self._state_bytes = 0
        """The size of the state at that revision."""
        self._limiting_member = ""
        """Whose limit has refused a registration at that revision."""

    @property
    def waits(self) -> int:
        """The waits in progress."""
        return self._waits.taken

    def limit_usage(self) -> dict[str, float]:
        """Returns the used share of each limit. Waits are limited by number and by memory."""
        limits, blocked_bytes_max = self._limits, self._wait_bytes_max * BLOCKED_SHARE
        wait_memory = self._wait_bytes / max(blocked_bytes_max, 1)
        return {
            "proposals_in_flight_max": self.proposals / limits.proposals_in_flight_max,
            "waiters_max": max(self.waits / limits.waiters_max, wait_memory),
        }

    def stall(self, reason: str | None) -> None:
        """Refuses every call, and ends those that wait for the engine. None ends that."""
        self._stalled = reason
        if reason is not None:
            # Later, so that an answer that has just arrived still counts.
            self._slicer.run_soon(map(methodcaller("interrupt", reason), copy_of(self._blocked)))
            self._slicer.run_soon(
                map(partial(_interrupt_write, reason=reason), copy_of(self._writes))
            )

    def refuse_new_calls(self) -> None:
        """Raises `Draining` or `NotReady` if the node accepts no writes, waits and streams."""
        if self.draining:
            raise errors.Draining("this node is shutting down; use another node")
        self._refuse_when_stalled()

    def _refuse_when_stalled(self) -> None:
        if self._stalled is not None:
            raise errors.NotReady(f"{self._stalled}; use another node")

    def served_by_engine(self) -> _EngineWait:
        """Returns a block that waits for the engine. Raises `NotReady` when the replica stalls."""
        self._refuse_when_stalled()
        return _EngineWait(self._blocked)

    def admit_proposal(self) -> None:
        """Raises `Draining`, `NotReady` or `Overloaded` unless the node takes another command."""
        self.refuse_new_calls()
        if self.proposals >= self._limits.proposals_in_flight_max:
            raise self._overloaded("proposals_in_flight_max")

    def has_room_for(self, parts: int) -> bool:
        """Returns whether the node takes so many more parts of a proposal."""
        is_serving = not self.draining and self._stalled is None
        return is_serving and self.proposals + parts <= self._limits.proposals_in_flight_max

    def proposal_begun(self, answer: asyncio.Future[Any], count: int) -> None:
        """Counts the parts of a proposal. If the replica stalls, it gets `OutcomeUnknown`."""
        self._writes[answer] = self._writes.get(answer, 0) + count
        self.proposals += count

    def command_withdrawn(self, answer: asyncio.Future[Any]) -> None:
        """Stops counting one part of a proposal."""
        self._writes[answer] -= 1
        self.proposals -= 1

    def proposal_ended(self, answer: asyncio.Future[Any]) -> None:
        """Undoes `proposal_begun`."""
        self.proposals -= self._writes.pop(answer)

    def refuse_growth(self, replicator: Replicator) -> None:
        """Raises `Overloaded` if the state has no room for registrations.

        Closes and expiry make room again, so they are never refused.
        """
        state, most = replicator.machine.state, replicator.state_bytes_max
        if state.revision != self._measured_at:  # many registrations arrive between two entries
            self._measured_at, self._state_bytes = state.revision, replicator.state_bytes
            self._limiting_member = ""
        used = self._state_bytes
        if used >= most:
            self._observer.limit_exceeded("state_bytes_max")
            if not self._limiting_member:
                self._limiting_member = replicator.status().member_with("state_bytes_max")
            raise errors.Overloaded(
                f"the open and recent requests take {used} bytes of memory, the limit is {most}"
                f" (state_bytes_max of {self._limiting_member}); nothing was changed. Retry when"
                " requests have been closed and have expired",
                details={"limit": "state_bytes_max", "value": str(used)},
            )

    def wait(self) -> _Places:
        """Counts a wait until the block ends. Raises `Draining`, `NotReady` or `Overloaded`."""
        self.refuse_new_calls()
        if self._waits.taken >= self._limits.waiters_max:
            raise self._overloaded("waiters_max")
        return self._waits

    def wait_begun(self) -> None:
        """Counts a wait until `wait_ended`. Raises like `wait`."""
        self.wait().taken += 1

    def wait_ended(self) -> None:
        """Undoes `wait_begun`."""
        self._waits.taken -= 1

    def take_waits(self, count: int, size_bytes: int) -> bool:
        """Counts waits that may block, each of this size. False: not all of them have room."""
        has_room = (
            self._waits.taken + count <= self._limits.waiters_max
            and self._wait_bytes + count * size_bytes <= self._wait_bytes_max * BLOCKED_SHARE
        )
        if has_room:
            self.return_waits(-count, size_bytes)
        return has_room

    def return_waits(self, count: int, size_bytes: int) -> None:
        """Undoes `take_waits` for some of the waits."""
        self._waits.taken -= count
        self._wait_bytes -= count * size_bytes

    def reserve_memory(self, size_bytes: int, *, is_blocked: bool) -> None:
        """Counts the memory of a call that must wait, until `free_memory`. Raises `Overloaded`."""
        bytes_max = self._wait_bytes_max * (BLOCKED_SHARE if is_blocked else 1)
        if self._wait_bytes + size_bytes > bytes_max:
            self._observer.limit_exceeded("waiters_max")
            raise errors.Overloaded(
                f"the waits in progress fill the {self._wait_bytes_max / 1e6:.0f} MB that this node"
                " has for them (waiters_max); nothing was changed. Retry later, or use another"
                " node. Check that the monitors are running, or give the node more memory",
                details={"limit": "waiters_max"},
            )
        self._wait_bytes += size_bytes

    def free_memory(self, size_bytes: int) -> None:
        """Undoes `reserve_memory`."""
        self._wait_bytes -= size_bytes

    def _overloaded(self, limit: str) -> errors.Overloaded:
        self._observer.limit_exceeded(limit)
        return errors.Overloaded(
            f"this node has reached its limit {limit}={getattr(self._limits, limit)}; nothing was "
            "changed. Retry later, or use another node",
            details={"limit": limit},
        )


def bytes_of_wait(query: WaitQuery, *, has_own_call: bool) -> int:
    """Estimates the memory that a wait takes while it is in progress."""
    names = len(query.required_branches) + len(query.scope.services)
    return WAIT_BYTES + CALL_BYTES * has_own_call + NAME_BYTES * names


def _interrupt_write(answer: asyncio.Future[Any], reason: str) -> None:
    if not answer.done():
        answer.set_exception(
            errors.OutcomeUnknown(
                f"{reason}; the write may have happened, so retry it on another node with the"
                " same ids"
            )
        )
