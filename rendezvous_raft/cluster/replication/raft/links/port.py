"""What the engine and the Raft rules need of the network. `tcp.py` implements it."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Protocol

from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake
from rendezvous_raft.cluster.replication.raft.links.outbox import Positions
from rendezvous_raft.types import NodeName

Addresses = tuple[str, ...]
"""Where a member may be reached, host:port. The first one counts most."""


class HandshakePolicy(Protocol):
    """Builds this node's handshakes, and decides which callers may send messages to the node."""

    def handshake_for(self, receiver: NodeName, directory: int = 0) -> Handshake:
        """Returns the handshake that this node sends.

        Args:
            receiver: the other node.
            directory: the number of the receiver's data directory, if its handshake has arrived.
        """
        ...

    def check_caller(self, caller: Handshake) -> int | None:
        """Decides from a caller's handshake whether the caller may send Raft messages.

        Returns:
            The position that the log must reach on disk before the caller is welcome; or None if
            the handshake was noted, and the caller may say nothing else.

        Raises:
            FrameError: the caller is refused, with the reason.
        """
        ...

    def answered(self, peer: Handshake) -> bytes | None:
        """Notes the handshake with which a node answered.

        Returns the members of this node's cluster if the other node is admitted and does not know
        it yet.
        """
        ...

    def invited(self, membership: bytes) -> None:
        """Handles the invitation of this new directory into a cluster. Raises `FrameError`."""
        ...


class Sender(Protocol):
    """Sends messages to other members; all that the Raft rules need.

    Messages may get lost, but each connection keeps their order. A message leaves only after
    everything that it states is on disk (`outbox.py`).
    """

    def send(self, peer: NodeName, message: wire.Message) -> None:
        """Sends a message as soon as the disk has what it states. Does not block."""
        ...

    def is_open(self, peer: NodeName) -> bool:
        """Returns whether there is a connection to a node, as far as this node knows."""
        ...

    def has_room(self, peer: NodeName) -> bool:
        """Returns whether the send window to a node has room for more entries (backpressure)."""
        ...


class Links(Sender, Protocol):
    """The connections of one member."""

    async def open(self) -> None:
        """Starts to listen. Refuses everybody until `set_handshake_policy` is called."""
        ...

    async def close(self) -> None:
        """Closes every connection and waits until nothing can arrive any more."""
        ...

    def silence(self) -> None:
        """Cuts every connection for good, because the node has halted. Does not block."""
        ...

    def withdraw(self, handshake: Handshake, reason: str) -> None:
        """Cuts every connection for good, and tells each caller how this node has diverged."""
        ...

    def divergence_of(self, peer: NodeName) -> str | None:
        """Returns how a peer has diverged, if its last answer to a handshake said so."""
        ...

    @property
    def address(self) -> str:
        """Where this node listens, host:port, with the port that the system chose."""
        ...

    def set_handshake_policy(self, policy: HandshakePolicy) -> None:
        """Starts to connect to the peers, and to answer callers; or continues with another policy.

        Args:
            policy: writes this node's handshakes, and decides about those of others.
        """
        ...

    def repeat_handshakes(self) -> None:
        """Dials every unconnected peer now, because this node's handshake has news for them."""
        ...

    def refuse(self, peer: NodeName, reason: str) -> None:
        """Reports why a peer's message is refused, and closes the peer's connection."""
        ...

    def unstored_start(self) -> str | None:
        """Returns why the start of a member may not be on the disk of another one yet, or None.

        A node that has started reports this until each of its first handshakes has an answer or an
        error. If a handshake times out because the receiver's disk is slow, the receiver reports it
        from then on. So one of the two nodes reports it until the start is stored.
        """
        ...

    def problem_with(self, peer: NodeName) -> str | None:
        """Returns why the last attempt to connect to a peer failed, or None."""
        ...

    def set_peers(self, peers: Mapping[NodeName, Addresses]) -> None:
        """Connects to new members and disconnects from removed ones. Does not block.

        Open connections to members stay open, whatever their addresses. Messages that wait for a
        removed member are dropped.

        Args:
            peers: the addresses of each other member.
        """
        ...

    def release(self) -> None:
        """Sends the messages that waited for the disk; called after each sync."""
        ...


class MakeLinks(Protocol):
    """Makes the links of one member."""

    def __call__(
        self,
        *,
        name: NodeName,
        cluster_id: str,
        machine: str,
        check_peer: Callable[[Handshake], None],
        listen: str,
        positions: Positions,
        on_message: Callable[[NodeName, wire.Message], None],
        on_connected: Callable[[NodeName], None],
        on_handshake: Callable[[Handshake], None],
        on_lost: Callable[[NodeName], None],
        rng: random.Random,
    ) -> Links:
        """Returns links that are not open yet.

        Args:
            name: this member.
            cluster_id: name of the cluster. Members of other clusters are refused.
            machine: the kind of state machine. Peers of other kinds are refused.
            check_peer: raises `FrameError` for a peer that is too old, whichever side has dialed.
            listen: where to listen, host:port.
            positions: how far the log is on disk.
            on_message: receives each message with its sender.
            on_connected: a connection to a peer opened.
            on_handshake: a peer connected to this node with this handshake, and is welcome.
            on_lost: a peer's connection to this node closed.
            rng: randomness for the pauses between attempts to connect.
        """
        ...
