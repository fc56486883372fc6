"""Serves the status pages of a monitor or a scaler.

Nodes and gateways use `server/api/http_port.py`, which adds TLS and limits the connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import cast

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from rendezvous_raft.base.observability.http_connection import HttpConnection
from rendezvous_raft.base.observability.own_hosts import FOREIGN_HOST, is_foreign
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.system.host_names import loopback_problem
from rendezvous_raft.base.system.listening import close_server
from rendezvous_raft.base.system.segments import limit_segments
from rendezvous_raft.protocol.hooks import BACKLOG


@asynccontextmanager
async def serving(application: web.Application, address: Address) -> AsyncIterator[int]:
    """Serves an application, and provides the port. A call is cancelled when its caller leaves.

    Raises:
        OSError: The address is in use or does not belong to this machine.
    """

    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path == "/statusz" and is_foreign(request, [address.host]):
            return web.Response(text=f"{FOREIGN_HOST}\n", status=403)
        return await handler(request)

    application.middlewares.append(guard)
    runner = web.AppRunner(application, shutdown_timeout=1.0, handler_cancellation=True)
    await runner.setup()
    try:
        connect = partial(HttpConnection, cast("web.Server", runner.server))
        server = await asyncio.get_running_loop().create_server(
            connect, address.host, address.port, backlog=BACKLOG
        )
        try:
            limit_segments(server.sockets)
            bound = tuple(one.getsockname()[0] for one in server.sockets)
            if problem := loopback_problem(address.host, bound):
                structlog.get_logger(__name__).warning("listens_only_on_loopback", reason=problem)
            yield int(server.sockets[0].getsockname()[1])
        finally:
            await close_server(server)
    finally:
        await runner.cleanup()
