"""Closes a listening server without losing a connection.

A client can connect while the server closes. asyncio first accepts the connection, then creates its
transport and its protocol, and then calls `connection_made`, each in another iteration of the event
loop. If the server closes in between, asyncio drops the connection without closing its socket, or
the protocol arrives after its owner has closed all that it knew.
"""

from __future__ import annotations

import asyncio


def stop_listening(server: asyncio.Server) -> None:
    """Closes a server, without waiting. Some connections may still call `connection_made`."""
    loop = asyncio.get_running_loop()
    for listener in server.sockets:
        loop.remove_reader(listener)  # accepts nothing more
    loop.call_soon(server.close)  # accepted connections get their transports first


async def close_server(server: asyncio.Server) -> None:
    """Closes a server, and waits until every accepted connection has called `connection_made`.

    The connections stay open. Their owner closes them afterwards.
    """
    stop_listening(server)
    await asyncio.sleep(0)  # the server closes
    await asyncio.sleep(0)  # the last transports call `connection_made`
