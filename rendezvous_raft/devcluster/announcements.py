"""Waits until the nodes of a local cluster know which services its monitor watches.

A monitor is ready as soon as it has subscribed, and its node announces the names afterwards. Until
then, the other nodes report these names as mistyped, and a client with `strict_names` fails.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import DevCluster
from rendezvous_raft.devcluster.node_process import POLL_INTERVAL_S
from rendezvous_raft.errors import RendezvousError


async def wait_until_announced(cluster: DevCluster) -> None:
    """Blocks until every node lists the watched names, at most for the timeout of the start."""
    settings = cluster.settings
    names = {(str(watch["service"]), str(watch["region"])) for watch in settings.watches}
    if settings.store is not None:
        names.update(itertools.product(settings.store.services, settings.regions))
    if not names:
        return
    with suppress(TimeoutError):  # The cluster works, and its answers say which names it lacks.
        async with asyncio.timeout(settings.ready_timeout_s):
            for node in cluster.nodes:
                async with AsyncClient(
                    node.grpc_address, credentials=cluster.tls_files()
                ) as client:
                    while not await _lists(client, names):  # noqa: ASYNC110 - no event tells of it
                        await asyncio.sleep(POLL_INTERVAL_S)


async def _lists(client: AsyncClient, names: set[tuple[str, str]]) -> bool:
    try:
        announced = await client.list_services()
    except RendezvousError:
        return False
    return all(region in announced.get(service, ()) for service, region in names)
