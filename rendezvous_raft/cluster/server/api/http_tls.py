"""Accepts the connections of an HTTP port with TLS.

asyncio could do the handshakes, but with one certificate for the life of the server, and with no
limit on the callers that never finish theirs.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rendezvous_raft.tls.credentials import Credentials

HANDSHAKES_MAX = 32
"""Beside the spare ones. A new connection ends the oldest handshake, so that silent callers keep no
health check out."""
HANDSHAKE_S_MAX = 10.0
RETRY_S = 0.1
"""The pause after `accept` has failed, for example for lack of descriptors."""
_TLS_HANDSHAKE = b"\x16"
_USE_HTTPS = (
    b"HTTP/1.1 426 Upgrade Required\r\nUpgrade: TLS/1.3\r\nConnection: upgrade, close\r\n"
    b"Content-Type: text/plain\r\n\r\n"
    b"This process has the setting http_tls: use https://, not http://\n"
)


class TlsListener:
    """Listens from its construction until `close`.

    Args:
        listener: a listening socket. Its owner closes it.
        credentials: each connection gets those that are in force.
        protocol: returns the protocol for a connection.
        refused: counts a connection that had to make room.
        handshakes_max: see `HANDSHAKES_MAX`.
        needs_tls: whether to refuse a connection that begins with plain text.
    """

    def __init__(
        self,
        listener: socket.socket,
        credentials: Credentials,
        protocol: Callable[[], asyncio.Protocol],
        refused: Callable[[], None],
        handshakes_max: int,
        *,
        needs_tls: bool,
    ) -> None:
        self._needs_tls = needs_tls
        self._handshakes_max = handshakes_max
        self._listener = listener
        self._credentials = credentials
        self._protocol = protocol
        self._refused = refused
        self._loop = asyncio.get_running_loop()
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._retry: asyncio.TimerHandle | None = None
        listener.setblocking(False)
        self._listen()

    @property
    def handshakes(self) -> int:
        """The number of handshakes in progress."""
        return len(self._handshakes)

    async def close(self) -> None:
        """Accepts nothing more, and ends the handshakes. Finished connections stay open."""
        if self._retry is not None:
            self._retry.cancel()
        self._loop.remove_reader(self._listener.fileno())
        for handshake in self._handshakes:
            handshake.cancel()
        await asyncio.gather(*self._handshakes, return_exceptions=True)

    def _listen(self) -> None:
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        try:
            connection, _ = self._listener.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return
        except OSError:
            self._loop.remove_reader(self._listener.fileno())
            self._retry = self._loop.call_later(RETRY_S, self._listen)
            return
        connection.setblocking(False)
        running = [one for one in self._handshakes if not one.cancelling()]
        if len(running) >= self._handshakes_max:
            running[0].cancel()
            self._refused()
        handshake = self._loop.create_task(self._shake_hands(connection))
        self._handshakes[handshake] = None
        handshake.add_done_callback(partial(self._ended, connection))

    def _ended(self, connection: socket.socket, handshake: asyncio.Task[None]) -> None:
        del self._handshakes[handshake]
        connection.close()  # does nothing if a transport has taken it over

    async def _shake_hands(self, connection: socket.socket) -> None:
        with suppress(OSError):  # also a timeout, and a certificate that TLS refuses
            async with asyncio.timeout(HANDSHAKE_S_MAX):
                await self._readable(connection)
                is_tls = connection.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE
                if self._needs_tls and not is_tls:
                    connection.recv(65_536)  # unread bytes would reset the connection
                    connection.send(_USE_HTTPS)
                    return
                context = self._credentials.current().serving_http if is_tls else None
                await self._loop.connect_accepted_socket(
                    self._protocol, socket.socket(fileno=connection.detach()), ssl=context
                )

    async def _readable(self, connection: socket.socket) -> None:
        readable = asyncio.Event()
        self._loop.add_reader(connection.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(connection.fileno())
