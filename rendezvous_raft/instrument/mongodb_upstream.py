"""Finds a client that reaches the primary of a member of MongoDB, and commits checkpoints there."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterator
from dataclasses import dataclass, replace
from typing import Any
from weakref import WeakValueDictionary

from pymongo import AsyncMongoClient, timeout
from pymongo.errors import PyMongoError
from pymongo.server_selectors import writable_server_selector

from rendezvous_raft.instrument.mongodb_markers import Markers, Notes
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.flavors import resolved
from rendezvous_raft.tracking.sources import NoCheckpoint


@dataclass(slots=True)
class MongoDbUpstream:
    """See `Upstream`. It belongs to one call of the application."""

    read: Markers
    is_majority: bool
    """Whether the read sees only what a majority has, which lags on a primary too."""
    clients: WeakValueDictionary[int, Any]
    """Those of the application. The reader's may be read-only, or reach only one member."""
    notes_of: Callable[[Markers], Awaitable[Notes]]

    @property
    def key(self) -> Hashable:
        """See `Upstream.key`. One checkpoint serves all members of a replica set."""
        return self.read.origin_text() or (self.read.member.description.address, self.read.database)

    async def is_primary(self, _rule: Rule) -> bool:
        """See `Upstream.is_primary`."""
        return self.read.member.description.is_writable and not self.is_majority

    async def commit(self, rule: Rule, timeout_s: float) -> str:
        """See `Upstream.commit`."""
        failures: list[NoCheckpoint] = []
        for client in self._candidates(rule):
            try:
                with timeout(timeout_s):
                    markers = Markers(client, await primary_of(client), self.read.database)
                    is_ours = markers.origin_text() == self.read.origin_text()
                    if is_ours and markers.member.description.is_writable:
                        return await self._write(rule, markers)
            except PyMongoError as error:
                failures.append(NoCheckpoint(f"{error!s:.200}", is_silent=error.timeout))
                if error.timeout and client is self.read.client:
                    break
        raise NoCheckpoint.of_all(failures)

    def _candidates(self, rule: Rule) -> Iterator[Any]:
        own, database = self.read.client, self.read.database
        yield own
        others = [one() for one in self.clients.valuerefs()] if self.read.origin_text() else []
        for client in (one for one in others if one is not None):
            is_alike = isinstance(client, AsyncMongoClient) == isinstance(own, AsyncMongoClient)
            # A client for asyncio belongs to the first event loop that uses it.
            is_free = vars(client).get("_loop") in (None, vars(own).get("_loop"))
            if client is not own and is_alike and is_free and not vars(client).get("_closed"):
                members = client.topology_description.server_descriptions()
                if any(rule.serves(f"{host}:{port}/{database}") for host, port in members):
                    yield client

    async def _write(self, rule: Rule, markers: Markers) -> str:
        notes = await self.notes_of(markers)
        branch_id = branch_prefix(rule.service) + notes.clock.ulid()
        journals = notes.needs_journal and self.is_majority
        await replace(markers, journals=journals).insert([branch_id])
        if not notes.is_tidy:
            await markers.tidy(notes)
        return branch_id


async def primary_of(client: Any) -> Any:
    """Returns the `Server` that gets the writes of a client. A direct client has only one."""
    with suppress():
        select = client._select_server  # noqa: SLF001
        return await resolved(select(writable_server_selector, None, "insert"))
