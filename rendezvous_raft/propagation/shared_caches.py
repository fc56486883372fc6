"""Says whether a shared cache, such as a CDN, may store an HTTP response (RFC 9111).

A cache that stores Rendezvous's cookie would hand the writes of one user to all others. So
`cookie.py` calls `sharing_of` before it adds the cookie to a response.
"""

from __future__ import annotations

from collections.abc import Iterable
from email.utils import mktime_tz, parsedate_tz
from enum import Enum, auto

from rendezvous_raft.base.system.clock import time

_STORED_METHODS = frozenset({"GET", "HEAD"})
_OVERRIDING = ("-cache-control", "edge-control", "surrogate-control", "x-accel-expires")
"""The endings of the header names that a CDN or nginx prefers to `Cache-Control`."""


class Sharing(Enum):
    """What the headers of a response say to shared caches."""

    FORBIDDEN = auto()
    """No shared cache may store the response."""
    POSSIBLE = auto()
    """The application does not ask for caching, but a cache may store the response anyway."""
    WANTED = auto()
    """The application wants caches to serve the response to everybody."""


def sharing_of(method: str, headers: Iterable[tuple[str, str]]) -> Sharing:
    """Returns what the headers of a response say, given the method of its request."""
    directives: dict[str, str] = {}
    expires, is_overridden = "", False
    for name, value in headers:
        lower = name.lower()
        if lower == "cache-control":
            directives |= _directives(value)
        elif lower == "expires":
            expires = value
        elif lower.endswith(_OVERRIDING):
            # Only a header that allows caching counts, since other caches may ignore the header.
            is_overridden |= not _forbids(_directives(value)) and value.strip() not in {"0", "off"}
    if _forbids(directives) and not is_overridden:
        return Sharing.FORBIDDEN
    is_wanted = is_overridden or _has_lifetime(directives, expires)
    if method in _STORED_METHODS:
        return Sharing.WANTED if is_wanted else Sharing.POSSIBLE
    # The response to another method is stored only with a lifetime, and hardly ever even then.
    return Sharing.POSSIBLE if is_wanted else Sharing.FORBIDDEN


def _directives(value: str) -> dict[str, str]:
    pairs = (part.partition("=") for part in value.lower().split(","))
    return {name.strip(): argument.strip(' "') for name, _, argument in pairs}


def _forbids(directives: dict[str, str]) -> bool:
    # With an argument, `private` applies only to the headers that it names.
    return "no-store" in directives or directives.get("private") == ""


def _has_lifetime(directives: dict[str, str], expires: str) -> bool:
    """Returns whether the headers let a cache serve the response without asking the server."""
    if directives.get("no-cache") == "":
        return False
    seconds = directives.get("s-maxage") or directives.get("max-age")
    if seconds is not None:
        return bool(seconds.strip("0"))  # whether the lifetime is other than zero
    try:
        date = parsedate_tz(expires)
        return "public" in directives or (date is not None and mktime_tz(date) > time())
    except (OverflowError, ValueError):  # such a date means that it has expired
        return False
