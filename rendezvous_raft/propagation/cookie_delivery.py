"""Detects that Rendezvous's cookies were dropped on the way to a browser.

A wrapper around the application may keep only one `Set-Cookie` header, and a CDN may forward only
the cookies that it knows. The middleware cannot see that happen, but a later request can reveal it.
`cookie.py` calls `note` when it sets its cookie, and `lost` when a request brings cookies. A
*token* is the signed value of Rendezvous's cookie, which lists the user's recent writes.

For example, a login sets the application's cookie `session=4f9c…` beside the cookie `rendezvous`.
The process remembers that the two left together. If a request then brings that session cookie
without `rendezvous`, the process uses the remembered value in its place. Only the process that has
sent the response can tell. So this finds a faulty deployment, but not each of its stale reads.

A value that many browsers share, such as `consent=analytics-allowed`, identifies no response. So a
value is ignored if a request has already brought it, or if two responses have set it. A process can
still mistake a shared value that is new to it. Therefore only a second loss causes a warning.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

DELIVERIES_MAX = 1_000
"""The most cookies of responses that a process remembers, which bounds its memory."""
SEEN_MAX = 10_000
"""The most cookies of requests that a process remembers, which bounds its memory."""
VALUE_LENGTH_MIN = 16
"""A shorter value, such as a language, does not tell one browser from another."""


class CookieDelivery:
    """Remembers the Rendezvous value that left with each application cookie. Thread-safe."""

    __slots__ = ("_first_lost", "_seen", "_tokens")

    def __init__(self) -> None:
        self._tokens: dict[int, str] = {}
        """The token that left with each application cookie, by the hash of `name=value`.

        Only the hash is stored, because the application's cookies are secrets. The token is empty
        once it has reached the browser, or if several browsers share the cookie.
        """
        self._seen: set[int] = set()
        """The same hash of each cookie that a request has brought."""
        self._first_lost = ""
        """The first token that was lost. After it expires, the next lost token replaces it."""

    def note(self, own: Iterable[tuple[str, str]], received: str, token: str) -> None:
        """Remembers a response that sets Rendezvous's cookie.

        Args:
            own: The application's headers of the response.
            received: The `Cookie` header of the request.
            token: The signed value that lists the user's writes.
        """
        for name, text in own:
            if name.lower() == "set-cookie":
                pair = text.partition(";")[0].strip()
                # An unchanged cookie proves nothing: the browser sends it even before this response
                # arrives.
                if len(pair.partition("=")[2]) >= VALUE_LENGTH_MIN and pair not in received:
                    is_shared = (key := hash(pair)) in self._tokens or key in self._seen
                    self._tokens[key] = "" if is_shared else token
        with suppress(KeyError, RuntimeError):  # Another thread does the same.
            while len(self._tokens) > DELIVERIES_MAX:
                del self._tokens[next(iter(self._tokens))]

    def lost(self, header: str, is_missing: Callable[[str, str], bool]) -> list[str]:
        """Returns the remembered values that a request lacks, and forgets those that have arrived.

        Args:
            header: The `Cookie` header of the request.
            is_missing: Gets a header and a value. Returns whether the header lacks the value, and
                the value has not expired.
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
        """Records a token from `lost`. Returns whether another recent token was lost too."""
        if not is_missing("", self._first_lost):
            self._first_lost = token
        return token != self._first_lost
