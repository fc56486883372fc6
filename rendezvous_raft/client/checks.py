"""Checks durations and policies, for the clients and for rules. Loads neither gRPC nor protobuf."""

from __future__ import annotations

import datetime as dt

from rendezvous_raft.client.arguments import Seconds
from rendezvous_raft.errors import InvalidArgument

SECONDS_MAX = 1_000_000_000
"""Longest duration that a caller may give, about 30 years. gRPC computes deadlines as nanoseconds
since 1970 in 64 bits; a longer duration overflows and looks like a deadline in the past."""


def check_policy(name: str, value: str) -> None:
    """Checks an argument of the type `OnMissing` or `OnTimeout`.

    Raises:
        InvalidArgument: It has another value.
    """
    if value not in {"raise", "proceed"}:
        raise InvalidArgument.for_field(name, 'must be "raise" or "proceed"')


def check_seconds(name: str, value: Seconds) -> float:
    """Returns a duration in seconds.

    Raises:
        InvalidArgument: It is negative, not a number, or longer than `SECONDS_MAX`.
    """
    number = value.total_seconds() if isinstance(value, dt.timedelta) else value
    if not 0 <= number <= SECONDS_MAX:
        raise InvalidArgument.for_field(name, f"must be 0 to {SECONDS_MAX} seconds")
    return float(number)


def check_timeout(name: str, value: Seconds) -> float:
    """Returns a timeout in seconds.

    Raises:
        InvalidArgument: It is 0, negative, not a number, or longer than `SECONDS_MAX`.
    """
    number = check_seconds(name, value)
    if number == 0:
        raise InvalidArgument.for_field(name, "must be more than 0 seconds")
    return number
