"""The files of the console, and what one node contributes to its page.

Nodes send these views to each other, so a later version may add fields but must keep the old ones.
For other programs, only `/statusz` and `/requests/<id>` are stable.
"""

from __future__ import annotations

import dataclasses
import enum
import json
from collections.abc import Callable, Sequence
from functools import cache, partial
from importlib import resources
from typing import TYPE_CHECKING

from rendezvous_raft.cluster.node.member import disk_warnings, memory_problem
from rendezvous_raft.cluster.server.console.pacing import SharedAnswer, Turns
from rendezvous_raft.types import Role

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2 import ListRequestsRequest
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.node.ports import ClusterStatus, MemberStatus
    from rendezvous_raft.tls.protection import SecurityStatus

FILES = {
    "": "text/html; charset=utf-8",
    "console.js": "text/javascript; charset=utf-8",
    "console.css": "text/css; charset=utf-8",
    "icon.svg": "image/svg+xml",
}
"""The static files by their path below `/console/`, with their content types."""
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
    " base-uri 'none'; form-action 'none'; frame-ancestors 'none';"
    " require-trusted-types-for 'script'; trusted-types 'none'"
)
"""With the last two directives, a browser refuses every assignment of a string as HTML."""


@cache
def read_file(path: str) -> tuple[bytes, str]:
    """Returns the content and the content type of one of `FILES`."""
    content_type = FILES[path]
    file = (
        resources.files("rendezvous_raft.cluster.server.console")
        / "static"
        / (path or "index.html")
    )
    return file.read_bytes(), content_type


class OwnViews:
    """What this node knows, as JSON for its own console and for those of the other nodes.

    Args:
        node: The node.
        describe: Describes a request of the local replica, given its id and a page token.
        list_requests: Returns a page of the requests of the local replica.
        not_ready: Returns the readiness checks that fail.
        failing_calls: Returns which calls keep failing.
        security: Returns how the node is protected, and which certificates expire.
        enforces_roles: Whether `authorization` is `enforce`.
        facts: What the header of the page shows besides the name of the node.
    """

    def __init__(
        self,
        node: Node,
        *,
        describe: Callable[[str, str], Awaitable[object]],
        list_requests: Callable[[ListRequestsRequest], Awaitable[object]],
        not_ready: Callable[[], Sequence[str]],
        failing_calls: Callable[[], Sequence[str]],
        security: Callable[[], SecurityStatus | None],
        enforces_roles: bool,
        facts: dict[str, str],
    ) -> None:
        self.enforces_roles = enforces_roles
        self._node = node
        self._describe = describe
        self._list_requests = list_requests
        self._not_ready = not_ready
        self._failing_calls = failing_calls
        self._security = security
        self._facts = facts
        self._answers = {
            wanted: SharedAnswer(partial(self._overview, with_requests=wanted))
            for wanted in (False, True)
        }
        self._request_turns = Turns()
        self._list_turns = Turns()

    def heading(self) -> dict[str, object]:
        """Returns what the page says about the node that serves it."""
        status = self._node.status()
        own = {"name": status.name, "region": status.region, "durability": status.durability}
        return {**self._facts, **own}

    def overview(self, *, with_requests: bool = True) -> bytes:
        """Returns members, services and shards. Only `with_requests` adds waits and request ids."""
        return self._answers[with_requests].get()

    async def request(self, request_id: str, page_token: str) -> bytes:
        """Returns a request of the local replica. Blocks while other viewers have their turn."""
        async with self._request_turns.take():
            return encode(await self._describe(request_id, page_token))

    async def requests(self, listing: ListRequestsRequest) -> bytes:
        """Returns a page of the local replica's requests. Takes turns like `request`."""
        async with self._list_turns.take():
            return encode(await self._list_requests(listing))

    def _overview(self, *, with_requests: bool) -> bytes:
        node = self._node
        status, statistics, services = node.status(), node.statistics(), node.overview.services()
        view = {
            "name": status.name,
            "region": status.region,
            "identity": status.identity,
            "shard": node.shards.name,
            "map": node.shards.map.shards,
            "map_version": node.shards.map.version,
            "leader": status.leader,
            "term": status.term,
            "revision": status.revision,
            "lag": _own_lag(status),
            "now_ms": node.clock.wall_ms(),
            "not_ready": self._not_ready(),
            "disk_warnings": disk_warnings(status),
            "memory_problem": memory_problem(status, statistics, node.limits),
            "shed_services": statistics.shed_services,
            "failing_calls": self._failing_calls(),
            "security": self._security(),
            "members": members(status),
            "places": [
                place if with_requests else dataclasses.replace(place, request_id=None)
                for place in services.places
            ],
            "has_more_places": services.has_more,
            "waits": node.overview.waits() if with_requests else None,
        }
        return encode(view)


def members(status: ClusterStatus) -> list[dict[str, object]]:
    """Returns the members, with what this node knows about their health and nothing more."""
    return [
        {
            "name": member.name,
            "region": member.region,
            "grpc_address": member.grpc_address,
            "standing": member.standing,
            "health": _health(status, member),
            "lag": _lag(status, member),
            "problem": member.problem,
            "diverged": member.diverged,
        }
        for member in status.members
    ]


def _health(status: ClusterStatus, member: MemberStatus) -> str:
    """Returns `up`, `down` or `unknown`. An open connection alone does not prove `up`."""
    if member.name == status.name:
        return "up"
    if status.halted or status.waiting or status.not_member:
        return "unknown"
    if not member.connected or member.silent_s is not None:
        return "down"
    has_answered = member.name == status.leader or member.match_index > 0
    return "up" if has_answered else "unknown"


def _lag(status: ClusterStatus, member: MemberStatus) -> int | None:
    """Returns by how many committed entries a member is behind, if this node knows it."""
    if status.leader is None or status.halted:
        return None
    if member.name == status.name:
        return _own_lag(status)
    if status.role is Role.LEADER and member.match_index:
        return max(status.commit_index - member.match_index, 0)
    return None


def _own_lag(status: ClusterStatus) -> int:
    return max(max(status.commit_index, status.leader_commit_index) - status.applied_index, 0)


def encode(body: object, *, indent: int | None = None) -> bytes:
    """Returns JSON for values that may contain enums, bytes and dataclasses."""
    return (json.dumps(body, indent=indent, ensure_ascii=False, default=_plain) + "\n").encode()


def _plain(value: object) -> object:
    """Converts an enum, bytes or a dataclass to a value that JSON has."""
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    raise TypeError(f"JSON has no {type(value).__name__}")
