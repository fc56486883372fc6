"""The events that an engine reports for metrics. `observability/` implements the observers."""

from __future__ import annotations

from typing import Protocol


class EngineObserver(Protocol):
    """Receives events of the engine. Its methods must be fast and must not raise exceptions."""

    def leader_changed(self) -> None:
        """The leader that this node knows has changed."""
        ...

    def elected_without_need(self) -> None:
        """This node started an election although it could reach its leader.

        Either one of them was busy for too long, or the timers are too short for the network.
        """
        ...

    def ticked(self, seconds: float) -> None:
        """One turn of the engine kept the event loop busy for `seconds`."""
        ...

    def applied(self, count: int, seconds: float) -> None:
        """The node applied `count` commands in one slice of `seconds`."""
        ...

    def synced(self, seconds: float) -> None:
        """A sync of the log took `seconds`."""
        ...

    def read_barrier_done(self, seconds: float) -> None:
        """A linearizable read waited `seconds` for its confirmation."""
        ...

    def entry_made(self, commands: int) -> None:
        """This node made a log entry with `commands` commands, for itself or for the leader."""
        ...

    def asked_leader(self, kind: str) -> None:
        """This follower sent its leader a message for its clients.

        Args:
            kind: `read_index` for linearizable reads, `proposals` for a batch of commands, or
                `parked` for the report of parked waits once per second.
        """
        ...

    def snapshot_done(self, seconds: float, size_bytes: int) -> None:
        """The node wrote a snapshot."""
        ...


class SilentEngineObserver:
    """Ignores all events. Base class for observers that need only some."""

    def leader_changed(self) -> None:
        """Does nothing."""

    def elected_without_need(self) -> None:
        """Does nothing."""

    def ticked(self, seconds: float) -> None:
        """Does nothing."""

    def applied(self, count: int, seconds: float) -> None:
        """Does nothing."""

    def synced(self, seconds: float) -> None:
        """Does nothing."""

    def read_barrier_done(self, seconds: float) -> None:
        """Does nothing."""

    def entry_made(self, commands: int) -> None:
        """Does nothing."""

    def asked_leader(self, kind: str) -> None:
        """Does nothing."""

    def snapshot_done(self, seconds: float, size_bytes: int) -> None:
        """Does nothing."""


class LinkObserver(Protocol):
    """Receives events of the links. Its methods must be fast and must not raise exceptions."""

    def peer_refused(self, peer: str, reason: str) -> None:
        """A connection from or to `peer` was refused.

        Anybody who can reach the port can cause this event, at any rate.

        Args:
            peer: the name of the member, or its address if the name is unknown.
            reason: why it was refused.
        """
        ...


class SilentLinkObserver:
    """Ignores all events."""

    def peer_refused(self, peer: str, reason: str) -> None:
        """Does nothing."""
