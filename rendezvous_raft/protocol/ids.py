"""Generates ids. The client does it before the first attempt, so all retries carry the same ids."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from io import BytesIO

from rendezvous_raft.protocol import call_limits as limits

branch_prefix = limits.branch_prefix
_TO_DIGITS = (limits.ULID_DIGITS.rstrip(limits.NAMING_DIGITS).encode() * 9)[:256]
"""Turns a byte into a digit. Two digits are left out, so that no random id names a server."""
_RANDOM_LEN = limits.ULID_LENGTH - limits.TIME_LENGTH
_IDS_PER_DRAW = 48
"""Each draw of random bytes is a system call, during which other threads take the GIL."""
_CALLS_PER_DRAW = 8
"""A call for many ids draws the digits of so many such calls."""


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class IdFactory:
    """Generates ULIDs: 48 bits of time, which never go backwards, then 78 random bits.

    Thread-safe. Ids from the same millisecond differ in their random bits.
    """

    def __init__(
        self,
        *,
        now_ms: Callable[[], int] = _now_ms,
        chance: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._now_ms = now_ms
        self._chance = chance
        self._time: tuple[int, str] = (0, limits.as_digits(0))
        self._drawn = 0, 0, BytesIO()
        """The millisecond and the process of the last draw, and its unused digits. The digits are
        valid only there and then, because a fork or an image of the machine has a copy."""

    def request_id(self) -> str:
        """Returns a new request id."""
        time_text, digits = self._draw(1)
        return time_text + digits

    def branch_id(self, service: str) -> str:
        """Returns a new branch id, `<service>-<ULID>`. See `branch_prefix`."""
        time_text, digits = self._draw(1)
        return f"{branch_prefix(service)}{time_text}{digits}"

    def branch_ids(self, prefixes: Sequence[str]) -> list[str]:
        """Returns a new branch id for each `branch_prefix`. It reads the clock only once."""
        time_text, digits = self._draw(len(prefixes))
        made, end = [], 0
        for prefix in prefixes:
            start, end = end, end + _RANDOM_LEN
            made.append(f"{prefix}{time_text}{digits[start:end]}")
        return made

    def _draw(self, count: int) -> tuple[str, str]:
        """Returns the digits of the time, and the random digits of so many ULIDs."""
        last_ms, text = self._time
        now_ms = self._now_ms()
        if now_ms > last_ms:
            text = limits.as_digits(now_ms)
            self._time = (now_ms, text)
        drawn_ms, pid, unused = self._drawn
        length = count * _RANDOM_LEN
        if now_ms != drawn_ms or pid != os.getpid() or len(digits := unused.read(length)) < length:
            is_busy = now_ms - drawn_ms <= 1  # Otherwise, further digits would only expire.
            ids = max(_IDS_PER_DRAW, _CALLS_PER_DRAW * count) if is_busy else count
            drawn = self._chance(_RANDOM_LEN * ids)
            unused = BytesIO(drawn.translate(_TO_DIGITS))
            digits = unused.read(length)
            self._drawn = now_ms, os.getpid(), unused
        return text, digits.decode()
