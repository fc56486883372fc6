"""Moves the leadership away from a disk that holds up the cluster.

A leader commits nothing that its own disk lacks. It therefore times one entry after the other: on
its own disk, and on a majority that does not include it. Only the comparison counts, so the leader
stays if all disks are slow, or if the others are no majority.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.raft.leadership_transfer import choose_successor
from rendezvous_raft.cluster.replication.raft.preferred_leader import Transfer
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.cluster.replication.raft.status import Condition
from rendezvous_raft.cluster.replication.raft.turns import halt_on_error

SLOWER_FACTOR = 4
"""A slow disk takes so many times as long as the others. Among equal disks, an entry waits for one
to three syncs, depending on when it arrives."""
FORGIVEN_SHARE = 0.1
"""Each second without a slow entry makes up for so many seconds with one."""
PAUSE_S_MAX = 300.0
"""The pause between two attempts doubles up to this, in case leading is what makes a disk slow."""


class SlowDisk:
    """Watches the disk of one member while it leads.

    Args:
        raft: the member.
        transfer: hands the leadership over.
        condition: counts the handovers.
    """

    def __init__(self, raft: Raft, transfer: Transfer, condition: Condition) -> None:
        self._raft = raft
        self._transfer = transfer
        self._condition = condition
        self._term = 0
        self._index = 0
        """The entry that is being timed; 0 if there is none."""
        self._began_s = 0.0
        self._others_s = math.inf
        """How long a majority of the others took to store it."""
        self._lost_s = 0.0
        """How long earlier slow entries took, less what is forgiven."""
        self._counted_s = 0.0
        """The moment up to which `_lost_s` covers the time."""
        self._attempt_s = -math.inf
        self._pause_s = 0.0
        self._moving: asyncio.Task[None] | None = None

    def poll(self) -> None:
        """Starts a transfer if slow entries add up to two election timeouts. Call it each turn."""
        raft = self._raft
        if not raft.is_leader or len(raft.voters) < raft.quorum:
            self._term = 0
            return
        if self._term != raft.term:
            self._term, self._index, self._lost_s = raft.term, 0, 0.0
        now_s, durable = raft.clock(), raft.log.durable_index()
        if self._index:
            self._time_entry(now_s, is_stored=durable >= self._index)
        if not self._index and durable < raft.log.last_index():
            self._index, self._began_s, self._others_s = raft.log.last_index(), now_s, math.inf
            self._lost_s = max(0.0, self._lost_s - FORGIVEN_SHARE * (now_s - self._counted_s))
            self._counted_s = now_s

    def stop(self) -> None:
        """Abandons a transfer in progress, because the node stops taking part in Raft."""
        if self._moving is not None:
            self._moving.cancel()

    def _time_entry(self, now_s: float, *, is_stored: bool) -> None:
        raft, took_s = self._raft, now_s - self._began_s
        if self._others_s == math.inf and not is_stored:
            holders = sum(raft.progress[voter].match_index >= self._index for voter in raft.voters)
            if holders >= raft.quorum:
                self._others_s = took_s
        if took_s > SLOWER_FACTOR * self._others_s and took_s > raft.timers.election_min_s / 2:
            self._lost_s += now_s - self._counted_s
            self._counted_s = now_s
            is_due = now_s >= self._attempt_s + self._pause_s
            if is_due and self._lost_s >= 2 * raft.timers.election_max_s:
                self._begin_transfer(now_s)
        if is_stored:
            self._index = 0

    def _begin_transfer(self, now_s: float) -> None:
        if now_s - self._attempt_s > 2 * PAUSE_S_MAX:
            self._pause_s = self._raft.timers.election_max_s
        self._attempt_s, self._pause_s = now_s, min(2 * self._pause_s, PAUSE_S_MAX)
        self._moving = asyncio.get_running_loop().create_task(self._move())

    async def _move(self) -> None:
        raft = self._raft
        # After a failure, the next slow entry after the pause starts another attempt.
        with halt_on_error(raft.host.halt), suppress(errors.RendezvousError):
            deadline_s = raft.clock() + raft.timers.election_max_s
            await self._transfer(choose_successor(raft, None), deadline_s)
            self._condition.slow_disk_handovers += 1
