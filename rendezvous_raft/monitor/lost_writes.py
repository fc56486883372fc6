"""Releases the writes that will never arrive, so that their branches close.

`proofs/lost_writes.py` has the rule. For example, a writer is killed within a transaction, and
its branch stays pending. The monitor asks the primary, which has neither the marker nor the
writer's session, and commits the marker there. The monitors of all regions then find the marker,
and close the branch as usual.

This needs `checkpoint_url`. A monitor without old pending branches never connects to a SQL primary.
It asks Redis for its replication id in each round.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import structlog

from rendezvous_raft.base.proofs.lost_writes import (
    LOST,
    RELEASED_AT_ONCE_MAX,
    Report,
    reporting_once,
)
from rendezvous_raft.base.settings.urls import hide_passwords
from rendezvous_raft.monitor.pacing import raise_if_cancelled
from rendezvous_raft.monitor.ports import PendingBranch

ROUND_S = 5.0
"""The pause between two rounds, and the age at which a pending branch may be lost."""

_log = structlog.get_logger(__name__)


class LostWrites:
    """Asks the primary about the old pending branches of one monitor, a batch in each round.

    Args:
        absent_for: See `Monitor.absent_for`.
        release: See `Database.release_lost`.
        count: Counts one released write.
    """

    def __init__(
        self,
        absent_for: Callable[[float, int, int], Sequence[PendingBranch]],
        release: Callable[[Sequence[PendingBranch], Report], Awaitable[Sequence[str]]],
        count: Callable[[], None],
    ) -> None:
        self._absent_for, self._release, self._count = absent_for, release, count
        self._next, self._failure = 0, ""
        self._report = reporting_once(self._report_one)

    async def run(self) -> None:
        """Runs until it is cancelled."""
        while True:
            raise_if_cancelled()
            # A failover can lose many writes. While the batches have some, the next one follows.
            while await self._release_next():
                raise_if_cancelled()
            await asyncio.sleep(ROUND_S)

    async def _release_next(self) -> bool:
        """Examines the next batch, and returns whether it had a lost write."""
        # The branches take turns, so that a backlog or open transactions hide no lost write.
        if not (batch := self._absent_for(ROUND_S, self._next, RELEASED_AT_ONCE_MAX)):
            self._next, batch = 0, self._absent_for(ROUND_S, 0, RELEASED_AT_ONCE_MAX)
        self._next += RELEASED_AT_ONCE_MAX
        # A branch without a locator may be a look-up, whose id a visitor may have invented.
        batch = [one for one in batch if one.locator]
        try:
            released, self._failure = await self._release(batch, self._report), ""
        except Exception as error:  # noqa: BLE001 - each driver has its own errors
            if (failure := hide_passwords(repr(error))) != self._failure:
                _log.warning("lost_writes_not_checked", error=failure)
            self._failure = failure
            return False
        return bool(released)

    def _report_one(self, branch_id: str) -> None:
        _log.error("write_lost", problem=LOST.format(branch_id=branch_id))
        self._count()
