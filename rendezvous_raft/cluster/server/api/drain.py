"""Ends the streams of the API when the node shuts down."""

from __future__ import annotations

from collections.abc import Callable

from rendezvous_raft.protocol.slices import ENDINGS_MAX, Slicer, copy_of


class DrainSignal:
    """Tells long-lived streams that the node is shutting down, so that they end.

    The listeners run in the order of their registration: the first ones at once, and a crowd in
    later turns of the event loop.
    """

    def __init__(self) -> None:
        self._listeners: dict[Callable[[], None], None] = {}
        self.given = False
        """Whether the node is shutting down."""

    @property
    def streams(self) -> int:
        """The number of listeners. Each stream and each forwarded wait has one."""
        return len(self._listeners)

    def give(self) -> None:
        """Calls every listener. Later calls have no effect."""
        if self.given:
            return
        self.given = True
        if listeners := self._listeners:
            Slicer(ENDINGS_MAX).run(end() for end in copy_of(listeners) if end in listeners)

    def add_listener(self, listener: Callable[[], None]) -> None:
        """Registers a listener. Remove it when its stream ends."""
        self._listeners[listener] = None

    def remove_listener(self, listener: Callable[[], None]) -> None:
        """Removes a listener."""
        self._listeners.pop(listener, None)
