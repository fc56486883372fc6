"""Keeps the idle gRPC streams of a monitor or a gateway from using CPU time.

grpcio wakes the thread that reads a stream ten times a second, so that Python can run signal
handlers. Monitors and gateways handle signals in their event loop, and do not need that.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module

POLL_S = 2.0


def poll_rarely() -> None:
    """Affects the whole process, so it must not be called in an application."""
    with suppress(ImportError):  # Without this private module, the threads only wake more often.
        vars(import_module("grpc._common"))["MAXIMUM_WAIT_TIMEOUT"] = POLL_S
