"""Converts errors to what clients receive: gRPC status, trailing metadata, `Failure` messages.

No other module does this.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import quote

import grpc

from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.protocol.shard_map import HOME, shard_of
from rendezvous_raft.types import identity_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.cluster.node.ports import ClusterStatus

_STATUS_BY_CLASS: dict[type[errors.RendezvousError], grpc.StatusCode] = {
    errors.InvalidArgument: grpc.StatusCode.INVALID_ARGUMENT,
    errors.AlreadyExists: grpc.StatusCode.ALREADY_EXISTS,
    errors.NotFound: grpc.StatusCode.NOT_FOUND,
    errors.RequestExpired: grpc.StatusCode.FAILED_PRECONDITION,
    errors.LimitExceeded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.Overloaded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.Unavailable: grpc.StatusCode.UNAVAILABLE,
    errors.OutcomeUnknown: grpc.StatusCode.UNKNOWN,
    errors.DeadlineExceeded: grpc.StatusCode.DEADLINE_EXCEEDED,
    errors.Unauthenticated: grpc.StatusCode.UNAUTHENTICATED,
    errors.PermissionDenied: grpc.StatusCode.PERMISSION_DENIED,
    errors.InternalError: grpc.StatusCode.INTERNAL,
}
DETAILS_MAX = 16
"""How many details of an error are sent to the client."""
TEXT_BYTES_MAX = 512
"""Longest message or detail, in bytes. Percent-encoding in metadata may triple it."""
METADATA_DETAILS_BYTES_MAX = 4_096
"""Size of all details in metadata. Clients may drop trailers that are larger than 8 KiB."""
_PLAIN = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")


def status_of(error: errors.RendezvousError) -> grpc.StatusCode:
    """Returns the gRPC status of an error: that of its nearest class in the table, or INTERNAL."""
    for cls in type(error).__mro__:
        status = _STATUS_BY_CLASS.get(cls)
        if status is not None:
            return status
    return grpc.StatusCode.INTERNAL


class _Hints(NamedTuple):
    """What the node knows that helps a client to retry."""

    revision: int | None
    cluster_identity: str
    leader: str | None
    leader_address: str
    """Where gRPC clients reach the leader; empty if unknown."""


class FailureReporter:
    """Tells clients what went wrong and which node leads."""

    def __init__(
        self,
        *,
        status: Callable[[], ClusterStatus] | None,
        logger: FilteringBoundLogger,
        is_sharded: Callable[[], bool] = lambda: False,
    ) -> None:
        """Keeps what the reports need.

        Args:
            status: returns what the node knows of its cluster, for the hints. None: a gateway.
            logger: receives the errors that are bugs of Rendezvous.
            is_sharded: returns whether the node gets calls for other clusters than its own.
        """
        self._status = status
        self._logger = logger
        self._is_sharded = is_sharded

    def for_client(self, error: Exception, *, method: str) -> errors.RendezvousError:
        """Returns an error that clients can be told about.

        That is the error itself if Rendezvous raised it on purpose. Anything else is a bug: it is
        logged with an incident id, and the client gets an `InternalError` with the same id.

        The traceback is dropped. A frame in it may refer to the error, and only the garbage
        collector could free that reference cycle (see `main.py`).
        """
        if isinstance(error, errors.RendezvousError):
            _drop_tracebacks(error)
            return error
        incident = secrets.token_hex(8)
        self._logger.error("call_failed", method=method, incident=incident, exc_info=error)
        _drop_tracebacks(error)
        return errors.InternalError(
            f"internal error in Rendezvous; a write may have been applied. The log of the node has "
            f"the cause under incident id {incident}; please report it",
            details={"incident": incident},
        )

    def trailing_metadata(
        self, error: errors.RendezvousError, request: object = None
    ) -> tuple[tuple[str, str], ...]:
        """Returns what a client needs to decide whether and where to retry."""
        hints = self._hints(error, request)
        metadata: list[tuple[str, str]] = []
        if hints.revision is not None:
            metadata.append(("rendezvous-revision", str(hints.revision)))
        if hints.cluster_identity:
            metadata.append(("rendezvous-cluster-identity", hints.cluster_identity))
        if hints.leader:
            metadata.append(("rendezvous-leader", _encode(hints.leader)))
        if hints.leader_address:
            metadata.append(("rendezvous-leader-address", _encode(hints.leader_address)))
        return trailers_of(error, *metadata)

    def failure(self, error: errors.RendezvousError, request: object = None) -> pb.Failure:
        """Returns the same for one item of a stream, which has no trailing metadata."""
        hints = self._hints(error, request)
        failure = to_failure(error)
        if hints.revision is not None:
            failure.details["revision"] = str(hints.revision)
        if hints.cluster_identity:
            failure.details["cluster_identity"] = hints.cluster_identity
        leader = hints.leader_address or hints.leader
        if leader:
            failure.details["leader"] = _shorten(leader)
        return failure

    def _hints(self, error: errors.RendezvousError, request: object) -> _Hints:
        if self._status is None:
            return _Hints(error.revision, error.cluster_identity, None, "")
        status = self._status()
        leader = error.leader or status.leader
        addresses = (
            member.grpc_address
            for member in status.members
            if leader and leader in (member.name, member.grpc_address)
        )
        # A node that is catching up may not have its first map yet.
        if self._is_sharded() or shard_of(getattr(request, "request_id", "")) != HOME:
            # A context keeps the first identity that it sees, which must be that of its shard.
            known = error.revision if error.cluster_identity else None
            return _Hints(known, error.cluster_identity, leader, next(addresses, ""))
        revision = status.revision if error.revision is None else error.revision
        return _Hints(revision, identity_text(status.identity), leader, next(addresses, ""))


def message_of(error: errors.RendezvousError) -> str:
    """Returns the message for people, shortened if it is too long."""
    return _shorten(error.message)


def trailers_of(
    error: errors.RendezvousError, *hints: tuple[str, str]
) -> tuple[tuple[str, str], ...]:
    """Converts an error to trailing metadata. gRPC's own retries obey its pause too."""
    pause_ms = round(1000 * error.retry_after)
    return (
        ("rendezvous-code", error.code),
        ("rendezvous-definite", _flag(error.definite)),
        ("rendezvous-retryable", _flag(error.retryable)),
        *hints,
        *_details(error),
        *([("grpc-retry-pushback-ms", str(pause_ms))] if pause_ms else ()),
    )


def to_failure(error: errors.RendezvousError) -> pb.Failure:
    """Converts an error to a `Failure`, without hints about the cluster."""
    details = list(error.details.items())[:DETAILS_MAX]
    return pb.Failure(
        code=error.code,
        message=message_of(error),
        definite=error.definite,
        retryable=error.retryable,
        details={name: _shorten(text) for name, text in details},
    )


def _drop_tracebacks(error: BaseException | None) -> None:
    """Drops the tracebacks of an error and of the errors that led to it."""
    while error is not None and error.__traceback__ is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__


def _details(error: errors.RendezvousError) -> Iterator[tuple[str, str]]:
    room = METADATA_DETAILS_BYTES_MAX
    for name, text in list(error.details.items())[:DETAILS_MAX]:
        key, value = f"rendezvous-detail-{name}", _encode(text)
        room -= len(key) + len(value)
        if room >= 0:
            yield key, value


def _shorten(text: str) -> str:
    return text.encode("utf-8", "replace")[:TEXT_BYTES_MAX].decode("utf-8", "ignore")


def _flag(value: bool) -> str:  # noqa: FBT001
    return "true" if value else "false"


def _encode(text: str) -> str:
    """Returns percent-encoded text, because metadata can only hold ASCII."""
    return quote(_shorten(text), safe=_PLAIN)
