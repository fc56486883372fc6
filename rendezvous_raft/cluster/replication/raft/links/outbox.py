"""The durable outbox: a message leaves only after everything that it states is on disk.

Every message states a term, and some also state what this node's log contains. The outbox stamps a
message with the log position at which that was written, and sends it when the disk has reached the
position. This one rule covers votes and acknowledgements. A leader's entries say nothing about its
own disk, so they leave while the leader still writes them (thesis 10.2.1).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Protocol, TypeAlias

from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.types import NodeName

MESSAGES_HELD_MAX = 10_000
"""How many messages can wait for the disk. The outbox drops any more, as a network may do."""

_STATES_ONLY_A_TERM: tuple[wire.Kind, ...] = (
    "append",
    "commit",
    "snapshot",
    "forward",
    "read",
    "read_reply",
    "hurry",
    "busy",
    "timeout_now",
)
"""Messages that say nothing about this node's log, or only what is on disk already. All other types
wait for the whole log, so a type that is missing here by mistake leaves too late, never too early.
"""

_Held: TypeAlias = tuple[int, NodeName, wire.Message]
"""The position that a message waits for, its receiver, and the message."""


class Positions(Protocol):
    """How far a log is written, and how far it is on disk."""

    @property
    def position(self) -> int:
        """Increases with every change."""
        ...

    @property
    def term_position(self) -> int:
        """The position of the last change of term or vote."""
        ...

    @property
    def term(self) -> int:
        """The newest term, whether on disk or not."""
        ...

    @property
    def synced(self) -> int:
        """The highest position that is on stable storage."""
        ...


class Outbox:
    """Holds messages until the disk has what they state.

    There are two queues: for messages that state only a term, and for all others. Each keeps its
    order. Messages that are still held when a newer term begins are dropped. They may acknowledge
    entries that the new leader has replaced since.
    """

    def __init__(
        self, positions: Positions, deliver: Callable[[NodeName, wire.Message], None]
    ) -> None:
        self._positions = positions
        self._deliver = deliver
        self._for_term: deque[_Held] = deque()
        self._for_log: deque[_Held] = deque()
        self.dropped = 0

    def send(self, peer: NodeName, message: wire.Message) -> None:
        """Sends a message now, or when the disk has what it states."""
        positions = self._positions
        if message["type"] in _STATES_ONLY_A_TERM:
            queue, position = self._for_term, positions.term_position
        else:
            queue, position = self._for_log, positions.position
        if not queue and positions.synced >= position:
            self._deliver(peer, message)
        elif len(queue) < MESSAGES_HELD_MAX:
            queue.append((position, peer, message))
        else:
            self.dropped += 1

    def release(self) -> None:
        """Sends the messages that may leave now; called after each sync."""
        synced, term = self._positions.synced, self._positions.term
        for queue in (self._for_term, self._for_log):
            while queue and queue[0][0] <= synced:
                _, peer, message = queue.popleft()
                if message["term"] >= term:
                    self._deliver(peer, message)
