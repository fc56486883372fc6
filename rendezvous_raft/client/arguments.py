"""Values that applications pass to the clients: durations, items of batches, hooks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.protocol.policies import OnMissing, OnTimeout, Seconds

__all__ = [
    "AttemptEnded",
    "AttemptStarted",
    "BranchSpec",
    "CloseSpec",
    "Hooks",
    "MemberSpec",
    "OnMissing",
    "OnTimeout",
    "Seconds",
]


@dataclass(frozen=True, slots=True)
class BranchSpec:
    """A branch to register with `register_branches`.

    Example:
        >>> BranchSpec("post-storage", regions=("eu", "us"), tag="write-post").service
        'post-storage'
    """

    service: str
    """The service that writes, for example `post-storage`."""
    regions: Sequence[str] = ()
    """Regions in which the write will become visible. Empty: a global branch, open everywhere."""
    branch_id: str | None = None
    """None: the client generates `<service>-<ULID>`."""
    tag: str = ""
    """Name of the operation within the service."""
    zone: str | None = None
    """Zone of the branch. None: the zone of the current context if the branch belongs to its
    request, else the root zone."""
    parent_branch_id: str = ""
    """The branch that caused this one, in the same request."""
    monitored: bool = True
    """Whether monitors receive the branch. Close it yourself if they do not."""
    locator: bytes = b""
    """Where the data is, for the monitor. At most 512 bytes; Rendezvous does not interpret them."""


@dataclass(frozen=True, slots=True)
class CloseSpec:
    """A branch to close with `close_branches`."""

    branch_id: str
    region: str = ""
    """Region in which the write is visible. Empty: closes a global branch."""
    all_regions: bool = False
    """Closes every region of the branch at once; `region` must then be empty."""
    request_id: str = ""
    """The request of the branch. With several shards, a close without it goes to all of them."""


@dataclass(frozen=True, slots=True)
class MemberSpec:
    """A node to add to the cluster. Other machines must be able to reach its `host:port`s."""

    name: str
    region: str
    raft_address: str
    """Address for the other members."""
    grpc_address: str
    """Address for clients."""
    http_address: str
    """Address for health checks and metrics."""
    non_voter: bool = False
    """True: the node only receives the log. False: it becomes a voter once it has caught up."""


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
