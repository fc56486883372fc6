"""Generates ids. The client does it before the first attempt, so all retries carry the same ids."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from io import BytesIO

from rendezvous_raft.protocol.limits import ID_ALPHABET, ID_BYTES_MAX

_CROCKFORD = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_TO_DIGITS = _CROCKFORD.encode() * 8
"""Turns a byte into the digit of its five lowest bits."""
_ULID_LEN = 26
_TIME_LEN = 10
_RANDOM_LEN = _ULID_LEN - _TIME_LEN
_IDS_PER_DRAW = 48
"""Each draw of random bytes is a system call, during which other threads take the GIL."""
_CALLS_PER_DRAW = 8
"""A call for many ids draws the digits of so many such calls."""
_FOREIGN = re.compile(ID_ALPHABET.replace("[", "[^", 1))


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


@lru_cache(maxsize=256)
def branch_prefix(service: str) -> str:
    """Returns what new branch ids of a service begin with. The rest of the id has no `-`.

    Characters of the service that an id may not contain become `_`. A long service is cut.
    """
    return _FOREIGN.sub("_", service)[: ID_BYTES_MAX - _ULID_LEN - 1] + "-"


class IdFactory:
    """Generates ULIDs: 48 bits of time, which never go backwards, then 80 random bits.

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
        self._time: tuple[int, str] = (0, "0" * _TIME_LEN)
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
            text = _time_text(now_ms)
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


def _time_text(time_ms: int) -> str:
    return _leading_digits(time_ms >> 10) + _CROCKFORD[time_ms >> 5 & 31] + _CROCKFORD[time_ms & 31]


@lru_cache(maxsize=1)
def _leading_digits(number: int) -> str:
    """Returns all digits of a time but the last two. They change about once a second."""
    return "".join([_CROCKFORD[number >> 5 * at & 31] for at in reversed(range(_TIME_LEN - 2))])
