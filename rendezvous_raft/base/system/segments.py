"""Keeps TCP segments small enough for a path that silently drops large packets.

A tunnel or a firewall that blocks ICMP creates such a path (an MTU black hole). A connection then
works until its first large message. The kernel's remedy, `net.ipv4.tcp_mtu_probing`, is off by
default, needs privileges on both machines, and takes longer than an election timeout.

Each end announces its maximum segment size (MSS) in the TCP handshake, and both use the smaller
value. So one end protects both directions, provided that it sets the limit before the handshake.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress

SEGMENT_BYTES_MAX = 1280 - 40 - 20
"""The smallest MTU that IPv6 allows, less the IPv6 and TCP headers. TCP options count as data."""


def limit_segments(sockets: Iterable[socket.socket]) -> None:
    """Limits the MSS of sockets that listen, or that have not connected yet."""
    for one in sockets:
        with suppress(OSError):  # macOS and some sandboxes refuse the option
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES_MAX)


async def connect(factory: Callable[[], asyncio.Protocol], ip: str, port: int) -> asyncio.Transport:
    """Opens a TCP connection with a limited MSS. Raises `OSError` if that fails."""
    loop = asyncio.get_running_loop()
    # Looks nothing up, but keeps the scope of a link-local address.
    family, *_, address = socket.getaddrinfo(ip, port, flags=socket.AI_NUMERICHOST)[0]
    tcp = socket.socket(family, socket.SOCK_STREAM)
    try:
        tcp.setblocking(False)
        limit_segments([tcp])
        with suppress(BlockingIOError):
            tcp.connect(address)
        await _until_connected(tcp)
    except BaseException:
        tcp.close()
        raise
    # If this step is cancelled, some versions of uvloop close the descriptor twice.
    wrapping = loop.create_task(loop.create_connection(factory, sock=tcp))
    try:
        return (await asyncio.shield(wrapping))[0]
    except asyncio.CancelledError:
        with suppress(OSError):  # the caller must see the cancellation
            (await asyncio.shield(wrapping))[0].abort()
        raise


async def _until_connected(tcp: socket.socket) -> None:
    """Waits for the handshake. uvloop's `sock_connect` would queue behind slow DNS look-ups."""
    loop, writable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_writer(tcp.fileno(), writable.set)
    try:
        await writable.wait()
    finally:
        loop.remove_writer(tcp.fileno())
    if number := tcp.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(number, os.strerror(number))
