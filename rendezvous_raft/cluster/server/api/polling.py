"""Tells many streams about changes of a value that announces none, such as readiness."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Generic, TypeVar

from rendezvous_raft.protocol.slices import Slicer, copy_of

INTERVAL_S = 0.5

T = TypeVar("T")


class Polled(Generic[T]):
    """Reads a value once per `INTERVAL_S` for all listeners, so an idle stream costs nothing."""

    def __init__(self, read: Callable[[], T]) -> None:
        self.value: T | None = None
        """The latest reading."""
        self._read = read
        self._listeners: dict[Callable[[], object], None] = {}
        self._slicer = Slicer()
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def listening(self, listener: Callable[[], object]) -> Generator[None]:
        """Reads the value now, and calls the listener after each change until the block ends."""
        self._refresh()
        self._listeners[listener] = None
        self._timer = self._timer or asyncio.get_running_loop().call_later(INTERVAL_S, self._poll)
        try:
            yield
        finally:
            del self._listeners[listener]
            if not self._listeners and self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def _poll(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(INTERVAL_S, self._poll)
        self._refresh()

    def _refresh(self) -> None:
        before, self.value = self.value, self._read()
        if self.value != before:
            self._slicer.run(one() for one in copy_of(self._listeners) if one in self._listeners)
