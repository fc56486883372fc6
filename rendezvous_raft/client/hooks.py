"""The callbacks with which an application observes the attempts of a client."""

from __future__ import annotations

from dataclasses import dataclass

from rendezvous_raft.errors import RendezvousError


@dataclass(frozen=True, slots=True)
class AttemptStarted:
    """The client is about to send a call, or to send it again."""

    method: str
    """Name of the gRPC method, for example `RegisterBranch`."""
    endpoint: str
    number: int
    """1 for the first attempt of a call."""


@dataclass(frozen=True, slots=True)
class AttemptEnded:
    """A node answered an attempt, or the attempt failed."""

    method: str
    endpoint: str
    number: int
    seconds: float
    """Duration of the attempt."""
    error: RendezvousError | None
    """None after a success, or if the call was abandoned. After an error, a retry may follow."""


class Hooks:
    """Callbacks for metrics and tracing. Override the methods that you need; the others do nothing.

    The client calls them within the call itself, so they must return quickly and must not raise.
    `Client` calls them from every thread that uses it. The registrations of shims and instrumented
    drivers call them from a background thread.

    Example:
        >>> class Printing(Hooks):
        ...     def attempt_ended(self, fact: AttemptEnded) -> None:
        ...         print(fact.method, fact.error)
    """

    def attempt_started(self, fact: AttemptStarted) -> None:
        """Receives every attempt just before it is sent."""

    def attempt_ended(self, fact: AttemptEnded) -> None:
        """Receives the result of every attempt."""

    def context_missing(self) -> None:
        """Is called when a wait proceeds without a context. See `on_missing` of `wait_request`."""

    def context_dropped(self, reason: str) -> None:
        """Receives the reason why a received context was ignored.

        The client never calls it: pass it as `on_dropped` to `RendezvousContext.decode` or
        `from_headers`. The reason is `too_long`, `version`, `malformed` or `shape`.
        """
