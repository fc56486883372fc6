"""Lets `hold()` and `Work` reach the cluster, and says whether there is a cluster.

`hold()` waits until a request's writes are visible in all regions, and `Work` waits for background
jobs. Both use a `CloseWaiter`, which wraps a client and waits until branches are closed.

Neither belongs to a datastore, so neither has its own client. Each instrumentor, the object that
patches a datastore's driver, passes its clients to `use_clients` when it is created. The clients of
the last such call are used.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.context.request_writes import onlookers
from rendezvous_raft.tracking.writes.close_waits import CloseWaiter

if TYPE_CHECKING:  # they load gRPC
    from rendezvous_raft.client import AsyncClient, Client

STANDALONE_VARIABLE = "RENDEZVOUS_STANDALONE"
REGISTER_ALL_VARIABLE = "RENDEZVOUS_REGISTER_ALL"

_waiters: dict[bool, CloseWaiter] = {}
"""The waiter for asyncio under True, and the synchronous one under False."""


def is_standalone() -> bool:
    """Returns whether this process works without a cluster."""
    return inputs.is_switched_on(STANDALONE_VARIABLE, os.environ)


def use_clients(client: Client, async_client: AsyncClient) -> None:
    """Makes `hold()` and `Work` use these clients, and applies the setting `register_all`."""
    # Reads and holds need these classes. Loading them later would delay a request.
    from rendezvous_raft.client.descriptions import RequestDescription  # noqa: F401, PLC0415

    _waiters.update({False: CloseWaiter(client), True: CloseWaiter(async_client)})
    if inputs.is_switched_on(REGISTER_ALL_VARIABLE, os.environ):
        # While this set has any member, requests register every write with the cluster.
        onlookers.add(REGISTER_ALL_VARIABLE)


def close_waiter(*, is_async: bool) -> CloseWaiter:
    """Returns the shared `CloseWaiter`, either the one for asyncio or the synchronous one.

    In a process without an instrumentor, its client has the settings of `Client.from_env`.

    Raises:
        InvalidArgument: One of these settings is missing or malformed.
    """
    if is_async not in _waiters:
        from rendezvous_raft.client import AsyncClient, Client  # noqa: PLC0415 - loads gRPC

        _waiters.setdefault(is_async, CloseWaiter((AsyncClient if is_async else Client).from_env()))
    return _waiters[is_async]
