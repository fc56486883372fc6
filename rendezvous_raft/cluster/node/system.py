"""The clock and the source of ids that a real node uses."""

from __future__ import annotations

import re
import secrets
import time

from rendezvous_raft.protocol.limits import ID_BYTES_MAX
from rendezvous_raft.types import BranchId, CommandId, LeaseId, RequestId, SubscriberId

_ID_BYTES = 10
_POOL_BYTES = 4096
_IN_NO_ID = re.compile(r"[^A-Za-z0-9_.-]")


class SystemClock:
    """Reads the clocks of the operating system."""

    monotonic_s = staticmethod(time.monotonic)
    """Returns seconds from a clock that never jumps. Without a method in between, to be quick."""

    def wall_ms(self) -> int:
        """Returns the wall clock in milliseconds since the epoch."""
        return time.time_ns() // 1_000_000


class RandomIds:
    """Makes ids from the current millisecond and 80 random bits, like ULIDs.

    They are sortable and never repeat, not even after a restart. Random bytes are fetched in large
    blocks, because a system call per id would cost more than everything else.
    """

    def __init__(self) -> None:
        self._pool = b""
        self._taken = 0

    def request_id(self) -> RequestId:
        """Returns `req-` and a unique part."""
        return RequestId(f"req-{self._unique()}")

    def branch_id(self, service: str) -> BranchId:
        """Returns the name of the service and a unique part.

        Characters that are not allowed in ids become `_`.
        """
        unique = self._unique()
        room = ID_BYTES_MAX - len(unique) - 1
        name = _IN_NO_ID.sub("_", service)
        return BranchId(f"{name[:room]}-{unique}")

    def command_id(self) -> CommandId:
        """Returns twelve random bytes."""
        return CommandId(self._random(12))

    def lease_id(self) -> LeaseId:
        """Returns `lease-` and a unique part."""
        return LeaseId(f"lease-{self._unique()}")

    def subscriber_id(self) -> SubscriberId:
        """Returns `member-` (for a member of a subscription group) and a unique part."""
        return SubscriberId(f"member-{self._unique()}")

    def _unique(self) -> str:
        return f"{time.time_ns() // 1_000_000:012x}{self._random(_ID_BYTES).hex()}"

    def _random(self, count: int) -> bytes:
        """Returns random bytes from the pool and never returns the same ones again."""
        start, end = self._taken, self._taken + count
        if end > len(self._pool):
            self._pool = secrets.token_bytes(_POOL_BYTES)
            start, end = 0, count
        self._taken = end
        return self._pool[start:end]
