"""Converts the answers of nodes into the values of `results`.

A result has the field names of its message, so its annotations say how to convert each field.

An enum value that this version does not know is an error wherever it could pass for "nothing is
open". Where it is only shown to people, the annotation allows None.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import Enum
from functools import cache, lru_cache, partial
from operator import attrgetter
from types import NoneType
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar, get_args, get_origin, get_type_hints

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.client import results
from rendezvous_raft.client._errors import error_from_failure
from rendezvous_raft.errors import InternalError
from rendezvous_raft.types import (
    BranchKind,
    Role,
    Standing,
    Status,
    Verdict,
    WaitOutcome,
    identity_text,
)

if TYPE_CHECKING:
    from rendezvous_raft.tls.protection import SecurityStatus

ResultT = TypeVar("ResultT")
_Convert: TypeAlias = Callable[[Any], Any]

_EPOCH = dt.datetime.fromtimestamp(0, dt.UTC)
_APPLY_LAG_MAX = 10_000
"""Committed entries that a healthy node of release 294f089 may still have to apply."""


class _Members(dict[int, Any]):
    """The members of an enum by their numbers on the wire, where their names have a prefix."""

    def __init__(self, members: type[Enum], on_wire: Any, prefix: str) -> None:
        named = {f"{prefix}_{member.name}": member for member in members}
        super().__init__({number: named[name] for name, number in on_wire.items() if name in named})
        self._what = prefix.replace("_", " ").lower()

    def __missing__(self, number: int) -> Enum:
        raise InternalError(
            f"the node answered with an unknown {self._what}: {number}. If the node runs a newer"
            " version than this client, upgrade the client"
        )


ENUMS: dict[type[Enum], _Members] = {
    members: _Members(members, on_wire, prefix)
    for members, on_wire, prefix in (
        (Status, types.Status, "STATUS"),
        (WaitOutcome, types.WaitOutcome, "WAIT_OUTCOME"),
        (BranchKind, types.BranchKind, "BRANCH_KIND"),
        (Verdict, types.Verdict, "VERDICT"),
        (Role, admin.Role, "ROLE"),
        (Standing, admin.Standing, "STANDING"),
        (results.SubscriptionEventKind, pb.SubscriptionEventKind, "SUBSCRIPTION_EVENT_KIND"),
    )
}


def result_of(kind: type[ResultT], message: Message) -> ResultT:
    """Returns the dataclass with the fields of a message.

    Raises:
        InternalError: This version does not know a value that the result needs.
    """
    read, conversions = _plan(kind)  # type: ignore[arg-type]  # mypy takes no class for hashable
    values = list(read(message))
    for place, convert, optional in conversions:
        is_absent = optional and not message.HasField(optional)
        values[place] = None if is_absent else convert(values[place])
    return kind(*values)


@cache
def _plan(kind: type) -> tuple[_Convert, list[tuple[int, _Convert, str]]]:
    """Returns a reader of all fields, and the conversions, with a name if a field is optional."""
    hints = get_type_hints(kind, localns={"SecurityStatus": object})  # imported only when needed
    conversions: list[tuple[int, _Convert, str]] = []
    for place, (name, hint) in enumerate(hints.items()):
        is_optional = NoneType in get_args(hint)
        inner = get_args(hint)[0] if is_optional else hint
        if is_optional and inner in ENUMS:
            conversions.append((place, ENUMS[inner].get, ""))
        elif is_optional or name in _BY_NAME or hint not in {str, bytes, int, bool}:
            convert = _BY_NAME.get(name) or _converter(inner)
            conversions.append((place, convert, name if is_optional else ""))
    return attrgetter(*hints), conversions


def _converter(hint: Any) -> _Convert:
    if hint in ENUMS:
        return ENUMS[hint].__getitem__
    if get_origin(hint) is tuple:
        each = _converter(get_args(hint)[0])
        return lambda values: tuple(map(each, values[:])) if values else ()
    if get_origin(hint) is Mapping:
        each = _converter(get_args(hint)[1])
        return lambda values: {key: each(one) for key, one in values.items()}
    return _BY_TYPE.get(hint) or partial(result_of, hint)


def seconds_of(duration: Duration) -> float:
    """Converts a duration to seconds."""
    return duration.seconds + duration.nanos / 1e9


def time_of(timestamp: Timestamp) -> dt.datetime:
    """Converts a timestamp to an aware `datetime` in UTC."""
    return _EPOCH + dt.timedelta(0, timestamp.seconds, timestamp.nanos // 1_000)


def closed_branches(answer: pb.CloseBranchesResponse) -> results.CloseBranchesResult:
    """Converts the answer of CloseBranches."""
    closes = [
        results.CloseResult(
            result.closed,
            result.already_closed,
            error_from_failure(result.failure, revision=answer.revision),
        )
        if result.HasField("failure")
        else _close_result(result.closed, result.already_closed, None)
        for result in answer.results[:]
    ]
    return results.CloseBranchesResult(
        tuple(closes), answer.revision, identity_text(answer.cluster_identity)
    )


_close_result = lru_cache(maxsize=4)(results.CloseResult)


def subscription_events(answer: pb.SubscribeResponse) -> list[results.SubscriptionEvent]:
    """Converts one message of Subscribe."""
    # A node of release 294f089 sends a bare event, which protobuf has kept as unknown fields.
    events = answer.events[:] or [pb.SubscriptionEvent.FromString(answer.SerializeToString())]
    kinds = ENUMS[results.SubscriptionEventKind]
    cluster_identity = identity_text(answer.cluster_identity)
    return [
        results.SubscriptionEvent(
            kinds[event.kind],
            event.branch_id,
            event.request_id,
            event.tag,
            event.locator,
            time_of(event.registered_at) if event.HasField("registered_at") else None,
            event.revision,
            getattr(event, "global"),  # a keyword of Python, so `event.global` would not parse
            cluster_identity,
        )
        for event in events
    ]


def cluster(answer: admin.GetClusterStatusResponse) -> results.ClusterDescription:
    """Converts the answer of GetClusterStatus."""
    found, failed = result_of(results.ClusterDescription, answer), _failed_checks(answer)
    return replace(found, ready=not failed, failed_checks=failed)


def _failed_checks(answer: admin.GetClusterStatusResponse) -> tuple[str, ...]:
    """Returns why a node is not ready.

    A node of release 294f089 reports neither readiness nor failed checks, so its status decides.
    """
    if answer.ready or answer.failed_checks:
        return tuple(answer.failed_checks)
    if answer.not_member:
        return ("raft: not a member of the cluster",)
    if not answer.leader:
        return ("raft: no leader",)
    lag = answer.commit_index - answer.applied_index
    return (f"raft: {lag} committed entries behind",) if lag > _APPLY_LAG_MAX else ()


def _security(security: admin.Security) -> SecurityStatus:
    from rendezvous_raft.tls.expiry import CertificateExpiry  # noqa: PLC0415 - only for operators
    from rendezvous_raft.tls.protection import Protection, SecurityStatus  # noqa: PLC0415

    certificates = tuple(
        CertificateExpiry(one.kind, one.expires_at.seconds, one.name, one.host)
        for one in security.certificates
    )
    return SecurityStatus(result_of(Protection, security), certificates, tuple(security.warnings))


def _unannounced(names: Any) -> tuple[results.UnannouncedName, ...]:
    return tuple([_name(n.service, n.region, n.nearest) for n in names[:]]) if names else ()


_name = lru_cache(maxsize=64)(results.UnannouncedName)
_BY_TYPE: dict[type, _Convert] = {str: str, float: seconds_of, dt.datetime: time_of}
_BY_NAME: dict[str, _Convert] = {
    "cluster_identity": identity_text,
    "unannounced": _unannounced,
    "security": _security,
}
