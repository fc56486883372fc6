"""The interface of the demo's datastores: posts are written in one region and read in others.

All times are seconds of `time.monotonic()`, because all "regions" are on this machine.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Protocol, runtime_checkable

from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.monitor.pacing import raise_if_cancelled
from rendezvous_raft.monitor.ports import Probe

POSTS_MAX = 1_000_000
"""Posts of one run. The time at which each became visible is kept in memory."""
UNSEEN_MAX = 100_000
"""Posts that were written but not yet seen in the replica."""
POLL_INTERVAL_S = 0.001
POLL_BATCH_MAX = 500
POLL_ERROR_PAUSE_S = 0.050


class GeoStoreError(Exception):
    """A datastore could not be started or could not do what was asked. The message says why."""


class GeoStore(Protocol):
    """A datastore that takes writes in one region and replicates them asynchronously."""

    @property
    def name(self) -> str:
        """Name of the datastore, for people."""
        ...

    @property
    def writer_region(self) -> str:
        """Region that takes the writes."""
        ...

    @property
    def regions(self) -> tuple[str, ...]:
        """All regions, the writer's first."""
        ...

    async def start(self) -> None:
        """Starts the datastore and blocks until it can be written and read in every region.

        Raises:
            GeoStoreError: It could not be started. Nothing is left running.
        """
        ...

    async def stop(self) -> None:
        """Stops everything that `start` started. Can be called twice."""
        ...

    async def write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        """Writes a post in the writer's region, together with the marker of its branch.

        Returns when that region has acknowledged both. Writing a post again is harmless. Without a
        branch id there is no marker, and a monitor cannot see the post.

        Raises:
            GeoStoreError: The post may not have been written.
        """
        ...

    async def read(self, region: str, post_id: str) -> bytes | None:
        """Returns the post as a reader in the region sees it now, None if it is not there.

        Raises:
            GeoStoreError: The region does not answer.
        """
        ...

    def visible_at(self, region: str, post_id: str) -> float | None:
        """Returns when the post became visible in the region, None if it has not yet.

        The datastore finds this out itself, independently of Rendezvous.
        """
        ...

    async def wait_visible(self, region: str, post_id: str) -> float:
        """Blocks until the post is visible and returns when that was. Has no timeout."""
        ...

    def make_probe(self, region: str) -> Probe:
        """Returns a probe for a monitor of the region. The caller closes it."""
        ...

    def probe_settings(self, region: str) -> Mapping[str, object]:
        """Returns the settings of such a probe, for a monitor in another process.

        Empty if the monitor must run in this process.
        """
        ...

    @property
    def probe_environment(self) -> Mapping[str, str]:
        """The environment variables that such a monitor needs, for example with credentials."""
        ...

    def locator(self, post_id: str) -> bytes:
        """Returns the locator with which to register the branch of a post."""
        ...


class GroundTruth:
    """Records when each post became visible in each region. Belongs to one event loop."""

    def __init__(self, regions: tuple[str, ...]) -> None:
        self._visible_at: dict[str, dict[str, float]] = {region: {} for region in regions}
        self._waiting: dict[tuple[str, str], asyncio.Future[float]] = {}

    def ensure_room(self) -> None:
        """Checks that one more post can be recorded. Call it before writing the post.

        Raises:
            GeoStoreError: The run has too many posts.
        """
        if any(len(known) >= POSTS_MAX for known in self._visible_at.values()):
            raise GeoStoreError(f"a run can have at most {POSTS_MAX} posts")

    def record(self, region: str, post_id: str, at: float) -> None:
        """Records that a post is visible in a region. Only the first call per post counts."""
        if post_id in self._of(region):
            return
        self._of(region)[post_id] = at
        waiting = self._waiting.pop((region, post_id), None)
        if waiting is not None and not waiting.done():
            waiting.set_result(at)

    def visible_at(self, region: str, post_id: str) -> float | None:
        """Returns when the post became visible, None if it has not yet."""
        return self._of(region).get(post_id)

    async def wait_visible(self, region: str, post_id: str) -> float:
        """Blocks until the post is visible. Several tasks can wait for the same post."""
        known_at = self.visible_at(region, post_id)
        if known_at is not None:
            return known_at
        waiting = self._waiting.get((region, post_id))
        if waiting is None:
            waiting = asyncio.get_running_loop().create_future()
            self._waiting[region, post_id] = waiting
        return await asyncio.shield(waiting)

    def _of(self, region: str) -> dict[str, float]:
        try:
            return self._visible_at[region]
        except KeyError:
            raise GeoStoreError(f"there is no region {region!r}") from None


class VisibilityPoller:
    """Polls a replica for new posts, to know independently of Rendezvous when they arrive.

    Args:
        find: Returns those of some posts that the replica has. May raise a `GeoStoreError`.
        region: The region of the replica.
        truth: Where to record the times.
    """

    def __init__(
        self,
        find: Callable[[list[str]], Awaitable[Iterable[str]]],
        region: str,
        truth: GroundTruth,
    ) -> None:
        self._find = find
        self._region = region
        self._truth = truth
        self._unseen: dict[str, None] = {}
        self._work = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Starts the task that polls."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="visibility poller")

    async def stop(self) -> None:
        """Stops the task."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def ensure_room(self) -> None:
        """Checks that one more post can be tracked. Call it before writing the post."""
        if len(self._unseen) >= UNSEEN_MAX:
            raise GeoStoreError(f"{UNSEEN_MAX} posts have not arrived in the replica yet")

    def look_for(self, post_id: str) -> None:
        """Polls for a post that was written."""
        self._unseen[post_id] = None
        self._work.set()

    async def _run(self) -> None:
        while True:
            raise_if_cancelled()
            await self._work.wait()
            pause_s = POLL_INTERVAL_S
            try:
                await self._poll_once()
            except GeoStoreError:
                pause_s = POLL_ERROR_PAUSE_S  # the replica does not answer: ask again later
            if not self._unseen:
                self._work.clear()
                continue
            await asyncio.sleep(pause_s)

    async def _poll_once(self) -> None:
        unseen = list(self._unseen)
        for begin in range(0, len(unseen), POLL_BATCH_MAX):
            # The post arrived after the last poll and before this answer. This is in between.
            asked_at = time.monotonic()
            for post_id in await self._find(unseen[begin : begin + POLL_BATCH_MAX]):
                del self._unseen[post_id]
                self._truth.record(self._region, post_id, asked_at)


@runtime_checkable
class LinkedStore(GeoStore, Protocol):
    """A datastore of two servers, whose replication can be cut."""

    @property
    def link(self) -> DelayLink:
        """The link that the replication uses."""
        ...

    async def kill(self, region: str) -> None:
        """Kills the server of a region."""
        ...

    async def restart(self, region: str) -> None:
        """Starts a server that was killed, and blocks until it answers."""
        ...

    async def stored_bytes(self) -> int:
        """Returns how much the writer's region stores: posts, markers and their indexes."""
        ...
