"""Makes the responses to registrations, with their hints at mistyped names and wrong clocks."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, TypeVar

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.core.past import ULID_LEN, split_branch_id
from rendezvous_raft.cluster.core.results import Applied, BranchesRegistered
from rendezvous_raft.cluster.server.api import answers
from rendezvous_raft.protocol.limits import CLOCK_SKEW_MS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rendezvous_raft.cluster.node.calls import BranchRegistration, UnannouncedName
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.node.writes import Outcome
    from rendezvous_raft.types import BranchId, Revision

ResponseT = TypeVar("ResponseT", pb.RegisterBranchResponse, pb.RegisterBranchesResponse)
_names_of = attrgetter("service", "regions", "monitored")
_TIME_IN_ID = slice(-ULID_LEN, 8 - ULID_LEN)
"""The digits of a generated branch id that tell its time to the second."""


class Responses:
    """Makes the responses to registrations that end together. Use it before any `await`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._now_ms = node.clock.wall_ms()
        self._unannounced: dict[tuple[object, ...], tuple[UnannouncedName, ...]] = {}
        """By the names of the branches. Most registrations have the same."""
        self._right_times: set[str] = set()
        """The beginnings of the ULIDs that were found to be near the present."""

    def fill(
        self,
        response: ResponseT,
        registration: BranchRegistration,
        result: BranchesRegistered,
        at: Revision,
    ) -> ResponseT:
        """Fills in the result, and what hints at a mistyped name or a wrong clock (N3, T4.1)."""
        node, branches = self._node, registration.branches
        response.request_id, response.revision = result.request_id, at
        if isinstance(response, pb.RegisterBranchResponse):
            response.branch_id = result.branch_ids[0]
        else:
            response.branch_ids.extend(result.branch_ids)
        if result.already_existed:
            response.already_existed = True
        names = tuple(map(_names_of, branches))
        if (unannounced := self._unannounced.get(names)) is None:
            unannounced = self._unannounced[names] = node.names.of_branches(branches)
        if unannounced:
            answers.add_unannounced(response, unannounced)
        if self._has_wrong_time(result.branch_ids[0]):
            response.node_time.FromMilliseconds(self._now_ms)
        response.cluster_identity = node.shards.identity_for(registration.request_id)
        return response

    def is_usual(self, outcome: Outcome) -> bool:
        """Returns whether a registration has added branches, and its client's clock is right."""
        return (
            isinstance(outcome, Applied)
            and isinstance(result := outcome.result, BranchesRegistered)
            and not (result.already_existed or self._has_wrong_time(result.branch_ids[0]))
        )

    def have_right_times(self, branch_ids: Iterable[BranchId]) -> bool:
        """Returns whether the clock of the client was right for all of these branches."""
        by_time = {branch_id[_TIME_IN_ID]: branch_id for branch_id in branch_ids}
        return not any(map(self._has_wrong_time, by_time.values()))

    def _has_wrong_time(self, branch_id: BranchId) -> bool:
        if (time_text := branch_id[_TIME_IN_ID]) not in self._right_times:
            _, written_ms = split_branch_id(branch_id)
            if written_ms and abs(self._now_ms - written_ms) > CLOCK_SKEW_MS_MAX:
                return True
            if written_ms:
                self._right_times.add(time_text)
        return False
