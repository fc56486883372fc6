"""Runs a monitor for a datastore of your own. You write one function that looks up branch ids."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence

from rendezvous_raft import AsyncClient, InvalidArgument
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.ports import PendingBranch, ProbeResult, Selection
from rendezvous_raft.monitor.probes.intersection import EndpointAnswer, intersect
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.types import BranchId, Region, Service, Tag

BATCH_MAX = 500

Find = Callable[[list[str]], Iterable[str]] | Callable[[list[str]], Awaitable[Iterable[str]]]
"""Receives branch ids, and returns those whose data is visible."""


async def close_visible_branches(
    client: AsyncClient,
    service: str,
    find: Find,
    *,
    tags: Sequence[str] = (),
    group: str = "",
    partial: bool = False,
) -> None:
    """Closes the branches of a service once their data is visible in the region of the client.

    Runs until it is cancelled. Nothing gets lost then: the next monitor receives every branch that
    is still open.

    Args:
        client: A client with a `region`.
        service: The service whose branches to close.
        find: Receives up to 500 branch ids, and returns those whose data is visible. Query the
            datastore that your readers in the region use, not the primary of another region. A
            plain function runs in a thread. Give your driver a timeout below 5 seconds. After an
            exception, the monitor logs it, pauses, and tries again.
        tags: Only close branches with one of these tags. Empty: all branches.
        group: Monitors with the same group share the branches, and take over from one that fails.
        partial: Set it if only the writes that list the region reach it.

    Raises:
        InvalidArgument: The client has no region.

    Example:
        ```python
        async with AsyncClient("127.0.0.1:7600", region="eu") as client:
            await close_visible_branches(client, "orders", find_orders)
        ```
    """
    if not client.region:
        raise InvalidArgument.for_field("region", "create the client with the monitor's region")
    names = Service(service), Region(client.region), tuple(Tag(tag) for tag in tags)
    monitor = Monitor(
        selection=Selection(*names, group, partial=partial),
        metadata=SdkMetadataService(client),
        probe=FunctionProbe(service, find),
    )
    await monitor.run()


class FunctionProbe:
    """A probe that calls a function.

    Args:
        name: What the status page calls the server. It must not have a password.
        find: As for `close_visible_branches`.
        datastore: The kind of datastore, a label of metrics.
    """

    batch_max = BATCH_MAX

    def __init__(self, name: str, find: Find, *, datastore: str = "custom") -> None:
        self.datastore = datastore
        self.endpoints = (name,)
        self._find = find

    async def check(self) -> tuple[str, ...]:
        """Returns no warnings."""
        return ()

    async def find_many(self, pending: Sequence[PendingBranch]) -> ProbeResult:
        """Calls the function once."""
        started = time.monotonic()
        branch_ids: list[str] = [branch.branch_id for branch in pending]
        if inspect.iscoroutinefunction(self._find):
            found = await self._find(branch_ids)
        else:
            found = await asyncio.to_thread(self._find, branch_ids)
        visible = frozenset(map(BranchId, found))
        seconds = time.monotonic() - started
        return intersect(pending, [EndpointAnswer(self.endpoints[0], seconds, visible)])

    async def close(self) -> None:
        """Does nothing."""
