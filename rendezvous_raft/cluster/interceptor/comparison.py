"""Votes with the answers of the local copy, and compares them with those that count."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from rendezvous_raft import errors
from rendezvous_raft.cluster.interceptor.commands import PART_BYTES, Report, Settle
from rendezvous_raft.cluster.interceptor.differences import Kind
from rendezvous_raft.cluster.interceptor.digests import (
    DIGEST_BYTES,
    UNCHECKED,
    Weight,
    conflict,
    differ,
    digest_of,
    status_of,
)
from rendezvous_raft.cluster.interceptor.log import Log
from rendezvous_raft.cluster.interceptor.machine import is_read
from rendezvous_raft.cluster.interceptor.messages import Answer, has_path
from rendezvous_raft.cluster.interceptor.settings import MIB, ReplicaConfig

SETTLE_S = 3.0
"""How long a decision waits for the vote of a replica that may be down."""
VOTE_POLL_S = 0.005


class Comparison:
    """The digests of one life of the application, which begins after the request `start`.

    `note` gets the kind, the index, the local digest and the agreed digest of each difference.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        log: Log,
        start: int,
        note: Callable[[Kind, int, bytes, bytes], None],
    ) -> None:
        self.replay_end = self.reported = log.history.agreed
        """The answers up to `replay_end` were decided before this life, so it has no vote there."""
        self.compared = start
        self.conflict_at = 0
        """The first request whose answer has shown that the state of this copy differs."""
        self._config, self._log, self._note = config, log, note
        self._base = min(start, self.reported)
        self._digests = bytearray(UNCHECKED * (start - self._base))
        """Of the requests after `_base`."""
        self._reporting = asyncio.Lock()
        self._undecided, self._undecided_s = 0, 0.0

    async def digest(self, message: bytes, answer: Answer) -> bytes:
        """Returns the digest of the answer to a request."""
        config = self._config
        if answer.error or has_path(message, config.unchecked_paths):
            return UNCHECKED
        weight = Weight.NONE if is_read(message) else Weight.STATUS
        weight = Weight.CONTENT if config.is_strict else weight

        def compute() -> bytes:
            content = answer.content(with_validators=not config.is_strict)
            return digest_of(answer.status, weight, content)

        # On the event loop, a large body would delay the engine's heartbeats.
        is_large = len(answer.body) > (4_096 if answer.is_compressed else MIB)
        return await asyncio.to_thread(compute) if is_large else compute()

    def add(self, index: int, digest: bytes) -> None:
        """Keeps the digest of the next request, unless it is already there."""
        if index > self._base + len(self._digests) // DIGEST_BYTES:
            self._digests += digest

    async def has_succeeded_elsewhere(self, index: int) -> bool:
        """Returns whether the copy whose answer the client gets has accepted a request.

        Blocks until that copy has voted, for at most `SETTLE_S`.
        """
        deadline_s = time.monotonic() + SETTLE_S
        while True:
            history = self._log.history
            name = history.requests[index].replica if index in history.requests else ""
            digest = history.digests.get(index) or history.votes.get(name, {}).get(index)
            if digest:
                return 0 < status_of(digest) < 400
            if name == self._log.replica or time.monotonic() > deadline_s:
                return False
            await asyncio.sleep(VOTE_POLL_S)

    async def await_decision(self, index: int) -> None:
        """Blocks until the answer to a request is decided, for at most `SETTLE_S`."""
        deadline_s = time.monotonic() + SETTLE_S
        while self._log.history.agreed < index and time.monotonic() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(VOTE_POLL_S)

    def compare(self) -> None:
        """Compares the decided answers, and forgets them once they are reported."""
        history = self._log.history
        end = min(history.agreed, self._base + len(self._digests) // DIGEST_BYTES)
        for index in range(self.compared + 1, end + 1):
            start = (index - self._base - 1) * DIGEST_BYTES
            own = bytes(self._digests[start : start + DIGEST_BYTES])
            if differ(own, agreed := history.digests.get(index, UNCHECKED)):
                if conflict(own, agreed):
                    self.conflict_at = self.conflict_at or index
                self._note(self._kind(index, own, agreed), index, own, agreed)
            self.compared = index
        done = min(end, self.reported)
        if done > self._base:
            del self._digests[: (done - self._base) * DIGEST_BYTES]
            self._base = done

    async def report(self) -> None:
        """Proposes the new digests. If that fails, the next report repeats them."""
        async with self._reporting:
            history = self._log.history
            if self._log.differs_at:  # the machine has dropped the votes, and takes no new ones
                self.reported = history.agreed
                return
            start = (self.reported - self._base) * DIGEST_BYTES
            digests = bytes(self._digests[start : start + PART_BYTES])
            with suppress(errors.RendezvousError):
                if digests:
                    await self._log.propose(Report(self.reported + 1, digests, self._log.voters))
                    self.reported += len(digests) // DIGEST_BYTES
                await self._settle()

    async def _settle(self) -> None:
        """Ends the wait for missing votes on the requests that have waited for `SETTLE_S`."""
        history, now_s = self._log.history, time.monotonic()
        if history.agreed < self._undecided:
            if now_s < self._undecided_s + SETTLE_S:
                return
            await self._log.propose(Settle(self._undecided, self._log.voters))
        self._undecided, self._undecided_s = self.reported, now_s

    def _kind(self, index: int, own: bytes, agreed: bytes) -> Kind:
        if index <= self.replay_end:
            return Kind.REPLAY
        if is_read(self._log.history.requests[index].message):
            return Kind.READ
        return Kind.BODY if status_of(own) == status_of(agreed) else Kind.STATUS
