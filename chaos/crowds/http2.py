"""A minimal gRPC client, which needs much less CPU time and memory than the server that it fills.

With grpcio, the sweep would mostly measure its own client, and could not drop a connection without
first cancelling each call. This client writes HTTP/2 frames itself, and decodes no header.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable

Receive = Callable[[bytes | None], None]
"""Gets each message of a call, and then None when the server or the connection ends the call."""

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
_END_STREAM = _ACK = 1
_END_HEADERS = _INITIAL_WINDOW = 4
_FRAME_BYTES_MAX = 16_384
_WINDOW, _WINDOW_MAX = 65_535, 2**31 - 1
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


def connect(address: str, tls: ssl.SSLContext | None) -> socket.socket:
    """Blocks until a connection has finished its TLS handshake, and has sent HTTP/2's preface."""
    host, _, port = address.rpartition(":")
    link = socket.create_connection((host, int(port)), timeout=60)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    link = tls.wrap_socket(link, server_hostname=host) if tls else link
    link.sendall(
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        + _frame(_SETTINGS, 0, 0, struct.pack(">HI", _INITIAL_WINDOW, _WINDOW_MAX))
        + _frame(_WINDOW_UPDATE, 0, 0, (_WINDOW_MAX - _WINDOW).to_bytes(4))
    )
    return link


class Connection:
    """Serves the result of `connect` on the running event loop."""

    def __init__(self, link: socket.socket) -> None:
        link.setblocking(False)
        self._link = link
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(link, self._read)
        self._calls: dict[int, tuple[Receive, bytearray]] = {}
        self._last_stream = -1
        self._incoming, self._outgoing = bytearray(), bytearray()
        self._held: deque[tuple[int, int, bytes]] = deque()
        """The stream, flags and content of the frames that wait for flow control."""
        self._window = self._initial_window = _WINDOW
        self._used: dict[int, int] = {}
        """What each stream has sent beyond the updates of its window."""

    def call(self, path: str, request: bytes | None, receive: Receive) -> int:
        """Begins a call, and returns its stream. Without a request, use `send` on that stream."""
        stream = self._last_stream = self._last_stream + 2
        self._calls[stream] = receive, bytearray()
        fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "localhost"}
        fields |= {"content-type": "application/grpc", "te": "trailers"}  # codespell:ignore te
        block = "".join(f"\0{chr(len(k))}{k}{chr(len(v))}{v}" for k, v in fields.items())
        self._write(_frame(_HEADERS, _END_HEADERS, stream, block.encode()))
        if request is not None:
            self.send(stream, request, is_last=True)
        return stream

    def send(self, stream: int, message: bytes, *, is_last: bool = False) -> None:
        """Sends a message of a call."""
        body = b"\0" + len(message).to_bytes(4) + message
        for start in range(0, len(body), _FRAME_BYTES_MAX):
            end = start + _FRAME_BYTES_MAX
            self._held.append(
                (stream, _END_STREAM * (is_last and end >= len(body)), body[start:end])
            )
        self._send_held()

    def drop(self) -> None:
        """Closes the socket, as the death of a client does, and ends the calls."""
        if self._link.fileno() >= 0:
            self._loop.remove_reader(self._link)
            self._loop.remove_writer(self._link)
            self._link.close()
        while self._calls:
            self._calls.popitem()[1][0](None)

    def _send_held(self) -> None:
        while self._held:
            stream, flags, part = self._held[0]
            used = self._used.get(stream, 0)
            if (room := min(self._window, self._initial_window - used)) <= 0:
                return
            self._held.popleft()
            if len(part) > room:
                self._held.appendleft((stream, flags, part[room:]))
                flags, part = 0, part[:room]
            self._window, self._used[stream] = self._window - len(part), used + len(part)
            self._write(_frame(_DATA, flags, stream, part))

    def _write(self, frame: bytes) -> None:
        if self._link.fileno() < 0:
            self._loop.call_soon(self.drop)
        elif not self._outgoing:
            self._loop.add_writer(self._link, self._flush)
        self._outgoing += frame

    def _flush(self) -> None:
        try:
            del self._outgoing[: self._link.send(self._outgoing[:65_536])]
        except _WOULD_BLOCK:
            return
        except OSError:
            self.drop()
            return
        if not self._outgoing:
            self._loop.remove_writer(self._link)

    def _read(self) -> None:
        try:
            received = self._link.recv(65_536)
        except _WOULD_BLOCK:
            return
        except OSError:
            received = b""
        if not received:
            self.drop()
        frames = self._incoming
        frames += received
        while len(frames) >= (end := 9 + int.from_bytes(frames[:3])):
            self._take(frames[3], frames[4], int.from_bytes(frames[5:9]), bytes(frames[9:end]))
            del frames[:end]

    def _take(self, kind: int, flags: int, stream: int, content: bytes) -> None:
        if kind in {_SETTINGS, _PING} and not flags & _ACK:
            self._write(_frame(kind, _ACK, 0, content if kind == _PING else b""))
        if kind == _SETTINGS:
            settings = dict(struct.iter_unpack(">HI", content))
            self._initial_window = settings.get(_INITIAL_WINDOW, self._initial_window)
        elif kind == _WINDOW_UPDATE and stream:
            self._used[stream] = self._used.get(stream, 0) - int.from_bytes(content)
        elif kind == _WINDOW_UPDATE:
            self._window += int.from_bytes(content)
        elif kind == _DATA and stream in self._calls:
            receive, body = self._calls[stream]
            body += content
            while len(body) >= (end := 5 + int.from_bytes(body[1:5])):
                receive(bytes(body[5:end]))
                del body[:end]
        elif (kind == _RESET or (kind == _HEADERS and flags & _END_STREAM)) and (
            call := self._calls.pop(stream, None)
        ):
            call[0](None)
        self._send_held()


def _frame(kind: int, flags: int, stream: int, content: bytes) -> bytes:
    return len(content).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + content
