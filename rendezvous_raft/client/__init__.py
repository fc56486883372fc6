"""The SDK: `AsyncClient` for asyncio and `Client` for threads, with the same calls.

Applications can import everything that they need from `rendezvous_raft`. The names load at
their first use, because a standalone application needs neither gRPC nor a client's arguments.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from rendezvous_raft.context import RequestScope
from rendezvous_raft.protocol.policies import Seconds

if TYPE_CHECKING:
    from rendezvous_raft.client._async_client import AsyncClient
    from rendezvous_raft.client._policy import RetryPolicy
    from rendezvous_raft.client._sync_client import Client
    from rendezvous_raft.client.arguments import BranchSpec, CloseSpec
    from rendezvous_raft.client.descriptions import MemberSpec
    from rendezvous_raft.client.hooks import AttemptEnded, AttemptStarted, Hooks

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
]

_MODULES = {
    "AsyncClient": "_async_client",
    "AttemptEnded": "hooks",
    "AttemptStarted": "hooks",
    "BranchSpec": "arguments",
    "Client": "_sync_client",
    "CloseSpec": "arguments",
    "Hooks": "hooks",
    "MemberSpec": "descriptions",
    "RetryPolicy": "_policy",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = importlib.import_module(f"{__name__}.{_MODULES[name]}")
    value: object = getattr(module, name)
    globals()[name] = value
    return value
