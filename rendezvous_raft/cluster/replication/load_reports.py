"""What other members have lately said about their load. The reports are hints, and expire."""

from __future__ import annotations

from rendezvous_raft.protocol.consensus import Clock, Load
from rendezvous_raft.types import NodeName

LIFETIME_S = 1.0
"""How long a report counts. A busy member repeats its own several times a second."""


class LoadReports:
    """The last report of each member."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._reports: dict[NodeName, tuple[float, Load]] = {}

    def add(self, name: NodeName, load: Load) -> None:
        """Stores the report of a member, in place of its previous one."""
        self._reports[name] = self._clock.monotonic_s(), load

    def recent(self) -> dict[NodeName, Load]:
        """Returns the reports that have not expired."""
        since_s = self._clock.monotonic_s() - LIFETIME_S
        self._reports = {name: one for name, one in self._reports.items() if one[0] >= since_s}
        return {name: load for name, (_, load) in self._reports.items()}
