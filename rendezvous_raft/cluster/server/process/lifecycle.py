"""Starts, drains and closes a node, in an order that loses nothing."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from rendezvous_raft.cluster.server.process.grpc_server import release_port
from rendezvous_raft.cluster.server.process.server_choice import GrpcServer, name_of
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.types import Role, Standing

if TYPE_CHECKING:
    import socket

    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.cluster.node.member import AnyMember
    from rendezvous_raft.cluster.server.access.control import Access
    from rendezvous_raft.cluster.server.api.checkpoint_waits import CheckpointWaits
    from rendezvous_raft.cluster.server.api.drain import DrainSignal
    from rendezvous_raft.cluster.server.api.health import HealthChecks
    from rendezvous_raft.cluster.server.api.http import HttpServer
    from rendezvous_raft.cluster.server.api.routing import Routing
    from rendezvous_raft.cluster.server.process.health_timer import HealthTimer

TRANSFER_S_MAX = 2.0
"""How long a leader that drains waits for its successor."""
CLOSE_S_MAX = 10.0
"""How long the engine may take to close. Everything acknowledged was on disk long before."""


@dataclass(frozen=True, slots=True)
class ReadyNotice:
    """How to reach a node that has started to serve."""

    name: str
    region: str
    grpc_address: str
    http_address: str
    version: str
    durability: str
    pid: int

    def to_line(self) -> str:
        """Returns one line of JSON, for a parent process."""
        return json.dumps({"event": "ready", **asdict(self)})

    def to_banner(self, http_scheme: str = "http") -> str:
        """Returns the addresses and the first commands to try, for people."""
        memory = "  (lost when this process ends)" if self.durability == "memory" else ""
        return (
            f"Rendezvous {self.version}   node {self.name}   region {self.region}\n"
            f"  gRPC      {self.grpc_address}\n"
            f"  status    {http_scheme}://{self.http_address}/\n"
            f"  console   {http_scheme}://{self.http_address}/console/\n"
            f"  metrics   {http_scheme}://{self.http_address}/metrics\n"
            f"  data      {self.durability}{memory}\n"
            f"next:\n"
            f"  rendezvous cluster status --endpoints {self.grpc_address}\n"
            "  rendezvous branch register --service post-storage --region eu"
            f" --endpoints {self.grpc_address}\n"
            "Press Ctrl-C to shut down.\n"
        )


@dataclass(eq=False, kw_only=True, repr=False)
class Server:
    """A node with its gRPC and HTTP servers, in this process. `build.py` puts it together.

    Use it only on the event loop on which it was built.

    Example:
        server = await build_server(NodeConfig(grpc_address="127.0.0.1:0"))
        notice = await server.start()
        ...
        await server.close()
    """

    node: AnyMember
    """Answers the calls."""
    grpc_servers: tuple[GrpcServer, ...]
    """The server of the native API, then those for clients of the original Rendezvous."""
    grpc_address: str
    """Where gRPC clients connect, with the port that was bound."""
    compat_addresses: dict[str, str]
    """Where clients of the original Rendezvous connect, by setting; only what is served."""
    http: HttpServer
    http_listener: socket.socket
    http_address: str
    """Where HTTP is served, with the port that was bound."""
    checks: HealthChecks
    access: Access
    routing: Routing | None
    """Has the connections to other shards."""
    checkpoints: CheckpointWaits | None
    """Has the connections to the nodes whose monitors give checkpoints."""
    health_timer: HealthTimer
    disk_failed: asyncio.Event
    """Set when the process must end, because its disk failed and what is on it is unknown."""
    drain: DrainSignal
    drain_timeout_s: float
    logger: FilteringBoundLogger
    version: str
    _shutdown: asyncio.Task[None] | None = field(default=None, init=False)
    _closed: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    async def start(self) -> ReadyNotice:
        """Starts HTTP, then the engine, then gRPC. Does not wait for a leader.

        Raises:
            Exception: whatever the engine raises when it cannot use its files. Everything that was
                started has been stopped again.
        """
        unstarted = list(self.grpc_servers)
        try:
            await self.http.start(self.http_listener)
            self.health_timer.start()
            self.access.start()
            await self.node.open()
            while unstarted:
                await unstarted.pop(0).start()
        except BaseException:
            self.node.begin_drain()  # refuses calls that arrive in the next moment
            for grpc_server in unstarted:
                await release_port(grpc_server)
            await self._stop_all()
            raise
        self.checks.started()
        if self.http.api is not None:
            self.http.api.is_started = True
        notice = self.notice()
        self.logger.info(
            "node_started", grpc_server=name_of(self.grpc_servers[0]), **asdict(notice)
        )
        return notice

    def notice(self) -> ReadyNotice:
        """Returns how to reach this node."""
        status = self.node.status()
        return ReadyNotice(
            name=status.name,
            region=status.region,
            grpc_address=self.grpc_address,
            http_address=self.http_address,
            version=self.version,
            durability=status.durability,
            pid=os.getpid(),
        )

    async def close(self, *, drain_timeout_s: float | None = None) -> None:
        """Shuts the node down gracefully. A second call waits for the same shutdown.

        The order is: readiness fails, a leader hands over leadership, new calls are refused, calls
        in progress finish or time out, the engine closes.

        Args:
            drain_timeout_s: how long calls in progress may take; by default the setting of the
                same name.
        """
        if self._shutdown is None:
            grace_s = self.drain_timeout_s if drain_timeout_s is None else drain_timeout_s
            self._shutdown = asyncio.create_task(self._drain(grace_s))
        await asyncio.shield(self._shutdown)

    async def hurry(self) -> None:
        """Cuts a graceful shutdown short by cancelling the calls in progress."""
        await self._stop_serving(None)

    async def wait_closed(self) -> None:
        """Blocks until the node has closed."""
        await self._closed.wait()

    async def _drain(self, grace_s: float) -> None:
        self.logger.info("node_draining", drain_timeout_s=grace_s)
        self.drain.give()
        try:
            await self._hand_over(min(TRANSFER_S_MAX, grace_s))
            self.node.begin_drain()
            await asyncio.gather(self._stop_serving(grace_s), self.node.finish_calls(grace_s))
        finally:
            await self._stop_all()
            self.logger.info("node_stopped")

    async def _hand_over(self, timeout_s: float) -> None:
        """Transfers leadership, if this node leads others, to spare the cluster an election.

        A failure is only logged: the other members then elect a leader.
        """
        node, logger = self.node, self.logger
        status = node.status()
        candidates = [one for one in status.members if one.standing is not Standing.NON_VOTER]
        if status.role is not Role.LEADER or len(candidates) < 2 or status.halted:
            return
        try:
            async with asyncio.timeout(timeout_s):
                successor = await node.transfer_leadership(
                    None, deadline_s=node.clock.monotonic_s() + timeout_s
                )
        except (RendezvousError, TimeoutError) as error:
            logger.warning("leadership_kept", reason=str(error) or "timed out")
        else:
            logger.info("leadership_transferred", successor=successor)

    async def _stop_all(self) -> None:
        """Stops everything that was started. Takes every step, even when another one fails."""
        async with AsyncExitStack() as stack:  # runs the steps from the last to the first
            stack.callback(self._closed.set)
            stack.push_async_callback(self.access.close)
            stack.callback(self.http_listener.close)
            stack.push_async_callback(self.http.close)
            stack.push_async_callback(self._close_node)
            if self.routing is not None:
                stack.push_async_callback(self.routing.close)
            if self.checkpoints is not None:
                stack.push_async_callback(self.checkpoints.close)
            stack.callback(self.health_timer.stop)
            stack.push_async_callback(self._stop_serving, None)

    async def _stop_serving(self, grace_s: float | None) -> None:
        """Refuses new calls on every port. Calls in progress get the same time on each."""
        stops = (server.stop(grace_s) for server in self.grpc_servers)
        await asyncio.gather(*stops, self.http.port.finish_calls(grace_s))

    async def _close_node(self) -> None:
        async with asyncio.timeout(CLOSE_S_MAX):
            await self.node.close()
