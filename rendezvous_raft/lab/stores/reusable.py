"""Datastores whose servers start slowly, so that one start serves many tests or runs.

`clear` gives each test an empty bucket, table or collection. `kill` only makes a server
unreachable, so nothing has to start again.
"""

from __future__ import annotations

import asyncio
import time
from abc import abstractmethod
from pathlib import Path

from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.topology import LOOPBACK
from rendezvous_raft.lab.stores.geo import GroundTruth, VisibilityPoller
from rendezvous_raft.lab.stores.replicated import ReplicatedStore
from rendezvous_raft.protocol.markers import ListedBranch

FIRST_WRITE_TIMEOUT_S = 60.0
FIRST_WRITE_PAUSE_S = 0.1
FIRST_POSTS = 8
FIRST_POST_BYTES = 10_000
"""Some servers store a small first post in another way than the later ones."""
_FIRST_POST = "first"


class ReusableStore(ReplicatedStore):
    """A `ReplicatedStore` that can start over with no data.

    Args:
        directory: An existing, empty directory. The caller removes it.
        one_way_s: Delay of the link between the regions in seconds, in each direction.
        jitter_s: Upper bound of a random extra delay per chunk.
        regions: The writer's region, then the other one.
        can_fail: Whether `kill` works. It makes the servers slower, because all of their traffic
            then passes through this process.
    """

    def __init__(
        self,
        directory: Path,
        *,
        one_way_s: float,
        jitter_s: float = 0.0,
        regions: tuple[str, str] = ("eu", "us"),
        can_fail: bool = True,
    ) -> None:
        super().__init__(one_way_s=one_way_s, jitter_s=jitter_s, regions=regions)
        self._directory = directory
        self._poller = VisibilityPoller(self._find_posts, self.regions[1], self._truth)
        self._can_fail = can_fail
        self._gates: dict[str, DelayLink] = {}
        self._addresses: dict[str, str] = {}
        self.space = ""
        """Name of the current bucket, table or collection."""
        self._spaces = 0

    async def start(self) -> None:
        """See `ReplicatedStore.start`."""
        await super().start()
        try:
            await self.clear()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """See `ReplicatedStore.stop`."""
        await self._poller.stop()
        await super().stop()

    async def write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        """See `GeoStore.write`."""
        self._poller.ensure_room()
        await super().write(post_id, body, branch_id)
        self._poller.look_for(post_id)

    async def wait_visible(self, region: str, post_id: str) -> float:
        """Blocks until the post is visible and returns when that was."""
        return await self._truth.wait_visible(region, post_id)

    async def clear(self) -> None:
        """Starts over without data, and blocks until writes are replicated.

        Raises:
            TimeoutError: That takes too long.
        """
        for link in (self.link, *self._gates.values()):
            link.heal()
        await self._poller.stop()
        self._truth = GroundTruth(self.regions)
        self._poller = VisibilityPoller(self._find_posts, self.regions[1], self._truth)
        self._poller.start()
        self._spaces += 1
        self.space = f"posts-{self._spaces}"
        await self._create_space()
        async with asyncio.timeout(FIRST_WRITE_TIMEOUT_S):
            accepted = False
            while not accepted:
                await asyncio.sleep(FIRST_WRITE_PAUSE_S)
                accepted = await self._accepts_writes()
            await self.wait_visible(self.regions[1], _FIRST_POST)

    async def _accepts_writes(self) -> bool:
        # Right after its start, a server may execute one write at a time, but not several.
        posts = (_FIRST_POST, *(f"{_FIRST_POST}-{number}" for number in range(FIRST_POSTS)))
        writes = (self.write(post_id, bytes(FIRST_POST_BYTES), None) for post_id in posts)
        results = await asyncio.gather(*writes, return_exceptions=True)
        return not any(isinstance(result, BaseException) for result in results)

    async def kill(self, region: str) -> None:
        """Makes the server of a region unreachable, as if it had crashed, until `revive`."""
        self._gates[region].cut(reset=True)

    def is_killed(self, region: str) -> bool:
        """Returns whether `kill` has made the server of a region unreachable."""
        return region in self._gates and self._gates[region].is_cut

    def revive(self, region: str) -> None:
        """Makes the server of a region reachable again. `clear` does it too."""
        self._gates[region].heal()

    async def restart(self, region: str) -> None:
        """See `revive`."""
        self.revive(region)

    def address(self, region: str) -> str:
        """Returns the address at which clients and probes reach the server of a region."""
        return self._addresses[region]

    async def _open_gate(self, region: str, port: int) -> str:
        """Returns the `address` of the server on this port. With `can_fail`, `kill` cuts it off."""
        if self._can_fail:
            gate = DelayLink(target_host=LOOPBACK, target_port=port, one_way_s=0)
            self._stack.push_async_callback(gate.stop)
            await gate.start()
            self._gates[region], port = gate, gate.port
        self._addresses[region] = f"{LOOPBACK}:{port}"
        return self._addresses[region]

    @abstractmethod
    async def _find_posts(self, post_ids: list[str]) -> list[str]:
        """Returns those of some posts that the other region has."""

    @abstractmethod
    async def _create_space(self) -> None:
        """Creates `self.space`. Its replica may appear later."""


def listed(branch_id: str) -> ListedBranch:
    """Returns the entry that a shim would add to an item, for a write without a request."""
    return ListedBranch(branch_id, "-", int(time.time()))
