"""Linearizable reads with ReadIndex (thesis 6.4, F10).

A reader asks the leader for the highest index that a member can have committed. It waits until a
majority has confirmed the leader, and then until this node has applied the log up to that index.
All reads of one loop iteration share one request.

After an election, readers ask the new leader as soon as their node knows it. That leader answers
once it has committed its first entry, so reads resume together with writes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial

from rendezvous_raft import errors
from rendezvous_raft.protocol.consensus import Clock
from rendezvous_raft.replication.observer import EngineObserver
from rendezvous_raft.replication.raft.links import wire
from rendezvous_raft.replication.raft.rules.raft import Raft
from rendezvous_raft.types import NodeName

RETRY_S = 0.5
"""When a read index that nobody answered is requested again. A late answer to the first request
still counts, because its index is from after the read began."""

EARLY_READS_MAX = 1024
"""The requests that a new leader keeps. The readers of older ones ask again after `RETRY_S`."""

_RUN_ID_BYTES = 6
"""How much of the run ID goes into a read id; 48 bits leave room to count in a 64-bit integer."""


class ReadBarriers:
    """The readers that wait for a read index, or for the log to be applied up to it.

    Args:
        ask: requests a read index under an id; returns False if there is nobody to ask.
        applied_index: returns up to where the log is applied on this node.
        clock: the time.
        observer: receives how long readers waited.
        run_id: random id of this run of the node. Read ids start there, so that a late answer to an
            earlier run, whose index is older, is ignored.
    """

    def __init__(
        self,
        *,
        ask: Callable[[int], bool],
        applied_index: Callable[[], int],
        clock: Clock,
        observer: EngineObserver,
        run_id: bytes = b"",
    ) -> None:
        self._ask = ask
        self._applied_index = applied_index
        self._clock = clock
        self._observer = observer
        self._next_id = int.from_bytes(run_id[:_RUN_ID_BYTES])
        self._readers: dict[asyncio.Future[None], None] = {}
        self._asked: dict[int, list[asyncio.Future[None]]] = {}
        self._gathering: list[asyncio.Future[None]] = []
        self._confirmed: dict[asyncio.Future[None], int] = {}

    async def wait(self, deadline_s: float, leader: Callable[[], str | None]) -> None:
        """Blocks until this node has applied everything that was acknowledged before the call.

        Raises:
            NoLeader: there is no leader, or it could not be reached or confirmed in time.
            DeadlineExceeded: this node did not apply the log in time.
        """
        started_s = self._clock.monotonic_s()
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._readers[future] = None
        try:
            while not future.done():
                left_s = deadline_s - self._clock.monotonic_s()
                confirmed = future in self._confirmed
                if left_s <= 0:
                    raise _too_late(leader(), confirmed=confirmed)
                if not confirmed:
                    self._gather(future)
                await asyncio.wait((future,), timeout=min(left_s, RETRY_S))
            self._observer.read_barrier_done(self._clock.monotonic_s() - started_s)
        finally:
            future.cancel()
            del self._readers[future]
            self._confirmed.pop(future, None)

    def _gather(self, future: asyncio.Future[None]) -> None:
        """Adds a reader to the request that leaves at the end of this loop iteration."""
        if not self._gathering:
            asyncio.get_running_loop().call_soon(self._send)
        self._gathering.append(future)

    def _send(self) -> None:
        gathering, self._gathering = self._gathering, []
        self._next_id += 1
        # Readers of unanswered requests have asked again, so requests without readers can go.
        self._asked = {
            read_id: futures
            for read_id, futures in self._asked.items()
            if any(not future.done() for future in futures)
        }
        self._asked[self._next_id] = gathering
        if not self._ask(self._next_id):
            del self._asked[self._next_id]

    def confirmed(self, read_id: int, index: int) -> None:
        """Lets the readers of a request wait until the log is applied up to `index`."""
        for future in self._asked.pop(read_id, ()):
            if not future.done():
                self._confirmed[future] = min(index, self._confirmed.get(future, index))
        self.applied()

    def refused(self, read_id: int) -> None:
        """Forgets a request that reached a node that does not lead. Its readers ask again."""
        self._asked.pop(read_id, None)

    def leader_changed(self, commit_index: int) -> None:
        """Lets readers ask again whose index is not committed: the next log may end before it."""
        self._confirmed = {
            future: index for future, index in self._confirmed.items() if index <= commit_index
        }

    def ask_again(self) -> None:
        """Asks for all readers that have no index, because the leader or its connection is new."""
        for future in self._readers:
            if future not in self._confirmed:
                self._gather(future)

    def applied(self) -> None:
        """Releases the readers whose index is applied; called after each applied slice."""
        if not self._confirmed:
            return
        applied_index = self._applied_index()
        for future in [one for one, index in self._confirmed.items() if index <= applied_index]:
            del self._confirmed[future]
            future.set_result(None)


class EarlyReads:
    """Delays requests for a read index until a new leader has committed an entry of its term.

    The Raft rules refuse earlier requests, because the leader does not know the commit index yet.
    To the rules, a delayed request looks like a slow message, so the delay cannot harm safety.
    """

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._delayed: deque[Callable[[], object]] = deque(maxlen=EARLY_READS_MAX)

    def request(self, read_id: int) -> bool:
        """Asks for this node's readers. Returns False if there is nobody to ask."""
        if not self._is_early():
            return self._raft.request_read(read_id)
        self._delayed.append(partial(self._raft.request_read, read_id))
        return True

    def receive(self, sender: NodeName, message: wire.ReadIndex) -> None:
        """Handles another member's request."""
        if self._is_early() and message["term"] == self._raft.term:
            self._delayed.append(partial(self._raft.receive, sender, message))
        else:
            self._raft.receive(sender, message)

    def release(self) -> None:
        """Passes the delayed requests to the rules, unless they are still too early."""
        while self._delayed and not self._is_early():
            self._delayed.popleft()()

    def _is_early(self) -> bool:
        return self._raft.is_leader and not self._raft.has_committed_in_term


def _too_late(leader: str | None, *, confirmed: bool) -> errors.RendezvousError:
    if leader is None or not confirmed:
        return errors.NoLeader(
            "no leader confirmed in time that this node is up to date; nothing was changed",
            leader=leader,
        )
    return errors.DeadlineExceeded(
        "this node did not catch up with the leader in time; nothing was changed",
        leader=leader,
    )
