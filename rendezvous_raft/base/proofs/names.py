"""Names the server that takes a write, and the writer's session, in the id of the write.

The names thus reach every reader and monitor, whatever has carried the id. They replace random
digits of the ULID, so the id has the usual form:

| digits | content |
|---|---|
| 10 | the time |
| 1 | `Z` if the id names a session, or else `Y`. No random id of the SDK has these digits |
| 4 | the server's *name*: a checksum of what the server says about itself |
| 8 | the session's number in 32 bits and a sequence number in 8, or else random bits |
| 3 | random bits, or the hint at a shard |
"""

from __future__ import annotations

import os
import zlib
from typing import NamedTuple

from rendezvous_raft.protocol import call_limits as limits
from rendezvous_raft.protocol.horizon import split

WITHOUT_SESSION, WITH_SESSION = limits.NAMING_DIGITS[0], limits.NAMING_DIGITS[1]
_NAME_LENGTH, _SESSION_LENGTH, _END_LENGTH = 4, 8, 3
_SESSION_BITS, _SEQUENCE_BITS = 32, 8
_TO_DIGITS = limits.ULID_DIGITS.encode() * 8
"""Turns each of the 256 bytes into a digit."""


class Writer(NamedTuple):
    """What an id says about its write."""

    server: str = ""
    """The server's name. Empty: the id names none."""
    session: int | None = None


class Namer:
    """Makes the ULIDs for the writes of one connection.

    Args:
        server: The result of `name_of`.
        session: The number of the connection's session. None: a write can outlive that session.
    """

    def __init__(self, server: str, session: int | None = None) -> None:
        self.writer = Writer(server, session)
        self._stamp = 0
        """The time of the last id, followed by the bits of its sequence number."""

    def ulid(self, now_ms: int) -> str:
        """Returns a new ULID. Without a session, any thread may call it."""
        server, session = self.writer
        if session is None or not 0 < session < 1 << _SESSION_BITS:
            rest = _random_digits(_SESSION_LENGTH + _END_LENGTH)
            return limits.as_digits(now_ms) + WITHOUT_SESSION + server + rest
        self._stamp = max(now_ms << _SEQUENCE_BITS, self._stamp + 1)
        time_ms, sequence = divmod(self._stamp, 1 << _SEQUENCE_BITS)
        own = limits.as_digits(session << _SEQUENCE_BITS | sequence, _SESSION_LENGTH)
        return limits.as_digits(time_ms) + WITH_SESSION + server + own + _random_digits(_END_LENGTH)


def name_of(*facts: object) -> str:
    """Returns the name of a server with these facts, or "" if one of them is unknown."""
    if any(one in {None, ""} for one in facts):
        return ""
    number = int(checksum(" ".join(map(str, facts))), 16)
    return limits.as_digits(number % (1 << 5 * _NAME_LENGTH), _NAME_LENGTH)


def writer_of(branch_id: str) -> Writer:
    """Returns the server and the session that an id names."""
    digits = split(branch_id)[1][limits.TIME_LENGTH :]
    if not digits.startswith((WITH_SESSION, WITHOUT_SESSION)):
        return Writer()
    server, number = digits[1:][:_NAME_LENGTH], 0
    for digit in digits[1 + _NAME_LENGTH :][:_SESSION_LENGTH]:
        number = number << 5 | limits.ULID_DIGITS.index(digit)
    return Writer(server, number >> _SEQUENCE_BITS if digits[0] == WITH_SESSION else None)


def checksum(name: str) -> str:
    """Returns a checksum of 8 hexadecimal digits for a name. An empty name stays empty."""
    return name and f"{zlib.crc32(name.encode(errors='replace')):08x}"


def _random_digits(length: int) -> str:
    return os.urandom(length).translate(_TO_DIGITS).decode()
