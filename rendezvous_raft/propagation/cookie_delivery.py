"""Notices that our cookies have not reached a browser, although the application's own have.

A wrapper outside of our hooks may keep only one `Set-Cookie`, and a CDN may pass on only the
cookies that it knows. No hook sees that. But a later request shows it: it brings a cookie that
the application has set beside ours, and lacks ours. Only the process that has answered the write
can tell, so this finds the fault of a deployment, and not each of its stale reads.

A cookie whose value many browsers share, such as one for consent, says nothing about our response.
So a value that a request has already brought gets no receipt. A process that has not yet seen such
a value can still mistake it, so one loss alone is no reason for a report.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

DELIVERIES_MAX = 1_000
"""The latest cookies of the application that a process remembers."""
SEEN_MAX = 10_000
"""The cookies of requests that a process remembers."""
VALUE_LENGTH_MIN = 16
"""A shorter value, such as a language, does not tell one browser from another."""


class CookieDelivery:
    """The value of our cookie that went with each of the application's cookies. Thread-safe."""

    __slots__ = ("_seen", "_suspect", "_tokens")

    def __init__(self) -> None:
        self._tokens: dict[int, str] = {}
        """By the hash of `name=value`, because the application's cookies are secrets. Empty:
        ours has arrived, or several browsers have got this cookie."""
        self._seen: set[int] = set()
        """The same hash of each cookie that a request has brought."""
        self._suspect = ""
        """The first value that was lost, until it expires."""

    def note(self, own: Iterable[tuple[str, str]], received: str, token: str) -> None:
        """Notes the headers of a response that sets our cookie, and its request's `Cookie`."""
        for name, text in own:
            if name.lower() == "set-cookie":
                pair = text.partition(";")[0].strip()
                # A request may bring an unchanged cookie although it has left before the response.
                if len(pair.partition("=")[2]) >= VALUE_LENGTH_MIN and pair not in received:
                    is_shared = (key := hash(pair)) in self._tokens or key in self._seen
                    self._tokens[key] = "" if is_shared else token
        with suppress(KeyError, RuntimeError):  # Another thread does the same.
            while len(self._tokens) > DELIVERIES_MAX:
                del self._tokens[next(iter(self._tokens))]

    def lost(self, header: str, is_missing: Callable[[str, str], bool]) -> list[str]:
        """Returns the values that a `Cookie` header should have, and forgets those that it has.

        Args:
            header: The header.
            is_missing: Gets the header and a value.
        """
        tokens, lost = self._tokens, []
        keys = list(map(hash, map(str.strip, header.split(";"))))
        if len(self._seen) > SEEN_MAX:
            self._seen = set()
        self._seen.update(keys)
        for key in keys if tokens else ():
            if token := tokens.get(key):
                if is_missing(header, token):
                    lost.append(token)
                else:
                    tokens[key] = ""
        return lost

    def is_repeated(self, token: str, is_missing: Callable[[str, str], bool]) -> bool:
        """Notes a result of `lost`. Returns whether another recent response was lost too."""
        if not is_missing("", self._suspect):
            self._suspect = token
        return token != self._suspect
