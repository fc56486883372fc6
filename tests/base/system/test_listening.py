"""A connection that arrives while its server closes is closed, too."""

from __future__ import annotations

import asyncio
import gc
import socket
import warnings
from collections.abc import Callable

import pytest
import uvloop

from rendezvous_raft.base.system.listening import close_server
from rendezvous_raft.devcluster.delay_link import DelayLink

TURNS = range(6)
"""Iterations of the event loop between the connection and the end of the server."""


class Caller(asyncio.Protocol):
    def __init__(self, known: list[asyncio.BaseTransport]) -> None:
        self._known = known

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._known.append(transport)


async def close_a_server(turns: int) -> None:
    known: list[asyncio.BaseTransport] = []
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: Caller(known), "127.0.0.1", 0)
    with socket.create_connection(server.sockets[0].getsockname()):
        for _ in range(turns):
            await asyncio.sleep(0)
        await close_server(server)
        for transport in known:
            transport.close()


async def close_a_delay_link(turns: int) -> None:
    async with DelayLink(target_host="127.0.0.1", target_port=1, one_way_s=0) as link:
        with socket.create_connection(("127.0.0.1", link.port)):
            for _ in range(turns):
                await asyncio.sleep(0)


@pytest.mark.parametrize("closing", [close_a_server, close_a_delay_link])
@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_no_connection_outlives_its_server(
    closing: Callable[[int], asyncio.Future[None]],
    factory: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        for turns in TURNS:
            with asyncio.Runner(loop_factory=factory) as runner:
                runner.run(closing(turns))
        gc.collect()
    assert [str(warning.message) for warning in found] == []
