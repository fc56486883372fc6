from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
from either_client import EitherClient, OpenClient, close, sharing
from fake_node import FakeNode
from support.balancer import Balancer

from rendezvous_raft.client import AsyncClient, Client, RetryPolicy


@pytest.fixture
async def start_node() -> AsyncIterator[Callable[[], Awaitable[FakeNode]]]:
    """Starts fake nodes and stops them in the end."""
    nodes: list[FakeNode] = []

    async def start() -> FakeNode:
        node = await FakeNode().start()
        nodes.append(node)
        return node

    yield start
    for node in nodes:
        await node.stop()


@pytest.fixture
async def node(start_node: Callable[[], Awaitable[FakeNode]]) -> FakeNode:
    return await start_node()


@pytest.fixture
def brisk() -> RetryPolicy:
    """Pauses that a test does not notice."""
    return RetryPolicy(pause_s_base=0.001, pause_s_max=0.002)


@pytest.fixture(
    params=[
        pytest.param((AsyncClient, "stream"), id="async"),
        pytest.param((Client, "default"), id="sync"),
        pytest.param((Client, "stream"), id="sync-stream", marks=pytest.mark.slow),
        pytest.param((AsyncClient, "unary"), id="async-unary", marks=pytest.mark.slow),
        pytest.param((Client, "unary"), id="sync-unary", marks=pytest.mark.slow),
    ]
)
async def open_client(
    request: pytest.FixtureRequest, brisk: RetryPolicy
) -> AsyncIterator[OpenClient]:
    async with AsyncExitStack() as stack:

        def open_one(*nodes: FakeNode, **options: Any) -> EitherClient:
            options.setdefault("retry", brisk)
            kind, way = request.param
            options.setdefault("pipeline", way != "unary")
            client: EitherClient = kind([node.address for node in nodes], **options)
            stack.push_async_callback(close, client)
            return sharing(client) if way == "stream" and kind is Client else client

        yield open_one


@pytest.fixture
async def balancer(node: FakeNode) -> AsyncIterator[Balancer]:
    balancer = Balancer(node.address)
    await balancer.start()
    yield balancer
    await balancer.stop()
