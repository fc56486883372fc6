"""Makes costly reads take turns, so that they do not delay the other calls of a node."""

from __future__ import annotations

import asyncio

from rendezvous_raft.protocol.maintenance import Pacer

MESSAGES_PER_TURN_MAX = 32
"""Messages with a single event that all subscriptions together send in one turn of the loop."""
MESSAGE_PAUSE_FACTOR = 3
"""The pause after such a turn, in multiples of its duration. gRPC completes the messages in it."""


class ReadTurns:
    """The turns of all subscribers and long reads of one node."""

    def __init__(self) -> None:
        self._long_read = asyncio.Lock()
        self._long_read_pacer: Pacer | None = None
        self._message_places = asyncio.Semaphore(MESSAGES_PER_TURN_MAX)
        self._messages_in_turn = 0

    async def for_message(self) -> None:
        """Blocks until a subscriber that takes one event in each message may get the next one.

        Such a message costs as much as a small call. If hundreds of streams with a backlog each
        sent one in every turn of the event loop, a new call would wait for seconds, because gRPC
        needs several turns to accept one call. So the streams share a number of places, and the
        places of one turn are free again after a pause, in which the turns are short. A stream
        holds no place while its client does not read.
        """
        await self._message_places.acquire()
        self._messages_in_turn += 1
        if self._messages_in_turn == 1:
            loop = asyncio.get_running_loop()
            loop.call_soon(self._pause_messages, loop.time())

    def _pause_messages(self, begun_s: float) -> None:
        loop, count = asyncio.get_running_loop(), self._messages_in_turn
        self._messages_in_turn = 0

        def free() -> None:
            for _ in range(count):
                self._message_places.release()

        loop.call_later(MESSAGE_PAUSE_FACTOR * (loop.time() - begun_s), free)

    async def for_long_read(self) -> None:
        """Blocks until the caller may read much of the state. It must do so without an `await`.

        All long reads share one `Pacer`, so their number does not affect the other callers.
        """
        await self._long_read.acquire()
        pacer = self._long_read_pacer = self._long_read_pacer or Pacer()
        pacer.resume()
        asyncio.get_running_loop().call_soon(self._end_long_read, pacer)

    def _end_long_read(self, pacer: Pacer) -> None:
        if pacer.step():
            pacer.call_after_pause(self._long_read.release)
        else:
            self._long_read.release()
