"""Flow control for a snapshot: how many bytes the leader sends ahead of the follower's replies.

A long link needs many chunks in flight. On a slow link, those chunks would form a queue, and
heartbeats would wait in it. So the leader times each chunk, and keeps as many bytes in flight as
the link delivers in one round trip plus a short queueing delay.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

CHUNK_BYTES_MIN = 8 * 1024
"""The size of the first chunk, and of all chunks on a slow link."""
WINDOW_BYTES_MAX = 8 * 1024 * 1024
"""More than Linux keeps in flight on one TCP connection by default."""
CHUNKS_PER_WINDOW = 4
"""With several chunks in a window, the link carries the others while one is acknowledged."""


class _InFlight(NamedTuple):
    end: int
    """The offset after the chunk, which the follower's reply names."""
    sent_s: float
    queued_bytes: int
    """The bytes that were in flight when the chunk left, including its own."""


@dataclass(slots=True)
class ChunkWindow:
    """The chunks in flight to one follower. A new window has room for one small chunk."""

    bytes_in_flight: int = 0
    _bytes_max: int = 0
    _round_trip_s: float = math.inf
    _chunks: tuple[_InFlight, ...] = ()

    @property
    def has_room(self) -> bool:
        """Whether another chunk may follow those in flight."""
        return self.bytes_in_flight < self._bytes_max

    @property
    def chunk_bytes(self) -> int:
        """The most that the next chunk may contain."""
        return max(self._bytes_max // CHUNKS_PER_WINDOW, CHUNK_BYTES_MIN)

    def sent(self, *, offset: int, size: int, now_s: float) -> None:
        """Records that a chunk has left."""
        self.bytes_in_flight += size
        self._chunks += (_InFlight(offset + size, now_s, self.bytes_in_flight),)

    def acknowledged(self, offset: int, *, now_s: float, queue_s: float) -> None:
        """Records that the follower has the bytes before `offset`, and resizes the window.

        The window aims at a queueing delay of `queue_s`, and at most doubles in a round trip.
        """
        chunk = next((one for one in self._chunks if one.end == offset), None)
        if chunk is None:
            self.reset()  # the follower is elsewhere in the file, and drops the chunks in flight
            return
        self.bytes_in_flight = self._chunks[-1].end - offset
        self._chunks = tuple(one for one in self._chunks if one.end > offset)
        took_s = now_s - chunk.sent_s
        # A single small chunk meets no queue, so it also shows a route that has become longer.
        if took_s < self._round_trip_s or chunk.queued_bytes <= CHUNK_BYTES_MIN:
            self._round_trip_s = took_s
        allowed_s = self._round_trip_s + queue_s
        fitting = int(chunk.queued_bytes * allowed_s / max(took_s, allowed_s / 2))
        if took_s > allowed_s:
            # The last chunk may exceed the window, so leave room for it.
            self._bytes_max = min(self._bytes_max, max(fitting - self.chunk_bytes, 0))
        else:
            self._bytes_max = min(max(self._bytes_max, fitting), WINDOW_BYTES_MAX)

    def reset(self) -> None:
        """Gives up the chunks in flight, and begins again with one small chunk."""
        self.bytes_in_flight = self._bytes_max = 0
        self._round_trip_s, self._chunks = math.inf, ()
