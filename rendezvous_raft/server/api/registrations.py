"""What `RegisterBranch` and `RegisterBranches` do before and after their write.

A unary call awaits the write between these steps. `Execute` takes them without a task.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.core.past import split_branch_id
from rendezvous_raft.protocol.limits import CLOCK_SKEW_MS_MAX
from rendezvous_raft.server.api import answers, convert
from rendezvous_raft.server.api.authorization import writer_of
from rendezvous_raft.server.api.rpcs import Call, Steps

if TYPE_CHECKING:
    from rendezvous_raft.core.results import BranchesRegistered
    from rendezvous_raft.node.calls import BranchRegistration
    from rendezvous_raft.node.node import Node
    from rendezvous_raft.node.writes import Write
    from rendezvous_raft.types import Revision

ResponseT = TypeVar("ResponseT", pb.RegisterBranchResponse, pb.RegisterBranchesResponse)


class Registrations:
    """Converts the requests and the responses of both methods."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def steps(self) -> tuple[Steps, Steps]:
        """Returns the steps of `RegisterBranch`, and those of `RegisterBranches`."""
        return (
            Steps(partial(self._begin, self.read_one), self.answer_one),
            Steps(partial(self._begin, self.read_several), self.answer_several),
        )

    def _begin(
        self, read: Callable[[Any, Call], BranchRegistration], request: Any, call: Call
    ) -> tuple[Write, BranchRegistration]:
        registration = read(request, call)
        return self._node.begin_registration(registration, call.deadline_s), registration

    def read_one(self, request: pb.RegisterBranchRequest, call: Call) -> BranchRegistration:
        """Validates the registration of one branch (W2)."""
        return convert.branch_registration(
            request,
            call.ids("RegisterBranch"),
            self._node.limits,
            may_delay=call.may_delay,
            caller=writer_of(call),
        )

    def read_several(self, request: pb.RegisterBranchesRequest, call: Call) -> BranchRegistration:
        """Validates the registration of several branches (W3)."""
        return convert.branches_registration(
            request,
            call.ids("RegisterBranches"),
            self._node.limits,
            may_delay=call.may_delay,
            caller=writer_of(call),
        )

    def answer_one(
        self, registration: BranchRegistration, result: BranchesRegistered, at: Revision
    ) -> pb.RegisterBranchResponse:
        """Returns the response of `RegisterBranch`."""
        return self._completed(answers.branch_registered(result, at), registration)

    def answer_several(
        self, registration: BranchRegistration, result: BranchesRegistered, at: Revision
    ) -> pb.RegisterBranchesResponse:
        """Returns the response of `RegisterBranches`."""
        return self._completed(answers.branches_registered(result, at), registration)

    def _completed(self, response: ResponseT, registration: BranchRegistration) -> ResponseT:
        """Adds the cluster, and what hints at a mistyped name or a wrong clock (N3, T4.1)."""
        node = self._node
        answers.add_unannounced(response, node.names.of_branches(registration.branches))
        _, written_ms = split_branch_id(registration.branches[0].branch_id)
        now_ms = node.clock.wall_ms()
        if written_ms and abs(now_ms - written_ms) > CLOCK_SKEW_MS_MAX:
            response.node_time.FromMilliseconds(now_ms)
        response.cluster_identity = node.shards.identity_for(registration.request_id)
        return response
