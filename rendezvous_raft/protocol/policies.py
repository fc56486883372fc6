"""The choices and durations that say how an application waits, and the checks for them.

Clients take them as arguments, and rules as fields. `rendezvous run` checks rules before each start
of an application, so this module loads nothing of the SDK.
"""

from __future__ import annotations

import datetime as dt
from typing import Literal, TypeAlias

from rendezvous_raft.errors import InvalidArgument

Seconds: TypeAlias = float | dt.timedelta
"""A duration: a number of seconds, or a `timedelta`."""
OnTimeout: TypeAlias = Literal["raise", "proceed"]
"""What a wait does if the data is not visible in time; see `wait_request`."""
OnMissing: TypeAlias = Literal["raise", "proceed"]
"""What a wait does without a context; see `wait_request`."""
Fresh: TypeAlias = bool | Literal["firm", "cheap"]
"""How much a wait pays for a checkpoint; see `wait_request`."""
WhenLate: TypeAlias = Literal["wait", "primary"]
"""What a read does while its replica lacks a write."""
Callers = Literal["anybody", "private", "nobody"]
"""Whose contexts a service trusts, from the widest choice to the narrowest."""

SECONDS_MAX = 1_000_000_000
"""Longest duration that a caller may give, about 30 years. gRPC computes deadlines as nanoseconds
since 1970 in 64 bits; a longer duration overflows and looks like a deadline in the past."""


def check_policy(name: str, value: object) -> None:
    """Checks an argument of the type `OnMissing` or `OnTimeout`.

    Raises:
        InvalidArgument: It has another value.
    """
    if not isinstance(value, str) or value not in {"raise", "proceed"}:
        raise InvalidArgument.for_field(name, 'must be "raise" or "proceed"')


def check_seconds(name: str, value: Seconds) -> float:
    """Returns a duration in seconds.

    Raises:
        InvalidArgument: It is negative, not a number, or longer than `SECONDS_MAX`.
    """
    number = value.total_seconds() if isinstance(value, dt.timedelta) else value
    try:
        is_in_range = 0 <= number <= SECONDS_MAX
    except TypeError:
        reason = f"must be a number of seconds or a timedelta, not {type(value).__name__}"
        raise InvalidArgument.for_field(name, reason) from None
    if not is_in_range:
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
