"""The members of a cluster, and changes of them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from rendezvous_raft.types import NodeName, Region, Standing

MEMBERS_MAX = 15
"""More voters would slow down every commit without making data safer."""


@dataclass(frozen=True, slots=True)
class MemberConfig:
    """One member. Addresses are host:port."""

    name: NodeName
    region: Region
    raft_address: str
    """Where the other members reach it."""
    grpc_address: str = ""
    """Where clients reach it; shown in the status, and given to clients that need the leader."""
    http_address: str = ""
    """Where its HTTP port is; shown in the status."""
    standing: Standing = Standing.VOTER
    incarnation: int = 0
    """The number of the only data directory that may act as the member; 0 if it is not known yet.
    Another directory with the same name does not know the member's earlier votes."""


@dataclass(frozen=True, slots=True)
class Membership:
    """The members of a cluster, sorted by name. Immutable."""

    members: tuple[MemberConfig, ...]
    identity: int = 0
    """The identity of the cluster, a random 64-bit number; 0 in the memberships of versions that
    knew none."""

    def find(self, name: str) -> MemberConfig | None:
        """Returns a member, or None if there is no such name."""
        for member in self.members:
            if member.name == name:
                return member
        return None

    def names(self) -> tuple[str, ...]:
        """Returns the names of all members."""
        return tuple(member.name for member in self.members)

    def voters(self) -> tuple[str, ...]:
        """Returns the names of the members that vote."""
        return tuple(m.name for m in self.members if m.standing is Standing.VOTER)

    def is_settled(self) -> bool:
        """Returns whether all voters' directories are known, and no member waits for a vote."""
        return all(
            member.standing is Standing.NON_VOTER
            or (member.standing is Standing.VOTER and member.incarnation)
            for member in self.members
        )

    def with_member(self, member: MemberConfig) -> Membership:
        """Returns a membership with this member. It replaces one with the same name."""
        others = self.without(member.name).members
        return replace(self, members=tuple(sorted((*others, member), key=lambda each: each.name)))

    def with_members(self, members: Iterable[MemberConfig]) -> Membership:
        """Returns a membership with all of these members."""
        membership = self
        for member in members:
            membership = membership.with_member(member)
        return membership

    def without(self, name: str) -> Membership:
        """Returns a membership without this member."""
        members = tuple(member for member in self.members if member.name != name)
        return replace(self, members=members)

    def with_incarnations(self, known: Mapping[NodeName, int]) -> Membership:
        """Returns a membership with the directories that were unknown until now."""
        members = tuple(
            member
            if member.incarnation or member.name not in known
            else replace(member, incarnation=known[member.name])
            for member in self.members
        )
        return replace(self, members=members)


@dataclass(frozen=True, slots=True)
class AddMember:
    """Adds a member: as `JOINING`, to become a voter, or as `NON_VOTER`."""

    member: MemberConfig


@dataclass(frozen=True, slots=True)
class RemoveMember:
    """Removes a member."""

    name: NodeName


MembershipChange = AddMember | RemoveMember
