"""Implements the monitor's `MetadataService` with the SDK."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.arguments import CloseSpec
from rendezvous_raft.client.descriptions import SubscriptionEvent
from rendezvous_raft.client.relay import OneRound
from rendezvous_raft.client.releases import ReleaseSender
from rendezvous_raft.client.results import CloseBranchesResult, CloseResult
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.monitor.ports import Selection
from rendezvous_raft.protocol.shard_map import ShardMap

MAP_TIMEOUT_S = 10.0


class SdkClient(Protocol):
    """The methods of `AsyncClient` that a monitor uses."""

    def subscribe(
        self,
        service: str,
        region: str | None = None,
        *,
        tags: Sequence[str] = (),
        group: str = "",
        observe_only: bool = False,
        shard: str = "",
        partial: bool = False,
    ) -> AsyncGenerator[SubscriptionEvent, None]:
        """Streams open branches, and branches that were closed."""
        ...

    def close_branches(
        self,
        closes: Sequence[CloseSpec],
        *,
        await_registration: float | None = None,
        timeout: float | None = None,
        may_delay: bool = False,
    ) -> Awaitable[CloseBranchesResult]:
        """Closes a batch of branches."""
        ...

    def shard_map(self, *, timeout: float | None = None) -> Awaitable[ShardMap]:
        """Returns the newest map."""
        ...

    async def close(self) -> None:
        """Closes the client's connections."""
        ...


class SdkMetadataService:
    """Adapts an SDK client. The caller keeps ownership of the client and closes it."""

    def __init__(self, client: SdkClient, *, observe_only: bool = False) -> None:
        self._subscribe = (
            partial(client.subscribe, observe_only=True) if observe_only else client.subscribe
        )
        if isinstance(client, AsyncClient) and not observe_only:
            self._subscribe = partial(client.subscribe, newest_first=True)
        self._client = client
        self._shards: tuple[str, ...] = ()
        self._releases = (
            ReleaseSender(client, OneRound) if isinstance(client, AsyncClient) else None
        )

    async def shards(self) -> tuple[str, ...]:
        """See `ShardedService`. The subscriptions report a service that does not answer."""
        with suppress(RendezvousError):
            found = await self._client.shard_map(timeout=MAP_TIMEOUT_S)
            self._shards = tuple(shard.name for shard in found.shards)
        return self._shards

    def subscribe(self, selection: Selection) -> AsyncGenerator[SubscriptionEvent, None]:
        """Yields the full list of open branches, and the changes during and after that list."""
        return self._subscribe(
            selection.service,
            selection.region,
            tags=selection.tags,
            group=selection.group,
            shard=selection.shard,
            partial=selection.partial,
        )

    async def close_branches(
        self,
        closes: Sequence[CloseSpec],
        *,
        timeout_s: float,
        await_registration_s: float = 0.0,
        may_delay: bool = False,
    ) -> Sequence[CloseResult]:
        """Closes a batch in one call. The SDK retries the call within `timeout_s`."""
        answer = await self._client.close_branches(
            closes,
            await_registration=await_registration_s or None,
            timeout=timeout_s,
            may_delay=may_delay,
        )
        return answer.results

    async def release_branches(
        self, closes: Sequence[CloseSpec], *, timeout_s: float
    ) -> Sequence[CloseResult]:
        """See `ReleasingService`. Only an `AsyncClient` can send releases."""
        return await self._releases.send(closes, timeout_s=timeout_s) if self._releases else ()

    def are_closes_diverted(self, request_id: str) -> bool:
        """See `ReleasingService`."""
        return self._releases is not None and self._releases.are_closes_diverted(request_id)

    def is_busy(self) -> bool:
        """See `ReleasingService`."""
        return self._releases is not None and self._releases.is_cluster_busy()
