"""Finds the services that are filling the state, while others still have room. Reads no clock.

The state is short of room when the services have lately added several times more to it than is
still free. Those that have added the most are then refused. Recent growth counts, and not total
use: a steady service may hold nearly all of the state, and the state needs no count for each
service.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from rendezvous_raft.cluster.core.request import BRANCH_BYTES

RECENT_S = 20.0
RECENT_SHARE_OF_RETENTION = 1 / 30
"""What a service has added to the state counts for the shorter of these times. A steady load adds
so little in that time that it is refused only when the state is full."""
RECENT_PER_FREE_MAX = 3
"""So a flood stops when it has taken three quarters of the memory that it found."""
LIGHT = 0.25
"""A service that has added this share of what the heaviest has added is not to blame."""
WEIGHED_BRANCHES_MIN = 20
BRANCH_BYTES_MAX = 10_000
"""If the state grows with fewer branches, or by more for each, something else has grown."""


class StateGrowth:
    """What each service has lately added to the state, and how much room is left."""

    def __init__(self, retention_s: float) -> None:
        self._recent_s = min(RECENT_S, RECENT_SHARE_OF_RETENTION * retention_s)
        self._added: dict[str, float] = {}
        """Bytes by service. They decay with each step."""
        self._added_bytes = 0.0
        """Their sum."""
        self._branch_bytes: float = BRANCH_BYTES
        """What the latest branches have taken, each."""
        self._state_bytes = 0
        """At the last step."""
        self._free_bytes = math.inf
        """At the last step, less the branches that were counted since."""

    @property
    def services(self) -> Collection[str]:
        """The services that have lately added to the state."""
        return self._added.keys()

    def is_short(self) -> bool:
        """Returns whether the state is short of room, unless it has shrunk since the last step."""
        return self._added_bytes > RECENT_PER_FREE_MAX * self._free_bytes

    def refuses(self, service: str, state_bytes: int) -> bool:
        """Returns whether a state of this size is short of room, and a service is to blame."""
        freed_bytes = max(0, self._state_bytes - state_bytes)
        self._state_bytes -= freed_bytes
        self._free_bytes += freed_bytes
        most = max(self._added.values(), default=0.0)
        return self.is_short() and self._added.get(service, 0.0) > LIGHT * most

    def count(self, service: str, branches: int) -> None:
        """Counts branches that some member has admitted."""
        size_bytes = branches * self._branch_bytes
        self._added[service] = self._added.get(service, 0.0) + size_bytes
        self._added_bytes += size_bytes
        self._free_bytes -= size_bytes

    def end_step(
        self, step_s: float, *, applied: int, in_flight: int, state_bytes: int, bytes_max: int
    ) -> None:
        """Compares the counts with the state.

        Args:
            step_s: the time since the last step.
            applied: the branches that the state has gained in that time.
            in_flight: the branches that this member has proposed, and that the state lacks.
            state_bytes: the size of the state.
            bytes_max: the state size limit.
        """
        if applied >= WEIGHED_BRANCHES_MIN and self._state_bytes:
            each = min((state_bytes - self._state_bytes) / applied, BRANCH_BYTES_MAX)
            self._branch_bytes = max(BRANCH_BYTES, each)
        self._state_bytes = state_bytes
        used_bytes = state_bytes + in_flight * self._branch_bytes
        # A full state refuses all services, and `Admission.refuse_growth` says so.
        self._free_bytes = bytes_max - used_bytes if state_bytes < bytes_max else math.inf
        kept = math.exp(-step_s / self._recent_s)
        self._added = {name: kept * size for name, size in self._added.items() if kept * size >= 1}
        self._added_bytes = sum(self._added.values())
