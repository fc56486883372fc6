"""Linearizable reads with ReadIndex (thesis 6.4, F10).

A reader asks the leader for the highest index that a member can have committed. It waits until a
majority has confirmed the leader, and then until this node has applied the log up to that index.
All reads of one loop iteration share one request. The answer to a request counts for every read
that began before the request left, so a retry is one message, and visits no reader.

After an election, readers ask the new leader as soon as their node knows it. That leader answers
once it has committed its first entry, so reads resume together with writes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain, takewhile

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.observer import EngineObserver
from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.protocol.consensus import Clock
from rendezvous_raft.protocol.slices import Sleepers, Slicer, copy_of
from rendezvous_raft.types import NodeName

RETRY_S = 0.5
"""How often the node asks again for the readers without an index. A late answer to the first
request still counts, because its index is from after the read began."""

REFUSAL_S = 0.5
"""A node without a leader refuses a read so long before its deadline, but gives up at most a fifth
of the read's time. A caller that only sees a timeout would not look for another node."""

EARLY_READS_MAX = 1024
"""The requests that a new leader keeps. The readers of older ones ask again after `RETRY_S`."""

_RUN_ID_BYTES = 6
"""How much of the run ID goes into a read id; 48 bits leave room to count in a 64-bit integer."""


class ReadBarriers:
    """The readers that wait for a read index, or for the log to be applied up to it.

    Args:
        ask: requests a read index under an id, if there is somebody to ask.
        applied_index: returns up to where the log is applied on this node.
        clock: the time.
        observer: receives how long readers waited.
        run_id: random id of this run of the node. Read ids start there, so that a late answer to an
            earlier run, whose index is older, is ignored.
    """

    def __init__(
        self,
        *,
        ask: Callable[[int], object],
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
        self._readers: dict[asyncio.Future[bool], int] = {}
        """Each reader with the id of the first request whose answer counts for it."""
        self._unconfirmed: dict[int, dict[asyncio.Future[bool], None]] = {}
        """The readers without an index, grouped by that id, in ascending order."""
        self._is_sending = False
        self._confirmed: dict[asyncio.Future[bool], int] = {}
        self._leader_changes = 0
        self._retry: asyncio.TimerHandle | None = None
        """Runs while there are readers."""
        self._slicer = Slicer()
        self._sleepers = Sleepers(clock, self._slicer)

    async def wait(self, deadline_s: float, leader: Callable[[], str | None]) -> None:
        """Blocks until this node has applied everything that was acknowledged before the call.

        Raises:
            NoLeader: there is no leader, or it could not be reached or confirmed in time.
            DeadlineExceeded: this node did not apply the log in time.
        """
        started_s, loop = self._clock.monotonic_s(), asyncio.get_running_loop()
        if deadline_s <= started_s:
            raise _too_late(leader(), confirmed=False)
        future: asyncio.Future[bool] = loop.create_future()
        self._gather([future])
        self._retry = self._retry or loop.call_later(RETRY_S, self._ask_after_silence)
        try:
            if leader() is None:
                deadline_s -= min(REFUSAL_S, (deadline_s - started_s) / 5)
            if not await self._sleepers.sleep(future, deadline_s):
                raise _too_late(leader(), confirmed=future in self._confirmed)
            self._observer.read_barrier_done(self._clock.monotonic_s() - started_s)
        finally:
            future.cancel()
            first_id = self._readers.pop(future)
            if group := self._unconfirmed.get(first_id):
                del group[future]
                if not group:
                    del self._unconfirmed[first_id]
            self._confirmed.pop(future, None)
            if not self._readers:
                self._retry.cancel()
                self._retry = None

    def _ask_after_silence(self) -> None:
        self._retry = asyncio.get_running_loop().call_later(RETRY_S, self._ask_after_silence)
        self.ask_again()

    def _gather(self, futures: list[asyncio.Future[bool]]) -> None:
        """Adds readers to the request that leaves at the end of this loop iteration."""
        first_id = self._next_id + 1
        group = self._unconfirmed.setdefault(first_id, {})
        for future in futures:
            group[future] = None
            self._readers[future] = first_id
        self.ask_again()

    def ask_again(self) -> None:
        """Asks for the readers without an index. Call it if the leader or its connection is new."""
        if self._unconfirmed and not self._is_sending:
            self._is_sending = True
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._is_sending = False
        self._next_id += 1
        self._ask(self._next_id)

    def confirmed(self, read_id: int, index: int) -> None:
        """Lets the readers from before a request wait until the log is applied up to `index`."""
        if read_id > self._next_id:  # an earlier run has asked
            return
        first_ids = list(takewhile(lambda first_id: first_id <= read_id, self._unconfirmed))
        futures = copy_of(chain.from_iterable(map(self._unconfirmed.pop, first_ids)))
        pending = (one for one in futures if not one.done())
        self._slicer.run(map(partial(self._confirm, index, self._leader_changes), pending))

    def _confirm(self, index: int, leader_changes: int, future: asyncio.Future[bool]) -> None:
        if index <= self._applied_index():
            future.set_result(True)
        elif leader_changes == self._leader_changes:
            self._confirmed[future] = index
        else:
            self._gather([future])

    def leader_changed(self, commit_index: int) -> None:
        """Lets readers ask again whose index is not committed: the next log may end before it."""
        self._leader_changes += 1
        if lost := [one for one, index in self._confirmed.items() if index > commit_index]:
            for future in lost:
                del self._confirmed[future]
            self._gather(lost)

    def applied(self) -> None:
        """Releases the readers whose index is applied; called after each applied slice."""
        if not self._confirmed:
            return
        applied_index = self._applied_index()
        if released := [one for one, index in self._confirmed.items() if index <= applied_index]:
            for future in released:
                del self._confirmed[future]
            self._sleepers.wake(released)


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
