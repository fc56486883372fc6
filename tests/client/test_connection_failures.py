"""Real connections that fail, and what people are told about them."""

from __future__ import annotations

import datetime as dt
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import grpc
import pytest
import trustme

from rendezvous_raft.client._connection_failures import explain_connection_failure

AUTHORITY, OTHER = trustme.CA(), trustme.CA()
HOST = "127.0.0.1"
IMPATIENT = (("grpc.min_reconnect_backoff_ms", 500),)
"""Ends an attempt to connect after half a second. Only for addresses that never answer."""


@contextmanager
def listener(backlog: int = 5) -> Iterator[socket.socket]:
    with socket.create_server((HOST, 0), backlog=backlog) as listening:
        yield listening


@contextmanager
def nothing() -> Iterator[str]:
    with listener() as closed:
        address = f"{HOST}:{closed.getsockname()[1]}"
    yield address


@contextmanager
def unknown_host() -> Iterator[str]:
    yield "node.invalid:7600"


@contextmanager
def dropped_packets() -> Iterator[str]:
    """The kernel ignores connections to a full queue, like a firewall that drops packets."""
    with listener(backlog=0) as full, ExitStack() as stack:
        for _ in range(3):
            filling = stack.enter_context(socket.socket())
            filling.setblocking(False)
            filling.connect_ex(full.getsockname())
        yield f"{HOST}:{full.getsockname()[1]}"


@contextmanager
def hanging_program() -> Iterator[str]:
    """Connections succeed, but nobody reads from them."""
    with listener(backlog=50) as hanging:
        yield f"{HOST}:{hanging.getsockname()[1]}"


@contextmanager
def answering(answer: bytes) -> Iterator[str]:
    """A program that sends an answer to the first bytes of each client, then closes."""

    def serve(accepting: socket.socket) -> None:
        while True:
            try:
                connection, _ = accepting.accept()
            except OSError:
                return
            with connection:
                connection.recv(1_000)
                connection.sendall(answer)

    with listener() as accepting:
        thread = threading.Thread(target=serve, args=(accepting,))
        thread.start()
        try:
            yield f"{HOST}:{accepting.getsockname()[1]}"
        finally:
            accepting.shutdown(socket.SHUT_RDWR)
            thread.join()


@contextmanager
def node(host: str = "", *, asks_client: bool = False, expired: bool = False) -> Iterator[str]:
    """A gRPC server, with TLS if it has a certificate for a host."""
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        if host:
            past = dt.datetime(2020, 1, 1, tzinfo=dt.UTC) if expired else None
            pair = AUTHORITY.issue_cert(host, not_after=past)
            credentials = grpc.ssl_server_credentials(
                [(pair.private_key_pem.bytes(), pair.cert_chain_pems[0].bytes())],
                AUTHORITY.cert_pem.bytes() if asks_client else None,
                asks_client,
            )
            port = server.add_secure_port(f"{HOST}:0", credentials)
        else:
            port = server.add_insecure_port(f"{HOST}:0")
        server.start()
        try:
            yield f"{HOST}:{port}"
        finally:
            server.stop(None).wait()


def text_of_grpc(
    address: str, authority: trustme.CA | None, options: tuple[tuple[str, int], ...] = ()
) -> str:
    """Returns what gRPC says about a call to an address."""
    if authority is None:
        channel = grpc.insecure_channel(address, options)
    else:
        credentials = grpc.ssl_channel_credentials(authority.cert_pem.bytes())
        channel = grpc.secure_channel(address, credentials, options)
    with channel, pytest.raises(grpc.RpcError) as failure:
        channel.unary_unary("/service/Method")(b"", timeout=30)
    return str(failure.value.details())


@pytest.mark.parametrize(
    ("place", "authority", "reason"),
    [
        (nothing, None, "connection refused, so no node is running there"),
        (unknown_host, None, "the host name is unknown"),
        (dropped_packets, None, "no answer from that address"),
        (hanging_program, None, "the program that listens there does not answer"),
        (lambda: answering(b"HTTP/1.1 400 Bad Request\r\n\r\n"), None, "does not speak gRPC"),
        (lambda: answering(b""), None, "it probably requires TLS"),
        (lambda: answering(b""), None, "or it is down behind a proxy"),
        (lambda: node(HOST), None, "it probably requires TLS"),
        (node, AUTHORITY, "the client uses TLS, but the node does not"),
        (lambda: node(HOST), OTHER, "is not signed by a CA in tls_ca"),
        (lambda: node("elsewhere.example"), AUTHORITY, "is for another host name"),
        (lambda: node(HOST, expired=True), AUTHORITY, "the certificate of the node has expired"),
        (lambda: node(HOST, asks_client=True), AUTHORITY, "or a client certificate that it trusts"),
    ],
)
def test_a_failed_connection_is_explained(
    place: Callable[[], Iterator[str]], authority: trustme.CA | None, reason: str
) -> None:
    options = IMPATIENT if place in {dropped_packets, hanging_program} else ()
    with place() as address:
        text = text_of_grpc(address, authority, options)
    failure = explain_connection_failure(text)
    assert failure is not None, text
    assert reason in failure.reason, text
    assert failure.next_step


def test_a_call_that_reached_a_program_is_no_failed_connection() -> None:
    with node() as address:
        assert explain_connection_failure(text_of_grpc(address, None)) is None
    assert explain_connection_failure("Socket closed") is None


def test_an_attempt_that_grpc_has_given_up_is_not_blamed_on_tls() -> None:
    """Dropped packets give this text if a thread of gRPC reads the error after its shutdown."""
    failure = explain_connection_failure(
        "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:1: Failed to"
        " connect to remote host: getsockopt(SO_ERROR): Connection reset by peer (104)"
    )
    assert "no answer from that address" in failure.reason


def test_an_unknown_reason_is_quoted_without_the_rest() -> None:
    text = "failed to connect to all addresses; last error: UNKNOWN: ipv4:10.0.1.10:1: On fire"
    failure = explain_connection_failure(text)
    assert failure is not None
    assert failure.reason == "On fire"
