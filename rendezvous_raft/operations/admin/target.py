"""Names the nodes that an operation calls, and connects to them."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from rendezvous_raft.base.settings.inputs import DEFAULT_ENDPOINTS, parse_list
from rendezvous_raft.tls.client_files import ClientTlsFiles

if TYPE_CHECKING:
    from rendezvous_raft import AsyncClient

Note = Callable[[str], None]
"""Receives a sentence about the progress of an operation."""


@dataclass(frozen=True, slots=True)
class Target:
    """The nodes that an operation calls first. They name the other members and the shards.

    Example:
        answers = await ask_members(Target("10.0.1.10:7600,10.0.2.10:7600"))
    """

    endpoints: str = DEFAULT_ENDPOINTS
    tls: ClientTlsFiles = field(default_factory=ClientTlsFiles)
    new_client: Callable[[str], AsyncClient] | None = None
    """Replaces the SDK, for tests."""

    @property
    def endpoint_list(self) -> tuple[str, ...]:
        """The endpoints, one by one."""
        return tuple(parse_list(self.endpoints))

    def connect(self, endpoints: str, *, attempt_s: float | None = None) -> AsyncClient:
        """Returns a client for `host:port,host:port`. Close the client with `async with`.

        `attempt_s` replaces the time after which the client abandons an attempt and begins another.

        Raises:
            InvalidArgument: An endpoint is malformed, or a file of `tls` cannot be used.
        """
        if self.new_client is not None:
            return self.new_client(endpoints)
        # Otherwise gRPC writes lines for its own developers to standard error.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        from rendezvous_raft.client import AsyncClient, RetryPolicy  # noqa: PLC0415 - grpc is slow

        policy = RetryPolicy() if attempt_s is None else RetryPolicy(attempt_s_max=attempt_s)
        return AsyncClient(endpoints, credentials=self.tls.credentials(), retry=policy)
