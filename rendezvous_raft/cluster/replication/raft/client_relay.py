"""Carries the work of a node's clients to the leader (F15).

Any node accepts commands. The leader appends them to its log, and a follower forwards them. The
relay also reports parked waits to the leader, asks other members to send delayed commands, and
tells them how busy this one is.
The Raft rules check the sender and the term of these messages, and then pass them on.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import assert_never

from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.log.files import DiskFull, StorageError
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.protocol.consensus import Load
from rendezvous_raft.types import NodeName


class ClientRelay:
    """The relay of one member. Like the rules, it touches no socket and no event loop.

    Args:
        raft: the member.
        origin: identifies this run of the node, so that refusals to an earlier run are ignored.
        on_refused: gets the number of a forwarded batch that is certainly in no log.
        on_hurry: is called when a client of another node depends on delayed commands.
        on_parked: gets the name of another node, and the requests with waits parked there.
        on_load: gets the name of another node, and how busy it is.
    """

    def __init__(
        self,
        raft: Raft,
        origin: bytes,
        *,
        on_refused: Callable[[int], None],
        on_hurry: Callable[[], None],
        on_parked: Callable[[NodeName, Sequence[str]], None],
        on_load: Callable[[NodeName, Load], None],
    ) -> None:
        self._raft = raft
        self._origin = origin
        self._on_refused = on_refused
        self._on_hurry = on_hurry
        self._on_parked = on_parked
        self._on_load = on_load
        self._sent_to: tuple[int, NodeName] | None = None
        """The term and leader that got the batches in flight, on the open connections."""

    # This node's clients

    def append(self, entry: bytes) -> bool:
        """Appends a batch to the log of this leader. Returns False if it is certainly not there."""
        raft = self._raft
        if raft.successor is not None:
            return False
        if self._sent_to != (raft.term, raft.name):
            return False  # the batches in flight are about to be sent again, this one with them
        try:
            raft.propose(entry)
        except DiskFull:
            return False
        except StorageError:
            return True  # it may be on disk all the same; the halt that follows answers the clients
        raft.host.wake()
        return True

    def forward(self, sequence: int, entry: bytes) -> bool:
        """Sends a batch to the leader. Returns False if that is unreachable or its window full."""
        message: wire.Forward = {
            "type": "forward",
            "term": self._raft.term,
            "origin": self._origin,
            "sequence": sequence,
            "payload": entry,
        }
        return self._send_if_room(self._raft.leader, message)

    def connection_replaced(self, peer: NodeName) -> None:
        """Notes that batches to a peer, or its refusals, may have been lost."""
        if self._sent_to == (self._raft.term, peer):
            self._sent_to = None

    def adopt_leader(self) -> bool:
        """Turns to the current leader. Returns whether the batches in flight must be sent again.

        A leader that was only silent for a while, as on a slow link, still has them.
        """
        term, leader = self._raft.term, self._raft.leader
        if leader is None or self._sent_to == (term, leader):
            return False
        self._sent_to = (term, leader)
        return True

    def report_parked(self, request_ids: Sequence[str]) -> bool:
        """Tells the leader which requests have waits parked here. Returns whether it was sent."""
        raft = self._raft
        return self._send_if_room(
            raft.leader, {"type": "parked", "term": raft.term, "request_ids": list(request_ids)}
        )

    def ask_to_hurry(self) -> None:
        """Asks the other members to delay no commands. It is not repeated if it gets lost."""
        for peer in self._raft.peers:
            self._send_if_room(peer, {"type": "hurry", "term": self._raft.term})

    def report_load(self, load: Load) -> None:
        """Tells the other members how busy this one is. It is not repeated if it gets lost."""
        message: wire.Busy = {
            "type": "busy",
            "term": self._raft.term,
            "delay_ms": round(1000 * load.delay_s),
            "waits_per_s": round(load.waits_per_s),
            "shedding": load.is_shedding,
        }
        for peer in self._raft.peers:
            self._send_if_room(peer, message)

    def _send_if_room(self, peer: NodeName | None, message: wire.ClientMessage) -> bool:
        links = self._raft.links
        if peer is None or not links.is_open(peer) or not links.has_room(peer):
            return False
        links.send(peer, message)
        return True

    # Other members

    def receive(self, sender: NodeName, message: wire.ClientMessage) -> None:
        """Handles a message that the rules have accepted."""
        match message["type"]:
            case "forward":
                self._on_forward(sender, message)
            case "forward_refused":
                if message["origin"] == self._origin:
                    self._on_refused(message["sequence"])
            case "parked":
                self._on_parked(sender, message["request_ids"])
            case "hurry":
                self._on_hurry()
            case "busy":
                delay_s = message["delay_ms"] / 1000
                self._on_load(sender, Load(delay_s, message["waits_per_s"], message["shedding"]))
            case _:
                assert_never(message)

    def _on_forward(self, sender: NodeName, message: wire.Forward) -> None:
        raft = self._raft
        if raft.is_leader and raft.successor is None:
            try:
                raft.propose(message["payload"])
            except DiskFull:
                pass
            else:
                return
        refusal: wire.ForwardRefused = {
            "type": "forward_refused",
            "term": raft.term,
            "origin": message["origin"],
            "sequence": message["sequence"],
        }
        raft.links.send(sender, refusal)
