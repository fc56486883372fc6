"""What other nodes tell the leader about their parked waits (semantics 5.2).

The leader keeps a request alive while somebody waits for it. The reports are hints: they may get
lost, and they expire. Engines and their stand-in for tests share this file.
"""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.protocol.consensus import Clock
from rendezvous_raft.types import RequestId

LIFETIME_S = 5.0
"""How long a report counts. Nodes repeat theirs every second."""


class ParkedReports:
    """The last report of each node."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._reports: dict[str, tuple[float, tuple[RequestId, ...]]] = {}

    def add(self, name: str, request_ids: Sequence[str]) -> None:
        """Stores the report of the node `name`, in place of its previous one."""
        ids = tuple(RequestId(request_id) for request_id in request_ids)
        self._reports[name] = (self._clock.monotonic_s(), ids)

    def recent(self) -> tuple[RequestId, ...]:
        """Returns the requests in all reports that have not expired."""
        since_s = self._clock.monotonic_s() - LIFETIME_S
        self._reports = {k: v for k, v in self._reports.items() if v[0] >= since_s}
        return tuple(request_id for _, ids in self._reports.values() for request_id in ids)
