"""Values that applications pass to the clients, and their checks.

The checks also fill in what the current context knows. This module loads neither gRPC nor protobuf.
"""

from __future__ import annotations

import datetime as dt
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from rendezvous_raft.context import (
    REVISION_MAX,
    Session,
    check_cluster_identity,
    current_session,
    process_uses_contexts,
)
from rendezvous_raft.errors import InvalidArgument, RendezvousError

Seconds: TypeAlias = float | dt.timedelta
"""A duration: a number of seconds, or a `timedelta`."""

OnTimeout: TypeAlias = Literal["raise", "proceed"]
"""What a wait does if the data is not visible in time; see `wait_request`."""
OnMissing: TypeAlias = Literal["raise", "proceed"]
"""What a wait does without a context; see `wait_request`."""

SECONDS_MAX = 1_000_000_000
"""Longest duration that a caller may give, about 30 years. gRPC computes deadlines as nanoseconds
since 1970 in 64 bits; a longer duration overflows and looks like a deadline in the past."""
WAIT_MARGIN_S_MIN = 1.0
WAIT_MARGIN_S_MAX = 5.0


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
    """None after a success. After an error, the client may still retry the call."""


class Hooks:
    """Callbacks for metrics and tracing. Override the methods that you need; the others do nothing.

    The client calls them within the call itself, so they must return quickly and must not raise.
    `Client` calls them from every thread that uses it. The SDK writes no logs.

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
        `from_headers`. The reason is `too_long`, `version` or `malformed`.
        """


def find_request(request_id: str | None) -> tuple[str, Session | None]:
    """Returns the request of a call, and the current context if it belongs to that request.

    Raises:
        InvalidArgument: There is neither an argument nor a context. The client never makes up a new
            request here: its branches would belong to a request that nobody waits for.
    """
    session = current_session()
    if session is not None and (request_id is None or request_id == session.request_id):
        return session.request_id, session
    if request_id is None:
        raise InvalidArgument.for_field(
            "request_id",
            "missing: this call belongs to no request. If it handles a message, its sender sent no"
            " rendezvous-context header, or nothing has read the header (`use_context`). If it runs"
            " in a thread pool, start the function with `bind_context`. To begin a new request, use"
            " `client.request()`",
        )
    return checked_id("request_id", request_id), None


def find_or_start_request(
    request_id: str | None, new_id: Callable[[], str]
) -> tuple[str, Session | None]:
    """Returns the request of a registration, like `find_request`.

    A process that has never used a context cannot have lost one. It passes request ids by hand, so
    a registration without an id starts a request there.
    """
    if request_id is None and not process_uses_contexts():
        warnings.warn(
            "this registration belongs to no request, so it starts a new one. Pass `request_id`, or"
            " call it within `client.request()`. Once the process uses a context, the same call"
            " raises InvalidArgument",
            FutureWarning,
            stacklevel=3,
        )
        return new_id(), None
    return find_request(request_id)


def checked_id(name: str, value: str) -> str:
    """Returns an id that the caller gave.

    Raises:
        InvalidArgument: It is empty. On the wire that means "generate one", but the caller has
            probably lost the id.
    """
    if not value:
        raise InvalidArgument.for_field(name, "must not be empty; pass None if you have no id")
    return value


def check_names(name: str, values: Sequence[str]) -> Sequence[str]:
    """Returns a sequence of names.

    Raises:
        InvalidArgument: It is a single string, which protobuf would split into letters.
    """
    if isinstance(values, str):
        raise InvalidArgument.for_field(name, f"must be a sequence of strings, not {values!r}")
    return values


def one_or_more(service: str, services: Sequence[str]) -> Sequence[str]:
    """Returns the services that a wait or check looks at, given in one of two ways.

    Raises:
        InvalidArgument: Both arguments are given.
    """
    if service and services:
        raise InvalidArgument.for_field("service", "pass either `service` or `services`, not both")
    return (service,) if service else check_names("services", services)


def waiter_zone(zone: str | None, services: Sequence[str], session: Session | None) -> str | None:
    """Returns the zone whose branches a wait or check ignores: the argument, or the context's.

    A caller that names services is about to read their data. It needs all of their writes, and the
    context has the zone of whoever sent it, so nothing is ignored then.
    """
    return session.zone if zone is None and not services and session is not None else zone


def check_revision(name: str, value: int) -> int:
    """Returns a revision.

    Raises:
        InvalidArgument: It does not fit into a message.
    """
    if not 0 <= value <= REVISION_MAX:
        raise InvalidArgument.for_field(name, f"must be 0 to {REVISION_MAX}")
    return value


def identity_number(cluster_identity: str) -> int:
    """Returns the identity of a cluster as messages carry it. 0: not known.

    Raises:
        InvalidArgument: It is neither empty nor 16 hex digits.
    """
    return int(check_cluster_identity(cluster_identity) or "0", 16)


def check_policy(name: str, value: str) -> None:
    """Checks an argument of the type `OnMissing` or `OnTimeout`.

    Raises:
        InvalidArgument: It has another value.
    """
    if value not in {"raise", "proceed"}:
        raise InvalidArgument.for_field(name, 'must be "raise" or "proceed"')


def check_seconds(name: str, value: Seconds) -> float:
    """Returns a duration in seconds.

    Raises:
        InvalidArgument: It is negative, not a number, or longer than `SECONDS_MAX`.
    """
    number = value.total_seconds() if isinstance(value, dt.timedelta) else value
    if not 0 <= number <= SECONDS_MAX:
        raise InvalidArgument.for_field(name, f"must be 0 to {SECONDS_MAX} seconds")
    return float(number)


def check_timeout(name: str, value: Seconds) -> float:
    """Returns a timeout in seconds.

    Raises:
        InvalidArgument: It is 0, negative, not a number, or longer than `SECONDS_MAX`.
    """
    number = check_seconds(name, value)
    if number == 0:
        raise InvalidArgument.for_field(name, "must be more than 0 seconds")
    return number


def optional_seconds(name: str, value: Seconds | None) -> float | None:
    """Returns a duration in seconds, or None if there is none."""
    return None if value is None else check_seconds(name, value)


def wait_margin_s(wait_s: float) -> float:
    """Returns how much longer than a wait its call may take.

    The margin lets the node report the timeout of a wait as a result.
    """
    return min(WAIT_MARGIN_S_MAX, max(WAIT_MARGIN_S_MIN, wait_s / 10))
