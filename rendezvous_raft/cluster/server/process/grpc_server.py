"""Creates the gRPC servers of a node: options, TLS, listening port."""

from __future__ import annotations

import socket
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2

from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.system.segments import limit_segments
from rendezvous_raft.cluster.server.process.handshakes import HandshakePace
from rendezvous_raft.cluster.server.process.server_choice import (
    GrpcServer,
    PacedServer,
    UnboundServer,
    new_server,
)
from rendezvous_raft.protocol.limits import GRPC_MESSAGE_BYTES_MAX, window_options

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from rendezvous_raft.base.settings.node import NodeConfig
    from rendezvous_raft.cluster.server.api.rpcs import Context, PlainGuard
    from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
    from rendezvous_raft.tls.credentials import Credentials, LoadedCredentials

METADATA_BYTES_MAX = 20 * 1024
"""Size of the metadata of one call."""
PENDING_CALLS_MAX = 10_000
"""Calls that wait for the event loop. By default, gRPC begins to cancel them at 1,000."""
HANDSHAKE_TIMEOUT_MS = 5_000
"""For TLS and the first frame of HTTP/2. A silent caller occupies a connection for this long."""


async def create_grpc_server(
    config: NodeConfig | GatewayConfig,
    credentials: Credentials | None,
    *,
    bind: Address,
    setting: str = "grpc_address",
    connections_max: int,
    options: Sequence[tuple[str, int]] = (),
) -> tuple[PacedServer, Address]:
    """Returns a server that is bound but not started, and the address that it listens on.

    Args:
        config: the settings.
        credentials: certificate and key for TLS; None for plain text.
        bind: the address to listen on; port 0 stands for any free port.
        setting: the name of the setting with this address, for the error message.
        connections_max: how many connections to accept; gRPC closes the others at once.
        options: more options of gRPC.

    Raises:
        OSError: the address is in use, or this machine does not have it.
    """
    options = [*server_options(config, connections_max), *options]
    server = await new_server(config.grpc_server, options)
    pace = HandshakePace()
    try:
        tls = _server_credentials(credentials, pace.handshake_begins) if credentials else None
        others = _listeners()  # they may have the same port, on another address
        port = _add_port(server, bind, tls, setting)
        own = [fd for fd, at in _listeners().items() if at[1] == port and at not in others.values()]
        for descriptor in own:
            with _borrowed(descriptor) as listener:
                limit_segments([listener])
        if tls:
            pace.take_over(own)
    except BaseException:
        await server.stop(None)  # gRPC warns if a server is collected without this
        raise
    return PacedServer(server, pace), Address(host=bind.host, port=port)


def _add_port(
    server: UnboundServer, bind: Address, tls: grpc.ServerCredentials | None, setting: str
) -> int:
    try:
        if tls is not None:
            return server.add_secure_port(str(bind), tls)
        return server.add_insecure_port(str(bind))
    except RuntimeError as error:
        raise OSError(f"{setting}: cannot listen on {bind}: {error}") from error


def _listeners() -> dict[int, tuple[str, int]]:
    """Returns this process's TCP listeners by their descriptor. gRPC does not expose its own."""
    found = {}
    for entry in Path("/dev/fd").iterdir():
        with suppress(OSError), _borrowed(int(entry.name)) as one:  # no socket, or it has closed
            is_ip = one.family in {socket.AF_INET, socket.AF_INET6}
            if is_ip and one.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                found[one.fileno()] = one.getsockname()[:2]
    return found


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    borrowed = socket.socket(fileno=descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()


async def release_port(server: GrpcServer) -> None:
    """Frees the port of a server that was never started.

    Otherwise gRPC keeps the port until the process ends. It frees only the port of a server that
    has run.
    """
    await server.start()
    await server.stop(None)


def server_options(
    config: NodeConfig | GatewayConfig, connections_max: int
) -> Sequence[tuple[str, int]]:
    """Returns the gRPC options: limits on what clients may send, and keep-alive pings."""
    return (
        ("grpc.max_allowed_incoming_connections", connections_max),
        ("grpc.server_handshake_timeout_ms", HANDSHAKE_TIMEOUT_MS),
        ("grpc.max_receive_message_length", GRPC_MESSAGE_BYTES_MAX),
        ("grpc.max_send_message_length", GRPC_MESSAGE_BYTES_MAX),
        ("grpc.max_metadata_size", METADATA_BYTES_MAX),
        # gRPC refuses calls at random between the two limits.
        ("grpc.absolute_max_metadata_size", METADATA_BYTES_MAX),
        ("grpc.max_concurrent_streams", config.grpc_streams_per_connection_max),
        ("grpc.server.max_pending_requests", PENDING_CALLS_MAX),
        ("grpc.server.max_pending_requests_hard_limit", PENDING_CALLS_MAX),
        ("grpc.so_reuseport", 0),  # a second node on this port must fail, not share it
        ("grpc.enable_channelz", 0),  # statistics of each call, which no service shows
        ("grpc.keepalive_time_ms", 30_000),
        ("grpc.keepalive_timeout_ms", 10_000),
        ("grpc.http2.ping_timeout_ms", 10_000),  # the longer of the two timeouts counts
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
        ("grpc.http2.max_ping_strikes", 2),
        *window_options(grpc.__version__),
    )


def enable_reflection(server: GrpcServer, services: Sequence[str], guard: PlainGuard) -> None:
    """Lets tools such as grpcurl list the services. For development."""
    service, method = reflection.SERVICE_NAME, "ServerReflectionInfo"
    servicer: Any = reflection.aio.ReflectionServicer([*services, service])

    async def answer(requests: object, context: Context) -> None:
        async for response in servicer.ServerReflectionInfo(requests, context):
            await context.write(response)

    handler: grpc.RpcMethodHandler[Any, Any] = grpc.stream_stream_rpc_method_handler(
        guard(answer, service, method),
        reflection_pb2.ServerReflectionRequest.FromString,
        reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler(service, {method: handler}),)
    )


def _server_credentials(
    credentials: Credentials, handshake_begins: Callable[[], None]
) -> grpc.ServerCredentials:
    """Returns TLS credentials that require a client certificate.

    gRPC calls `fetch` for each new connection, so changed files take effect without a restart.
    """
    in_use = credentials.current()

    def fetch() -> grpc.ServerCertificateConfiguration | None:
        nonlocal in_use
        handshake_begins()
        newest = credentials.current()
        if newest is in_use:
            return None  # gRPC keeps the certificates that it has
        in_use = newest
        return _certificates_of(newest)

    return grpc.dynamic_ssl_server_credentials(
        _certificates_of(in_use),
        fetch,  # type: ignore[arg-type]  # the stubs lack the None that gRPC documents
        require_client_authentication=True,
    )


def _certificates_of(loaded: LoadedCredentials) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration(
        [(loaded.key_pem, loaded.certificate_pem)], root_certificates=loaded.authorities_pem
    )
