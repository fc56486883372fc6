"""Keeps the monitor's subscription alive and passes on what it delivers (M1, M2).

After a stream breaks, the subscriber always asks for a full list and never resumes from a revision.
A full list repairs what resuming would miss: branches that were closed during the break, and
branches that a group reassigned to this monitor during the break.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from random import Random
from typing import Protocol

import structlog

from rendezvous_raft.client.descriptions import SubscriptionEvent
from rendezvous_raft.errors import PermissionDenied, RendezvousError, Unauthenticated
from rendezvous_raft.monitor.pacing import Backoff, raise_if_cancelled
from rendezvous_raft.monitor.ports import MetadataService, MonitorObserver, Selection
from rendezvous_raft.types import SubscriptionEventKind

RESUBSCRIBE_FIRST_S = 0.050
RESUBSCRIBE_MAX_S = 2.0
"""First and longest pause before subscribing again (M2)."""
DENIED_PAUSE_S = 30.0
"""Pause after the service rejected the monitor's identity. An operator has to act first."""

_OPEN, _CLOSED = SubscriptionEventKind.OPEN, SubscriptionEventKind.CLOSED
_log = structlog.get_logger(__name__)


class DeliveryTarget(Protocol):
    """Receives what the subscription delivers. Methods never block.

    `opened` and `list_ended` may raise a `RendezvousError` to end the subscription. The subscriber
    then starts another one after a pause.
    """

    def list_began(self, shard: str) -> None:
        """A new subscription starts to deliver its list."""
        ...

    def opened(self, event: SubscriptionEvent, *, live: bool) -> None:
        """A branch is open. `live` is false until the list has ended."""
        ...

    def closed(self, event: SubscriptionEvent) -> None:
        """A branch was closed, or it expired."""
        ...

    def list_ended(self, revision: int, shard: str) -> None:
        """The list is complete."""
        ...

    def stream_broke(self, shard: str) -> None:
        """The subscription ended. Deliveries may be missing until the next list is complete."""
        ...


class Subscriber:
    """Runs the subscription of one selection until it is cancelled."""

    def __init__(
        self,
        *,
        metadata: MetadataService,
        selection: Selection,
        target: DeliveryTarget,
        observer: MonitorObserver,
        random: Random,
        now: Callable[[], float],
    ) -> None:
        self._metadata = metadata
        self._selection = selection
        self._target = target
        self._observer = observer
        self._now = now
        self._backoff = Backoff(
            random, first_s=RESUBSCRIBE_FIRST_S, max_s=RESUBSCRIBE_MAX_S, jitter=0.5
        )
        self._synced_at: float | None = None
        self.last_break: str | None = None
        """Why the subscription last ended. None if it never did."""

    async def run(self) -> None:
        """Subscribes, and subscribes again after every break, until cancelled."""
        while True:
            pause_s = await self._follow_once()
            raise_if_cancelled()
            await asyncio.sleep(pause_s)

    async def _follow_once(self) -> float:
        """Follows one subscription to its end. Returns how long to pause, in seconds."""
        self._synced_at = None
        denied = False
        try:
            await self._follow()
            reason = "ended"
        except RendezvousError as error:
            reason = error.code
            denied = isinstance(error, Unauthenticated | PermissionDenied)
            _log.warning("subscription_broke", reason=reason, error=str(error), **self._names())
        except Exception:  # noqa: BLE001 - after any error, the monitor must subscribe again
            reason = "internal"
            _log.exception("subscription_broke", reason=reason, **self._names())
        self.last_break = reason
        self._target.stream_broke(self._selection.shard)
        self._observer.resubscribed(reason)
        if denied:
            return DENIED_PAUSE_S
        # Only a stream that lasted resets the back-off. Otherwise, a stream that breaks right after
        # its list would make the monitor ask for lists in a tight loop.
        if self._synced_at is not None and self._now() - self._synced_at >= RESUBSCRIBE_MAX_S:
            self._backoff.reset()
        return self._backoff.next_pause_s()

    async def _follow(self) -> None:
        target, shard = self._target, self._selection.shard
        target.list_began(shard)
        async with aclosing(self._metadata.subscribe(self._selection)) as events:
            async for event in events:
                if event.kind is _OPEN:
                    target.opened(event, live=self._synced_at is not None)
                elif event.kind is _CLOSED:
                    target.closed(event)
                else:
                    self._synced_at = self._now()
                    target.list_ended(event.revision, shard)

    def _names(self) -> dict[str, str]:
        selection = self._selection
        shard = {"shard": selection.shard} if selection.shard else {}
        return {"service": selection.service, "region": selection.region, **shard}
