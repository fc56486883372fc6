"""Chooses between the two gRPC servers: `queue_server.py`, and `grpc.aio` as the fallback.

The queue server is faster, but uses grpcio's private layer, which any release may change. Users
must be able to install grpcio's security updates, so an unknown release costs only speed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Protocol, cast

import grpc
import grpc.aio

from rendezvous_raft.base.observability.logs import get_logger
from rendezvous_raft.cluster.server.process.handshakes import HandshakePace

if TYPE_CHECKING:
    from rendezvous_raft.cluster.server.api.screening import Screen
    from rendezvous_raft.cluster.server.process.queue_server import QueueServer

TESTED_GRPCIO = tuple(f"1.{minor}" for minor in range(72, 87))
"""Release series. CI runs `test_grpc_contract.py` with the first and the last."""
CHECK_TIMEOUT_S = 10.0
"""For the test call at the start, which usually takes a few milliseconds."""
_is_usable: dict[str, bool] = {}
"""Whether the queue server works, by grpcio's version. A process checks and logs that once."""


class GrpcServer(Protocol):
    """What nodes and gateways use of `grpc.aio.Server`."""

    def add_generic_rpc_handlers(self, services: Iterable[grpc.GenericRpcHandler], /) -> None:
        """Adds services."""
        ...

    async def start(self) -> None:
        """Begins to accept calls."""
        ...

    async def stop(self, grace: float | None, /) -> None:
        """Refuses new calls, and cancels the others after `grace` seconds."""
        ...


class UnboundServer(GrpcServer, Protocol):
    """A server that still takes ports."""

    def add_insecure_port(self, address: str, /) -> int:
        """Binds a port without TLS and returns it. Raises `RuntimeError` if that fails."""
        ...

    def add_secure_port(self, address: str, credentials: grpc.ServerCredentials, /) -> int:
        """Binds a port with TLS and returns it. Raises `RuntimeError` if that fails."""
        ...


class PacedServer:
    """A gRPC server that ends the pacing of its handshakes before it closes its listeners."""

    def __init__(self, server: GrpcServer, pace: HandshakePace) -> None:
        self.server, self._pace = server, pace
        self.limit_usage = pace.limit_usage

    def add_generic_rpc_handlers(self, services: Iterable[grpc.GenericRpcHandler], /) -> None:
        """Adds services."""
        self.server.add_generic_rpc_handlers(services)

    async def start(self) -> None:
        """Begins to accept calls."""
        self._pace.start()
        await self.server.start()

    async def stop(self, grace: float | None, /) -> None:
        """Refuses new calls, and cancels the others after `grace` seconds."""
        self._pace.close()
        await self.server.stop(grace)


async def new_server(setting: str, options: Sequence[tuple[str, int]]) -> UnboundServer:
    """Returns a server without ports or services, as the setting `grpc_server` asks."""
    if setting == "auto" and await _can_use_queue_server():
        return _queue_server(options)
    return grpc.aio.server(options=options)


def name_of(server: GrpcServer) -> str:
    """Returns `queue` or `aio`, for operators."""
    if isinstance(server, PacedServer):
        server = server.server
    return "aio" if isinstance(server, grpc.aio.Server) else "queue"


def add_screen(paced: PacedServer, screen: Screen) -> None:
    """Connects a server to the admission control. `grpc.aio` hides its queue, so it gets none."""
    if not isinstance(paced.server, grpc.aio.Server):
        cast("QueueServer", paced.server).screen = screen


async def _can_use_queue_server() -> bool:
    version = grpc.__version__
    if version not in _is_usable:
        problem = await _find_problem(version)
        _is_usable[version] = problem is None
        if problem is not None:
            get_logger().warning(
                "grpc_server_fallback",
                reason=problem,
                effect="grpc.aio serves all calls, and unary calls need more CPU time",
                next=f"upgrade Rendezvous, install grpcio {TESTED_GRPCIO[-1]}, or set"
                " grpc_server=aio to silence this warning",
            )
    return _is_usable[version]


async def _find_problem(version: str) -> str | None:
    if ".".join(version.split(".")[:2]) not in TESTED_GRPCIO:
        return f"the queue server has not been tested with grpcio {version}"
    try:
        await _make_test_call()
    except Exception as error:  # noqa: BLE001  a changed private layer may raise anything
        return f"the queue server failed its test call with grpcio {version}: {error!r}"
    return None


async def _make_test_call() -> None:
    """Calls a temporary queue server on loopback, which has no access to the node."""

    async def answer(_request: bytes, context: Any) -> bytes:
        context.peer()
        context.auth_context()
        context.time_remaining()
        return b""

    def call(port: int) -> None:
        with grpc.insecure_channel(f"ipv4:127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as to:
            method: Any = to.unary_unary("/check/Call")
            method(b"", timeout=CHECK_TIMEOUT_S)

    server = _queue_server([("grpc.so_reuseport", 0)])
    try:
        methods: Any = {"Call": grpc.unary_unary_rpc_method_handler(answer, bytes, bytes)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("check", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        await asyncio.to_thread(call, port)
    finally:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            await server.stop(None)


def _queue_server(options: Sequence[tuple[str, int]]) -> UnboundServer:
    # With an unknown release of grpcio, even the import may fail.
    from rendezvous_raft.cluster.server.process.queue_server import QueueServer  # noqa: PLC0415

    return QueueServer(options)
