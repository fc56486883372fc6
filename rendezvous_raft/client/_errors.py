"""Turns failed gRPC calls, and failures inside a batch, into the exceptions of `errors`.

The transports call this module, and the retry loop decides by the flags of the exception.

A node sends trailing metadata with every failure, which says exactly what happened. A status
without that metadata comes from gRPC itself or from a proxy. A write may then have happened or not.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Protocol
from urllib.parse import unquote

import grpc

from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2 import Failure
from rendezvous_raft.client._policy import CallKind
from rendezvous_raft.context import CLUSTER_IDENTITY_PATTERN
from rendezvous_raft.errors import (
    AlreadyExists,
    DeadlineExceeded,
    Disconnected,
    InternalError,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    RendezvousError,
    RequestExpired,
    Unauthenticated,
    Unavailable,
    Unreachable,
    all_error_classes,
)

_CODE = "rendezvous-code"
_DETAIL_PREFIX = "rendezvous-detail-"

WRITE_IN_DOUBT = "; the write may have happened, so retry it with the same ids"
_WITHOUT_ANSWER = {
    CallKind.READ: "",
    CallKind.WRITE: WRITE_IN_DOUBT,
    CallKind.NON_IDEMPOTENT: "; the change may have happened, so look at the cluster before you"
    " repeat it",
}
"""Advice for calls that a node may have executed although no answer arrived."""

_CLASSES = all_error_classes()
_CLASS_BY_STATUS: dict[grpc.StatusCode, type[RendezvousError]] = {
    grpc.StatusCode.INVALID_ARGUMENT: InvalidArgument,
    grpc.StatusCode.ALREADY_EXISTS: AlreadyExists,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.FAILED_PRECONDITION: RequestExpired,
    grpc.StatusCode.RESOURCE_EXHAUSTED: Overloaded,
    grpc.StatusCode.UNAVAILABLE: Unavailable,
    grpc.StatusCode.UNKNOWN: OutcomeUnknown,
    grpc.StatusCode.DEADLINE_EXCEEDED: DeadlineExceeded,
    grpc.StatusCode.UNAUTHENTICATED: Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
}
# A proxy that sends one of these has refused the call before it reached a node.
_REFUSALS = frozenset({grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED})


class FailedCall(Protocol):
    """A failed call, as `grpc` and `grpc.aio` both describe it."""

    def code(self) -> grpc.StatusCode:
        """Returns the status code."""
        ...

    def details(self) -> str | None:
        """Returns the message of the status."""
        ...

    def trailing_metadata(self) -> Iterable[tuple[str, str | bytes]] | None:
        """Returns the trailing metadata. None: the call ended without any."""
        ...


def error_from_call(
    call: FailedCall, kind: CallKind, endpoint: str, timeout_s: float
) -> RendezvousError:
    """Returns the exception for a failed call.

    Args:
        call: The failed call.
        kind: What the call may have changed.
        endpoint: The endpoint that did not answer, for the message.
        timeout_s: The timeout of the attempt, for the message.
    """
    metadata = _text_metadata(call.trailing_metadata())
    status = call.code()
    message = call.details() or status.name
    if _CODE not in metadata:
        if status is grpc.StatusCode.DEADLINE_EXCEEDED:
            return no_answer(kind, endpoint, timeout_s)
        return _error_of_channel(status, message, kind, endpoint)
    # The node's flags apply even if this version does not know the code.
    error_class = _CLASSES.get(metadata[_CODE], _CLASS_BY_STATUS.get(status, InternalError))
    # A retry needs the address of the leader. Its name only helps people.
    leader = metadata.get("rendezvous-leader-address") or metadata.get("rendezvous-leader", "")
    error = error_class(
        message,
        leader=unquote(leader) or None,
        revision=_revision(metadata.get("rendezvous-revision", "")),
        details={
            name.removeprefix(_DETAIL_PREFIX): unquote(value)
            for name, value in metadata.items()
            if name.startswith(_DETAIL_PREFIX)
        },
    )
    error.cluster_identity = _identity(metadata.get("rendezvous-cluster-identity", ""))
    error.definite = metadata.get("rendezvous-definite") == "true"
    error.retryable = metadata.get("rendezvous-retryable") == "true"
    return error


def error_from_stream(call: FailedCall, endpoint: str, age_s_max: float) -> RendezvousError:
    """Returns the exception for a subscription or watch that ended.

    Args:
        call: The stream.
        endpoint: The endpoint that served it, for the message.
        age_s_max: The timeout of the stream. Reaching it is normal, so the exception is retryable.
    """
    error = error_from_call(call, CallKind.READ, endpoint, age_s_max)
    if isinstance(error, DeadlineExceeded):
        return DeadlineExceeded(
            f"the stream from {endpoint} reached its maximum age, {age_s_max:g} s; open a new one"
        )
    return error


def has_lost_connection(call: FailedCall, error: RendezvousError) -> bool:
    """Returns whether a stream has ended with this error because its open connection broke."""
    return type(error) is Unavailable and _CODE not in _text_metadata(call.trailing_metadata())


def error_from_broken_stream(
    call: FailedCall | None, kind: CallKind, endpoint: str, *, was_sent: bool, has_answered: bool
) -> RendezvousError:
    """Returns the exception for a call without a result whose `Execute` stream has ended.

    Args:
        call: The stream. None: it has ended without an error.
        kind: What the call may have changed.
        endpoint: The endpoint that served it, for the message.
        was_sent: Whether the call has left the queue.
        has_answered: Whether any result has arrived on the stream.
    """
    reason: RendezvousError = Unavailable(f"{endpoint} closed the stream")
    if call is not None and call.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
        reason = error_from_call(call, CallKind.READ, endpoint, 0.0)
    if kind is CallKind.READ or not was_sent or isinstance(reason, Unreachable):
        return reason
    # The last results may be lost with the stream, so the node's word is not enough.
    if reason.definite and not reason.retryable:
        reason.definite = not has_answered  # the caller is refused, so a retry would fail as well
        return reason
    unknown = Disconnected(
        reason.message + WRITE_IN_DOUBT, leader=reason.leader, revision=reason.revision
    )
    unknown.cluster_identity = reason.cluster_identity
    return unknown


def error_from_failure(failure: Failure, *, revision: int | None = None) -> RendezvousError:
    """Returns the exception for a failure inside a batch.

    `revision` is the revision of the whole batch. By default, the failure's details supply it.
    """
    details = dict(failure.details)
    leader, own_revision = details.pop("leader", ""), _revision(details.pop("revision", ""))
    identity = _identity(details.pop("cluster_identity", ""))
    error = _CLASSES.get(failure.code, InternalError)(
        failure.message,
        leader=leader or None,
        revision=own_revision if revision is None else revision,
        details=details,
    )
    error.cluster_identity = identity
    error.definite, error.retryable = failure.definite, failure.retryable
    return error


def no_answer(kind: CallKind, endpoint: str, timeout_s: float) -> RendezvousError:
    """Returns the exception for an attempt that timed out."""
    message = f"no answer from {endpoint} within {timeout_s:.3g} s{_WITHOUT_ANSWER[kind]}"
    return DeadlineExceeded(message) if kind is CallKind.READ else Disconnected(message)


def _error_of_channel(
    status: grpc.StatusCode, message: str, kind: CallKind, endpoint: str
) -> RendezvousError:
    if status in _REFUSALS:
        return _CLASS_BY_STATUS[status](message)
    if status is grpc.StatusCode.UNIMPLEMENTED:
        error = InternalError(
            f"{endpoint} does not know this call ({message}); check that it is the gRPC address of"
            " a Rendezvous node, and not older than this client"
        )
        error.definite = True
        return error
    failure = None
    with suppress(OSError):  # without a free descriptor, the import fails too
        from rendezvous_raft.client import _connection_failures  # noqa: PLC0415 - rarely needed

        failure = _connection_failures.explain_connection_failure(message)
    if failure is not None:
        return Unreachable(
            f"no connection to {endpoint}: {failure.reason}", details={"next": failure.next_step}
        )
    text = f"no answer from {endpoint} ({status.name}: {message}){_WITHOUT_ANSWER[kind]}"
    return Unavailable(text) if kind is CallKind.READ else Disconnected(text)


def _text_metadata(metadata: Iterable[tuple[str, str | bytes]] | None) -> Mapping[str, str]:
    return {name: value for name, value in metadata or () if isinstance(value, str)}


def _identity(text: str) -> str:
    return text if re.fullmatch(CLUSTER_IDENTITY_PATTERN, text) else ""


def _revision(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdigit() else None
