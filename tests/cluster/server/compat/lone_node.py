"""A node over a scripted replicator, for what takes virtual time."""

from __future__ import annotations

from support.cluster import node_over

from chaos.benches.fake_clock import LoopClock
from chaos.benches.fake_replicator import FakeReplicator
from rendezvous_raft.cluster.core.commands import NewBranch, RegisterBranches
from rendezvous_raft.types import BranchId, BranchKind, Region, RequestId, Service, Tag


class LoneNode:
    """The node, and what the cluster does without it."""

    def __init__(self) -> None:
        self.clock = LoopClock()
        self.engine = FakeReplicator(self.clock)
        self.node = node_over(self.engine, self.clock, early_release=True)

    def register(self, branch_id: str, rid: str) -> None:
        """A branch of the service `post`, open in `eu`."""
        eu = (Region("eu"),)
        branch = NewBranch(BranchId(branch_id), Service("post"), Tag(""), BranchKind.REGIONAL, eu)
        command_id = self.node.ids.command_id()
        self.engine.commit_elsewhere(RegisterBranches(command_id, RequestId(rid), (branch,), 0))
