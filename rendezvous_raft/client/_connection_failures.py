"""Explains in plain words why a client could not connect to a node.

gRPC reports this as one line for its own developers, such as `failed to connect to all addresses;
last error: UNKNOWN: ipv4:10.0.1.10:7600: Failed to connect to remote host: Connection refused`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ConnectionFailure:
    """Why there is no connection to a node. The call was therefore not sent."""

    reason: str
    next_step: str
    """What the user can do about it."""


_WITHOUT_CONNECTION = re.compile(r"failed to connect to all addresses|errors resolving|DNS resol")
_START = "start the node, or correct the address"
_REACH = "check that the machine is up and that no firewall blocks the port, or correct the address"
# The first pattern that occurs in the text of gRPC decides.
_FAILURES = (
    (
        r"errors resolving|DNS resol",
        ConnectionFailure(
            "the host name is unknown", "correct the host name, or check the DNS server"
        ),
    ),
    (
        r"Connection refused",
        ConnectionFailure("connection refused, so no node is running there", _START),
    ),
    (
        r"WRONG_VERSION_NUMBER",
        ConnectionFailure(
            "the client uses TLS, but the node does not",
            "connect without tls_ca, tls_cert and tls_key, or set up TLS on the node",
        ),
    ),
    (
        r"not in peer certificate|Hostname Verification",
        ConnectionFailure(
            "the certificate of the node is for another host name",
            "use a host name from the certificate: `rendezvous cert show FILE` lists them",
        ),
    ),
    (
        r"certificate has expired",
        ConnectionFailure("the certificate of the node has expired", "renew the certificate"),
    ),
    (
        r"CERTIFICATE_VERIFY_FAILED",
        ConnectionFailure(
            "the certificate of the node is not signed by a CA in tls_ca",
            "set tls_ca to the file of the CA that signed the node's certificate",
        ),
    ),
    (
        r"HTTP/2|http1\.x",
        ConnectionFailure(
            "the program that listens there does not speak gRPC",
            "use the gRPC address of the node (by default port 7600), not its HTTP or Raft address",
        ),
    ),
    (
        r"SETTINGS",
        ConnectionFailure(
            "the program that listens there does not answer",
            "check that the address is the gRPC address of a node, and that the node is running",
        ),
    ),
    (
        r"handshaker shutdown|FD Shutdown|timed out",
        ConnectionFailure("no answer from that address", _REACH),
    ),
    (
        # When gRPC gives an attempt up, it shuts the socket down, and Linux reports a reset too.
        r"connect to remote host: .*Connection reset",
        ConnectionFailure("no answer from that address, or the connection was reset", _REACH),
    ),
    (r"unreachable|No route", ConnectionFailure("no network route leads there", _REACH)),
    (
        r"(?i)Socket closed|Connection reset|Broken pipe|handshake failed",
        ConnectionFailure(
            "the node closed the connection at once; it probably requires TLS, or a client"
            " certificate that it trusts and that has not expired, or it is down behind a proxy",
            "set tls_ca to the file of the CA that signed the node's certificate, and tls_cert and"
            " tls_key if the node requires a client certificate; or use the gRPC address of the"
            " node (by default port 7600), if this is its Raft address; or start the node behind"
            " the proxy",
        ),
    ),
)


def explain_connection_failure(grpc_text: str) -> ConnectionFailure | None:
    """Returns why there is no connection to a node.

    Args:
        grpc_text: The details of the status UNAVAILABLE.

    Returns:
        None if there was a connection. Then the node may have received the call.

    Example:
        >>> text = "failed to connect to all addresses; last error: … Connection refused"
        >>> explain_connection_failure(text).reason
        'connection refused, so no node is running there'
    """
    if not _WITHOUT_CONNECTION.search(grpc_text):
        return None
    for pattern, failure in _FAILURES:
        if re.search(pattern, grpc_text):
            return failure
    return ConnectionFailure(grpc_text.rpartition(": ")[2], _REACH)
