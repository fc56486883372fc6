"""Computes the digest of this node's state in small steps."""

from __future__ import annotations

import asyncio

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.node.calls import Freshness
from rendezvous_raft.cluster.node.freshness import refuse_other_cluster
from rendezvous_raft.cluster.node.ports import ROWS_AT_ONCE, Clock, Replicator
from rendezvous_raft.protocol.maintenance import Pacer
from rendezvous_raft.types import Revision


class Digests:
    """Computes one digest at a time.

    If the caller's revision is still to come, the digest describes the state after the log entry
    that reaches it. That is the same state on every member, however fast the writes arrive.
    Otherwise, or if another digest is in progress, it describes the state when its turn comes.

    A digest takes one to two seconds per 100,000 requests. If it blocked the event loop for so
    long, a leader would lose its leadership.
    """

    def __init__(self, replicator: Replicator, clock: Clock, wait_s_max: float) -> None:
        self._wait_s_max = wait_s_max
        self._replicator = replicator
        self._clock = clock
        self._one_at_a_time = asyncio.Lock()
        self._awaited: dict[object, Revision] = {}
        """The revision that each call in progress asks for."""
        self._captured: dict[object, snapshot.Capture] = {}
        """The state that a call has captured, until its digest ends."""

    def entry_applied(self) -> None:
        """Captures the state for a call at once. Its task would run only after further entries."""
        for call, revision in self._awaited.items():
            if revision <= self._replicator.machine.revision and not self._captured:
                self._captured[call] = snapshot.Capture(self._replicator.machine)

    async def make(self, freshness: Freshness, deadline_s: float) -> tuple[Revision, str]:
        """Returns the revision of the state, once it is as fresh as asked, and its digest.

        Raises:
            WrongCluster: the caller's revision belongs to another cluster.
            DeadlineExceeded: the node did not reach the revision, or finish the digest, in time.
        """
        refuse_other_cluster(self._replicator, freshness)
        call, reached_by_s = object(), min(deadline_s, self._clock.monotonic_s() + self._wait_s_max)
        self._awaited[call] = freshness.min_revision
        try:
            # A node that has halted still says what it has.
            await self._replicator.wait_applied(freshness.min_revision, deadline_s=reached_by_s)
            refuse_other_cluster(self._replicator, freshness)
            async with self._one_at_a_time:
                self._check_time(deadline_s)
                if call not in self._captured:
                    self._captured[call] = snapshot.Capture(self._replicator.machine)
                capture = self._captured[call]
                return capture.revision, await self._digest_of(capture, deadline_s)
        finally:
            del self._awaited[call]
            if call in self._captured:
                self._captured.pop(call).close()

    async def _digest_of(self, capture: snapshot.Capture, deadline_s: float) -> str:
        made, pacer = snapshot.Digest(), Pacer(ROWS_AT_ONCE)
        for row in capture.content():
            made.add(row)
            if pacer.step():
                await pacer.pause()
                self._check_time(deadline_s)
        return made.in_hexadecimal()

    def _check_time(self, deadline_s: float) -> None:
        if self._clock.monotonic_s() >= deadline_s:
            raise errors.DeadlineExceeded(
                "the digest was not finished in time; use a longer timeout",
                revision=self._replicator.machine.revision,
            )
