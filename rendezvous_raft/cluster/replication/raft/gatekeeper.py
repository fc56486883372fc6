"""Decides who may send Raft messages to a member.

Terms, log indexes and votes mean nothing outside the history of one cluster. Only a directory with
the same cluster identity is therefore welcome. Within a cluster, three kinds of directories must
not count as what they were:

- an old copy of a directory, which has forgotten what the original promised;
- a clone, which runs beside the original;
- a directory that the leader has replaced by another one.

The first two are recognised by their `Epoch`. Every member remembers on disk the newest epoch that
it heard from each directory, and refuses an older run. A directory that learns that it is one of
these gives up its membership, and asks to be let in again (`bootstrap.py`).

A caller that the membership does not name may be a leader that this member has not heard of yet
(thesis 4.1). Its certificate and the identity of the cluster do not prove that: a node that was
never added can have a certificate, and the identity is no secret. Such a caller must know the
number of this member's data directory. The number is in the log of the cluster, and members tell it
only to each other.

A directory is not admitted through a member whose TLS, roles or revocation are stronger than its
own (`tls/protection.py`). An admitted directory stays a member, so that operators can change these
settings one node at a time. The same holds for a node with too little memory for the state.
"""

from __future__ import annotations

from collections.abc import Callable

from rendezvous_raft.cluster.replication.raft.links.handshakes import NOT_LISTED, Handshake
from rendezvous_raft.cluster.replication.raft.links.messages import FrameError
from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog
from rendezvous_raft.cluster.replication.raft.log.metadata import NO_EPOCH, Epoch
from rendezvous_raft.cluster.replication.raft.log.payloads import encode_membership
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.cluster.replication.raft.shared_limits import SharedLimits
from rendezvous_raft.protocol.limits import EXPIRY_LIMITS
from rendezvous_raft.protocol.membership import MEMBERS_MAX, MemberConfig, Membership
from rendezvous_raft.types import NodeName, Standing


class Gatekeeper:
    """Builds and checks a member's handshakes. Implements `links.port.HandshakePolicy`.

    Args:
        member: this node, as others reach it.
        store: the files of its directory.
        raft: its Raft rules.
        run: the random id of this process.
        limits: the limits of this node and of its cluster.
        state_bytes: returns the estimated memory of the state.
        lost_membership: called with the reason when this directory must not act as the member any
            more.
        call: dials the unconnected peers now, so that a new directory gets its invitation.
    """

    def __init__(
        self,
        member: MemberConfig,
        store: DurableLog,
        raft: Raft,
        *,
        run: int,
        limits: SharedLimits,
        state_bytes: Callable[[], int],
        lost_membership: Callable[[str], None],
        call: Callable[[], None],
    ) -> None:
        self._member = member
        self._store = store
        self._raft = raft
        self._run = run
        self._limits = limits
        self._state_bytes = state_bytes
        self._lost_membership = lost_membership
        self._call = call
        self._heard_at = 0
        """The position of the last change of the epochs that were heard."""
        self._unadmitted: list[NodeName] = []
        """The members that were connected but not admitted at the last review."""
        self._review_due_s = 0.0

    @property
    def _identity(self) -> int:
        return self._store.metadata.identity

    def _committed(self) -> Membership:
        return self._raft.log.membership_at(self._raft.commit_index)

    # Handshakes

    def handshake_for(self, receiver: NodeName, directory: int = 0) -> Handshake:
        """See `HandshakePolicy.handshake_for`."""
        metadata, raft = self._store.metadata, self._raft
        leads = raft.is_leader and raft.has_committed_in_term
        # The receiver's number also proves that this node has the log, so it must be the newest
        # one. Only a leader must be certain, because the receiver may give up its membership.
        member = (self._committed() if leads else raft.membership).find(receiver)
        receiver_directory = NOT_LISTED if member is None else member.incarnation
        known = directory or max(receiver_directory, 0)
        return Handshake(
            self._member.name,
            self._member.raft_address,
            metadata.birth,
            identity=metadata.identity,
            leader_term=raft.term if leads else 0,
            epoch=Epoch(metadata.epoch, self._run),
            receiver_directory=receiver_directory,
            heard=(known, dict(metadata.heard).get(known, NO_EPOCH)),
            command_version=raft.host.command_version,
            state_bytes_max=self._limits.own.state_bytes_max,
            expiry=tuple(getattr(self._limits.own, name) for name in EXPIRY_LIMITS),
        )

    def check_caller(self, caller: Handshake) -> int | None:
        """See `HandshakePolicy.check_caller`."""
        if not caller.is_member:
            if self._invitation_for(caller) is not None:
                self._call()
            else:
                self._let_leader_know(caller)
            return None
        self._check_identity(caller)
        self._check_belongs(caller)
        self._learn_of_itself(caller)
        return self._remember(caller.birth.incarnation, caller.epoch, caller.name)

    def answered(self, peer: Handshake) -> bytes | None:
        """See `HandshakePolicy.answered`."""
        if not peer.is_member:
            invitation = self._invitation_for(peer)
            if invitation is None and not peer.birth.may_bootstrap:
                # A directory that may bootstrap a cluster has to call first. It may only have got
                # the address of an earlier member.
                self._let_leader_know(peer)
            return invitation
        if self._is_of_this_cluster(peer):
            self._learn_of_itself(peer)
        return None

    def invited(self, membership: bytes) -> None:
        """Refuses an invitation: this directory is admitted."""
        del membership
        raise FrameError("this node is a member already")

    # Directories that are not admitted

    def _invitation_for(self, peer: Handshake) -> bytes | None:
        """Returns the members if the cluster has admitted the directory of `peer`."""
        committed = self._committed()
        member = committed.find(peer.name)
        if not committed.identity or member is None:
            return None
        is_named = member.incarnation == peer.birth.incarnation
        return encode_membership(committed) if is_named else None

    def _let_leader_know(self, peer: Handshake) -> None:
        """Passes a directory's request to join on. Raises `FrameError` if it may not join."""
        if peer.identity in (0, self._identity):
            if peer.weakness:
                raise FrameError(f"{peer.weakness}; correct its settings and restart it")
            # An admitted caller may be a leader that this member has not heard of yet.
            too_small = self._limits.why_too_small(peer, self._state_bytes())
            if too_small and not peer.is_member:
                raise FrameError(too_small)
            self._raft.asked_to_join(NodeName(peer.name), peer.birth.incarnation, peer.address)

    def review_unadmitted(self, refuse: Callable[[NodeName, str], None]) -> None:
        """Ends the connections of added members that are still not admitted. Call it often.

        A removed member may stay connected until an operator adds it again. If its log does not
        name the leader, only a follower can ask the leader to admit it, and a follower asks only
        during a handshake. So the member has to connect again, and also whenever that request was
        lost.
        """
        raft = self._raft
        if raft.clock() < self._review_due_s:
            return
        self._review_due_s = raft.clock() + raft.timers.election_max_s
        earlier, self._unadmitted = self._unadmitted, []
        if not self._identity or raft.leader is None or raft.lag.catching_up:
            return
        for member in raft.membership.members:
            is_added = not member.incarnation and member.standing is not Standing.VOTER
            if is_added and member.name in raft.directory.births and member.name != raft.leader:
                self._unadmitted.append(member.name)
                if member.name in earlier:
                    refuse(
                        member.name, f"{member.name} is not admitted yet, and must connect again"
                    )

    # Members

    def _is_of_this_cluster(self, peer: Handshake) -> bool:
        """Returns whether a member belongs to the same cluster.

        A directory of 0.1.0 has no identity until its leader commits one. Until then, its random
        number shows that the other side knows it.
        """
        if peer.identity and self._identity:
            return peer.identity == self._identity
        if peer.identity:
            return peer.receiver_directory == self._store.metadata.birth.incarnation
        member = self._raft.membership.find(peer.name)
        return not self._identity or (
            member is not None and member.incarnation == peer.birth.incarnation
        )

    def _check_identity(self, caller: Handshake) -> None:
        if not self._is_of_this_cluster(caller):
            raise FrameError(
                f"{caller.name} belongs to cluster {caller.identity:016x}, and"
                f" {self._member.name} to cluster {self._identity:016x}"
            )

    def _check_belongs(self, caller: Handshake) -> None:
        """Raises `FrameError` unless a caller is admitted, or shows that it has the log."""
        number = caller.birth.incarnation
        member = self._raft.membership.find(caller.name)
        has_log = caller.receiver_directory == self._store.metadata.birth.incarnation
        if member is not None and member.incarnation != number:
            # A current leader is admitted, whatever the log of this node says. The connection
            # of the earlier directory may be half-open.
            leads = has_log and caller.leader_term >= self._raft.term > 0
            if member.incarnation and self._raft.directory.hears_admitted(member) and not leads:
                raise FrameError(f"another data directory is in use for {caller.name}")
            if member.incarnation or member.standing is not Standing.VOTER:
                self._let_leader_know(caller)
        if member is not None and member.incarnation in (0, number):
            return
        if self._identity and not has_log:
            raise FrameError(
                f"{caller.name} is not a member that {self._member.name} knows, and does not know"
                f" its data directory; if {self._member.name} was removed and all other members"
                " were replaced, let it join with an empty data directory"
            )

    def _learn_of_itself(self, peer: Handshake) -> None:
        """Gives up the membership if a peer shows that this directory is outdated or replaced."""
        metadata = self._store.metadata
        self._raft.check_term(peer.leader_term)
        number, heard = peer.heard
        own = Epoch(metadata.epoch, self._run)
        if number == metadata.birth.incarnation and own.is_outdated_by(heard):
            self._lost_membership(
                f"{peer.name} has heard from a later run of this data directory; it is an old copy,"
                " or a copy of it is in use"
            )
        elif (
            # A leader of an earlier term may not know yet which directory is admitted now.
            peer.leader_term >= self._raft.term > 0
            and peer.receiver_directory not in (NOT_LISTED, 0, metadata.birth.incarnation)
        ):
            self._lost_membership(f"another data directory is in use for {self._member.name}")

    def _remember(self, number: int, epoch: Epoch, name: str) -> int:
        """Stores a new epoch of a directory.

        Returns:
            The position at which it is on disk.

        Raises:
            FrameError: this node has heard from a later run.
        """
        heard = dict(self._store.metadata.heard)
        known = heard.get(number, NO_EPOCH)
        if known == epoch:
            return self._heard_at
        if epoch.is_outdated_by(known):
            raise FrameError(f"there was a later run of the data directory of {name}")
        heard.pop(number, None)
        named = [member.incarnation for member in self._raft.membership.members]
        # An entry that this node does not have yet may name the others.
        others = [key for key in heard if key not in named]
        for key in others[: -MEMBERS_MAX + 1]:
            del heard[key]
        self._store.amend(heard=(*heard.items(), (number, epoch)))
        self._heard_at = self._store.position
        return self._heard_at

    def presence(self, peer: NodeName, counter: int) -> None:
        """Handles a new epoch of a connected member."""
        birth = self._raft.directory.births.get(peer)
        if birth is not None:
            known = dict(self._store.metadata.heard).get(birth.incarnation, NO_EPOCH)
            if counter > known.counter:
                self._remember(birth.incarnation, Epoch(counter, known.run), peer)
