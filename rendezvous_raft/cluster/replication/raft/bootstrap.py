"""How a new data directory bootstraps a cluster, or joins an existing one.

A new directory knows its random number, and the names in its settings. It exchanges handshakes with
all of these nodes, and so learns what they know. There are two ways out:

- *It bootstraps a cluster*, together with all other members on the list, if all of them are new.
  Each node hashes the name of the cluster and all directory numbers into the cluster's identity,
  and sends the result in another handshake. The node bootstraps the cluster when the latest
  handshake of every other member shows the same identity. With fewer members, or without the second
  round, one emptied directory would be enough to bootstrap a second cluster beside living data.
  `tests/cluster/replication/test_bootstrap.py` tries every order of events.
- *An existing cluster admits it.* The leader learns the number of the directory from a handshake,
  writes it into the membership, and a member sends the new members as an invitation.

Until then the node neither votes nor stores an entry: there is no Raft member at all.

A new directory cannot know whether a member that does not answer has data. So it waits. An operator
who knows that the silent members never had any says so with `rendezvous cluster init`.

Non-voters on the list are initial members like all others, because they may have data too. All
initial members must agree on who they are: nodes that count different majorities could elect two
leaders.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.raft.links.handshakes import NOT_LISTED, Handshake
from rendezvous_raft.cluster.replication.raft.links.messages import FrameError
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth, Epoch
from rendezvous_raft.cluster.replication.raft.log.payloads import MembershipError, decode_membership
from rendezvous_raft.protocol.limits import TOO_SMALL, NodeLimits
from rendezvous_raft.protocol.membership import MEMBERS_MAX, MemberConfig, Membership
from rendezvous_raft.types import NodeName, Standing


class Bootstrap:
    """Decides from handshakes when a directory that is not admitted yet becomes a member.

    It implements `links.port.HandshakePolicy` until then. `Gatekeeper` takes over afterwards.

    Args:
        member: this node, as others reach it.
        listed: the members in the settings of this node, including itself.
        cluster_id: the name of the cluster.
        birth: the number of the directory, and whether it may bootstrap a cluster.
        identity: the cluster whose log the directory contains; 0 if it is empty.
        epoch: this run of the directory.
        problem_with: returns why a member cannot be reached, or None.
        has_news: called when this node has something new to say to the others.
        joined: called with the members when this directory is admitted. They contain the identity
            of the cluster, and the number of this directory. Returns whether that is on disk; if
            not, the next handshake tries again.
        command_version: the highest version of commands that this node can apply.
        state_bytes_max: how large the state may get on this node.
    """

    def __init__(
        self,
        member: MemberConfig,
        listed: Membership,
        cluster_id: str,
        *,
        birth: Birth,
        identity: int,
        epoch: Epoch,
        problem_with: Callable[[NodeName], str | None],
        has_news: Callable[[], None],
        joined: Callable[[Membership, Birth], bool],
        command_version: int = 1,
        state_bytes_max: int = NodeLimits().state_bytes_max,
    ) -> None:
        self._state_bytes_max = state_bytes_max
        self._command_version = command_version
        self._member = member
        self._listed = listed
        self._names = listed.names()
        self._voters = listed.voters()
        self._list_hash = _hash(map(_label, listed.members))
        self._cluster_id = cluster_id
        self._birth = birth
        self._identity = identity
        self._epoch = epoch
        self._problem_with = problem_with
        self._has_news = has_news
        self._joined = joined
        self._heard: dict[str, Handshake] = {}
        """The latest handshake of each other node. It may be out of date forever."""
        self._ordered_absent: frozenset[str] = frozenset()
        """Members that have no data, as an operator told this node."""
        self._is_over = False

    # Handshakes

    def handshake_for(self, receiver: NodeName, directory: int = 0) -> Handshake:
        """See `HandshakePolicy.handshake_for`."""
        del receiver, directory  # only a member knows the directories of others
        initial_members = self._initial_members()
        return Handshake(
            self._member.name,
            self._member.raft_address,
            self._birth,
            identity=self._identity,
            is_member=False,
            epoch=self._epoch,
            listed=self._list_hash,
            absent=sum(1 << self._names.index(name) for name in self._ordered_absent),
            proposal=0 if initial_members is None else initial_members.identity,
            command_version=self._command_version,
            state_bytes_max=self._state_bytes_max,
        )

    def check_caller(self, caller: Handshake) -> None:
        """Notes a handshake. A node that is not admitted accepts no Raft messages.

        Another cluster may still dial this address, for an earlier node of the same name. So a
        member only counts when it answers where the settings say.
        """
        if not (caller.is_member and self._birth.may_bootstrap):
            self.hear(caller)

    def answered(self, peer: Handshake) -> None:
        """See `HandshakePolicy.answered`."""
        self.hear(peer)

    def hear(self, handshake: Handshake) -> None:
        """Remembers a node's handshake, and bootstraps the cluster if all members agree."""
        if handshake.name not in self._names:
            if len(self._heard) >= MEMBERS_MAX:
                return
            handshake = replace(handshake, absent=0)  # no operator told it who is absent here
        before = self.handshake_for(self._member.name)
        self._heard[handshake.name] = handshake
        self.bootstrap_if_agreed()
        if not self._is_over and self.handshake_for(self._member.name) != before:
            self._has_news()

    def invited(self, membership: bytes) -> None:
        """Joins the cluster that has admitted this directory. Raises `FrameError`."""
        try:
            members = decode_membership(membership)
        except MembershipError as error:
            raise FrameError(str(error)) from error
        own = members.find(self._member.name)
        if not members.identity or own is None or own.incarnation != self._birth.incarnation:
            raise FrameError("the invitation is for another data directory")
        if self._identity not in (0, members.identity):
            raise FrameError(f"this directory belongs to cluster {self._identity:016x}")
        self._finish(members, replace(self._birth, may_bootstrap=False))

    def _finish(self, members: Membership, birth: Birth) -> None:
        if not self._is_over:
            self._is_over = self._joined(members, birth)

    # Bootstrap

    def bootstrap_if_agreed(self) -> None:
        """Bootstraps the cluster if every initial member proposes the same one."""
        initial_members = self._initial_members()
        if initial_members is not None and all(
            self._heard[member.name].proposal == initial_members.identity
            for member in initial_members.members
            if member.incarnation and member.name != self._member.name
        ):
            self._finish(initial_members, self._birth)

    def _initial_members(self) -> Membership | None:
        """Returns the members and the identity that this node would bootstrap now.

        Returns None if it does not know enough, or if there may be a cluster already.
        """
        if not self._may_bootstrap() or self.knows_cluster:
            return None
        absent = self._absent()
        initial_members = Membership((replace(self._member, incarnation=self._birth.incarnation),))
        for member in self._listed.members:
            handshake = self._heard.get(member.name)
            if member.name in absent:
                # It still counts for the quorum, so two halves cannot bootstrap a cluster each.
                initial_members = initial_members.with_member(member)
            elif handshake is not None and self._can_bootstrap_with(handshake):
                number, address = handshake.birth.incarnation, handshake.address
                initial_members = initial_members.with_member(
                    replace(member, incarnation=number, raft_address=address)
                )
            elif member.name != self._member.name:
                return None
        numbers = [
            text for m in initial_members.members for text in (_label(m), str(m.incarnation))
        ]
        return replace(initial_members, identity=_hash((self._cluster_id, *numbers)))

    def _may_bootstrap(self) -> bool:
        return self._birth.may_bootstrap and not self._identity

    def _can_bootstrap_with(self, handshake: Handshake) -> bool:
        return (
            handshake.birth.may_bootstrap
            and not handshake.identity
            and handshake.listed == self._list_hash
        )

    def _absent(self) -> frozenset[str]:
        """Returns the members that have no data, as an operator told this node or another one.

        This node must not reach them either.
        """
        if self._ordered_absent:
            return self._ordered_absent
        for handshake in self._heard.values():
            absent = [name for bit, name in enumerate(self._names) if handshake.absent >> bit & 1]
            if (
                absent
                and handshake.listed == self._list_hash
                and all(map(self._is_missing, absent))
            ):
                return frozenset(absent)
        return frozenset()

    @property
    def knows_cluster(self) -> bool:
        """Whether there is a cluster already, which clients should ask instead of this node."""
        return bool(self._identity) or any(g.is_member for g in self._heard.values())

    # What an operator says

    def silent(self) -> tuple[str, ...]:
        """Returns the members in the settings that do not answer, or only want to join.

        Raises:
            AlreadyExists: there is a cluster, so this node bootstraps none.
        """
        if not self._may_bootstrap():
            raise errors.AlreadyExists(
                "this node joins an existing cluster and cannot bootstrap one; nothing was changed"
            )
        owners = [g.name for g in self._heard.values() if g.is_member or g.identity]
        if owners:
            raise errors.AlreadyExists(
                f"{owners[0]} already belongs to a cluster; nothing was changed"
            )
        return tuple(filter(self._is_missing, self._names))

    def bootstrap_without(self, absent: Collection[str]) -> None:
        """Bootstraps the cluster without members that never had data, once the others agree.

        They join by themselves when they start with an empty directory.

        Raises:
            InvalidArgument: a name is not in the settings, or half of the voters are missing.
            AlreadyExists: there is a cluster.
            Unavailable: not exactly the given members are missing. All three changed nothing.
        """
        silent, total = self.silent(), len(self._voters)
        unknown = [name for name in absent if name not in self._names]
        if unknown:
            raise errors.InvalidArgument.for_field(
                "without", f"{unknown[0]!r} is not in `members` in the settings of this node"
            )
        missing = sum(name in absent for name in self._voters)
        if 2 * missing >= total:
            raise errors.InvalidArgument.for_field(
                "without",
                f"names {missing} of {total} {self._voters_word()}, but a majority must answer",
            )
        if set(silent) != set(absent):
            raise errors.Unavailable(
                f"the members that do not answer are now: {', '.join(silent) or 'none'};"
                " nothing was changed"
            )
        self._ordered_absent = frozenset(absent)
        self._has_news()
        self.bootstrap_if_agreed()

    def wait_for_all(self) -> None:
        """Takes `bootstrap_without` back."""
        if not self._is_over and self._ordered_absent:
            self._ordered_absent = frozenset()
            self._has_news()

    def _is_missing(self, name: str) -> bool:
        """Returns whether a member does not answer, or only wants to join."""
        if name == self._member.name:
            return False
        handshake = self._heard.get(name)
        if handshake is None or self._problem_with(NodeName(name)) is not None:
            return True
        return not (handshake.birth.may_bootstrap or handshake.identity or handshake.is_member)

    # What operators see

    def why_waiting(self) -> str:
        """Returns why this node is not a member yet, and what to do."""
        problems = (self._problem_with(member.name) or "" for member in self._listed.members)
        return (
            next((problem for problem in problems if TOO_SMALL in problem), None)
            or self._why_not_let_in()
            or self._why_not_agreed()
            or self._whom_it_waits_for()
            or "the members are bootstrapping the cluster"
        )

    def _why_not_let_in(self) -> str | None:
        members = [handshake for handshake in self._heard.values() if handshake.is_member]
        if not members:
            return None
        name = self._member.name
        one = members[0]
        cluster = f"cluster {one.identity:016x}" if one.identity else "a cluster"
        if self._identity and one.identity not in (0, self._identity):
            return (
                f"{one.name} belongs to {cluster}, but the data of this node to cluster"
                f" {self._identity:016x}; to join, run `rendezvous server rejoin`, which keeps the"
                " old files"
            )
        if all(handshake.receiver_directory == NOT_LISTED for handshake in members):
            own = self._member
            return (
                f"{one.name} belongs to {cluster}, which does not list {name}; run `rendezvous"
                f" cluster add {name} --region {own.region} --raft-address {own.raft_address}"
                f" --grpc-address {own.grpc_address} --http-address {own.http_address}"
                f"{' --non-voter' if own.standing is Standing.NON_VOTER else ''}`"
            )
        held = [
            g.name
            for g in members
            if g.receiver_directory not in (0, NOT_LISTED, self._birth.incarnation)
        ]
        voters = len(self._voters)
        with_data = sum(g.name in self._voters or g.name not in self._names for g in members)
        if held and 2 * with_data > voters:
            return (
                f"{held[0]} says that another data directory is in use for {name}; the leader"
                " admits this directory when the other one stops. Check that no copy of"
                f" {name} runs elsewhere"
            )
        inviting = [g.name for g in members if g.receiver_directory == self._birth.incarnation]
        if inviting:
            return f"{inviting[0]} belongs to {cluster}, and invites {name}"
        if 2 * with_data <= voters:
            return (
                f"{one.name} belongs to this node's cluster, but only {with_data} of {voters}"
                f" {self._voters_word()} have its data and answer; start the others that have data."
                f" Only if their disks are lost, run `rendezvous cluster recover` for {one.name},"
                " which discards the writes that only they had"
            )
        return f"{one.name} belongs to {cluster}; waiting for its leader to let {name} in"

    def _why_not_agreed(self) -> str | None:
        for handshake in self._heard.values():
            if handshake.listed != self._list_hash:
                return (
                    f"{handshake.name} lists other members than this node; make `members` equal in"
                    " the settings of all nodes"
                )
            if not handshake.birth.may_bootstrap and handshake.name not in self._absent():
                return (
                    f"{handshake.name} only joins an existing cluster (`join` or `server rejoin`);"
                    " if there is none, run `rendezvous cluster init`"
                )
        return None

    def _whom_it_waits_for(self) -> str | None:
        silent = [
            f"{member.name} ({self._problem_with(member.name) or self._no_answer(member)})"
            for member in self._listed.members
            if member.name != self._member.name
            and member.name not in self._absent()
            and self._is_missing(member.name)
        ]
        if not silent:
            return None
        if not self._birth.may_bootstrap:
            return f"waiting for a member of the cluster to answer: {', '.join(silent)}"
        return (
            f"waiting for {', '.join(silent)}: {'it' if len(silent) == 1 else 'they'} may have this"
            " cluster's data. Start every member. Only if one is broken and never had data, run"
            " `rendezvous cluster init`"
        )

    def _no_answer(self, member: MemberConfig) -> str:
        return f"{member.raft_address}: no answer yet"

    def _voters_word(self) -> str:
        return "members" if self._voters == self._names else "voters"


def _label(member: MemberConfig) -> str:
    """Returns what initial members must agree on about a member.

    For a voter that is only its name.
    """
    return f"{member.name} non-voter" if member.standing is Standing.NON_VOTER else member.name


def _hash(texts: Iterable[str]) -> int:
    """Returns a number of 64 bits that depends on all texts, and is not 0."""
    digest = hashlib.sha256("\n".join(texts).encode()).digest()
    return int.from_bytes(digest[:8], "big") or 1
