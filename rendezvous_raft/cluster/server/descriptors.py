"""Shares the file descriptors of the process, so that no caller can take those of the node.

Each connection takes a descriptor, even if its caller never says anything. The node needs some for
its log and snapshots, and for the links to other members. gRPC gets most of the rest for its
connections, and HTTP some. The ports other than gRPC's close the oldest connection for a new one.
"""

from __future__ import annotations

import os
import resource
import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection

    from rendezvous_raft.base.settings.addresses import Address

OWN_DESCRIPTORS = 512
"""For everything except gRPC connections: files (30), Raft links to other nodes (60), callers of
the Raft port that have sent no handshake (64), HTTP (96), host names that are looked up (100), gRPC
and the event loop (50). The rest is a margin."""
DESCRIPTORS_MAX = 16_384
"""For the whole process. With little memory, `process/memory.py` allows fewer connections."""
DESCRIPTORS_MIN = 640
HTTP_SHARE = 16
"""Of the descriptors beyond the first 1,024, HTTP gets one in so many, for calls that block."""
_OPEN_MAX = 10_240
"""macOS may refuse a higher limit, although it reports no hard limit."""


def set_limit() -> None:
    """Lets this process open `DESCRIPTORS_MAX` files, or as many as its hard limit allows.

    The soft limit is often only 1,024.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(DESCRIPTORS_MAX, hard)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    except ValueError:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(limit, _OPEN_MAX), hard))


def usage() -> dict[str, int]:
    """Returns how many descriptors are open, and how many gRPC connections leave free."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    is_open = len(os.listdir("/dev/fd"))  # noqa: PTH208  a `Path` for each would take long
    return {"open": is_open, "max": limit, "reserved": OWN_DESCRIPTORS + http_spare()}


def http_spare() -> int:
    """Returns how many descriptors the HTTP port may use beside those in `OWN_DESCRIPTORS`."""
    return max(0, min(_limit(), DESCRIPTORS_MAX) - 1_024) // HTTP_SHARE


def grpc_connections_max(binds: Collection[Address], *, fitting: int = DESCRIPTORS_MAX) -> int:
    """Returns how many connections each gRPC listener may have.

    Args:
        binds: the addresses of all gRPC ports. A host name has one listener per IP address.
        fitting: how many connections fit into the memory.

    Raises:
        OSError: the process may open too few files, or a host name is unknown.
    """
    limit = _limit()
    if limit < DESCRIPTORS_MIN:
        problem = f"this process may open {limit} files, and a node needs {DESCRIPTORS_MIN}"
        raise OSError(f"{problem}; raise `ulimit -n`, or LimitNOFILE of the service")
    listeners = 0
    for bind in binds:
        listeners += len(socket.getaddrinfo(bind.host, bind.port, type=socket.SOCK_STREAM))
    return min(fitting, limit - OWN_DESCRIPTORS - http_spare()) // listeners


def _limit() -> int:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return DESCRIPTORS_MAX if limit == resource.RLIM_INFINITY else limit
