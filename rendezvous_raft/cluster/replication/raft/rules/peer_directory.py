"""What other nodes say about themselves: their data directories, versions and addresses.

The membership in the log says who the members should be. This directory says who is really at the
other end of each connection. Nothing of it is on disk.
"""

from __future__ import annotations

from typing import NamedTuple

from rendezvous_raft.cluster.replication.raft.log.metadata import Birth
from rendezvous_raft.protocol.membership import MemberConfig
from rendezvous_raft.types import NodeName


class Addresses(NamedTuple):
    """Where a member is, host:port each."""

    raft_address: str
    grpc_address: str
    http_address: str


class PeerDirectory:
    """The nodes that have connected to one member. `addresses` are those known at the start."""

    def __init__(self, addresses: dict[NodeName, Addresses]) -> None:
        self.addresses = addresses
        """Where this member and the connected members are."""
        self.births: dict[NodeName, Birth] = {}
        """The data directory that last spoke for each node."""
        self._command_versions: dict[NodeName, int] = {}
        """One for each connected node."""

    def record_handshake(self, peer: NodeName, birth: Birth, command_version: int) -> None:
        """Records the handshake of a peer."""
        self.births[peer] = birth
        self._command_versions[peer] = command_version

    def forget(self, peer: NodeName, *, is_member: bool) -> None:
        """Forgets what a peer said, because it may restart elsewhere or in another version.

        The data directory of a member is kept. Otherwise `is_admitted` would accept any.
        """
        self._command_versions.pop(peer, None)
        self.addresses.pop(peer, None)
        if not is_member:
            self.births.pop(peer, None)

    def is_admitted(self, member: MemberConfig) -> bool:
        """Returns whether the data directory that last spoke for a member is the admitted one.

        While the membership names no directory, only one from the bootstrap counts. Any other must
        be let in first, because it may have forgotten what an earlier directory promised.
        """
        birth = self.births.get(member.name)
        if birth is None:
            return True
        if not member.incarnation:
            return birth.may_bootstrap
        return birth.incarnation == member.incarnation

    def hears_admitted(self, member: MemberConfig) -> bool:
        """Returns whether the data directory that the membership names is connected."""
        birth = self.births.get(member.name)
        return (
            member.name in self._command_versions
            and birth is not None
            and birth.incarnation == member.incarnation
        )

    def command_version(self, peer: NodeName) -> int | None:
        """Returns the highest command version that a peer can apply; None if not connected."""
        return self._command_versions.get(peer)
