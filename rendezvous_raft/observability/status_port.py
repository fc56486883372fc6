"""Serves the status pages of a monitor or a scaler.

Nodes and gateways use `server/api/http_port.py`, which adds TLS and limits the connections.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web

from rendezvous_raft.protocol.hooks import BACKLOG, HEADER_BYTES_MAX, LINE_BYTES_MAX
from rendezvous_raft.settings.addresses import Address


@asynccontextmanager
async def serving(application: web.Application, address: Address) -> AsyncIterator[int]:
    """Serves an application, and provides the port. A call is cancelled when its caller leaves.

    Raises:
        OSError: The address is in use or does not belong to this machine.
    """
    runner = web.AppRunner(
        application,
        access_log=None,
        shutdown_timeout=1.0,
        handler_cancellation=True,
        max_line_size=LINE_BYTES_MAX,
        max_field_size=HEADER_BYTES_MAX,
    )
    await runner.setup()
    try:
        await web.TCPSite(runner, address.host, address.port, backlog=BACKLOG).start()
        yield int(runner.addresses[0][1])
    finally:
        await runner.cleanup()
