"""Generates ids. The client does it before the first attempt, so all retries carry the same ids."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator
from functools import lru_cache

from rendezvous_raft.protocol.limits import ID_ALPHABET, ID_BYTES_MAX

_CROCKFORD = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_TO_DIGITS = _CROCKFORD.encode() * 8
"""Turns a byte into the digit of its five lowest bits."""
_ULID_LEN = 26
_TIME_LEN = 10
_RANDOM_LEN = _ULID_LEN - _TIME_LEN
_SPARES = [slice(at, at + _RANDOM_LEN) for at in range(0, 8 * _RANDOM_LEN, _RANDOM_LEN)]
"""Where the random parts of several ids are in one string."""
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
        self._time: tuple[int, str] = (0, _time_text(0))
        self._spares: tuple[int, int, Iterator[str]] = (0, 0, iter(()))
        """Random parts for one millisecond of one process, so that no copy of it repeats them."""

    def request_id(self) -> str:
        """Returns a new request id."""
        return self._ulid()

    def branch_id(self, service: str) -> str:
        """Returns a new branch id, `<service>-<ULID>`. See `branch_prefix`."""
        return branch_prefix(service) + self._ulid()

    def _ulid(self) -> str:
        last_ms, text = self._time
        now_ms = self._now_ms()
        if now_ms > last_ms:
            text = _time_text(now_ms)
            self._time = (now_ms, text)
            return text + self._chance(_RANDOM_LEN).translate(_TO_DIGITS).decode()
        # A busy process asks the kernel less often, because each time other threads take over.
        spare_ms, pid, spares = self._spares
        if spare_ms == now_ms and pid == os.getpid() and (spare := next(spares, "")):
            return text + spare
        digits = self._chance(_SPARES[-1].stop).translate(_TO_DIGITS).decode()
        first, *others = map(digits.__getitem__, _SPARES)
        self._spares = now_ms, os.getpid(), iter(others)
        return text + first


def _time_text(time_ms: int) -> str:
    return _leading_digits(time_ms >> 10) + _CROCKFORD[time_ms >> 5 & 31] + _CROCKFORD[time_ms & 31]


@lru_cache(maxsize=1)
def _leading_digits(number: int) -> str:
    """Returns all digits of a time but the last two. They change about once a second."""
    return "".join([_CROCKFORD[number >> 5 * at & 31] for at in reversed(range(_TIME_LEN - 2))])
