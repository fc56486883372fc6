"""Tells which requests this node answers for, and proposes the commands of a shard's life.

The state machine refuses the writes that a shard does not own. Reads are refused here, because a
shard that lacks a request must never conclude that nothing is open.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import hand_over
from rendezvous_raft.cluster.core.commands import (
    AdoptPart,
    Command,
    CopyShardMap,
    PutShard,
    SealShard,
    SetShardNote,
)
from rendezvous_raft.cluster.core.model import State
from rendezvous_raft.cluster.core.runs import RunBranch, end_of_stretch
from rendezvous_raft.cluster.core.shards import owns
from rendezvous_raft.cluster.node.admission import Admission
from rendezvous_raft.cluster.node.calls import Freshness
from rendezvous_raft.cluster.node.freshness import become_fresh, identity_for
from rendezvous_raft.cluster.node.ports import Clock, IdSource, Replicator
from rendezvous_raft.cluster.node.rejections import wrong_shard
from rendezvous_raft.cluster.node.writes import Writes
from rendezvous_raft.errors import BranchNotFound
from rendezvous_raft.protocol.shard_map import ANY_REQUEST, HOME, Shard, ShardMap, is_generated
from rendezvous_raft.types import BranchId, identity_text

_NO_SHARDS = ShardMap()


class Shards:
    """This node as a member of a shard. A single cluster is a home shard with an empty map."""

    def __init__(
        self,
        replicator: Replicator,
        clock: Clock,
        ids: IdSource,
        admission: Admission,
        writes: Writes,
    ) -> None:
        self._replicator = replicator
        self._clock = clock
        self._ids = ids
        self._admission = admission
        self._writes = writes

    @property
    def name(self) -> str:
        """The name of this node's shard."""
        sharding = self._replicator.machine.state.sharding
        return HOME if sharding is None else sharding.name

    @property
    def map(self) -> ShardMap:
        """The newest map that this node has."""
        sharding = self._replicator.machine.state.sharding
        return _NO_SHARDS if sharding is None else sharding.map

    @property
    def is_sealed(self) -> bool:
        """Whether this shard has stopped answering for good."""
        sharding = self._replicator.machine.state.sharding
        return sharding is not None and bool(sharding.sealed_at)

    def owns(self, request_id: str) -> bool:
        """Returns whether this node answers for a request."""
        return owns(self._replicator.machine.state.sharding, request_id)

    def identity_for(self, request_id: str) -> int:
        """Returns the identity under which this node answers for a request. 0: it does not."""
        return identity_for(self._replicator, request_id)

    def refuse_foreign(self, request_id: str) -> None:
        """Raises `WrongShard` unless this node answers for a request."""
        if not owns(self._replicator.machine.state.sharding, request_id):
            raise wrong_shard(request_id)

    def check_close(self, request_id: str, branch_id: str) -> None:
        """Refuses a close that names a request of another shard, or not that of its branch.

        Two shards can hold the same chosen branch id. After a hand-over, one of them is left.
        A generated id is unique, so its close may name only the shard.
        """
        self.refuse_foreign(request_id)
        own = self._replicator.machine.state.branches.request_of(BranchId(branch_id))
        if own not in (None, request_id) and not (
            request_id.startswith(ANY_REQUEST) and is_generated(branch_id)
        ):
            raise BranchNotFound(
                f"branch {branch_id} belongs to another request; nothing was changed"
            )

    def check_closes(self, request_ids: tuple[str, ...], branch_ids: tuple[BranchId, ...]) -> None:
        """Calls `check_close` for each close that names a request, but only once for a run."""
        index, end = self._replicator.machine.state.branch_index, 0
        while (start := end) < len(branch_ids):
            end = end_of_stretch(index.get, branch_ids, start)
            named, own, run = (
                request_ids[start:end],
                branch_ids[start:end],
                index.get(branch_ids[start]),
            )
            if type(run) is RunBranch and named == run.requests_of(own):
                named, own = named[:1], own[:1]  # the members of a run are of one shard
            for request_id, branch_id in zip(named, own, strict=True):
                if request_id:
                    self.check_close(request_id, branch_id)

    async def count_uses(self, branch_ids: Iterable[BranchId], *, deadline_s: float) -> list[int]:
        """Returns for each id how many requests of this shard a close could be meant for."""
        self._admission.refuse_new_calls()
        state = await self.read(deadline_s=deadline_s)
        self.refuse_when_sealed()  # the home shard may have adopted the same requests
        return [
            (one in state.branches) + (one in state.expired_branches) or int(one in state.look_ups)
            for one in branch_ids
        ]

    def is_duplicated(self, branch_id: BranchId) -> bool:
        """Returns whether a hand-over has left both a branch and a tombstone with this id."""
        state = self._replicator.machine.state
        return branch_id in state.branches and branch_id in state.expired_branches

    def refuse_when_sealed(self) -> None:
        """Raises `WrongShard` on a sealed shard."""
        if self.is_sealed:
            raise wrong_shard("")

    async def read(self, *, deadline_s: float) -> State:
        """Returns the state with every acknowledged change. Use it before any `await`."""
        await become_fresh(self._replicator, self._admission, Freshness(), deadline_s)
        return self._replicator.machine.state

    async def put(self, shard: Shard, expected_version: int, *, deadline_s: float) -> None:
        """Adds a shard to the map or changes it. Raises `AlreadyExists` for another version."""
        command = PutShard(self._ids.command_id(), expected_version, shard, self._clock.wall_ms())
        await self._propose(command, deadline_s)

    async def set_note(self, note: str, expected: str, *, deadline_s: float) -> None:
        """Replaces the scaler's note. Raises `AlreadyExists` if it is not the expected one."""
        await self._propose(SetShardNote(self._ids.command_id(), expected, note), deadline_s)

    async def copy_map(self, shard_map: ShardMap, *, deadline_s: float) -> None:
        """Stores a copy of the map. The first one makes this cluster a shard."""
        command = CopyShardMap(self._ids.command_id(), shard_map, self._replicator.identity)
        await self._propose(command, deadline_s)

    async def hand_over(
        self, name: str, first_part: int, *, deadline_s: float
    ) -> AsyncGenerator[bytes]:
        """Seals this shard by the deadline, and yields its parts from a number on."""
        if not (self.is_sealed and self.name == name):
            await self._propose(SealShard(self._ids.command_id(), name), deadline_s)
        # What the parts contain is frozen, so a snapshot may replace this state in the meantime.
        for number, part in enumerate(hand_over.parts(self._replicator.machine.state)):
            if number >= first_part:
                yield part
            self._admission.refuse_new_calls()
            await asyncio.sleep(0)

    async def adopt(self, part: bytes, *, deadline_s: float) -> None:
        """Takes over one part of a sealed shard."""
        await self._propose(
            AdoptPart(self._ids.command_id(), part, self._clock.wall_ms()), deadline_s
        )

    async def _propose(self, command: Command, deadline_s: float) -> None:
        """Replicates a command."""
        state = await self.read(deadline_s=deadline_s)
        # A restored cluster first has to note what it cannot know. A sealed one lacks nothing.
        own = identity_text(self._replicator.identity)
        if state.past is None or (state.past.identity != own and not self.is_sealed):
            raise errors.Unavailable(
                "the cluster is not ready for shards; nothing was changed. Repeat the call in a"
                " second"
            )
        await self._writes.begin(command, deadline_s).result()
