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

from rendezvous_raft.bench.workload import Coordination, ReaderWait, Reading, Request, first_answer
from rendezvous_raft.context import RendezvousContext, use_context, use_session
from rendezvous_raft.datastores import DATASTORES
from rendezvous_raft.devcluster.stores.geo import GeoStore, GeoStoreError
from rendezvous_raft.devcluster.stores.redis import RedisStore, post_key
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.instrument.arrivals import new_request
from rendezvous_raft.monitor.ports import ProbeError

if TYPE_CHECKING:  # they load the drivers for SQL
    from rendezvous_raft.devcluster.stores.sql import SqlStore
    from rendezvous_raft.monitor.probes.sql import SqlServer

SERVICE = "stored-posts"
"""Not the service of the monitors, which must not work during this run."""
SQL_READERS_MAX = 64
"""Connections to the replica. A read keeps its connection while it waits."""


@asynccontextmanager
async def instrumented(store: GeoStore, *, wait_timeout_s: float) -> AsyncGenerator[Coordination]:
    """Instruments the driver of a datastore within the block. Yields the coordination of the run.

    Raises:
        InvalidArgument: The datastore needs a cluster.
    """
    kind = resolve_name(DATASTORES[store.name].instrumentor)
    # The channel may use Redis too.
    patterns = [post_key("*")] if isinstance(store, RedisStore) else ["*"]
    rule = kind.rule_type(service=SERVICE, patterns=patterns, timeout=wait_timeout_s)
    async with AsyncExitStack() as stack:
        stack.callback(kind([rule], standalone=True).instrument().uninstrument)
        yield _StandaloneCoordination(stack)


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

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._idle_readers: list[SqlServer] = []
        self._free_readers = asyncio.Semaphore(SQL_READERS_MAX)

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
        is_sql = store.name in {"postgres", "mysql"}
        read = partial(self._read_sql, cast("SqlStore", store)) if is_sql else store.read
        with use_context(context):
            body = await first_answer(partial(read, region, post_id))
        # The wait is part of the read, so its end is not known any more exactly.
        return Reading(body, time.monotonic(), ReaderWait(prevented=None))

    async def _read_sql(self, store: SqlStore, region: str, post_id: str) -> bytes | None:
        """Reads on a connection of a pool. With only one, each read would wait behind the last."""
        async with self._free_readers:
            if not self._idle_readers:
                self._idle_readers.append(server := store.connect(region))
                self._stack.push_async_callback(server.close)
            reader = self._idle_readers.pop()
            try:
                rows = await reader.run(store.read_post, post_id)
            except ProbeError as error:
                if isinstance(error.__cause__, RendezvousError):  # it must not be retried
                    raise error.__cause__ from None
                raise GeoStoreError(str(error)) from error
            finally:
                self._idle_readers.append(reader)
        return bytes(rows[0][0]) if rows else None
