"""Gives the id of each new write a time that the datastore's own clock agrees with."""

from __future__ import annotations

from rendezvous_raft.base.system import clock
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.shard_map import with_hint

CLOCK_ERROR_MS_MAX = 60_000
"""How far the time in a branch id may differ from the server's clock. `ServerClock` says why."""


class ServerClock:
    """Supplies the time for new branch ids, corrected by the clock of a database server.

    Old markers are deleted. So a write whose id is older than the server's *horizon*, about an hour
    ago, counts as visible without its marker. If this machine's clock were two hours slow, all its
    writes would count as visible at once, and reads would be stale.
    """

    __slots__ = ("_first_ms", "_offset_ms")

    def __init__(self, now_ms: int | None = None) -> None:
        self._offset_ms = None if now_ms is None else now_ms - clock.monotonic_ns() // 1_000_000
        self._first_ms = 0

    def stay_after(self, latest_horizon: str) -> None:
        """Keeps the time in new ids later than the server's stored horizon.

        This matters if the horizon was stored while the server's clock was ahead.
        """
        if len(latest_horizon) == horizon.TIME_LENGTH and not latest_horizon.strip(horizon.DIGITS):
            self._first_ms = max(self._first_ms, horizon.time_ms(latest_horizon) + 1)

    @property
    def is_known(self) -> bool:
        """Whether the server has said what time it is."""
        return self._offset_ms is not None

    def now_ms(self) -> int:
        """Returns this machine's time, or the server's time if the two are far apart."""
        own_ms = clock.time_ns() // 1_000_000
        if self._offset_ms is None:
            return max(own_ms, self._first_ms)
        server_ms = clock.monotonic_ns() // 1_000_000 + self._offset_ms
        is_near = abs(own_ms - server_ms) <= CLOCK_ERROR_MS_MAX
        return max(own_ms if is_near else server_ms, self._first_ms)

    def ulid(self, request_id: str = "") -> str:
        """Returns the ULID for a new branch id. In a sharded cluster, its end names the shard."""
        return with_hint(IdFactory(now_ms=self.now_ms).request_id(), request_id)
