"""Builds and runs a gateway: the front end of a node, with a `Forwarder` in place of the node."""

from __future__ import annotations

import asyncio
import gc
import math
import os
import platform
import time
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

import uvloop
from aiohttp import web

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft.base.observability.logs import configure_logs, get_logger
from rendezvous_raft.base.observability.metrics import (
    CONTENT_TYPE,
    ByLabel,
    MetricsRegistry,
    SecurityMetrics,
    ServerMetrics,
)
from rendezvous_raft.base.observability.output import queue_output
from rendezvous_raft.base.observability.own_hosts import FOREIGN_HOST, is_foreign
from rendezvous_raft.base.observability.systemd import SystemdNotifier
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.system.host_names import HostNames, loopback_problem
from rendezvous_raft.base.system.stream_polling import poll_rarely
from rendezvous_raft.client.relay import ANY, OneRound, Relay, Router, hurry
from rendezvous_raft.cluster.node.system import RandomIds, SystemClock
from rendezvous_raft.cluster.server import descriptors, main
from rendezvous_raft.cluster.server.access.status import SecurityReports
from rendezvous_raft.cluster.server.api import admin_service, metadata_service
from rendezvous_raft.cluster.server.api.authorization import Authorizer, peer_certificate
from rendezvous_raft.cluster.server.api.drain import DrainSignal
from rendezvous_raft.cluster.server.api.execute import ExecuteMethod
from rendezvous_raft.cluster.server.api.failures import FailureReporter
from rendezvous_raft.cluster.server.api.forwarding import Forwarder, map_message, send_map
from rendezvous_raft.cluster.server.api.health import (
    CheckResult,
    HealthReport,
    HealthService,
    certificate_checks,
)
from rendezvous_raft.cluster.server.api.http import listen
from rendezvous_raft.cluster.server.api.http_port import HttpPort
from rendezvous_raft.cluster.server.api.json_api import JsonApi, routes
from rendezvous_raft.cluster.server.api.rpcs import WAIT_MARGIN_S, Rpc, RpcHandlers
from rendezvous_raft.cluster.server.api.wait_hook import PATH as WAIT_PATH
from rendezvous_raft.cluster.server.api.wait_hook import WaitHook
from rendezvous_raft.cluster.server.build import SERVICES, product_version
from rendezvous_raft.cluster.server.gateway.batching import Batching
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.cluster.server.process.grpc_server import create_grpc_server
from rendezvous_raft.cluster.server.process.memory import (
    GATEWAY_CONNECTIONS_SHARE,
    GATEWAY_WAITS_SHARE,
    LEFT_MIN,
    free_bytes,
    room_for_connections,
)
from rendezvous_raft.cluster.server.process.security import (
    check_gateway,
    client_credentials,
    create_gateway_access,
    tls_files,
)
from rendezvous_raft.cluster.server.process.server_choice import GrpcServer, name_of
from rendezvous_raft.cluster.server.process.trimming import with_trimming
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.protocol.limits import (
    CALL_TIMEOUT_CEILING_MS,
    GRPC_MESSAGE_BYTES_MAX,
    LIMIT_RANGES,
    NodeLimits,
)
from rendezvous_raft.protocol.shard_map import HOME
from rendezvous_raft.tls.protection import Protection, SecurityStatus

if TYPE_CHECKING:
    import grpc

    from rendezvous_raft._proto.rendezvous.v1.types_pb2 import ShardMap
    from rendezvous_raft.cluster.server.access.control import Access
    from rendezvous_raft.cluster.server.api.rpcs import Call

CHECK_INTERVAL_S = 1.0
CHECK_TIMEOUT_S = 10.0
"""How often the gateway asks the nodes for their map, and how long they may take."""
CONNECTION_AGE_MS = 300_000
"""After this time, a client is asked to connect again. That gives new gateways their share."""
CROWD_MIN = 1_000
POSTPONED_S_MAX = 600.0
"""With so many streams and waits, the gateway postpones a full garbage collection for this long."""
ADMIN_METHODS = frozenset({"GetClusterStatus", "ListServices"})
"""What applications and monitors call of `AdminService`. Operators call the nodes."""


class Gateway:
    """A gateway in this process. Use it only on one event loop.

    Example:
        gateway = Gateway(GatewayConfig(endpoints=("10.0.1.10:7600",)))
        await gateway.start()
        ...
        await gateway.close()
    """

    def __init__(self, config: GatewayConfig) -> None:
        self.clock = SystemClock()
        self.ids = RandomIds()
        self.grpc_address = self.http_address = ""
        """With the ports that `start` has bound."""
        self._config = config
        self._wait_bytes_max = max(free_bytes(), LEFT_MIN) * GATEWAY_WAITS_SHARE
        self._fitting_connections = room_for_connections(
            has_tls=config.grpc_tls_cert is not None, share=GATEWAY_CONNECTIONS_SHARE
        )
        self._logger = get_logger()
        self._drain = DrainSignal()
        new_retries = partial(OneRound, awaits_hand_over=True)
        self._router = Router(config.endpoints, config.region, new_retries)
        # The home shard also gets the calls for shards that do not exist, where no wait helps.
        self._router.home = OneRound(config.endpoints)
        self._problem = "no node has answered yet"
        self._server: GrpcServer | None = None
        self._port: HttpPort | None = None
        self._security: SecurityReports | None = None
        self._stack = AsyncExitStack()
        self._registry = registry = MetricsRegistry()
        registry.add_process()
        registry.gauge("gateway_info", "Always 1. Marks a process as a gateway.").set(1)
        self._calls = ByLabel(
            registry.counter("gateway_calls", "Calls that the gateway has passed on.", ["shard"])
        )
        self._calls[HOME].inc(0)
        self._batching = Batching(config.batch_delay_s)
        registry.gauge(
            "gateway_calls_in_progress", "Calls that wait for the answer of a node."
        ).set_function(lambda: self._batching.in_progress)

    async def start(self) -> None:
        """Starts to serve. Does not wait for the nodes.

        Raises:
            OSError: an address is in use, or a certificate cannot be used.
        """
        config, security = self._config, SecurityMetrics(self._registry)
        credentials = client_credentials(config, security, self._logger, check_gateway)
        files, bind = tls_files(config), Address.parse(config.grpc_address)
        access = create_gateway_access(config, security, self._logger)
        protection = Protection(
            "", grpc_tls=bool(files), has_revocation_list=config.grpc_tls_crl is not None
        )
        self._security = SecurityReports(protection, {"grpc": credentials}, access, self._logger)
        async with AsyncExitStack() as stack:
            metrics = ServerMetrics(
                self._registry, version=product_version(), python=platform.python_version()
            )
            refused = metrics.http_connection_refused
            port = self._port = HttpPort(access, credentials, refused, needs_tls=config.http_tls)
            forwarder = Forwarder(
                self._router,
                credentials=files,
                caller_of=peer_certificate if files else lambda _context: b"",
                drain=self._drain,
                count=lambda shard: self._calls[shard].inc(),
                wait_bytes_max=self._wait_bytes_max,
            )
            stack.push_async_callback(forwarder.close)
            metrics.watch_limits(forwarder.limit_usage, port.limit_usage)
            handlers, api = self._handlers(forwarder, access, metrics, port)
            await self._serve_http(stack, port, api, WaitHook(api, metrics.wait_hook_answered))
            access.start()
            stack.push_async_callback(access.close)
            own = await stack.enter_async_context(
                Relay(self._router, credentials=files, metadata=())
            )
            connections_max = descriptors.grpc_connections_max(
                [bind], fitting=self._fitting_connections
            )
            metrics.connections_max.set(connections_max)
            server, address = await create_grpc_server(
                config,
                credentials,
                bind=bind,
                connections_max=connections_max,
                options=[("grpc.max_connection_age_ms", CONNECTION_AGE_MS)],
            )
            metrics.watch_limits(server.limit_usage)
            access.connections.listeners.append((address.host, address.port))
            server.add_generic_rpc_handlers(handlers)
            await server.start()
            api.is_started = True
            stack.push_async_callback(server.stop, None)
            checks = asyncio.create_task(self._check_nodes(own))
            stack.push_async_callback(asyncio.wait, [checks])
            stack.callback(checks.cancel)
            self._server, self.grpc_address, self._stack = server, str(address), stack.pop_all()
        for host in dict.fromkeys((bind.host, Address.parse(config.http_address).host)):
            with suppress(OSError):  # the gateway listens, so a silent DNS server must not stop it
                if problem := loopback_problem(host, await HostNames(1).find(host)):
                    self._logger.warning("listens_only_on_loopback", reason=problem)
        self._logger.info("gateway_started", **self._facts())

    async def close(self, *, at_once: bool = False) -> None:
        """Refuses new calls, ends waits and streams, and lets the other calls finish."""
        self._drain.give()
        if self._server is not None and self._port is not None:
            grace_s = None if at_once else self._config.drain_timeout_s
            await asyncio.gather(self._server.stop(grace_s), self._port.finish_calls(grace_s))
        await self._stack.aclose()

    def postpone_full_collections(self) -> None:
        """Keeps Python's garbage collector from visiting a crowd. Affects the whole process.

        A full collection takes 0.3 s with 15,000 waits. A gateway cannot freeze its objects as a
        node does, because the streams of grpcio leave reference cycles behind.
        """
        young, middle, old = gc.get_threshold()
        collected_s = time.monotonic()

        def choose_threshold(phase: str, info: dict[str, int]) -> None:
            nonlocal collected_s
            if phase == "stop" and info["generation"]:
                now_s = time.monotonic()
                is_crowded = self._drain.streams >= CROWD_MIN
                if info["generation"] == 2 or not is_crowded:
                    collected_s = now_s
                postpones = is_crowded and now_s < collected_s + POSTPONED_S_MAX
                gc.set_threshold(young, middle, 2**31 - 1 if postpones else old)

        gc.collect()
        gc.freeze()  # the modules and the servers stay until the process ends
        gc.callbacks.append(choose_threshold)

    def ready(self) -> HealthReport:
        """Checks whether the gateway can serve clients."""
        is_draining = self._drain.given
        return HealthReport(
            (
                CheckResult("nodes", not self._problem, self._problem or "ok"),
                CheckResult("drain", not is_draining, "shutting down" if is_draining else "ok"),
                *certificate_checks(self._security),
            )
        )

    def map_for_clients(self) -> ShardMap | None:
        """Returns the map without endpoints: clients choose shards, but call the gateway."""
        found = self._router.map
        return map_message(found, with_endpoints=False) if found.version else None

    def is_own(self, request: Any) -> bool:
        """See `ShardView`. The methods of a gateway serve all shards."""
        del request
        return True

    def _handlers(
        self, forwarder: Forwarder, access: Access, metrics: ServerMetrics, port: HttpPort
    ) -> tuple[list[grpc.GenericRpcHandler], JsonApi]:
        reporter = FailureReporter(status=None, logger=self._logger)
        authorizer = Authorizer(access, reporter)
        handlers = RpcHandlers(node=self, metrics=metrics, reporter=reporter, guard=authorizer.call)

        async def unary(name: str, request: Any, call: Call) -> Any:
            async with self._batching:
                return await forwarder.unary(name, request, call)

        async def alone(name: str, request: Any, call: Call) -> Any:
            response = await unary(name, request, call)
            send_map(name, call, self._router.map, with_endpoints=False)
            return response

        async def get_shard_map(request: Any, call: Call) -> Any:
            await forwarder.unary("GetShardMap", request, call, ANY)  # the node checks the caller
            return admin.GetShardMapResponse(shard_map=self.map_for_clients())

        # The nodes apply their own limits, so these are the most that their settings allow.
        call_s = CALL_TIMEOUT_CEILING_MS / 1000
        wait_s = LIMIT_RANGES["wait_timeout_ms_max"][1] / 1000 + WAIT_MARGIN_S
        rpcs = {
            name: Rpc(partial(forwarder.stream, name), math.inf)
            if method.server_streaming
            else Rpc(partial(alone, name), wait_s if name == "WaitRequest" else call_s)
            for name, method in metadata_service.DESCRIPTOR.methods_by_name.items()
        }
        execute = ExecuteMethod(
            {name: Rpc(partial(unary, name), rpc.duration_max_s) for name, rpc in rpcs.items()},
            limits=NodeLimits(),
            clock=self.clock,
            hurry=hurry,
            delay_s=lambda: 0.0,
            reporter=reporter,
            drain=self._drain,
            metrics=metrics,
            shards=self,
        )
        rpcs["Execute"] = Rpc(execute.execute, math.inf)
        admin_rpcs = {
            name: Rpc(partial(unary if name in ADMIN_METHODS else _refuse, name), call_s)
            for name in admin_service.DESCRIPTOR.methods_by_name
        }
        admin_rpcs["GetShardMap"] = Rpc(get_shard_map, call_s)
        health = HealthService(self, services=SERVICES, drain=self._drain)
        return [
            handlers.for_service(metadata_service.DESCRIPTOR, rpcs),
            handlers.for_service(admin_service.DESCRIPTOR, admin_rpcs),
            health.handler(authorizer.plain),
        ], JsonApi(
            rpcs, self._config, handlers=handlers, reporter=reporter, port=port, drain=self._drain
        )

    async def _check_nodes(self, relay: Relay) -> None:
        while True:
            problem = ""
            try:
                await relay.shard_map(timeout=CHECK_TIMEOUT_S)
            except RendezvousError as error:
                problem = str(error)
            if problem and problem != self._problem:
                self._logger.warning("gateway_not_ready", reason=problem)
            self._problem = problem
            await asyncio.sleep(CHECK_INTERVAL_S)

    def _facts(self) -> dict[str, object]:
        addresses = {"grpc_address": self.grpc_address, "http_address": self.http_address}
        server = self._server and name_of(self._server)
        return {
            **addresses,
            "grpc_server": server,
            "version": product_version(),
            "pid": os.getpid(),
        }

    def _expiry(self) -> dict[str, object]:
        status = self._security.status() if self._security else SecurityStatus(Protection(""))
        return {"certificates": [*map(asdict, status.certificates)], "warnings": status.warnings}

    async def _serve_http(
        self, stack: AsyncExitStack, port: HttpPort, api: JsonApi, hook: WaitHook
    ) -> None:
        async def page(request: web.Request) -> web.Response:
            match request.path:
                case "/readyz":
                    report = self.ready()
                    return web.Response(text=f"{report}\n", status=200 if report.ok else 503)
                case "/metrics":
                    body = self._registry.render()
                    return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE})
                case "/statusz" if is_foreign(request, [bind.host]):
                    return web.Response(text=f"{FOREIGN_HOST}\n", status=403)
                case "/statusz":
                    return web.json_response(self._facts() | self._expiry())
                case _:
                    return web.Response(text="ok\n")

        application = web.Application(client_max_size=GRPC_MESSAGE_BYTES_MAX)
        application.router.add_routes(routes(api.serve))
        application.router.add_route("*", WAIT_PATH, hook.serve)
        for path in ("/livez", "/readyz", "/metrics", "/statusz"):
            application.router.add_get(path, page)
        bind = Address.parse(self._config.http_address)
        listener = stack.enter_context(listen(bind))
        self.http_address = str(Address(bind.host, listener.getsockname()[1]))
        stack.push_async_callback(port.close)
        await port.start(listener, application)


async def _refuse(name: str, _request: object, _call: Call) -> None:
    raise InvalidArgument.for_field(
        "endpoints", f"this is a gateway, which does not pass on {name}; call a node"
    )


def run_gateway(config: GatewayConfig) -> int:
    """Runs a gateway until SIGTERM or SIGINT. Returns the exit status, as `run_node` does."""
    queue_output()
    configure_logs(level=config.log_level, style=config.log_format)
    descriptors.set_limit()
    poll_rarely()  # Each forwarded subscription has a thread.
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(with_trimming(_serve(Gateway(config))))


async def _serve(gateway: Gateway) -> int:
    logger, systemd = get_logger(), SystemdNotifier()
    with main.StopSignals() as signals:
        try:
            await gateway.start()
        except OSError as error:
            logger.error("gateway_failed_to_start", reason=str(error))  # noqa: TRY400  no bug
            return main.EXIT_BLOCKED
        gateway.postpone_full_collections()
        signals.reload = gateway.ready
        systemd.started(lambda: True)
        await signals.first.wait()
        systemd.stopping()
        logger.info("gateway_draining")
        closing = asyncio.create_task(gateway.close())
        hurrying = asyncio.create_task(signals.second.wait())
        await asyncio.wait({closing, hurrying}, return_when=asyncio.FIRST_COMPLETED)
        hurrying.cancel()
        await gateway.close(at_once=True)
        await closing
    logger.info("gateway_stopped")
    return main.EXIT_OK
