"""How much memory this process may use, and the shares of the state, waits and connections."""

from __future__ import annotations

import math
import os
import resource
from collections.abc import Iterator
from pathlib import Path

from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.server.process.control_groups import control_groups, text_of

STATE_SHARE = 0.4
"""The part of the free memory that the state may take. While a node installs a snapshot, it holds
two states. The rest is for the log, the calls in progress and the gaps between objects."""
WAITS_SHARE = 0.25
"""The part of the free memory that waits in progress may take."""
GATEWAY_WAITS_SHARE = 0.7
"""The same for a gateway, which holds no state."""
CONNECTIONS_SHARE = 0.15
GATEWAY_CONNECTIONS_SHARE = 0.25
"""The parts of the free memory that the gRPC connections of a node and of a gateway may take."""
TLS_CONNECTION_BYTES = 70_000
PLAIN_CONNECTION_BYTES = 20_000
"""The memory of an idle gRPC connection."""

ADDRESSES_RESERVED = 256 * 1024 * 1024
"""Bytes of address space for threads that start later. They reserve much more than they use."""
LEFT_MIN = 64 * 1024 * 1024
"""What a node needs for everything besides its code."""


def within_memory(config: NodeConfig) -> NodeConfig:
    """Returns the settings with a limit on the state that fits into the memory of this process."""
    state_bytes_max = min(config.node_limits().state_bytes_max, room_for_state())
    return config.model_copy(
        update={"limits": {**config.limits, "state_bytes_max": state_bytes_max}}
    )


def room_for_waits(config: NodeConfig) -> float:
    """Returns how many bytes the waits may take. Infinite if the settings name `waiters_max`."""
    if "waiters_max" in config.limits:
        return math.inf
    return free_bytes() * WAITS_SHARE


def room_for_connections(*, has_tls: bool, share: float = CONNECTIONS_SHARE) -> int:
    """Returns how many gRPC connections fit into their share of the memory."""
    size_bytes = TLS_CONNECTION_BYTES if has_tls else PLAIN_CONNECTION_BYTES
    return int(max(free_bytes(), LEFT_MIN) * share / size_bytes)


def room_for_state(root: Path = Path("/")) -> int:
    """Returns how many bytes the replicated state may take in this process.

    It is a share of what is left of the smallest limit: physical memory, the memory limits of the
    control groups (versions 1 and 2), and `RLIMIT_AS`. Call it when the process has started and its
    state is still empty.

    Args:
        root: the directory that contains `proc` and `sys`.

    Raises:
        OSError: a node cannot work with so little memory.
    """
    left = free_bytes(root)
    if left < LEFT_MIN:
        raise OSError(
            f"memory: {max(left, 0) >> 20} MB are left for data, and a node needs"
            f" {LEFT_MIN >> 20} MB; raise the memory limit of the service or container, or"
            " `ulimit -v`"
        )
    return int(left * STATE_SHARE)


def free_bytes(root: Path = Path("/")) -> int:
    """Returns how much more memory this process may use. See `room_for_state`.

    Call it before gRPC starts its threads, or their address space counts twice.
    """
    pages = text_of(root / "proc/self/statm").split() or ["0", "0"]  # only Linux has the file
    addresses, resident = (int(count) * os.sysconf("SC_PAGE_SIZE") for count in pages[:2])
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    left = min([physical, *_control_group_limits(root)]) - resident
    address_limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_limit != resource.RLIM_INFINITY:
        left = min(left, address_limit - addresses - ADDRESSES_RESERVED)
    return left


def _control_group_limits(root: Path) -> Iterator[int]:
    """Yields the memory limits of the control groups around this process."""
    for group in control_groups("memory", root):
        text = text_of(group / "memory.max") or text_of(group / "memory.limit_in_bytes")
        if text.isdigit():  # otherwise it is `max`
            yield int(text)
