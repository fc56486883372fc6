"""Gives each shard its own subscription and closer, so that one that is down delays no other.

A monitor begins with one subscription to everything, which is all that a single cluster needs. It
asks for the shards, and starts over when one has joined or retired. The new lists also deliver the
branches that the home shard has adopted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from rendezvous_raft.client.descriptions import SubscriptionEvent
from rendezvous_raft.monitor.closer import Closer
from rendezvous_raft.monitor.pacing import Wakeup
from rendezvous_raft.monitor.ports import MetadataService, Selection, ShardedService
from rendezvous_raft.monitor.subscriber import Subscriber
from rendezvous_raft.protocol.shard_map import HINT_LENGTH, HOME, hint_of, is_generated, shard_of

MAP_INTERVAL_S = 2.0
"""How often a monitor asks for the shards. A new one waits for its subscription."""
SINGLE_MAP_INTERVAL_S = 60.0
"""With a single cluster the pause grows to this: a node ends the subscription if a shard joins."""
ALL = ""
"""The name of the only subscription while the monitor knows of one shard at most, and of the
closer whose closes name no request."""


class Shards:
    """The subscribers and closers of one monitor, by the name of their shard.

    `changed` is called when all of them have been replaced. The queued closes are then lost.
    """

    def __init__(
        self,
        *,
        metadata: MetadataService,
        selection: Selection,
        changed: Callable[[], None],
        new_subscriber: Callable[..., Subscriber],
        new_closer: Callable[..., Closer],
        new_early_closer: Callable[..., Closer],
    ) -> None:
        self._metadata = metadata
        self._selection = selection
        self._changed = changed
        self._new_subscriber = new_subscriber
        self._new_closer = new_closer
        self._new_early_closer = new_early_closer
        self._asking = Wakeup()
        self._pause_s = MAP_INTERVAL_S
        self.subscribers: dict[str, Subscriber] = {}
        self.closers: dict[str, Closer] = {}
        self.early_closers: dict[str, Closer] = {}
        """For the branches whose markers come before their registration."""
        self._hints: dict[str, str] = {}
        self._replace((ALL,))

    def owner_of(self, request_id: str) -> str:
        """Returns the name of the subscriber for the branches of a request."""
        if ALL in self.subscribers:
            return ALL
        name = shard_of(request_id)
        return name if name in self.subscribers else HOME

    def hinted_by(self, branch_id: str) -> str | None:
        """Returns the name of the early closer for a marker. None: its id may be in two shards."""
        if ALL in self.subscribers:
            return ALL
        return self._hints.get(branch_id[-HINT_LENGTH:], HOME) if is_generated(branch_id) else None

    def closer_name(self, branch: SubscriptionEvent) -> str:
        """Returns the name of the closer for a branch.

        The marker of a chosen id may be from a request in another shard. So its close names no
        request, and the node checks that only one uses the id.
        """
        if ALL in self.subscribers or not is_generated(branch.branch_id):
            return ALL
        return self.owner_of(branch.request_id)

    def ask_soon(self) -> None:
        """Asks for the shards now, and often for a while: the map of a gateway may be stale."""
        self._pause_s = MAP_INTERVAL_S / 4
        self._asking.ring()

    async def run(self) -> None:
        """Subscribes and closes until it is cancelled."""
        while True:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(one.run()) for one in self.subscribers.values()]
                closers = (*self.closers.values(), *self.early_closers.values())
                tasks += [group.create_task(one.run()) for one in closers]
                names = await self._other_names()
                for task in tasks:
                    task.cancel()
            self._replace(names)
            self._changed()

    async def _other_names(self) -> tuple[str, ...]:
        """Blocks until the shards are others than those that the monitor follows."""
        if not isinstance(self._metadata, ShardedService):
            return await asyncio.Future[tuple[str, ...]]()
        while True:
            found = await self._metadata.shards()
            names = found if len(found) > 1 else (ALL,)
            if names != tuple(self.subscribers):
                return names
            self._pause_s = min(2 * self._pause_s, SINGLE_MAP_INTERVAL_S)
            pause_s = self._pause_s if ALL in names else MAP_INTERVAL_S
            await self._asking.wait_until(asyncio.get_running_loop().time() + pause_s)

    def _replace(self, names: tuple[str, ...]) -> None:
        metadata, selection = self._metadata, self._selection
        self.subscribers = {
            name: self._new_subscriber(metadata=metadata, selection=replace(selection, shard=name))
            for name in names
        }
        self.closers = {
            name: self._new_closer(metadata=metadata) for name in dict.fromkeys((*names, ALL))
        }
        self.early_closers = {name: self._new_early_closer(metadata=metadata) for name in names}
        self._hints = {hint_of(name): name for name in names}
