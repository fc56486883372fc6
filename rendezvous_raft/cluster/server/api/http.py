"""The HTTP server of a node: health, metrics, status, the console, and the routes of the API.

It runs on the event loop of the node. `ROUTES` says who may see which page. No page changes
anything. The calls of `json_api.py` and `wait_hook.py` have the rules of their RPCs.
"""

from __future__ import annotations

import dataclasses
import html
import os
import platform
import socket
import time
from typing import TYPE_CHECKING, cast

from aiohttp import web

from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2 import ListRequestsRequest
from rendezvous_raft.base.observability.metrics import CONTENT_TYPE
from rendezvous_raft.base.observability.own_hosts import check_host
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.system.host_names import is_local
from rendezvous_raft.base.system.segments import limit_segments
from rendezvous_raft.cluster.node.calls import DescriptionQuery, Freshness
from rendezvous_raft.cluster.node.member import disk_warnings
from rendezvous_raft.cluster.server import descriptors
from rendezvous_raft.cluster.server.access.roles import Permission
from rendezvous_raft.cluster.server.api import json_api, wait_hook
from rendezvous_raft.cluster.server.api.answers import SERVICES_SHOWN_MAX
from rendezvous_raft.cluster.server.api.convert import list_query, page_position
from rendezvous_raft.cluster.server.api.fields import check_id, check_name
from rendezvous_raft.cluster.server.api.http_port import HEADERS, certificate_of, http_status
from rendezvous_raft.cluster.server.console import views
from rendezvous_raft.protocol.hooks import BACKLOG
from rendezvous_raft.protocol.limits import GRPC_MESSAGE_BYTES_MAX, as_table
from rendezvous_raft.protocol.shard_map import shard_of
from rendezvous_raft.tls.protection import cluster_warnings
from rendezvous_raft.types import Consistency, RequestId, identity_text

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler

    from rendezvous_raft.base.observability.metrics import MetricsRegistry, NodeMetrics
    from rendezvous_raft.base.settings.node import NodeConfig
    from rendezvous_raft.cluster.node.calls import RequestDescription
    from rendezvous_raft.cluster.node.member import AnyMember
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.access.control import Access
    from rendezvous_raft.cluster.server.api.health import HealthChecks, HealthReport
    from rendezvous_raft.cluster.server.api.http_port import HttpPort
    from rendezvous_raft.cluster.server.console.survey import Survey


@dataclasses.dataclass(frozen=True, slots=True)
class Route:
    """A page, and who may see it with `authorization = "enforce"`."""

    handler: str
    """The name of a method of `HttpServer`."""
    permission: Permission | None
    """None: anybody. On a port without TLS, anybody also has `Permission.STATUS`."""


ROUTES = {
    "/": Route("index", None),
    "/livez": Route("livez", None),
    "/readyz": Route("readyz", None),
    "/metrics": Route("metrics", Permission.STATUS),
    "/statusz": Route("statusz", Permission.STATUS),
    "/requests/{request_id:.+}": Route("request", Permission.READ),
    "/console": Route("console_redirect", None),
    **{f"/console/{name}": Route("console_file", None) for name in views.FILES},
    "/console/cluster": Route("console_cluster", Permission.STATUS),
    "/console/overview": Route("console_overview", Permission.BROWSE),
    "/console/requests": Route("console_requests", Permission.BROWSE),
    "/console/request": Route("console_request", Permission.READ),
}
"""Every page. The server refuses one that was added in another way."""
_BY_CANONICAL = {path.replace(":.+", ""): route for path, route in ROUTES.items()}
_OF_API = {*json_api.METHODS, json_api.OPENAPI_PATH, wait_hook.PATH}

_HTML_HEADERS = {**HEADERS, "Content-Security-Policy": "default-src 'none'; style-src 'self'"}
_CONSOLE_HEADERS = {
    **HEADERS,
    "Content-Security-Policy": views.CONTENT_SECURITY_POLICY,
    "Referrer-Policy": "no-referrer",
}
_STATES = {"": types.STATUS_UNSPECIFIED, "open": types.STATUS_OPEN, "settled": types.STATUS_CLOSED}
_LINKS = {
    "console/": "members, visibility lag, blocked waits and requests",
    "/livez": "whether the process is alive",
    "/readyz?verbose": "whether the node can serve clients, check by check",
    "/statusz": "node, cluster, counts, limits and settings as JSON",
    "/metrics": "Prometheus metrics",
}


def listen(address: Address, *, setting: str = "http_address") -> socket.socket:
    """Returns a socket that is bound and listening.

    Args:
        address: where to listen; port 0 stands for any free port.
        setting: the name of the setting with this address, for the error message.

    Raises:
        OSError: the address is in use, or this machine does not have it.
    """
    try:
        found = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
        families = [family for family, *_ in found]
        family = socket.AF_INET if socket.AF_INET in families else socket.AF_INET6
        # A machine's own name may stand for a loopback address first, and then for the real one.
        places = [place for kind, *_, place in found if kind == family]
        place = min(places, key=lambda one: is_local([str(one[0])]))
        listener = socket.create_server(place, family=family, backlog=BACKLOG)
    except OSError as error:
        raise OSError(f"{setting}: cannot listen on {address}: {error.strerror}") from error
    limit_segments([listener])
    return listener


class HttpServer:
    """The HTTP server and its handlers."""

    def __init__(
        self,
        *,
        node: AnyMember,
        store: Node | None,
        survey: Survey | None,
        checks: HealthChecks,
        config: NodeConfig,
        version: str,
        grpc_server: str,
        registry: MetricsRegistry,
        node_metrics: NodeMetrics,
        access: Access,
        port: HttpPort,
        api: json_api.JsonApi | None,
        hook: wait_hook.WaitHook | None,
    ) -> None:
        self._node = node
        self._store = store
        """The same node if it is a metadata store."""
        self._survey = survey
        self._checks = checks
        self._config = config
        self._own_hosts = [config.http_bind.host, config.grpc_bind.host]
        if (own := config.own_member) is not None:
            self._own_hosts += (
                Address.parse(one).host for one in (own.http_address, own.grpc_address)
            )
        self._version = version
        self._grpc_server = grpc_server
        self._registry = registry
        self._node_metrics = node_metrics
        self._started_s = node.clock.monotonic_s()
        self._access = access
        self.port = port
        self.api = api
        """None unless the node is a metadata store."""
        self._hook = hook

    async def start(self, listener: socket.socket) -> None:
        """Starts to serve on a socket from `listen`."""
        await self.port.start(listener, self.application())

    async def close(self) -> None:
        """Stops serving. Waits up to a second for requests in progress."""
        await self.port.close()
        if self._survey is not None:
            await self._survey.close()

    def application(self) -> web.Application:
        """Returns the routes."""

        @web.middleware
        async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
            return await self._guard(request, handler)

        application = web.Application(client_max_size=GRPC_MESSAGE_BYTES_MAX, middlewares=[guard])
        for path, route in ROUTES.items():
            application.router.add_get(path, getattr(self, route.handler))
        application.router.add_routes(json_api.routes(self.call))
        application.router.add_route("*", wait_hook.PATH, self.wait)
        return application

    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Checks every call, not every connection: a certificate can be revoked or expire."""
        try:
            self._check(request, certificate_of(request))
            return await handler(request)
        except errors.RendezvousError as error:
            body = {"code": error.code, "message": error.message, "details": error.details}
            return _json(body, status=http_status(error))

    def _check(self, request: web.Request, certificate: bytes | None) -> None:
        """Raises `Unauthenticated` or `PermissionDenied` if the caller may not see the page."""
        resource = request.match_info.route.resource
        if resource is None or resource.canonical in _OF_API:
            return  # the router answers 404 or 405, or `JsonApi` decides
        check_host(request, self._own_hosts)
        route = _BY_CANONICAL.get(resource.canonical)
        if route is None:
            raise errors.PermissionDenied(f"no rule says who may see {resource.canonical}")
        action, peer = f"{request.method} {resource.canonical}", request.remote or ""
        is_plain = not self.port.needs_tls
        if route.permission is None or (is_plain and route.permission is Permission.STATUS):
            self._access.check_validity(self._access.caller(certificate), action=action, peer=peer)
            return
        try:
            self._access.check(certificate, route.permission, action=action, peer=peer)
        except errors.Unauthenticated as error:
            if not is_plain:
                raise
            advice = "Use https:// and show a certificate, which this port takes if gRPC has TLS"
            message = f"{error.message}. {advice}"
            raise errors.Unauthenticated(message, details=error.details) from None

    def _metadata_store(self) -> Node:
        if self._store is None:
            raise errors.NotFound("only a metadata store has this page; see /statusz")
        return self._store

    def _console(self) -> Survey:
        self._metadata_store()
        return cast("Survey", self._survey)

    async def call(self, request: web.Request) -> web.Response:
        """Answers a call of the metadata service."""
        self._metadata_store()
        return await cast("json_api.JsonApi", self.api).serve(request)

    async def wait(self, request: web.Request) -> web.Response:
        """Answers a proxy."""
        self._metadata_store()
        return await cast("wait_hook.WaitHook", self._hook).serve(request)

    async def index(self, request: web.Request) -> web.Response:
        """Answers with links to the other pages."""
        del request
        status = self._node.status()
        title = html.escape(f"Rendezvous node {status.name} ({status.region})")
        links = "".join(
            f'<li><a href="{html.escape(path)}">{html.escape(path)}</a> {html.escape(text)}</li>'
            for path, text in _LINKS.items()
            if self._store is not None or path != "console/"
        )
        if self._store is not None:
            links += "<li>/requests/&lt;id&gt; one request as JSON</li>"
        page = (
            f'<!doctype html><html lang="en"><title>{title}</title><h1>{title}</h1>'
            f"<ul>{links}</ul></html>\n"
        )
        return web.Response(text=page, content_type="text/html", headers=_HTML_HEADERS)

    async def livez(self, request: web.Request) -> web.Response:
        """Answers 200 while the process is alive, 503 if it should be restarted."""
        return self._health(request, self._checks.live(exclude=_excluded(request)))

    async def readyz(self, request: web.Request) -> web.Response:
        """Answers 200 while the node can serve clients, else 503. Lists every check."""
        return self._health(request, self._checks.ready(exclude=_excluded(request)))

    def _health(self, request: web.Request, report: HealthReport) -> web.Response:
        text = f"{report}\n"
        if "verbose" in request.query:
            status = self._node.status()
            text += (
                f"node {status.name} region {status.region} role {status.role.value}"
                f" term {status.term} leader {status.leader} revision {status.revision}\n"
            )
        return web.Response(text=text, status=200 if report.ok else 503, headers=HEADERS)

    async def metrics(self, request: web.Request) -> web.Response:
        """Answers with all metrics in Prometheus text format."""
        del request
        self._node_metrics.refresh(
            status=self._node.status(),
            statistics=self._node.statistics(),
            own_bytes_max=self._node.limits.state_bytes_max,
            places=self._store.overview.services().places if self._store else (),
        )
        headers = {**HEADERS, "Content-Type": CONTENT_TYPE}
        return web.Response(body=self._registry.render(), headers=headers)

    async def statusz(self, request: web.Request) -> web.Response:
        """Answers with everything about the node, its cluster and its settings."""
        del request
        return _json(self._status())

    async def request(self, request: web.Request) -> web.Response:
        """Answers with a request, its branches and its waiters, as this node knows them.

        For a request of another shard, the nodes of that shard answer.

        `?page_token=N` continues with the branches after those of an earlier answer, which gives N
        as `next_position`.
        """
        store, request_id = self._metadata_store(), request.match_info["request_id"]
        page_token, shards = request.query.get("page_token", ""), store.shards
        # Indenting the text would take five times as long.
        if shards.map.version and shard_of(request_id) != shards.name:
            return _json(await self._console().request(request_id, page_token), indent=None)
        return _json(await describe(store, request_id, page_token), indent=None)

    async def console_redirect(self, request: web.Request) -> web.Response:
        """Adds the slash. The location is relative, because a proxy may have added a prefix."""
        del request
        return web.Response(status=308, headers={**HEADERS, "Location": "console/"})

    async def console_file(self, request: web.Request) -> web.Response:
        """Answers with a static file of the console."""
        self._metadata_store()
        body, content_type = views.read_file(request.path.removeprefix("/console/"))
        return web.Response(body=body, headers={**_CONSOLE_HEADERS, "Content-Type": content_type})

    async def console_cluster(self, request: web.Request) -> web.Response:
        """Answers with the members and the services."""
        del request
        return _json_bytes(await self._console().overview(with_requests=False))

    async def console_overview(self, request: web.Request) -> web.Response:
        """Answers with the same, and with the blocked waits and the requests that lag."""
        del request
        return _json_bytes(await self._console().overview(with_requests=True))

    async def console_requests(self, request: web.Request) -> web.Response:
        """Answers with the newest requests of all shards that match `?service=` and `?state=`."""
        console, state = self._console(), request.query.get("state", "")
        if state not in _STATES:
            raise errors.InvalidArgument.for_field("state", "must be open, settled or empty")
        service = check_name(request.query.get("service", ""), "service")
        listing = ListRequestsRequest(status=_STATES[state], service=service, newest_first=True)
        found = await console.requests(listing, request.query.get("page_token", ""))
        return _json(found, indent=None)

    async def console_request(self, request: web.Request) -> web.Response:
        """Answers with `?id=ID` as all nodes see it. In a path, browsers would change `a/../b`."""
        console, request_id = self._console(), check_id(request.query.get("id", ""), "request_id")
        found = await console.request(request_id, request.query.get("page_token", ""))
        return _json(found, indent=None)

    def _security(self) -> dict[str, object]:
        """Returns the protection, and the warnings about this node, its monitors and gateways."""
        status = self._checks.security.status() if self._checks.security else None
        warnings = cluster_warnings({self._config.name: status}, time.time())
        return {"security": status, "warnings": warnings}

    def _status(self) -> dict[str, object]:
        status, statistics = self._node.status(), self._node.statistics()
        return {
            "name": status.name,
            "region": status.region,
            "cluster_id": self._config.cluster_id,
            "cluster_identity": identity_text(status.identity) or None,
            "pid": os.getpid(),
            "version": self._version,
            "python": platform.python_version(),
            "grpc_server": self._grpc_server,
            "uptime_s": round(self._node.clock.monotonic_s() - self._started_s, 3),
            "role": status.role.value,
            "term": status.term,
            "leader": status.leader,
            "revision": status.revision,
            "commit_index": status.commit_index,
            "applied_index": status.applied_index,
            "log_entries": status.log_entries,
            "durability": status.durability,
            "draining": statistics.draining,
            "waiting": status.waiting,
            "halted": status.halted,
            "diverged": status.diverged,
            "cut_off": status.cut_off,
            "disk_warnings": disk_warnings(status),
            "shed_services": statistics.shed_services,
            "read_only": status.read_only,
            "not_member": status.not_member,
            "unneeded_elections": status.unneeded_elections,
            "preferred_leader_regions": status.preferred_leader_regions,
            "preferred_leader_notes": status.preferred_leader_notes,
            "commands": {
                "version": statistics.command_version,
                "known_to_all": status.command_version,
            },
            "members": status.members,
            "counts": {
                "state_bytes": statistics.state_bytes,
                "state_bytes_max": statistics.state_bytes_max,
                "requests": statistics.requests,
                "branches_open": statistics.branches_open,
                "branches_open_by_region": dict(statistics.branches_open_by_region),
                "waits_in_progress": statistics.waits_in_progress,
                "subscribers": sum(statistics.subscribers.values()),
                "subscription_queue_len_longest": statistics.subscription_queue_len_longest,
                "proposals_in_flight": statistics.proposals_in_flight,
            },
            "subscribers": [
                {"service": service, "region": region, "count": count}
                for (service, region), count in sorted(statistics.subscribers.items())
            ],
            "groups": [
                {"service": service, "region": region, "group": group, "members": count}
                for (service, region, group), count in sorted(statistics.group_members.items())
            ],
            **self._security(),
            "descriptors": descriptors.usage(),
            "limits": {**as_table(), **dataclasses.asdict(self._node.limits)},
            "config": self._config.masked(),
            **self._node.details(),
        }


async def describe(node: Node, request_id: str, page_token: str) -> RequestDescription:
    """Describes a request of the local replica, also on a node without a leader."""
    query = DescriptionQuery(
        RequestId(check_id(request_id, "request_id")),
        position=page_position(page_token),
        freshness=Freshness(Consistency.LOCAL),
    )
    deadline_s = node.clock.monotonic_s() + node.limits.call_timeout_ms_max / 1000
    return await node.describe(query, deadline_s=deadline_s)


async def list_requests(node: Node, listing: ListRequestsRequest) -> dict[str, object]:
    """Returns a page of the requests of the local replica, also on a node without a leader."""
    query = dataclasses.replace(list_query(listing), freshness=Freshness(Consistency.LOCAL))
    deadline_s = node.clock.monotonic_s() + node.limits.call_timeout_ms_max / 1000
    page = await node.list_requests(query, deadline_s=deadline_s)
    return {
        "requests": [
            dataclasses.replace(one, services=one.services[:SERVICES_SHOWN_MAX])
            for one in page.requests
        ],
        "next_position": page.next_position,
        "is_service_unknown": page.is_service_unknown,
        "nearest_service": page.nearest_service,
        "now_ms": node.clock.wall_ms(),
    }


def _excluded(request: web.Request) -> frozenset[str]:
    """Returns the names of the checks that `?exclude=NAME` leaves out."""
    return frozenset(request.query.getall("exclude", []))


def _json(body: object, *, status: int = 200, indent: int | None = 2) -> web.Response:
    return _json_bytes(views.encode(body, indent=indent), status=status)


def _json_bytes(body: bytes, *, status: int = 200) -> web.Response:
    headers = {**HEADERS, "Content-Type": "application/json; charset=utf-8"}
    return web.Response(body=body, status=status, headers=headers)
