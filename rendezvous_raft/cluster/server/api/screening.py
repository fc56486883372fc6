"""Refuses the registrations that a node sheds, before it spends any other work on them.

An overloaded node gets several times more registrations than it admits. So a refusal here needs no
validation, no task and no new error. A registration that passes carries `is_admitted` from here on.
All others meet the same rule in `node/registrations.py`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.core.shards import owns
from rendezvous_raft.cluster.server.api.failures import (
    message_of,
    status_of,
    to_failure,
    trailers_of,
)
from rendezvous_raft.cluster.server.api.series import SentCall, registration_in
from rendezvous_raft.protocol.limits import NAME_BYTES_MAX
from rendezvous_raft.protocol.pushback import Cause, refusal

if TYPE_CHECKING:
    import grpc

    from rendezvous_raft.cluster.node.node import Node

Refusal = tuple["grpc.StatusCode", str, tuple[tuple[str, str], ...]]
"""The status, the message and the trailing metadata of a unary call."""
Refused = tuple[pb.Failure, list[int]]
"""The result of some items of `Execute`, and their sequences."""
CACHED_MAX = 256
CONNECTIONS_MAX = 20_000
_SERVICE = pb.DESCRIPTOR.services_by_name["MetadataService"].full_name
_UNARY: dict[bytes, Any] = {
    f"/{_SERVICE}/RegisterBranch".encode(): pb.RegisterBranchRequest,
    f"/{_SERVICE}/RegisterBranches".encode(): pb.RegisterBranchesRequest,
}


class Screen:
    """Connects the gRPC server and `Execute` to the admission control of a node.

    There is no need to ask it unless `shedding.is_active`.
    """

    def __init__(self, node: Node) -> None:
        self.shedding, self._replicator = node.shedding, node.replicator
        self._services: dict[str, str] = {}
        """The service for which each connection has made unary calls. Empty: several."""

    def refuse_items(self, calls: list[SentCall]) -> tuple[list[SentCall], list[Refused]]:
        """Returns the calls of a batch that may go on, and those that are shed.

        A service that is refused once is refused for the rest of the batch, with no further check.
        """
        kept: list[SentCall] = []
        refused: dict[str, tuple[Cause, list[int]]] = {}
        last_series, service, width = None, "", 0
        for call in calls:
            series, place = call if isinstance(call, tuple) else (None, 0)
            if series is None or series is not last_series or not series.is_uniform:
                item = call[0].template if isinstance(call, tuple) else call
                request, branches = registration_in(item)
                request_id = series.request_ids[place] if series else request.request_id
                service, width = self._service_of(request_id, branches), len(branches)
                last_series = series
            is_new = service and service not in refused
            if is_new and (cause := self.shedding.admit(service, width)):
                refused[service] = cause, []
            if service in refused:
                refused[service][1].append(series.sequences[place] if series else item.sequence)
            else:
                kept.append(call)
        for service, (cause, sequences) in refused.items():
            self.shedding.note_refused(service, cause, len(sequences) - 1)
        return kept, [(_failure(name, cause), some) for name, (cause, some) in refused.items()]

    def refuse_unread(self, path: bytes, peer: str) -> Refusal | None:
        """Returns the end of a unary call if its connection registers only for a shed service."""
        if path not in _UNARY or not (service := self._services.get(peer)):
            return None
        cause = self.shedding.admit(service, 0)
        return _status(service, cause) if cause else None

    def refuse_call(self, path: bytes, peer: str, message: bytes) -> Refusal | None:
        """Returns the end of a unary call if it is shed."""
        if (kind := _UNARY.get(path)) is None:
            return None
        try:
            request: Any = kind.FromString(message)
        except DecodeError:
            return None  # its method explains that
        branches = [request.branch] if kind is pb.RegisterBranchRequest else request.branches
        service, services = self._service_of(request.request_id, branches), self._services
        if len(services) >= CONNECTIONS_MAX:
            services.clear()
        services[peer] = service if services.get(peer, service) == service else ""
        cause = self.shedding.admit(service, len(branches)) if service else None
        return _status(service, cause) if cause else None

    def _service_of(self, request_id: str, branches: Any) -> str:
        """Returns the service of a registration, or nothing if this node will not propose it."""
        if not branches or not owns(self._replicator.machine.state.sharding, request_id):
            return ""
        service: str = branches[0].service
        return service if len(service) <= NAME_BYTES_MAX else ""


@lru_cache(CACHED_MAX)
def _failure(service: str, cause: Cause) -> pb.Failure:
    return to_failure(refusal(service, cause))


@lru_cache(CACHED_MAX)
def _status(service: str, cause: Cause) -> Refusal:
    error = refusal(service, cause)
    return status_of(error), message_of(error), trailers_of(error)
