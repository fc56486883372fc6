"""One TCP connection between two members: TLS, handshake, frames.

Each connection carries messages in one direction, from the member that dialed. The other side only
answers the handshake (`handshakes.py`). TLS comes first. Then the dialer sends its handshake with
the cluster, its own name and the name that it expects at the other end. With TLS, the certificates
must confirm both names.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Protocol, cast

from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.links.messages import (
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    Frame,
    FrameError,
    FrameReader,
    encode_frame,
)

if TYPE_CHECKING:
    import ssl

    from rendezvous_raft.cluster.replication.raft.links.tls import (
        LinkTls,  # plain links need no TLS
    )

HANDSHAKE_TIMEOUT_S = 3.0
"""From the first packet of a connection to the answer, including TLS."""
ANSWER_BYTES_MAX = 4096
INVITATION_BYTES_MAX = 64 * 1024
KEEPALIVE_S = 1
"""Idle time before the first TCP keep-alive probe, and between probes; TCP allows no less. A
connection in use notices a silent peer earlier (`configure_tcp`)."""

Connect = Callable[[Callable[[], asyncio.Protocol], str, int], Awaitable[asyncio.Transport]]
"""Opens a TCP connection to an IP address and a port."""


class Outbound(asyncio.Protocol):
    """A connection to a peer. `dial` opens it."""

    def __init__(self, connect: Connect) -> None:
        loop = asyncio.get_running_loop()
        self._connect_tcp = connect
        self._tcp: asyncio.Transport | None = None
        self._transport: asyncio.Transport | None = None
        """The TLS layer above `_tcp`, or `_tcp` itself."""
        self.reached = False
        """Whether TCP connected to the address, whoever listens there."""
        self.answer: asyncio.Future[Frame] = loop.create_future()
        self._reader = FrameReader(ANSWER_BYTES_MAX)
        self.closed: asyncio.Future[None] = loop.create_future()
        """Done when the connection has closed."""

    async def dial(
        self,
        host: str,
        port: int,
        tls: LinkTls | None,
        handshake: wire.HandshakeMessage,
        *,
        silence_s: float,
    ) -> Frame:
        """Connects, checks who answers, sends the handshake, and returns the answer.

        Raises:
            OSError: the address cannot be reached, or one side refused the other's certificate.
            TimeoutError: there was no answer in time.
            FrameError: another member answered, or the peer closed the connection.
        """
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            await self._connect(host, port, tls, silence_s)
            if self._transport is None or self.closed.done():
                raise ConnectionResetError  # uvloop raises RuntimeError for a write after the end
            if tls is not None and (name := tls.peer_of(self._transport)) != handshake["to"]:
                raise FrameError(f"{name!r} answers at {host}, not {handshake['to']!r}")
            self._transport.write(encode_frame(handshake))
            return await self.answer

    async def _connect(self, host: str, port: int, tls: LinkTls | None, silence_s: float) -> None:
        loop = asyncio.get_running_loop()
        if tls is None:
            transport = await self._connect_tcp(lambda: self, host, port)
            self._tcp = self._transport = transport
            self.reached = True
            configure_tcp(transport, silence_s)
            return
        tcp = await self._connect_tcp(asyncio.Protocol, host, port)
        self.reached = True
        if tcp.is_closing():
            # `start_tls` would not notice that, and would wait for its timeout.
            raise ConnectionResetError
        self._tcp = tcp
        configure_tcp(tcp, silence_s)
        # TCP and TLS are opened in two steps, because `waiting_bytes` needs both transports.
        self._transport = await loop.start_tls(
            tcp, self, tls.dialing(), ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
        )

    def data_received(self, data: bytes) -> None:
        """Handles the answer, the only thing that the peer sends."""
        if self.answer.done():
            return
        try:
            for message in self._reader.feed(data):
                self.answer.set_result(message)
                return
        except FrameError as error:
            self.answer.set_exception(error)

    def connection_lost(self, exc: Exception | None) -> None:
        """Handles the end of the connection, from whichever side."""
        self._tcp = self._transport = None
        if not self.answer.done():
            # With TLS 1.3, a peer refuses this node's certificate only after the TLS handshake.
            refused = FrameError("the peer refused the handshake")
            self.answer.set_exception(exc or refused)
            self.answer.exception()  # `dial` may have given up already
        if not self.closed.done():
            self.closed.set_result(None)

    def end_if_revoked(self, tls: LinkTls) -> None:
        """Closes the connection if the peer's certificate is revoked. The next dial says why."""
        try:
            if self._transport is not None:
                tls.check_revocation(self._transport)
        except FrameError:
            self.abort()

    def abort(self) -> None:
        """Closes the connection at once. `closed` is done shortly afterwards."""
        if self._tcp is not None:
            self._tcp.abort()

    def close(self) -> None:
        """Closes the connection after everything was sent."""
        if self._transport is not None:
            self._transport.close()

    def waiting_bytes(self) -> int:
        """Returns how many bytes the operating system has not accepted yet.

        Both layers count. TLS reports only what it has not passed on, and when the socket was full
        it passes on everything at once.
        """
        if self._tcp is None or self._transport is None:
            return 0
        waiting = self._tcp.get_write_buffer_size()
        if self._transport is not self._tcp:
            waiting += self._transport.get_write_buffer_size()
        return waiting

    def write(self, message: wire.Message | wire.Invitation) -> None:
        """Sends a message, or drops it if the connection has closed."""
        if self._transport is not None:
            self._transport.write(encode_frame(message))


class Listener(Protocol):
    """Decides which callers may speak, and receives their messages."""

    tls: LinkTls | None
    silence_s: float

    def arrived(self, inbound: Inbound) -> None:
        """Notes a new connection. Its caller is a stranger until it is admitted."""
        ...

    def handle_handshake(self, inbound: Inbound, handshake: Frame, certified: str | None) -> None:
        """Answers a handshake with `welcome`, `note` or `refuse` of the connection, now or later.

        Args:
            inbound: the connection.
            handshake: its first message.
            certified: the member that the caller's certificate names; None without TLS.

        Raises:
            FrameError: the handshake is invalid.
        """
        ...

    def invited(self, message: Frame) -> None:
        """Handles what follows a handshake that was noted. Raises `FrameError` if it is invalid."""
        ...

    def received(self, sender: str, message: Frame) -> None:
        """Handles a message of an admitted caller. Raises `FrameError` if it is invalid."""
        ...

    def refused(self, inbound: Inbound, reason: str) -> None:
        """Notes that a caller, or its last message, was refused. The connection closes next."""
        ...

    def inbound_closed(self, inbound: Inbound) -> None:
        """Notes that a connection has closed."""
        ...


class BeforeTls(asyncio.Protocol):
    """A connection that another member opened to this one, before the TLS handshake.

    `create_server` with TLS would report a connection only after the TLS handshake. Callers that
    never finish one could then take every descriptor of the process.
    """

    def __init__(self, listener: Listener, tls: LinkTls) -> None:
        self._listener = listener
        self._tls = tls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Starts TLS on a copy of the descriptor, because this transport may begin to read."""
        try:
            tcp = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
        finally:
            cast("asyncio.Transport", transport).abort()
        inbound = Inbound(self._listener)
        inbound.peer_address = _address_of(transport)
        inbound.start_tls(tcp, self._tls.accepting())


class Inbound(asyncio.Protocol):
    """A connection that another member opened to this one."""

    def __init__(self, listener: Listener) -> None:
        self.sender: str | None = None
        """The caller's name, after it was admitted."""
        self.peer_address = "?"
        self._listener = listener
        # An unknown caller must not be able to make this node buffer much.
        self._reader = FrameReader(HANDSHAKE_BYTES_MAX)
        self._certified: str | None = None
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._has_handshake = False
        self._is_noted = False
        self._tcp: socket.socket | None = None
        """The accepted connection until the TLS handshake begins."""
        self.tls_handshake: asyncio.Task[None] | None = None
        """The TLS handshake, if there is one."""

    @property
    def has_closed(self) -> bool:
        """Whether the connection has ended. Valid after the caller's handshake."""
        return self._transport is None

    def start_tls(self, tcp: socket.socket, context: ssl.SSLContext) -> None:
        """Starts the TLS handshake on an accepted connection."""
        self._tcp = tcp
        self.tls_handshake = asyncio.get_running_loop().create_task(self._shake_hands(tcp, context))
        self._listener.arrived(self)

    async def _shake_hands(self, tcp: socket.socket, context: ssl.SSLContext) -> None:
        self._tcp = None  # from here on, the transport closes it
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: self,
                tcp,
                ssl=context,
                ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
                ssl_shutdown_timeout=HANDSHAKE_TIMEOUT_S,
            )
        except OSError:
            self._listener.inbound_closed(self)  # a caller without a certificate is no member

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Starts to wait for the caller's `hello`, after the TLS handshake."""
        self._transport = cast("asyncio.Transport", transport)
        self.peer_address = _address_of(transport)
        self._listener.arrived(self)
        if self._transport is None:
            return  # this node has stopped listening
        configure_tcp(self._transport, self._listener.silence_s)
        self._timer = asyncio.get_running_loop().call_later(HANDSHAKE_TIMEOUT_S, self._timed_out)
        if self._listener.tls is not None:
            try:
                self._certified = self._listener.tls.peer_of(transport)
            except FrameError as error:
                self.refuse(str(error))

    def end_if_revoked(self, tls: LinkTls) -> None:
        """Closes the connection if the caller's certificate is revoked."""
        try:
            if self._transport is not None:
                tls.check_revocation(self._transport)
        except FrameError as error:
            self.refuse(str(error))

    def _timed_out(self) -> None:
        if self._is_noted:
            self.abort()
        elif self.sender is None:
            self.refuse(f"no handshake within {HANDSHAKE_TIMEOUT_S:g} s")

    def data_received(self, data: bytes) -> None:
        """Handles the handshake, then messages."""
        if self._transport is None:
            return  # the caller was refused, for example because of its certificate
        try:
            for message in self._reader.feed(data):
                if self._transport is None:
                    return
                if self.sender is not None:
                    self._listener.received(self.sender, message)
                elif self._is_noted:
                    self._listener.invited(message)
                    self._reader.frame_bytes_max = 0  # nothing follows an invitation
                elif self._has_handshake:
                    raise FrameError("the caller did not wait for the answer to its handshake")
                else:
                    self._has_handshake = True
                    self._listener.handle_handshake(self, message, self._certified)
        except FrameError as error:
            self.refuse(str(error))

    def connection_lost(self, exc: Exception | None) -> None:
        """Handles the end of the connection. The peer opens another one."""
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()
        self._listener.inbound_closed(self)

    def welcome(self, sender: str, answer: wire.HandshakeMessage) -> None:
        """Answers the handshake, and accepts messages from now on."""
        if self._transport is not None:
            self.sender = sender
            self._reader.frame_bytes_max = FRAME_BYTES_MAX
            self._transport.write(encode_frame(answer))

    def note(self, answer: wire.HandshakeMessage) -> None:
        """Answers the handshake, and accepts only an invitation. The caller closes."""
        if self._transport is not None:
            self._is_noted = True
            self._reader.frame_bytes_max = INVITATION_BYTES_MAX
            self._transport.write(encode_frame(answer))

    def refuse(
        self, reason: str, answer: wire.HandshakeMessage | wire.WrongMachine | None = None
    ) -> None:
        """Closes the connection, after the answer if there is one."""
        transport, self._transport = self._transport, None
        if transport is None:
            return
        self._listener.refused(self, reason)
        if answer is None:
            transport.abort()
        else:
            transport.write(encode_frame(answer))
            transport.close()

    def abort(self) -> None:
        """Closes the connection at once."""
        if self.tls_handshake is not None:
            self.tls_handshake.cancel()
        if self._tcp is not None:
            self._tcp.close()
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()


def _address_of(transport: asyncio.BaseTransport) -> str:
    address = transport.get_extra_info("peername") or ("?", 0)
    return f"{address[0]}:{address[1]}"


def configure_tcp(transport: asyncio.BaseTransport, silence_s: float) -> None:
    """Makes TCP send small messages at once, and notice a silent peer early.

    By default, a connection to a machine that lost power or network stays open for minutes. After a
    partition has healed, TCP also waits about as long as the partition lasted before it sends
    again. Opening a new connection is faster.

    Args:
        transport: the connection, with or without TLS.
        silence_s: how long sent bytes can stay unacknowledged, or a full receive buffer unread,
            before the connection closes.
    """
    connection = transport.get_extra_info("socket")
    if connection is None:
        return  # a simulated network has no sockets
    options: list[tuple[int, str, int]] = [
        (socket.IPPROTO_TCP, "TCP_NODELAY", 1),
        (socket.SOL_SOCKET, "SO_KEEPALIVE", 1),
        (socket.IPPROTO_TCP, "TCP_KEEPIDLE", KEEPALIVE_S),
        (socket.IPPROTO_TCP, "TCP_KEEPALIVE", KEEPALIVE_S),  # its name on macOS
        (socket.IPPROTO_TCP, "TCP_KEEPINTVL", KEEPALIVE_S),
        (socket.IPPROTO_TCP, "TCP_KEEPCNT", 2),
        (socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", round(silence_s * 1000)),
    ]
    for level, name, value in options:
        option = getattr(socket, name, None)  # not every operating system has all of them
        if option is not None:
            with contextlib.suppress(OSError):  # the connection may have closed already
                connection.setsockopt(level, option, value)


def problem_at(address: str, error: Exception) -> str:
    """Returns why a peer could not be reached at this address, for operators."""
    match error:
        case TimeoutError():
            reason = f"no answer within {HANDSHAKE_TIMEOUT_S:g} s"
        case ConnectionRefusedError():
            reason = "connection refused"
        case ConnectionResetError():
            reason = (
                "the other side closed the connection; its log says why if it refused this node"
            )
        case socket.gaierror():
            reason = f"the host name was not found ({error.strerror})"
        case _:
            reason = str(error)
    return f"{address}: {reason}"
