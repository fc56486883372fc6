"""Dialing with a limited segment size fails and cancels as cleanly as the event loop's dialing."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

import pytest
import uvloop

from rendezvous_raft.base.system.segments import connect

pytestmark = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


def test_a_closed_port_refuses(run) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            run(connect(asyncio.Protocol, *bound.getsockname()))


@pytest.mark.parametrize("turns", range(1, 10))
def test_a_dial_that_is_cancelled_at_any_step_closes_its_connection(run, turns: int) -> None:
    async def dial(listener: socket.socket) -> bytes:
        task = asyncio.create_task(connect(asyncio.Protocol, *listener.getsockname()))
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        with suppress(asyncio.CancelledError):
            (await task).close()
        with listener.accept()[0] as peer:
            peer.settimeout(10)
            return await asyncio.to_thread(peer.recv, 1)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert run(dial(listener)) == b""
