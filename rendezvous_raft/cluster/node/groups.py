"""Keeps the group memberships of this node's subscriptions in the replicated state (semantics U5).

A membership is a lease, like that of a wait (`leases.py`). It is bound to this node, renewed while
the subscription lasts, and ended with it. One command renews all memberships of a node. If the
replicated state has a member in this node's name that belongs to none of its subscriptions, the
node ends it. If a subscription has lost its membership, the node joins it again.

When a node dies, its memberships expire. Until then nobody watches the branches of its members, so
the leader ends them as soon as the node has been disconnected for one or two seconds, or removed.
It may be alive and only cut off from the leader. Then it keeps serving its subscriptions, and joins
them again once it learns that they are no longer members. Two members may then watch the same
branch for a while, which is safe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Sequence

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import groups
from rendezvous_raft.cluster.core.commands import (
    Command,
    JoinGroup,
    LeaveGroups,
    RenewMembers,
)
from rendezvous_raft.cluster.core.model import GroupKey
from rendezvous_raft.cluster.core.results import Applied, Rejected
from rendezvous_raft.cluster.node.calls import SubscriptionKey
from rendezvous_raft.cluster.node.ports import Clock, IdSource, Replicator
from rendezvous_raft.cluster.node.rejections import rejection_error
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import BranchId, SubscriberId, Tag

RENEWALS_PER_TTL = 3
MEMBERS_PER_COMMAND = 1_000
"""The most members that one command renews or ends. Larger numbers take several commands."""

Owners = dict[GroupKey, SubscriberId | None]
"""The owner of one branch in each group, or None if it has no owner."""


class GroupMembership:
    """The membership of one subscription. `GroupKeeper.leave` ends it."""

    def __init__(
        self,
        subscriber_id: SubscriberId,
        key: SubscriptionKey,
        refused: Callable[[errors.RendezvousError], None],
    ) -> None:
        self.subscriber_id = subscriber_id
        self.group: GroupKey = (key.service, key.region, key.group)
        self.tags = key.tags
        self.refused = refused
        self.proposed = False
        """Whether the replicated state may contain it."""


class GroupKeeper:
    """Joins, renews and ends memberships in the background, and finds the owner of a branch."""

    def __init__(
        self, name: str, replicator: Replicator, limits: NodeLimits, clock: Clock, ids: IdSource
    ) -> None:
        self._name = name
        self._replicator = replicator
        self._ttl_ms = limits.lease_ttl_ms
        self._clock = clock
        self._ids = ids
        self._memberships: dict[SubscriberId, GroupMembership] = {}
        self._joining: dict[SubscriberId, asyncio.Task[None]] = {}
        self._leaving: dict[SubscriberId, None] = {}
        self._ending: asyncio.Task[None] | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._renewed_s = float("-inf")

    def join(
        self, key: SubscriptionKey, refused: Callable[[errors.RendezvousError], None]
    ) -> GroupMembership:
        """Begins a membership and returns at once. Calls `refused` if the group is full."""
        membership = GroupMembership(self._ids.subscriber_id(), key, refused)
        self._memberships[membership.subscriber_id] = membership
        self._join_soon(membership)
        return membership

    def leave(self, membership: GroupMembership) -> None:
        """Ends a membership in the background."""
        del self._memberships[membership.subscriber_id]
        joining = self._joining.get(membership.subscriber_id)
        if joining is not None:
            joining.cancel()  # the command may still be waiting to be sent
        if membership.proposed:
            self._end_soon([membership.subscriber_id])

    def is_member(self, membership: GroupMembership) -> bool:
        """Returns whether the membership is in the local replica."""
        return membership.subscriber_id in self._replicator.machine.state.group_members

    def count(self, group: GroupKey) -> int:
        """Returns the number of members in a group."""
        return len(self._replicator.machine.state.groups.get(group, ()))

    def receives(
        self, membership: GroupMembership, branch_id: BranchId, tag: Tag, owners: Owners
    ) -> bool:
        """Returns whether a subscription receives a branch. Its filter must let the tag pass.

        A subscription that is not a member (yet, or any more) receives every branch, which is safe.
        Finding the owner costs one hash per member. `owners` keeps the result: pass the same
        dictionary for all subscriptions that are asked about one branch in one turn.
        """
        if not self.is_member(membership):
            return True
        group = membership.group
        if group not in owners:
            members = groups.members_of(self._replicator.machine.state, group)
            owners[group] = groups.owner_of(members, branch_id, tag)
        return owners[group] == membership.subscriber_id

    def end_members_of(self, nodes: Collection[str]) -> None:
        """Ends, in the background, all members of nodes that the leader has lost."""
        members = self._replicator.machine.state.group_members.values()
        gone = [member.subscriber_id for member in members if member.node in nodes]
        if gone:
            self._end_soon(gone)

    def keep(self) -> None:
        """Joins, renews and ends members in the background, to match the current subscriptions.

        Call it about once per second.
        """
        members = self._replicator.machine.state.group_members
        for subscriber_id, membership in self._memberships.items():
            if subscriber_id not in members:
                self._join_soon(membership)
        strays = [
            member.subscriber_id
            for member in members.values()
            if member.node == self._name and member.subscriber_id not in self._memberships
        ]
        if strays:
            self._end_soon(strays)
        due_s = self._renewed_s + self._ttl_ms / 1000 / RENEWALS_PER_TTL
        if self._memberships and self._renewing is None and self._clock.monotonic_s() >= due_s:
            self._renewed_s = self._clock.monotonic_s()
            self._renewing = asyncio.get_running_loop().create_task(self._renew())

    def state_replaced(self) -> None:
        """Cancels the proposals in flight after a snapshot was installed; `keep` repeats them.

        The snapshot may contain their effect, and then nothing answers them.
        """
        for task in (*self._joining.values(), self._renewing, self._ending):
            if task is not None:
                task.cancel()
        self._renewing = self._ending = None

    async def close(self) -> None:
        """Blocks until the last members have been ended, or that has failed.

        Call it after every subscription has ended.
        """
        self._begin_to_end()
        for task in (*self._joining.values(), self._renewing):
            if task is not None:
                task.cancel()
        tasks = (*self._joining.values(), self._renewing, self._ending)
        await asyncio.gather(*[task for task in tasks if task], return_exceptions=True)

    # In the background

    def _join_soon(self, membership: GroupMembership) -> None:
        subscriber_id = membership.subscriber_id
        if subscriber_id not in self._joining:
            membership.proposed = True
            task = asyncio.get_running_loop().create_task(self._join(membership))
            self._joining[subscriber_id] = task
            task.add_done_callback(lambda _: self._joining.pop(subscriber_id))

    async def _join(self, membership: GroupMembership) -> None:
        applied = await self._propose(
            JoinGroup(
                self._ids.command_id(),
                membership.subscriber_id,
                *membership.group,
                membership.tags,
                self._name,
                self._ttl_ms,
            )
        )
        if applied is not None and isinstance(applied.result, Rejected):
            membership.proposed = False
            membership.refused(rejection_error(applied.result, applied.revision))

    def _end_soon(self, subscriber_ids: Sequence[SubscriberId]) -> None:
        self._leaving.update(dict.fromkeys(subscriber_ids))
        if self._ending is None:
            # Wait for the end of this turn, because others may leave in it too.
            asyncio.get_running_loop().call_soon(self._begin_to_end)

    def _begin_to_end(self) -> None:
        if self._leaving and self._ending is None:
            self._ending = asyncio.get_running_loop().create_task(self._end())

    async def _end(self) -> None:
        try:
            while self._leaving:
                taken = tuple(self._leaving)[:MEMBERS_PER_COMMAND]
                # If this command is lost, `keep` finds the members again.
                await self._propose(LeaveGroups(self._ids.command_id(), taken))
                for subscriber_id in taken:
                    self._leaving.pop(subscriber_id, None)
        finally:
            if self._ending is asyncio.current_task():
                self._ending = None

    async def _renew(self) -> None:
        try:
            for part in _parts(tuple(self._memberships)):
                command = RenewMembers(self._ids.command_id(), part, self._ttl_ms)
                if await self._propose(command) is None:
                    self._renewed_s = float("-inf")
        finally:
            if self._renewing is asyncio.current_task():
                self._renewing = None

    async def _propose(self, command: Command) -> Applied | None:
        # A short deadline, so that a lost answer does not delay the next command for long.
        deadline_s = self._clock.monotonic_s() + self._ttl_ms / 1000 / RENEWALS_PER_TTL
        try:
            return await self._replicator.propose(command, deadline_s=deadline_s)
        except errors.RendezvousError:
            return None


def _parts(subscriber_ids: tuple[SubscriberId, ...]) -> Iterator[tuple[SubscriberId, ...]]:
    for start in range(0, len(subscriber_ids), MEMBERS_PER_COMMAND):
        yield subscriber_ids[start : start + MEMBERS_PER_COMMAND]
