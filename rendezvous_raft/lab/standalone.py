"""The standalone run of the post-notification benchmark, which is Antipode's design.

The driver of the datastore is instrumented as in an application. The writer's context names the
marker of the post, and the read itself waits until its own connection shows that marker. No node
and no monitor takes part.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING, cast

from rendezvous_raft.base.settings.datastores import DATASTORES
from rendezvous_raft.context import RendezvousContext, use_context, use_session
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.stores.geo import GeoStore, GeoStoreError
from rendezvous_raft.lab.stores.redis import RedisStore, post_key
from rendezvous_raft.lab.workload import Coordination, ReaderWait, Reading, Request, first_answer
from rendezvous_raft.monitor.ports import ProbeError

if TYPE_CHECKING:  # they load the drivers for SQL
    from rendezvous_raft.lab.stores.sql import SqlStore
    from rendezvous_raft.monitor.probes.sql import SqlServer

SERVICE = "stored-posts"
"""Not the service of the monitors, which must not work during this run."""
SQL_READERS = 32
"""Connections to the replica. A read keeps its connection while it waits."""


@asynccontextmanager
async def instrumented(store: GeoStore, *, wait_timeout_s: float) -> AsyncGenerator[Coordination]:
    """Instruments the driver of a datastore within the block. Yields the coordination of the run.

    Raises:
        InvalidArgument: The datastore needs a cluster.
        GeoStoreError: Its replica does not answer.
    """
    kind = resolve_name(DATASTORES[store.name].instrumentor)
    # The channel may use Redis too.
    patterns = [post_key("*")] if isinstance(store, RedisStore) else ["*"]
    rule = kind.rule_type(service=SERVICE, patterns=patterns, timeout=wait_timeout_s)
    async with AsyncExitStack() as stack:
        stack.callback(kind([rule], standalone=True).instrument().uninstrument)
        pool = None
        if store.name in {"postgres", "mysql"}:
            pool = _SqlPool(cast("SqlStore", store))
            await pool.open(stack)
        yield _StandaloneCoordination(pool)


class _SqlPool:
    """Reads a replica. With the one connection of the store, a read would wait behind the last."""

    def __init__(self, store: SqlStore) -> None:
        self._store = store
        self._idle: asyncio.Queue[SqlServer] = asyncio.Queue(SQL_READERS)

    async def open(self, stack: AsyncExitStack) -> None:
        """Opens all connections, so that no read of the run pays for that."""
        for _ in range(SQL_READERS):
            self._idle.put_nowait(server := self._store.connect(self._store.regions[1]))
            stack.push_async_callback(server.close)
        for _ in range(SQL_READERS):  # the queue hands them out in turn
            await self.read("")

    async def read(self, post_id: str) -> bytes | None:
        server = await self._idle.get()
        try:
            rows = await server.run(self._store.read_post, post_id)
        except ProbeError as error:
            if isinstance(error.__cause__, RendezvousError):  # the wait has failed: do not retry
                raise error.__cause__ from None
            raise GeoStoreError(str(error)) from error
        finally:
            self._idle.put_nowait(server)
        return bytes(rows[0][0]) if rows else None


class _InstrumentedRequest:
    """A `Request` that registers nothing."""

    def __init__(self) -> None:
        self.session = new_request()

    @property
    def context(self) -> RendezvousContext:
        return self.session.context

    async def acknowledged_after_s(self) -> float:
        return 0.0

    def abandon(self) -> None:
        """Does nothing."""


class _StandaloneCoordination(Coordination):
    """Writes and reads within a request, and leaves the rest to the instrumentation."""

    waits = True

    def __init__(self, pool: _SqlPool | None) -> None:
        self._pool = pool

    def register(self, post_id: str, branch_id: str, locator: bytes) -> Request:
        del post_id, branch_id, locator
        return _InstrumentedRequest()

    async def write(
        self, store: GeoStore, post_id: str, body: bytes, branch_id: str, request: Request | None
    ) -> None:
        del branch_id  # the instrumentation writes the marker, with its own id
        assert isinstance(request, _InstrumentedRequest)  # noqa: S101 - for the type checker
        with use_session(request.session):
            await store.write(post_id, body, None)

    async def read(
        self, store: GeoStore, region: str, post_id: str, context: RendezvousContext | None
    ) -> Reading:
        if context is None:
            raise InvalidArgument.for_field("context", "is missing in the notification")
        read = self._pool.read if self._pool else partial(store.read, region)
        with use_context(context):
            body = await first_answer(partial(read, post_id))
        # The wait is part of the read, so its end is not known any more exactly.
        return Reading(body, time.monotonic(), ReaderWait(prevented=None))
