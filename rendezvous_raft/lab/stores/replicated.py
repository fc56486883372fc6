"""The part that the datastores of two linked servers share.

A subclass starts the servers and the link, and says how to write, read and probe.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import AsyncExitStack
from typing import Self

from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.topology import LOOPBACK
from rendezvous_raft.lab.stores.geo import GeoStoreError, GroundTruth
from rendezvous_raft.monitor.pacing import raise_if_cancelled
from rendezvous_raft.monitor.ports import Probe

POLL_INTERVAL_S = 0.002


class ReplicatedStore(ABC):
    """A `LinkedStore` in two regions. The first one takes the writes.

    Args:
        one_way_s: Delay of the link between the regions in seconds, in each direction.
        jitter_s: Upper bound of a random extra delay per chunk.
        regions: The writer's region, then the other one.
    """

    name: str

    def __init__(
        self,
        *,
        one_way_s: float,
        jitter_s: float = 0.0,
        regions: tuple[str, str] = ("eu", "us"),
    ) -> None:
        self._one_way_s = one_way_s
        self._jitter_s = jitter_s
        self.regions = regions
        """All regions, the writer's first."""
        self._truth = GroundTruth(regions)
        self._unseen: dict[str, None] = {}
        self._link: DelayLink | None = None
        self._stack = AsyncExitStack()

    @property
    def writer_region(self) -> str:
        """Region that takes the writes."""
        return self.regions[0]

    @property
    def link(self) -> DelayLink:
        """The link that the replication uses, for example to cut it."""
        if self._link is None:
            raise GeoStoreError("the store is not running")
        return self._link

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Starts the servers and the link, and blocks until writes are replicated.

        Raises:
            GeoStoreError: Something did not start. Nothing is left running.
        """
        try:
            await self._start()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stops the servers and the link. Can be called twice."""
        await self._stack.aclose()
        self._link = None

    async def write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        """Writes a post and its marker in the writer's region. See `GeoStore.write`."""
        self._truth.ensure_room()
        await self._write(post_id, body, branch_id)
        self._truth.record(self.writer_region, post_id, time.monotonic())

    def visible_at(self, region: str, post_id: str) -> float | None:
        """Returns when somebody who waited for the post first saw it in the region."""
        return self._truth.visible_at(region, post_id)

    async def wait_visible(self, region: str, post_id: str) -> float:
        """Reads the post until it is visible, and returns when that was."""
        while self.visible_at(region, post_id) is None:
            raise_if_cancelled()
            if await self.read(region, post_id) is not None:
                self._truth.record(region, post_id, time.monotonic())
            else:
                await asyncio.sleep(POLL_INTERVAL_S)
        return await self._truth.wait_visible(region, post_id)

    async def _link_to(self, port: int) -> DelayLink:
        """Starts the link to a port of a server."""
        self._link = DelayLink(
            target_host=LOOPBACK,
            target_port=port,
            one_way_s=self._one_way_s,
            jitter_s=self._jitter_s,
        )
        await self._link.start()
        self._stack.push_async_callback(self._link.stop)
        return self._link

    @abstractmethod
    async def read(self, region: str, post_id: str) -> bytes | None:
        """Returns the post as a reader in the region sees it now, None if it is not there."""

    @abstractmethod
    def make_probe(self, region: str) -> Probe:
        """Returns a probe that asks only the region's own server."""

    @abstractmethod
    def probe_settings(self, region: str) -> Mapping[str, object]:
        """See `GeoStore.probe_settings`."""

    @property
    def probe_environment(self) -> Mapping[str, str]:
        """See `GeoStore.probe_environment`."""
        return {}

    def locator(self, post_id: str) -> bytes:
        """See `GeoStore.locator`."""
        del post_id
        return b""

    @abstractmethod
    async def stored_bytes(self) -> int:
        """See `LinkedStore.stored_bytes`."""

    @abstractmethod
    async def restart(self, region: str) -> None:
        """See `LinkedStore.restart`."""

    @abstractmethod
    async def kill(self, region: str) -> None:
        """Kills the server of a region."""

    @abstractmethod
    async def _start(self) -> None: ...

    @abstractmethod
    async def _write(self, post_id: str, body: bytes, branch_id: str | None) -> None: ...
