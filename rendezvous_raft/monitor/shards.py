"""Gives each shard its own subscription and closer, so that one that is down delays no other.

A monitor begins with one subscription to everything, which is all that a single cluster needs. It
asks for the shards regularly, and starts over when one has joined or retired. The new lists also
deliver the branches that the home shard has adopted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from rendezvous_raft.monitor.closer import Closer
from rendezvous_raft.monitor.ports import BranchOpened, MetadataService, Selection, ShardedService
from rendezvous_raft.monitor.subscriber import Subscriber
from rendezvous_raft.protocol.shard_map import HOME, is_generated, shard_of

MAP_INTERVAL_S = 2.0
"""How often a monitor asks for the shards. A new one waits for its subscription."""
ALL = ""
"""The name of the only subscription while the monitor knows of one shard at most, and of the
closer whose closes name no request."""


class ShardsTarget(Protocol):
    """The monitor."""

    def shards_changed(self) -> None:
        """All subscriptions and closers have been replaced, and the queued closes are lost."""
        ...


class Shards:
    """The subscribers and closers of one monitor, by the name of their shard."""

    def __init__(
        self,
        *,
        metadata: MetadataService,
        selection: Selection,
        target: ShardsTarget,
        new_subscriber: Callable[..., Subscriber],
        new_closer: Callable[..., Closer],
    ) -> None:
        self._metadata = metadata
        self._selection = selection
        self._target = target
        self._new_subscriber = new_subscriber
        self._new_closer = new_closer
        self.subscribers: dict[str, Subscriber] = {}
        self.closers: dict[str, Closer] = {}
        self._replace((ALL,))

    @property
    def are_several(self) -> bool:
        """Whether the monitor knows of more than one shard."""
        return ALL not in self.subscribers

    def owner_of(self, request_id: str) -> str:
        """Returns the name of the subscriber for the branches of a request."""
        if ALL in self.subscribers:
            return ALL
        name = shard_of(request_id)
        return name if name in self.subscribers else HOME

    def closer_name(self, branch: BranchOpened) -> str:
        """Returns the name of the closer for a branch.

        The marker of a chosen id may be from a request in another shard. So its close names no
        request, and the node checks that only one uses the id.
        """
        if ALL in self.subscribers or not is_generated(branch.branch_id):
            return ALL
        return self.owner_of(branch.request_id)

    async def run(self) -> None:
        """Subscribes and closes until it is cancelled."""
        while True:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(one.run()) for one in self.subscribers.values()]
                tasks += [group.create_task(one.run()) for one in self.closers.values()]
                names = await self._other_names()
                for task in tasks:
                    task.cancel()
            self._replace(names)
            self._target.shards_changed()

    async def _other_names(self) -> tuple[str, ...]:
        """Blocks until the shards are others than those that the monitor follows."""
        if not isinstance(self._metadata, ShardedService):
            return await asyncio.Future[tuple[str, ...]]()
        while True:
            found = await self._metadata.shards()
            names = found if len(found) > 1 else (ALL,)
            if names != tuple(self.subscribers):
                return names
            await asyncio.sleep(MAP_INTERVAL_S)

    def _replace(self, names: tuple[str, ...]) -> None:
        metadata, selection = self._metadata, self._selection
        self.subscribers = {
            name: self._new_subscriber(metadata=metadata, selection=replace(selection, shard=name))
            for name in names
        }
        self.closers = {
            name: self._new_closer(metadata=metadata) for name in dict.fromkeys((*names, ALL))
        }
