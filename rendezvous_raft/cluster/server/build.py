"""Builds a node from its settings: engine, use-cases, gRPC and HTTP servers.

This is the composition root: no other module connects these parts.
"""

from __future__ import annotations

import asyncio
import os
import platform
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import cache, partial
from importlib import metadata
from typing import TYPE_CHECKING, Any

from rendezvous_raft.base.observability.logs import get_logger
from rendezvous_raft.base.observability.metrics import (
    EngineMetrics,
    MetricsRegistry,
    NodeMetrics,
    SecurityMetrics,
    ServerMetrics,
)
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.settings.node import DEV_MONITOR_FILE_VARIABLE, NodeConfig
from rendezvous_raft.cluster.core.invariants import check_basic
from rendezvous_raft.cluster.node.node import Node
from rendezvous_raft.cluster.node.system import RandomIds, SystemClock
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.cluster.server.access.status import SecurityReports
from rendezvous_raft.cluster.server.api import admin_service, metadata_service
from rendezvous_raft.cluster.server.api.authorization import Authorizer
from rendezvous_raft.cluster.server.api.checkpoint_sources import CheckpointSources
from rendezvous_raft.cluster.server.api.checkpoint_waits import CheckpointWaits
from rendezvous_raft.cluster.server.api.drain import DrainSignal
from rendezvous_raft.cluster.server.api.failures import FailureReporter
from rendezvous_raft.cluster.server.api.health import HEALTH_SERVICE, HealthChecks, HealthService
from rendezvous_raft.cluster.server.api.http import HttpServer, describe, list_requests, listen
from rendezvous_raft.cluster.server.api.http_port import HttpPort
from rendezvous_raft.cluster.server.api.json_api import JsonApi
from rendezvous_raft.cluster.server.api.routing import Routing
from rendezvous_raft.cluster.server.api.rpcs import RpcHandlers
from rendezvous_raft.cluster.server.api.screening import Screen
from rendezvous_raft.cluster.server.api.wait_hook import WaitHook
from rendezvous_raft.cluster.server.compat import main_service, words23_service
from rendezvous_raft.cluster.server.console.survey import Survey
from rendezvous_raft.cluster.server.console.views import OwnViews
from rendezvous_raft.cluster.server.descriptors import grpc_connections_max
from rendezvous_raft.cluster.server.process.disk_space import disk_usage
from rendezvous_raft.cluster.server.process.grpc_server import (
    create_grpc_server,
    enable_reflection,
    release_port,
)
from rendezvous_raft.cluster.server.process.health_timer import HealthTimer
from rendezvous_raft.cluster.server.process.lifecycle import Server
from rendezvous_raft.cluster.server.process.memory import (
    room_for_connections,
    room_for_waits,
    within_memory,
)
from rendezvous_raft.cluster.server.process.security import (
    LinkReports,
    client_credentials,
    create_access,
    member_credentials,
    protection_of,
    tls_files,
)
from rendezvous_raft.cluster.server.process.server_choice import PacedServer, add_screen, name_of
from rendezvous_raft.protocol.membership import MemberConfig
from rendezvous_raft.types import NodeName, Region

if TYPE_CHECKING:
    import socket

    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.cluster.node.member import AnyMember
    from rendezvous_raft.cluster.node.ports import IdSource
    from rendezvous_raft.cluster.replication.machines import AnyKind
    from rendezvous_raft.cluster.replication.raft.links.port import MakeLinks
    from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
    from rendezvous_raft.cluster.server.access.control import Access
    from rendezvous_raft.protocol.consensus import Clock, Replicator
    from rendezvous_raft.protocol.limits import NodeLimits
    from rendezvous_raft.tls.credentials import Credentials

DISTRIBUTION = "rendezvous-raft"
COMPAT_HANDLERS = {
    "compat_main_address": main_service.handler,
    "compat_words23_address": words23_service.handler,
}
"""By setting: what makes the handler of one format of the original Rendezvous."""
SERVICES = (metadata_service.DESCRIPTOR.full_name, admin_service.DESCRIPTOR.full_name)


@dataclass(frozen=True, slots=True)
class BoundPorts:
    """The listeners of a node.

    They are bound before anything else is built, because the engine announces their addresses.
    """

    grpc_server: PacedServer
    grpc_address: Address
    http_listener: socket.socket
    http_address: Address
    credentials: Credentials | None
    compat: dict[str, tuple[PacedServer, Address]]
    """The servers for clients of the original Rendezvous, by setting."""
    connections_max: int
    """Of each gRPC listener."""


@dataclass(frozen=True, slots=True)
class Metrics:
    """The metrics of one node."""

    registry: MetricsRegistry
    node: NodeMetrics
    engine: EngineMetrics
    server: ServerMetrics
    security: SecurityMetrics

    @classmethod
    def create(cls, *, names_max: int) -> Metrics:
        """Returns all metrics of a node in a new registry."""
        registry = MetricsRegistry()
        registry.add_process()
        return cls(
            registry=registry,
            node=NodeMetrics(registry, names_max=names_max),
            engine=EngineMetrics(registry),
            server=ServerMetrics(
                registry, version=product_version(), python=platform.python_version()
            ),
            security=SecurityMetrics(registry),
        )


@dataclass(frozen=True, slots=True)
class MemberParts:
    """What `build_member` gives to the service on top of the engine."""

    name: NodeName
    region: Region
    replicator: Replicator[Any, Any, Any]
    clock: Clock
    ids: IdSource
    limits: NodeLimits
    metrics: Metrics
    logger: FilteringBoundLogger
    credentials: Credentials | None
    """The certificates for ports of clients; None without TLS."""
    access: Access
    wait_bytes_max: float

    @property
    def registry(self) -> MetricsRegistry:
        """Where the service adds its metrics."""
        return self.metrics.registry

    @property
    def common(self) -> dict[str, Any]:
        """The arguments of `ClusterMember`."""
        names = ("name", "region", "replicator", "clock", "ids", "limits")
        return {name: getattr(self, name) for name in names}


@cache
def product_version() -> str:
    """Returns the version of the installed package."""
    return metadata.version(DISTRIBUTION)


async def build_server(config: NodeConfig) -> Server:
    """Builds a node of the metadata store and binds its ports. Nothing runs before `Server.start`.

    Call it on the event loop that will serve.

    Raises:
        OSError: a port is in use, or a certificate cannot be used.
    """

    def make(parts: MemberParts) -> Node:
        return Node(
            **parts.common,
            observer=parts.metrics.node,
            early_release=config.early_release,
            wait_bytes_max=parts.wait_bytes_max,
        )

    return await build_member(config, STORE, make)


async def build_member(
    config: NodeConfig,
    kind: AnyKind,
    make: Callable[[MemberParts], AnyMember],
    *,
    snapshot_policy: SnapshotPolicy | None = None,
) -> Server:
    """Builds a member for any state machine, like `build_server`.

    Args:
        config: the settings.
        kind: the state machine.
        make: returns the service on top of the engine.
        snapshot_policy: when the engine takes snapshots, if not as for the metadata store.
    """
    config, wait_bytes_max = within_memory(config), room_for_waits(config)
    metrics = Metrics.create(names_max=config.metrics_names_max)
    clock, logger = SystemClock(), logger_of(config)
    async with AsyncExitStack() as undo:
        ports = await bind_ports(config, undo, metrics.security)
        raft_credentials = None
        if config.data_dir is not None:
            raft_credentials = member_credentials(config, metrics.security, logger)
        access = create_access(config, metrics.security, logger)
        security = _security_reports(config, ports, access, raft_credentials)
        replicator, engine_idle_s = _create_engine(
            config,
            kind,
            ports,
            metrics,
            clock,
            links=partial(_links_of, config, metrics, raft_credentials, security),
            snapshot_policy=snapshot_policy,
            is_draining=lambda: server.drain.given,
        )
        member = make(
            MemberParts(
                name=NodeName(config.name),
                region=Region(config.effective_region),
                replicator=replicator,
                clock=clock,
                ids=RandomIds(),
                limits=config.node_limits(),
                metrics=metrics,
                logger=logger,
                credentials=ports.credentials,
                access=access,
                wait_bytes_max=wait_bytes_max,
            )
        )
        store = member if isinstance(member, Node) else None
        server = _assemble(
            config,
            member,
            store,
            ports=ports,
            metrics=metrics,
            security=security,
            engine_idle_s=engine_idle_s,
            wait_bytes_max=wait_bytes_max,
        )
        undo.pop_all()
    return server


async def bind_ports(
    config: NodeConfig, undo: AsyncExitStack, metrics: SecurityMetrics
) -> BoundPorts:
    """Binds the ports for gRPC and HTTP clients. Leaving `undo` releases them.

    Raises:
        OSError: an address is in use, a certificate cannot be used, or the process may open too few
            files.
    """
    credentials = client_credentials(config, metrics, logger_of(config))
    listener = listen(config.http_bind)
    undo.callback(listener.close)
    connections_max = grpc_connections_max(
        (config.grpc_bind, *config.compat_binds.values()),
        fitting=room_for_connections(has_tls=credentials is not None),
    )
    create = partial(create_grpc_server, config, connections_max=connections_max)
    grpc_server, grpc_address = await create(credentials, bind=config.grpc_bind)
    undo.push_async_callback(release_port, grpc_server)
    compat = {}
    for setting, bind in config.compat_binds.items():
        compat[setting] = await create(
            None if config.insecure_compat else credentials, bind=bind, setting=setting
        )
        undo.push_async_callback(release_port, compat[setting][0])
    return BoundPorts(
        grpc_server=grpc_server,
        grpc_address=grpc_address,
        http_listener=listener,
        http_address=Address(host=config.http_bind.host, port=listener.getsockname()[1]),
        credentials=credentials,
        compat=compat,
        connections_max=connections_max,
    )


def assemble_server(
    config: NodeConfig, *, node: Node, ports: BoundPorts, metrics: Metrics
) -> Server:
    """Connects a node that its caller has built, and not opened yet, to gRPC and HTTP servers."""
    access = create_access(config, metrics.security, logger_of(config))
    security = _security_reports(config, ports, access, None)
    return _assemble(
        config,
        node,
        node,
        ports=ports,
        metrics=metrics,
        security=security,
        engine_idle_s=lambda: 0,
        wait_bytes_max=room_for_waits(config),
    )


def _security_reports(
    config: NodeConfig, ports: BoundPorts, access: Access, raft_credentials: Credentials | None
) -> SecurityReports:
    """Tells the access control about the ports with TLS, and returns the reports on all ports."""
    if ports.credentials is not None:
        compat = () if config.insecure_compat else [one for _, one in ports.compat.values()]
        access.connections.listeners += [
            (one.host, one.port) for one in (ports.grpc_address, *compat)
        ]
    credentials = {"grpc": ports.credentials, "raft": raft_credentials}
    return SecurityReports(protection_of(config), credentials, access, logger_of(config))


def _assemble(
    config: NodeConfig,
    node: AnyMember,
    store: Node | None,
    *,
    ports: BoundPorts,
    metrics: Metrics,
    security: SecurityReports,
    engine_idle_s: Callable[[], float],
    wait_bytes_max: float,
) -> Server:
    """Connects a member to its servers. `store` is the same object if it is a metadata store."""
    logger, version, access = logger_of(config), product_version(), security.access
    metrics.server.connections_max.set(ports.connections_max)
    drain, disk_failed = DrainSignal(), asyncio.Event()
    health_timer = _health_timer(
        config, node, store, metrics, disk_failed, lambda: checks.ready().ok
    )
    checks = HealthChecks(
        node=node,
        drain=drain,
        loop_idle_s=health_timer.loop_idle_s,
        engine_idle_s=engine_idle_s,
        security=security,
        failing_calls=metrics.registry.recent.problems,
    )
    views = _console_views(config, store, checks) if store else None
    refused = metrics.server.http_connection_refused
    port = HttpPort(access, ports.credentials, refused, needs_tls=config.http_tls)
    grpc_servers = (ports.grpc_server, *(bound for bound, _ in ports.compat.values()))
    limited = (node.limit_usage, port.limit_usage, access.quotas.limit_usage)
    metrics.server.watch_limits(*limited, *(one.limit_usage for one in grpc_servers))
    if config.data_dir is not None:
        metrics.server.watch_limits(partial(disk_usage, config.data_dir))
    add = partial(_add_handlers, metrics=metrics, drain=drain, wait_bytes_max=wait_bytes_max)
    routing, checkpoints, api = add(config, ports, port, checks, access, views, node, store)
    http = HttpServer(
        node=node,
        store=store,
        survey=_survey(config, views) if views else None,
        checks=checks,
        config=config,
        version=version,
        grpc_server=name_of(ports.grpc_server),
        registry=metrics.registry,
        node_metrics=metrics.node,
        access=access,
        port=port,
        api=api,
        hook=WaitHook(api, metrics.server.wait_hook_answered) if api else None,
    )
    return Server(
        node=node,
        grpc_servers=grpc_servers,
        http=http,
        http_listener=ports.http_listener,
        checks=checks,
        access=access,
        routing=routing,
        checkpoints=checkpoints,
        health_timer=health_timer,
        disk_failed=disk_failed,
        drain=drain,
        logger=logger,
        grpc_address=str(ports.grpc_address),
        http_address=str(ports.http_address),
        compat_addresses={name: str(address) for name, (_, address) in ports.compat.items()},
        version=version,
        drain_timeout_s=config.drain_timeout_s,
    )


def _health_timer(
    config: NodeConfig,
    node: AnyMember,
    store: Node | None,
    metrics: Metrics,
    disk_failed: asyncio.Event,
    is_ready: Callable[[], bool],
) -> HealthTimer:
    return HealthTimer(
        clock=node.clock,
        status=node.status,
        metrics=metrics.server,
        logger=logger_of(config),
        find_faults=_invariants_of(store) if store is not None and config.paranoid else None,
        disk_failed=disk_failed.set,
        open_requests_expired=lambda: metrics.node.open_requests_expired,
        shed_services=dict if store is None else store.shedding.shed,
        is_ready=is_ready,
    )


def _survey(config: NodeConfig, views: OwnViews) -> Survey:
    monitor_file = os.environ.get(DEV_MONITOR_FILE_VARIABLE, "")
    return Survey(views, credentials=tls_files(config), monitor_file=monitor_file)


def _console_views(config: NodeConfig, store: Node, checks: HealthChecks) -> OwnViews:
    return OwnViews(
        store,
        describe=partial(describe, store),
        list_requests=partial(list_requests, store),
        not_ready=lambda: checks.ready().failed,
        failing_calls=checks.failing_calls,
        security=lambda: checks.security.status() if checks.security else None,
        enforces_roles=config.authorization == "enforce",
        facts={"cluster_id": config.cluster_id, "version": product_version()},
    )


def _add_handlers(
    config: NodeConfig,
    ports: BoundPorts,
    http_port: HttpPort,
    checks: HealthChecks,
    access: Access,
    views: OwnViews | None,
    node: AnyMember,
    store: Node | None,
    *,
    metrics: Metrics,
    drain: DrainSignal,
    wait_bytes_max: float,
) -> tuple[Routing, CheckpointWaits, JsonApi] | tuple[None, None, None]:
    """Adds the services to the gRPC servers. Returns what calls other nodes, and the JSON API."""
    services = (admin_service.DESCRIPTOR.full_name,) if store is None else SERVICES
    health = HealthService(checks, services=services, drain=drain)
    reporter = FailureReporter(
        status=node.status,
        logger=logger_of(config),
        is_sharded=lambda: store is not None and store.shards.map.version > 0,
    )
    authorizer = Authorizer(access, reporter)
    handlers = RpcHandlers(
        node=node, metrics=metrics.server, reporter=reporter, guard=authorizer.call
    )
    sources = CheckpointSources(store, drain, tls_files(config)) if store else None
    admin_rpcs = admin_service.rpcs(
        node, store, checks, version=product_version(), views=views, sources=sources
    )
    admin_handler = handlers.for_service(admin_service.DESCRIPTOR, admin_rpcs)
    ports.grpc_server.add_generic_rpc_handlers((admin_handler, health.handler(authorizer.plain)))
    if config.reflection:
        enable_reflection(ports.grpc_server, (*services, HEALTH_SERVICE), authorizer.plain)
    if store is None or sources is None:
        return None, None, None
    checkpoints = CheckpointWaits(sources, drain)
    routing = Routing(
        store,
        credentials=tls_files(config),
        wait_bytes_max=wait_bytes_max / 2,  # besides the waits of its own shard
        caller_of=authorizer.certificate_of,
        drain=drain,
        forwarded=metrics.server.call_forwarded,
    )
    metrics.server.watch_limits(routing.limit_usage)
    metadata_rpcs = metadata_service.rpcs(
        store,
        reporter=reporter,
        drain=drain,
        metrics=metrics.server,
        authorizer=authorizer,
        routing=routing,
        checkpoints=checkpoints,
    )
    ports.grpc_server.add_generic_rpc_handlers(
        (handlers.for_service(metadata_service.DESCRIPTOR, metadata_rpcs),)
    )
    for server in (ports.grpc_server, *(bound for bound, _ in ports.compat.values())):
        add_screen(server, Screen(store))
    guard_compat = partial(authorizer.plain, is_compat=True)
    for setting, (compat_server, _) in ports.compat.items():
        handler = COMPAT_HANDLERS[setting](handlers, store)
        compat_server.add_generic_rpc_handlers((handler, health.handler(guard_compat)))
    api = JsonApi(
        metadata_rpcs, config, handlers=handlers, reporter=reporter, port=http_port, drain=drain
    )
    return routing, checkpoints, api


def logger_of(config: NodeConfig) -> FilteringBoundLogger:
    """Returns a logger whose lines name the node and its region."""
    return get_logger(node=config.name, region=config.effective_region)


def needs_repair(error: Exception) -> bool:
    """Returns whether a node cannot start before an operator repairs the files in `data_dir`."""
    from rendezvous_raft.cluster.replication.raft.log.files import (  # noqa: PLC0415
        DirectoryInUse,
        DiskFull,
        StorageError,
    )

    return isinstance(error, StorageError) and not isinstance(error, DirectoryInUse | DiskFull)


def _create_engine(
    config: NodeConfig,
    kind: AnyKind,
    ports: BoundPorts,
    metrics: Metrics,
    clock: Clock,
    *,
    links: Callable[[], MakeLinks],
    snapshot_policy: SnapshotPolicy | None,
    is_draining: Callable[[], bool],
) -> tuple[Replicator[Any, Any, Any], Callable[[], float]]:
    """Returns the engine, and a function for the seconds since it last ran."""
    members = _members_of(config, ports)
    if config.data_dir is None:
        from rendezvous_raft.cluster.replication.local import LocalReplicator  # noqa: PLC0415

        local = LocalReplicator(
            members[0],
            machine=kind,
            limits=config.node_limits(),
            clock=clock,
            cluster_id=config.cluster_id,
        )
        return local, lambda: 0.0  # it has no timers and runs only when something is proposed
    # Imported here, so that a node in memory does not load PySyncObj.
    from rendezvous_raft.cluster.replication.raft.engine import RaftReplicator  # noqa: PLC0415
    from rendezvous_raft.cluster.replication.raft.preferred_leader import (  # noqa: PLC0415
        PreferredLeader,
    )
    from rendezvous_raft.cluster.replication.raft.snapshot_transfer import (  # noqa: PLC0415
        DEFAULT_POLICY,
    )

    logger = logger_of(config)
    preference = PreferredLeader(
        config.preferred_leader_regions,
        delay_s=config.preferred_leader_delay_s,
        is_draining=is_draining,
        logger=logger,
    )
    raft = RaftReplicator(
        machine=kind,
        self_name=NodeName(config.name),
        members=members,
        cluster_id=config.cluster_id,
        data_dir=config.data_dir,
        joining=config.join,
        listen=str(config.raft_bind),
        timers=config.timers.to_timers(),
        limits=config.node_limits(),
        clock=clock,
        observer=metrics.engine,
        make_links=links(),
        snapshot_policy=snapshot_policy or DEFAULT_POLICY,
        preference=preference if preference.regions else None,
        ready_lag_max=config.ready_lag_max,
    )
    return raft, lambda: clock.monotonic_s() - raft.last_turn_s


def _links_of(
    config: NodeConfig, metrics: Metrics, credentials: Credentials | None, security: SecurityReports
) -> MakeLinks:
    """Returns what makes the links to other members."""
    from rendezvous_raft.cluster.replication.raft.links.tcp import TcpLinks  # noqa: PLC0415
    from rendezvous_raft.cluster.replication.raft.links.tls import LinkTls  # noqa: PLC0415

    tls, access = None, security.access
    if credentials is not None:
        tls = LinkTls(credentials, cluster_id=config.cluster_id, revoked=lambda: access.revoked)
    return partial(
        TcpLinks,
        tls=tls,
        protection=security.protection,
        silence_s=config.timers.to_timers().election_min_s,
        observer=LinkReports(metrics.security, logger_of(config)),
    )


def _members_of(config: NodeConfig, ports: BoundPorts) -> tuple[MemberConfig, ...]:
    """Returns the members with which the cluster is bootstrapped."""
    if not config.members:
        own = MemberConfig(
            name=NodeName(config.name),
            region=Region(config.region),
            raft_address=str(config.raft_bind),
            grpc_address=str(ports.grpc_address),
            http_address=str(ports.http_address),
        )
        return (own,)
    return tuple(member.to_member() for member in config.members)


def _invariants_of(node: Node) -> Callable[[], list[str]]:
    return lambda: check_basic(node.replicator.machine.state)
