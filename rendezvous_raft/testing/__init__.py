"""The test kit for applications that use the SDK. `docs/testing.md` shows how to use it.

It runs the code of a node, so it needs the extra `testing`. The imports are late, because pytest
loads this package at every start.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rendezvous_raft.testing.server import RecordedCall, TestServer

__all__ = ["RecordedCall", "TestServer"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        module = importlib.import_module("rendezvous_raft.testing.server")
    except ModuleNotFoundError as error:
        from rendezvous_raft.base.system.installation import install_command  # noqa: PLC0415

        raise ImportError(
            f"{name} needs the package {error.name}, which is not installed; run"
            f" `{install_command('testing')}`"
        ) from error
    value: object = getattr(module, name)
    return value
