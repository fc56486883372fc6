"""A TCP proxy with a one-way delay, to emulate distant regions on one machine.

A link forwards each connection that it accepts to its target. Each direction of a connection is a
`_Flow`: a queue of chunks with their due times. A chunk leaves the queue when it is due, and the
order never changes.

- **Delay does not limit throughput.** Any number of chunks can be in flight. When a flow holds more
  than `held_bytes_max`, it stops reading until half of that has left, like a full TCP window.
- **Half-closed connections work.** The end of a stream travels through the same queue, so one
  direction can end while the other still delivers data.
- **A cut link is silent.** It delivers nothing, and it accepts new connections without connecting
  them to the target. After `heal`, everything that it held arrives, as retransmissions would.

Connecting is not delayed: the TCP handshake with the target happens on this machine.

A peer can reset a connection at any moment, and the event loop notices it only later. Until then,
system calls on the socket can fail, and asyncio passes some of these errors on to its caller. So
this module ends streams only through `_end_writing` and `_reset`, which expect that.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import math
import socket
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Self, cast

from rendezvous_raft.base.system import timers
from rendezvous_raft.base.system.listening import close_server

LOOPBACK = "127.0.0.1"
HELD_BYTES_MAX = 16 * 1024 * 1024
"""Bytes that one direction of a connection can hold: 1 Gbit/s for 128 ms."""
CONNECTIONS_MAX = 1_024
"""Connections that one link accepts at a time. It refuses further ones."""
SLICE_S = 0.02
"""A link with a limited bandwidth delivers the bytes for this time at once."""


@dataclass(frozen=True, slots=True)
class LinkStatistics:
    """Counters of a link at one moment."""

    connections_open: int
    connections_total: int
    connections_refused: int
    """Refused because the link was full or cut with `reset`, or because the target did not
    accept."""
    bytes_to_target: int
    """Delivered to the target."""
    bytes_from_target: int
    """Delivered to the side that connected."""
    bytes_held: int
    """In flight now."""
    cut: bool


class DelayLink:
    """Forwards connections to `target_host:target_port` and delays each chunk by `one_way_s`.

    Belongs to one event loop. `address` is known after `start`.

    Args:
        target_host: Host to forward connections to.
        target_port: Port to forward connections to.
        one_way_s: Delay of each direction in seconds.
        listen_host: Address to listen on. Empty means all addresses of the machine.
        listen_port: Port to listen on. 0 means any free port.
        jitter_s: Upper bound of a random extra delay per chunk. Chunks keep their order.
        seed: Seed of the jitter.
        held_bytes_max: Bytes that one direction of one connection can hold.

    Example:
        async with DelayLink(target_host="127.0.0.1", target_port=6379, one_way_s=0.045) as link:
            host, _, port = link.address.rpartition(":")
    """

    def __init__(
        self,
        *,
        target_host: str,
        target_port: int,
        one_way_s: float,
        listen_host: str = LOOPBACK,
        listen_port: int = 0,
        jitter_s: float = 0.0,
        seed: int = 0,
        held_bytes_max: int = HELD_BYTES_MAX,
    ) -> None:
        if one_way_s < 0 or jitter_s < 0 or held_bytes_max < 1:
            raise ValueError("a link needs delays of at least 0 and a bound of at least 1 byte")
        self.one_way_s = one_way_s
        """Delay of the chunks that are read from now on. Can be changed while the link runs."""
        self.jitter_s = jitter_s
        self.bytes_per_s = 0.0
        """Bandwidth of each direction of each connection; 0 means no limit. Can be changed."""
        self.held_bytes_max = held_bytes_max
        self.is_cut = False
        """Whether the link delivers nothing at the moment. Set it with `cut` and `heal`."""
        self._listen = (listen_host, listen_port)
        self._target = (target_host, target_port)
        self._random = Random(seed)  # noqa: S311 - reproducible delays, nothing secret
        self._server: asyncio.Server | None = None
        self._connections: dict[_Connection, None] = {}
        self._refusing = False
        self._total = 0
        self._refused = 0
        self._delivered = {True: 0, False: 0}

    @property
    def address(self) -> str:
        """`host:port` that clients connect to.

        Raises:
            RuntimeError: The link is not running.
        """
        return f"{LOOPBACK}:{self.port}"

    @property
    def port(self) -> int:
        """Port that clients connect to.

        Raises:
            RuntimeError: The link is not running.
        """
        if self._server is None:
            raise RuntimeError("the link is not running")
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Listens for connections. The target does not have to listen yet."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(self._accept, *self._listen)

    async def stop(self) -> None:
        """Stops listening and breaks every connection. Can be called twice."""
        server, self._server = self._server, None
        if server is not None:
            await close_server(server)
        for connection in list(self._connections):
            await connection.abort()
        if server is not None:
            await server.wait_closed()

    def cut(self, *, reset: bool = False) -> None:
        """Stops all delivery until `heal`.

        Args:
            reset: Break the open connections and refuse new ones, instead of staying silent.
        """
        self.is_cut = True
        self._refusing = reset
        for connection in list(self._connections):
            if reset:
                connection.break_off()
            else:
                connection.hold()

    def heal(self) -> None:
        """Resumes delivery. Data that was held arrives one delay from now."""
        self.is_cut = self._refusing = False
        for connection in list(self._connections):
            connection.release()

    def statistics(self) -> LinkStatistics:
        """Returns the counters as an immutable snapshot."""
        return LinkStatistics(
            connections_open=len(self._connections),
            connections_total=self._total,
            connections_refused=self._refused,
            bytes_to_target=self._delivered[True],
            bytes_from_target=self._delivered[False],
            bytes_held=sum(connection.bytes_held for connection in self._connections),
            cut=self.is_cut,
        )

    def _accept(self) -> asyncio.Protocol:
        self._total += 1
        if self._refusing or len(self._connections) >= CONNECTIONS_MAX:
            self._refused += 1
            return _Refusal()
        connection = _Connection(self, self._target)
        self._connections[connection] = None
        return connection.near

    # Called by the connections of this link.

    def draw_delay_s(self) -> float:
        """Returns the delay of the next chunk in seconds."""
        if not self.jitter_s:
            return self.one_way_s
        return self.one_way_s + self._random.uniform(0, self.jitter_s)

    def count_delivered(self, count: int, *, to_target: bool) -> None:
        """Counts bytes that left the link."""
        self._delivered[to_target] += count

    def forget(self, connection: _Connection, *, refused: bool) -> None:
        """Removes a connection that has ended."""
        self._connections.pop(connection, None)
        self._refused += refused


class _End(enum.Enum):
    """How a stream ended."""

    HALF = "half"
    """The sender writes no more. The other direction stays open."""
    CLOSED = "closed"
    BROKEN = "broken"


class _Flow:
    """One direction of a connection: a queue of chunks and the times at which they are due."""

    def __init__(self, link: DelayLink, *, to_target: bool, on_end: Callable[[_End], None]) -> None:
        self._link = link
        self._loop = asyncio.get_running_loop()
        self._to_target = to_target
        self._on_end = on_end
        self._queue: deque[tuple[float, bytes | _End]] = deque()
        self._last_due_at = 0.0
        self._busy_until = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._source: asyncio.Transport | None = None
        self._sink: asyncio.Transport | None = None
        self._sink_full = False
        self._source_paused = False
        self._dropped = False
        self.bytes_held = 0
        self.ended = False
        """Whether the end of the stream was delivered."""

    def read_from(self, source: asyncio.Transport) -> None:
        """Sets the transport to pause when the flow holds too much."""
        self._source = source

    def write_to(self, sink: asyncio.Transport) -> None:
        """Sets the transport that receives the chunks, and delivers what is due."""
        self._sink = sink
        self._deliver()

    def push(self, chunk: bytes | _End) -> None:
        """Queues a chunk or the end of the stream. It is due one delay from now."""
        if self._dropped:
            return
        due_at = max(self._loop.time() + self._link.draw_delay_s(), self._last_due_at)
        self._last_due_at = due_at
        self._queue.append((due_at, chunk))
        if isinstance(chunk, bytes):
            self.bytes_held += len(chunk)
        self._pause_or_resume_source()
        if self._timer is None:
            self._arm()

    def set_sink_full(self, *, full: bool) -> None:
        """Pauses delivery while the receiving transport has a full buffer."""
        self._sink_full = full
        if not full:
            self._deliver()

    def restart(self) -> None:
        """Resumes after a cut. Every held chunk is due at the earliest one delay from now."""
        earliest = self._loop.time() + self._link.draw_delay_s()
        self._queue = deque((max(due_at, earliest), chunk) for due_at, chunk in self._queue)
        self._last_due_at = max(self._last_due_at, earliest)
        self._arm()

    def stop_timer(self) -> None:
        """Stops delivery until something arms the timer again."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def drop(self) -> None:
        """Discards everything that is held and everything that is pushed later."""
        self._dropped = True
        self.stop_timer()
        self._queue.clear()
        self.bytes_held = 0
        self._source = self._sink = None

    def _arm(self) -> None:
        self.stop_timer()
        if self._queue and self._sink is not None and not self._link.is_cut:
            self._timer = timers.call_at(self._loop, self._next_at(), self._deliver)

    def _next_at(self) -> float:
        return max(self._queue[0][0], self._busy_until)

    def _deliver(self) -> None:
        self._timer = None
        now = self._loop.time()
        while self._queue and self._sink is not None and not self._sink_full:
            # After an error, a transport is closing, and its protocol will be told soon.
            if self._link.is_cut or self._next_at() > now or self._sink.is_closing():
                break
            due_at, chunk = self._queue.popleft()
            if isinstance(chunk, _End):
                self._end(self._sink, chunk)
            else:
                if rate := self._link.bytes_per_s:
                    size = math.ceil(rate * SLICE_S)
                    chunk, rest = chunk[:size], chunk[size:]
                    self._busy_until = now + len(chunk) / rate
                    if rest:
                        self._queue.appendleft((due_at, rest))
                self.bytes_held -= len(chunk)
                self._link.count_delivered(len(chunk), to_target=self._to_target)
                self._sink.write(chunk)
        self._pause_or_resume_source()
        if not self._sink_full:
            self._arm()

    def _end(self, sink: asyncio.Transport, end: _End) -> None:
        if end is _End.HALF:
            _end_writing(sink)
        elif end is _End.BROKEN:
            _reset(sink)
        else:
            sink.close()
        self.ended = True
        self._on_end(end)

    def _pause_or_resume_source(self) -> None:
        """Stops reading at the bound, and reads again below half of it."""
        source = self._source
        if source is None or source.is_closing():
            return
        if not self._source_paused and self.bytes_held >= self._link.held_bytes_max:
            source.pause_reading()
            self._source_paused = True
        elif self._source_paused and self.bytes_held <= self._link.held_bytes_max // 2:
            source.resume_reading()
            self._source_paused = False


class _Side(asyncio.Protocol):
    """One end of a connection. It feeds one flow and receives from the other."""

    def __init__(self, connection: _Connection, *, outgoing: _Flow, incoming: _Flow) -> None:
        self._connection = connection
        self._outgoing = outgoing
        self._incoming = incoming
        self.transport: asyncio.Transport | None = None
        self.lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A stream server always passes a `Transport`, but not every event loop declares it so.
        stream = self.transport = cast("asyncio.Transport", transport)
        # The flow stops as soon as the transport buffers anything, so a stream never ends while
        # data is buffered. See `_end_writing`.
        stream.set_write_buffer_limits(high=0)
        self._outgoing.read_from(stream)
        self._incoming.write_to(stream)
        self._connection.side_made(self)

    def data_received(self, chunk: bytes) -> None:
        self._outgoing.push(chunk)

    def eof_received(self) -> bool:
        self._outgoing.push(_End.HALF)
        return True  # keep the other direction open

    def pause_writing(self) -> None:
        self._incoming.set_sink_full(full=True)

    def resume_writing(self) -> None:
        self._incoming.set_sink_full(full=False)

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        self._incoming.drop()
        self._outgoing.push(_End.CLOSED if exc is None else _End.BROKEN)
        self._connection.side_lost()


class _Connection:
    """One accepted connection: the near side, the far side at the target, and a flow each way."""

    def __init__(self, link: DelayLink, target: tuple[str, int]) -> None:
        self._link = link
        self._target = target
        self._out = _Flow(link, to_target=True, on_end=self._stream_ended)
        self._back = _Flow(link, to_target=False, on_end=self._stream_ended)
        self.near = _Side(self, outgoing=self._out, incoming=self._back)
        self._far = _Side(self, outgoing=self._back, incoming=self._out)
        self._dialling: asyncio.Task[None] | None = None
        self._over = False

    @property
    def bytes_held(self) -> int:
        """Bytes in flight in both directions."""
        return self._out.bytes_held + self._back.bytes_held

    def side_made(self, side: _Side) -> None:
        """Connects to the target once the near side is connected, unless the link is cut."""
        if self._over and side.transport is not None:  # broken off right after it was accepted
            _reset(side.transport)
        elif side is self.near and not self._link.is_cut:
            self._dial()

    def side_lost(self) -> None:
        """Ends the connection when both sides are gone, or the near one before any dial."""
        dialled = self._far.transport is not None or self._dialling is not None
        if self.near.lost and (self._far.lost or not dialled):
            self._finish()

    def hold(self) -> None:
        """Stops delivery, because the link was cut."""
        self._out.stop_timer()
        self._back.stop_timer()

    def release(self) -> None:
        """Resumes delivery, because the link healed."""
        if self._far.transport is None:
            self._dial()
        self._out.restart()
        self._back.restart()

    def break_off(self) -> None:
        """Resets both sides at once."""
        for side in (self.near, self._far):
            if side.transport is not None:
                _reset(side.transport)
        self._finish()

    async def abort(self) -> None:
        """Resets both sides and waits for an unfinished dial to end."""
        self.break_off()
        if self._dialling is not None:
            await asyncio.gather(self._dialling, return_exceptions=True)

    def _stream_ended(self, end: _End) -> None:
        # After both halves have ended, no further event comes that could end the connection.
        if end is not _End.HALF or (self._out.ended and self._back.ended):
            self._finish()

    def _dial(self) -> None:
        if self._dialling is None and not self._over:
            self._dialling = asyncio.get_running_loop().create_task(self._connect())

    async def _connect(self) -> None:
        host, port = self._target
        try:
            await asyncio.get_running_loop().create_connection(lambda: self._far, host, port)
        except OSError:
            if self.near.transport is not None:
                _reset(self.near.transport)
            self._finish(refused=True)

    def _finish(self, *, refused: bool = False) -> None:
        if self._over:
            return
        self._over = True
        self._out.drop()
        self._back.drop()
        for side in (self.near, self._far):
            if side.transport is not None and not side.transport.is_closing():
                side.transport.close()
        if self._dialling is not None and self._far.transport is None and not refused:
            self._dialling.cancel()
        self._link.forget(self, refused=refused)


class _Refusal(asyncio.Protocol):
    """Resets a connection that the link does not accept."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        _reset(cast("asyncio.Transport", transport))


def _end_writing(transport: asyncio.Transport) -> None:
    """Ends the stream to the peer, which can still send. Does nothing if the peer is gone.

    The transport must have no buffered data. It would otherwise end the stream later, where nobody
    can handle the error.
    """
    with contextlib.suppress(OSError):
        transport.write_eof()


def _reset(transport: asyncio.Transport) -> None:
    """Closes a connection with a TCP reset, so that the peer sees an error and not an end."""
    connected = transport.get_extra_info("socket")
    if connected is not None and not transport.is_closing():
        # With a linger time of 0, closing the socket sends a reset. Some systems refuse the option
        # when the peer has reset the connection already.
        with contextlib.suppress(OSError):
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    transport.abort()
