"""Tracks whose votes and acknowledgements count: the committed memberships and data directories.

A membership names one data directory for each member by a random number, its *incarnation*. A
directory that was lost kept its promises until then, and its acknowledgements may still count. The
directory that replaced it has made no promises yet. An older copy of a directory is a replacement
too: it has forgotten the promises that were made after the copy.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import pairwise

from chaos.simulation.stable_log import StableLog
from rendezvous_raft.cluster.replication.raft.log.metadata import UNNAMED, Birth
from rendezvous_raft.cluster.replication.raft.log.payloads import MEMBERSHIP, decode_membership
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import Standing


@dataclass(slots=True)
class NodeRecord:
    """One data directory of a node, as the judge knows it, across all its processes."""

    name: str
    stable: StableLog
    birth: Birth = UNNAMED
    """The origin of the directory. It is known once a process has opened it."""
    votes: dict[int, str] = field(default_factory=dict)
    """The candidate that got the vote, by term, as sent in messages."""
    term_out: int = 0
    """The highest term in a message that the node sent."""
    committed: int = 1
    """Commit index of the current process."""
    applied: int = 1
    led_out: int = 0
    """The last term in which the node sent a message as leader."""
    led_term: int = 0
    """The last term in which the node had the leader role. Its first entries may be sent earlier.
    """
    believed: dict[str, int] = field(default_factory=dict)
    """As leader: the log index up to which it considers each follower up to date."""
    heard: dict[str, int] = field(default_factory=dict)
    """The latest process of each other node that has connected to this directory, by its number."""
    predecessor: NodeRecord | None = None
    """The directory that this one replaced since the cluster was created."""
    forfeited: int = 0
    """The incarnation of an older copy. It stands for promises that the copy does not know."""

    @property
    def has_promised(self) -> bool:
        """Returns whether an earlier or later state of this node's files made promises."""
        return self.term_out > 0 or (self.predecessor is not None and self.predecessor.has_promised)

    @property
    def is_original(self) -> bool:
        """Returns whether the directory may vote and count although no membership names it."""
        forgot = self.predecessor is not None and self.predecessor.has_promised
        return self.birth.may_bootstrap and not forgot

    def speaks_for(self, incarnation: int) -> bool:
        """Returns whether a membership with this incarnation names this directory.

        If the membership names none yet, only a directory from the bootstrap of the cluster counts.
        """
        if not incarnation:
            return self.is_original
        # An older copy has the right incarnation, but has forfeited it.
        return self.birth.incarnation == incarnation != self.forfeited


class Electorate:
    """The committed memberships and the data directories of all nodes. The judge keeps it current.

    Args:
        initial_members: the first membership of the cluster.
    """

    def __init__(self, initial_members: Membership) -> None:
        self.initial_members = initial_members
        self.history = [initial_members]
        """Every committed membership, oldest first."""
        self.nodes: dict[str, NodeRecord] = {}
        """The current data directory of each node, by name."""
        self.lost: dict[str, list[NodeRecord]] = {}
        """The data directories that each node has lost, and those of its clone, by name."""
        self.named_at: dict[tuple[str, int], int] = {}
        """The index of the first committed membership that names a directory, by name and
        incarnation."""
        self._decided: dict[tuple[str, ...], None] = {initial_members.voters(): None}
        """The voters of every committed membership."""
        self._written: dict[tuple[int, int], Membership] = {}
        self._voters: tuple[Membership, list[tuple[str, int]]] = (
            initial_members,
            _voters(initial_members),
        )

    @property
    def committed(self) -> Membership:
        """Returns the newest committed membership."""
        return self.history[-1]

    def bootstrapped(self, membership: Membership, *, is_empty: bool) -> bool:
        """Records the members of the cluster in which a node begins to take part.

        Args:
            membership: the members. Those of a new cluster name the directories of its initial
                members.
            is_empty: whether the cluster that is known has not committed anything.

        Returns:
            Whether it is the known cluster, or may replace it. The latter is true only while
            nothing is committed, and if too few of the earlier initial members have their
            directories.
        """
        known = self.history[0]
        if membership.identity == known.identity:
            return True
        if known.identity:
            intact = [member for member in known.members if self.is_intact(member)]
            if not is_empty or 2 * len(intact) > len(known.members):
                return False
        self.history = [membership]
        self._names(membership, 1)
        return True

    def recovers(self, membership: Membership) -> None:
        """Records the members of a cluster that continues with the data of one member."""
        self.history = [membership]
        self._decided = {membership.voters(): None}
        self._names(membership, 1)

    def _names(self, membership: Membership, index: int) -> None:
        for member in membership.members:
            if member.incarnation:
                self.named_at.setdefault((member.name, member.incarnation), index)

    def wrote(self, index: int, term: int, payload: bytes) -> bool:
        """Records a membership that was written to a log.

        Returns whether it differs from a committed one by at most one voter. Only then do any two
        majorities share a node (thesis 4.1).
        """
        if (index, term) in self._written:
            return True
        membership = self._written[index, term] = decode_membership(payload[1:])
        voters = set(membership.voters())
        return any(len(voters.symmetric_difference(known)) <= 1 for known in self._decided)

    def has_written(self, membership: Membership) -> bool:
        """Returns whether a log has contained a membership with these voters."""
        voters = membership.voters()
        return voters in self._decided or any(
            voters == written.voters() for written in self._written.values()
        )

    def commits(self, index: int, payload: bytes) -> None:
        """Records a committed entry."""
        if payload[:1] == MEMBERSHIP:
            self.history.append(decode_membership(payload[1:]))
            self._decided[self.committed.voters()] = None
            self._names(self.committed, index)

    def promotions(self) -> int:
        """Returns how many committed changes have let a non-voter join the voters."""
        return sum(
            replace(member, standing=Standing.NON_VOTER) in before.members
            for before, after in pairwise(self.history)
            for member in after.members
            if member.standing is Standing.JOINING
        )

    def possible(self, last_committed: int) -> Iterator[Membership]:
        """Yields the committed membership and every written one that could still be committed."""
        yield self.committed
        for (index, _), membership in self._written.items():
            if index > last_committed:
                yield membership

    def replaces(self, node: NodeRecord, *, is_clone: bool = False) -> None:
        """Records that a node has a new data directory, or that a clone of the node has one."""
        before = node.predecessor = self.nodes.get(node.name)
        if is_clone:
            before = node
        else:
            self.nodes[node.name] = node
        if before is not None:
            self.lost.setdefault(node.name, []).append(before)

    def is_admitted(self, node: NodeRecord) -> bool:
        """Returns whether a vote of this directory cannot contradict a promise that was lost."""
        incarnation = node.birth.incarnation
        is_named = (node.name, incarnation) in self.named_at and incarnation != node.forfeited
        return node.is_original or is_named

    def majority(self, membership: Membership) -> int:
        """Returns how many voters are a majority."""
        return len(self.voters(membership)) // 2 + 1

    def voters(self, membership: Membership) -> list[tuple[str, int]]:
        """Returns the name and incarnation of each voter."""
        if self._voters[0] is not membership:
            self._voters = (membership, _voters(membership))
        return self._voters[1]

    def holders(self, membership: Membership, index: int, term: int) -> list[str]:
        """Returns the voters that store an entry, or did so when they lost their directory."""
        return [
            name
            for name, incarnation in self.voters(membership)
            if any(
                record.stable.holds(index, term) and record.speaks_for(incarnation)
                for record in self._records(name)
            )
        ]

    def electors(self, membership: Membership, candidate: str, term: int) -> list[str]:
        """Returns the voters that voted for a candidate, including the candidate itself."""
        return [
            name
            for name, incarnation in self.voters(membership)
            if name == candidate
            or any(
                record.votes.get(term) == candidate and record.speaks_for(incarnation)
                for record in self._records(name)
            )
        ]

    def was_held(self, name: str, index: int, of_term: int, *, term: int) -> bool:
        """Returns whether a lost directory may have acknowledged an entry in a leader's term."""
        return any(
            record.stable.term > term
            or (record.stable.term == term and record.stable.holds(index, of_term))
            for record in self.lost.get(name, ())
        )

    def is_intact(self, member: MemberConfig) -> bool:
        """Returns whether the member still has the directory that the membership names."""
        record = self.nodes.get(member.name)
        if not member.incarnation and member.standing is not Standing.VOTER:
            return True
        if record is None or not record.speaks_for(member.incarnation):
            return False
        # A directory that was replaced before it promised anything may have been an initial member.
        return bool(member.incarnation) or record.predecessor is None

    def is_settled(self) -> bool:
        """Returns whether all members have the named directories and no vote is pending."""
        settled = self.committed.is_settled()
        return settled and all(map(self.is_intact, self.committed.members))

    def _records(self, name: str) -> Iterator[NodeRecord]:
        record = self.nodes.get(name)
        if record is not None:
            yield record
        yield from self.lost.get(name, ())


def _voters(membership: Membership) -> list[tuple[str, int]]:
    return [(m.name, m.incarnation) for m in membership.members if m.standing is Standing.VOTER]
