"""The SDK: `AsyncClient` for asyncio and `Client` for threads, with the same calls.

Applications can import everything that they need from `rendezvous_raft`. The names load at
their first use, because a standalone application needs neither gRPC nor a client's arguments.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from rendezvous_raft.context import RequestScope

if TYPE_CHECKING:
    from rendezvous_raft.client import hooks
    from rendezvous_raft.client._async_client import AsyncClient
    from rendezvous_raft.client._policy import RetryPolicy
    from rendezvous_raft.client._sync_client import Client
    from rendezvous_raft.client.arguments import (
        AttemptEnded,
        AttemptStarted,
        BranchSpec,
        CloseSpec,
        Hooks,
        MemberSpec,
        Seconds,
    )

__all__ = [
    "AsyncClient",
    "AttemptEnded",
    "AttemptStarted",
    "BranchSpec",
    "Client",
    "CloseSpec",
    "Hooks",
    "MemberSpec",
    "RequestScope",
    "RetryPolicy",
    "Seconds",
    "hooks",
]

_MODULES = {"AsyncClient": "_async_client", "Client": "_sync_client", "RetryPolicy": "_policy"}


def __getattr__(name: str) -> object:
    if name in {"arguments", "hooks"}:
        return importlib.import_module(f"{__name__}.{name}")
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = importlib.import_module(f"{__name__}.{_MODULES.get(name, 'arguments')}")
    value: object = getattr(module, name)
    globals()[name] = value
    return value
