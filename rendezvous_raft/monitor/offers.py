"""Takes the checkpoints that the waits of a node ask for.

The requests of all nodes and the callers of `/v1/fresh` share the checkpoints of `checkpoints.py`.
A monitor without any makes an offer too, so that a node can tell it from one that is down.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from random import SystemRandom
from typing import TYPE_CHECKING

import structlog

from rendezvous_raft.errors import DeadlineExceeded, RendezvousError, Unavailable
from rendezvous_raft.monitor.pacing import Backoff, Wakeup, raise_if_cancelled
from rendezvous_raft.monitor.subscriber import RESUBSCRIBE_FIRST_S, RESUBSCRIBE_MAX_S
from rendezvous_raft.protocol.call_limits import EXPLANATION_CHARS_MAX, REPORTS_MAX
from rendezvous_raft.types import NoCheckpoint

if TYPE_CHECKING:
    from rendezvous_raft.client.checkpoint_offers import CheckpointOffer, Report
    from rendezvous_raft.monitor.checkpoints import Checkpoints

_log = structlog.get_logger(__name__)


class Offerer:
    """Keeps one offer alive. `checkpoints` is None if the `watch` entry has none."""

    def __init__(
        self, offer: CheckpointOffer, checkpoints: Checkpoints | None, *, is_database: bool = False
    ) -> None:
        self._offer, self._checkpoints, self._is_database = offer, checkpoints, is_database
        self._ended: list[Report] = []
        self._has_ended = Wakeup()

    async def run(self) -> None:
        """Makes the offer, and makes it again after every break, until cancelled."""
        offer, now, logged = self._offer, asyncio.get_running_loop().time, ""
        backoff = Backoff(
            SystemRandom(), first_s=RESUBSCRIBE_FIRST_S, max_s=RESUBSCRIBE_MAX_S, jitter=0.5
        )
        while True:
            began_s, failure = now(), ""
            try:
                await self._serve()
            except* Exception as faults:  # noqa: BLE001 - after any error, it must offer again
                failure = str(faults.exceptions[0])
            raise_if_cancelled()
            if now() - began_s >= RESUBSCRIBE_MAX_S:
                backoff.reset()
            if failure != logged:  # The subscription warns of a cluster that does not answer.
                names = {"service": offer.service, "region": offer.region}
                _log.info("offer_broke", endpoint=offer.endpoint, error=failure, **names)
            logged = failure
            await asyncio.sleep(backoff.next_pause_s())

    async def _serve(self) -> None:
        self._ended.clear()
        requests = self._offer.requests(
            is_unsupported=self._checkpoints is None, is_database=self._is_database
        )
        async with asyncio.TaskGroup() as tasks, aclosing(requests):
            tasks.create_task(self._keep_reporting())
            async for checkpoint_id, timeout_s in requests:
                if checkpoint_id and self._checkpoints is not None:
                    tasks.create_task(self._take(self._checkpoints, checkpoint_id, timeout_s))
            raise Unavailable("the node has ended the offer")

    async def _take(self, checkpoints: Checkpoints, checkpoint_id: str, timeout_s: float) -> None:
        try:
            report = checkpoint_id, "", "", await checkpoints.wait(timeout_s)
        except RendezvousError as error:
            is_late = isinstance(error, DeadlineExceeded)
            reason = NoCheckpoint.LAGGING if is_late else NoCheckpoint.FAILED
            report = checkpoint_id, reason.value, error.message[:EXPLANATION_CHARS_MAX], 0.0
        self._ended.append(report)
        self._has_ended.ring()

    async def _keep_reporting(self) -> None:
        while True:
            if not self._ended:
                await self._has_ended.wait_until(None)
                continue
            reports, self._ended = self._ended[:REPORTS_MAX], self._ended[REPORTS_MAX:]
            if not await self._offer.report(reports):
                raise Unavailable("a gateway has passed a report on to another node")
