"""Keeps web pages from reading the status pages of a process through DNS rebinding.

The owner of a public domain can make it resolve to a private address. A browser then lets that
domain's page read the answers from the address. Only the header `Host` shows this, so a page
answers only under a name that no stranger can own.

Probes and metrics answer under every name. They show no ids, and Prometheus may use any alias.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable
from typing import TYPE_CHECKING

from rendezvous_raft.errors import PermissionDenied

if TYPE_CHECKING:
    from aiohttp import web

OPEN_PATHS = frozenset({"/livez", "/readyz", "/metrics"})
"""The pages that answer under every name."""
FOREIGN_HOST = (
    "the header Host is not a name of this process. Use its IP address or the name in"
    " http_address, also in the Host that a proxy sends; see docs/console.md#host-names"
)
_PRIVATE_DOMAINS = (".localhost", ".internal", ".svc", ".cluster.local")
"""Public DNS has no names below these domains."""


def is_foreign(request: web.Request, own_hosts: Iterable[str]) -> bool:
    """Returns whether a call without TLS names a public domain other than the process's own.

    With TLS, a browser refuses a certificate for another name by itself.
    """
    host = request.headers.get("Host", "").lower()
    if request.secure or host.startswith("["):  # an IPv6 address
        return False
    name = host.partition(":")[0].removesuffix(".")
    if "." not in name or name.endswith(_PRIVATE_DOMAINS):
        return False
    try:
        ipaddress.IPv4Address(name)
    except ValueError:
        return name not in {
            one.lower().removesuffix(".") for one in (*own_hosts, socket.gethostname())
        }
    return False


def check_host(request: web.Request, own_hosts: Iterable[str]) -> None:
    """Raises `PermissionDenied` if a page is asked for under a foreign name."""
    if request.path not in OPEN_PATHS and is_foreign(request, own_hosts):
        raise PermissionDenied(FOREIGN_HOST)
