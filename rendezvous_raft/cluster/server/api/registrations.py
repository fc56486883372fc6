"""What `RegisterBranch` and `RegisterBranches` do before and after their write.

`Execute` takes these steps for a whole message at once. The unary calls of one turn of the event
loop become one batch too, so they share a command, which every member must decode and apply.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.node.shared_writes import kind_of
from rendezvous_raft.cluster.server.api import convert
from rendezvous_raft.cluster.server.api.authorization import writer_of
from rendezvous_raft.cluster.server.api.responses import Responses, ResponseT
from rendezvous_raft.cluster.server.api.rpcs import Call, WriteSteps
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.protocol.limits import DEADLINE_SPREAD

if TYPE_CHECKING:
    from rendezvous_raft.cluster.core.results import BranchesRegistered
    from rendezvous_raft.cluster.node.calls import BranchRegistration
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.node.shared_writes import Share
    from rendezvous_raft.cluster.node.writes import Write


@dataclass(slots=True, eq=False)
class _UnaryCall:
    """A unary registration from its validation until it has an outcome."""

    registration: BranchRegistration
    deadline_s: float
    response: Any
    done: asyncio.Future[None]
    write: Write | Share | None = None
    """Set while its write is in flight."""
    place: int = 0
    """Its place in that write."""


class Registrations:
    """Converts the requests of both methods, and batches their unary calls."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._gathered: list[_UnaryCall] = []

    def steps(self) -> tuple[WriteSteps, WriteSteps]:
        """Returns the steps of `RegisterBranch`, and those of `RegisterBranches`."""
        node = self._node
        one = WriteSteps(
            self.read_one, node.begin_registrations, lambda: Responses(node), node.begin_run
        )
        return one, replace(one, read=self.read_several)

    def read_one(self, request: pb.RegisterBranchRequest, call: Call) -> BranchRegistration:
        """Validates the registration of one branch (W2)."""
        return convert.branch_registration(
            request,
            call.ids("RegisterBranch"),
            self._node.limits,
            may_delay=call.may_delay,
            caller=writer_of(call),
            is_admitted=call.is_admitted,
        )

    def read_several(self, request: pb.RegisterBranchesRequest, call: Call) -> BranchRegistration:
        """Validates the registration of several branches (W3)."""
        return convert.branches_registration(
            request,
            call.ids("RegisterBranches"),
            self._node.limits,
            may_delay=call.may_delay,
            caller=writer_of(call),
            is_admitted=call.is_admitted,
        )

    async def register(
        self, registration: BranchRegistration, call: Call, response: ResponseT
    ) -> ResponseT:
        """Blocks until a registration is applied, and fills its response."""
        node = self._node
        # An item of `Execute` must not fall behind the later writes of its stream.
        if call.sequence is not None or registration.await_registration_s:
            result, at = await node.register_branches(registration, deadline_s=call.deadline_s)
            return Responses(node).fill(response, registration, result, at)
        loop = asyncio.get_running_loop()
        if not self._gathered:
            loop.call_soon(self._propose_gathered)
        own = _UnaryCall(registration, call.deadline_s, response, loop.create_future())
        self._gathered.append(own)
        try:
            await own.done
        finally:
            if own.write is not None:  # the call was cancelled
                own.write.give_up(own.place)
            del own  # it refers to the error, whose traceback refers to this frame
        return response

    def _propose_gathered(self) -> None:
        gathered, self._gathered = self._gathered, []
        gathered.sort(key=lambda one: kind_of(one.registration))  # only neighbours form a run
        now_s = self._node.clock.monotonic_s()
        batch: list[_UnaryCall] = []
        for one in gathered:
            if batch and not may_share_deadline(batch[0].deadline_s, one.deadline_s, now_s=now_s):
                self._propose(batch)
                batch = []
            if not one.done.cancelled():
                batch.append(one)
        if batch:
            self._propose(batch)

    def _propose(self, calls: list[_UnaryCall]) -> None:
        registrations = [one.registration for one in calls]
        deadline_s = max([one.deadline_s for one in calls])
        try:
            for write in self._node.begin_registrations(registrations, deadline_s, may_share=True):
                if isinstance(write, RendezvousError):
                    _fail([calls.pop(0)], write)
                    continue
                parts, calls = calls[: write.count], calls[write.count :]
                for place, one in enumerate(parts):
                    one.write, one.place = write, place
                write.answer.add_done_callback(partial(self._end_write, parts, write))
        except Exception as fault:  # noqa: BLE001  a bug must not leave calls without an answer
            _fail(calls, fault)

    def _end_write(self, calls: list[_UnaryCall], write: Write | Share, _answer: object) -> None:
        for one in calls:
            one.write = None
        try:
            responses = Responses(self._node)
            for one, outcome in zip(calls, write.end(), strict=True):
                if isinstance(outcome, RendezvousError):
                    _fail([one], outcome)
                elif outcome is None:
                    one.done.cancel()
                elif not one.done.done():
                    result = cast("BranchesRegistered", outcome.result)
                    responses.fill(one.response, one.registration, result, outcome.revision)
                    one.done.set_result(None)
        except Exception as fault:  # noqa: BLE001  as in `_propose`
            _fail(calls, fault)


def may_share_deadline(first_s: float, other_s: float, /, *, now_s: float) -> bool:
    """Returns whether a deadline is so close to a batch's first that its call may join."""
    return abs(other_s - first_s) <= DEADLINE_SPREAD / 2 * (first_s - now_s)


def _fail(calls: list[_UnaryCall], fault: Exception) -> None:
    for one in calls:
        if not one.done.done():
            one.done.set_exception(fault)
