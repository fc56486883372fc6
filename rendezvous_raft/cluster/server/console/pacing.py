"""Keeps the viewers of the console from starving the node, however many there are."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from rendezvous_raft import errors

SHARE = 20
"""The work of one `Turns` takes one part in this many of the event loop's time."""
PAUSE_S_MAX = 1.0
"""Work can seem long because the process was stopped. That must not silence the console."""
WAITING_MAX = 64
FRESH_S = 0.5
"""For how long all viewers get the same answer."""


class Turns:
    """Lets one caller work at a time, and pauses after each in proportion to its work."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._waiting = 0

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Blocks until the caller may work. Raises `Overloaded` if too many callers wait."""
        if self._waiting >= WAITING_MAX:
            raise errors.Overloaded("too many viewers ask this node; try again, or ask another")
        self._waiting += 1
        try:
            await self._lock.acquire()
        finally:
            self._waiting -= 1
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        try:
            yield
        finally:
            pause_s = min((SHARE - 1) * (loop.time() - begun_s), PAUSE_S_MAX)
            loop.call_later(pause_s, self._lock.release)


class SharedAnswer:
    """An answer that is made when a viewer asks, and that serves all viewers for a while."""

    def __init__(self, make: Callable[[], bytes]) -> None:
        self._make = make
        self._body = b""
        self._until_s = float("-inf")

    def get(self) -> bytes:
        """Returns the last answer, or a new one if that is too old."""
        now = asyncio.get_running_loop().time
        begun_s = now()
        if begun_s >= self._until_s:
            self._body = self._make()
            self._until_s = now() + FRESH_S + min(SHARE * (now() - begun_s), PAUSE_S_MAX)
        return self._body
