"""Lets one test run with both `Client` and `AsyncClient`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from fake_node import FakeNode

from rendezvous_raft.client import AsyncClient, Client

EitherClient = AsyncClient | Client
OpenClient = Callable[..., EitherClient]
StartNode = Callable[[], Awaitable[FakeNode]]


async def call(client: EitherClient, name: str, /, *args: Any, **kwargs: Any) -> Any:
    """Calls either client; the synchronous one in a thread, which takes the context along."""
    method = getattr(client, name)
    if isinstance(client, AsyncClient):
        return await method(*args, **kwargs)
    return await asyncio.to_thread(method, *args, **kwargs)


async def collect(client: EitherClient, name: str, /, *args: Any, **kwargs: Any) -> list[Any]:
    """Everything that an iterator of either client gives."""
    iterator = getattr(client, name)(*args, **kwargs)
    if isinstance(client, AsyncClient):
        return [found async for found in iterator]
    return await asyncio.to_thread(list, iterator)


async def close(client: EitherClient) -> None:
    if isinstance(client, AsyncClient):
        await client.close()
    else:
        await asyncio.to_thread(client.close)


def sharing(client: EitherClient) -> EitherClient:
    """Returns the client in the state after calls that overlapped: all calls use the stream."""
    client._transport._here().sharing.update(client.endpoints)
    return client
