"""A cookie that lets the next requests of a browser wait for the writes of its earlier ones.

Each HTTP request stays a request of its own, so a stuck write cannot hold a user up for long. The
cookie lists the contexts of the latest requests that wrote, each with the time at which it expires:

    base64url("1766664000 1;r=…;v=7" + newline + …) + "." + HMAC-SHA256 of that text

A line that ends with `;s=1` has all writes of its request, so no node is asked for others. The
line `<time> cut` says that a recent request with writes had to make room.

The signature keeps strangers from making a server wait for writes that do not exist. For callers
that keep no cookies, the header `rendezvous-token` has the same value.
"""

from __future__ import annotations

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import lru_cache
from math import ceil
from time import time

from rendezvous_raft.context import RendezvousContext, Session
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.propagation.caching import Sharing, sharing_of
from rendezvous_raft.propagation.drops import report_drop

NAME = "rendezvous"
TOKEN_HEADER = "rendezvous-token"  # noqa: S105 - only its name
TWICE_BYTES_MAX = 1_500
"""A response has a longer value only once. By default, nginx has 4 KiB for all its headers."""
REQUESTS_MAX = 8
"""Requests in a cookie. One look on the next page covers the markers of all."""
TEXT_BYTES_MAX = 2_100
"""Room for the longest context. Encoded, it stays well below the 4,096 bytes that browsers keep."""
FINISHED = ";s=1"
CUT = "cut"
CUT_S = 60
"""For how long after a request the cookie says that it has dropped that request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BrowserCookie:
    """Reads and writes the cookie."""

    secret: str = field(repr=False)
    timeout_s: float
    """How long all reads of a request together wait for the earlier requests."""
    max_age_s: float
    """How long the cookie names a request."""

    def with_tokens(self, header: str, tokens: str) -> str:
        """Returns a `Cookie` header that also has the valid values of a token header."""
        for token in filter(None, map(str.strip, tokens.split(","))):
            if _verified(self.secret, token).lines:
                header += f";{NAME}={token}"
            else:
                report_drop("cookie", "a token is damaged, or was signed with another secret")
        return header

    def receive(self, header: str, session: Session) -> None:
        """Makes the reads of a new request wait for the requests that a `Cookie` header names."""
        lines, cut_until_s = self._read(header)
        session.follow(
            [
                Session.finished(line.context) if line.is_finished else Session(line.context)
                for line in lines
            ],
            patience_s=self.timeout_s,
        )
        if session.earlier is not None and cut_until_s > time():
            session.earlier.is_cut = True
            report_drop("cookie", "no room for all recent requests")

    def extend(
        self, header: str, context: RendezvousContext, *, is_secure: bool, is_finished: bool = False
    ) -> str:
        """Returns the `Set-Cookie` header that adds a request to those in a `Cookie` header.

        Args:
            header: The `Cookie` header of the request.
            context: Its context.
            is_secure: Whether it came with HTTPS.
            is_finished: Whether nobody else knows the request, so that it gets no further writes.
        """
        replaced: tuple[str, ...] = ()
        if (lineage := context.lineage) is not None:
            replaced = lineage.replaced
            context = replace(context, lineage=Lineage(lineage.markers, lineage.unnamed))
        newest = f"{ceil(time() + self.max_age_s)} {context.encode()}{FINISHED * is_finished}"
        older, cut_until_s = self._read(header)
        lines = [newest, *filter(None, (line.without(replaced) for line in older))]
        while len(lines) > REQUESTS_MAX or len("\n".join(lines)) > TEXT_BYTES_MAX:
            expires_s, _, dropped = lines.pop().partition(" ")
            if not dropped.endswith(";m="):  # or later markers have replaced all that it names
                began_s = int(expires_s) - ceil(self.max_age_s)
                cut_until_s = max(cut_until_s, began_s + CUT_S)
        text = "\n".join([*lines, f"{cut_until_s} {CUT}"] if cut_until_s > time() else lines)
        payload = urlsafe_b64encode(text.encode()).decode().rstrip("=")
        return (
            f"{NAME}={payload}.{_signature(self.secret, payload)}; Max-Age={ceil(self.max_age_s)};"
            f" Path=/; HttpOnly; SameSite=Lax{'; Secure' if is_secure else ''}"
        )

    @staticmethod
    def headers(
        set_cookie: str, method: str, own: Iterable[tuple[str, str]], *, has_token: bool
    ) -> dict[str, str]:
        """Returns the headers that carry the result of `extend`, out of reach of shared caches.

        Args:
            set_cookie: That result.
            method: The method of the request.
            own: The headers that the application has given the response.
            has_token: Whether the request came with a token.
        """
        sharing = sharing_of(method, own)
        if sharing is Sharing.WANTED:  # Most caches would not store a page that sets a cookie.
            report_drop("cookie", "the response is for shared caches")
            return {}
        token = set_cookie[len(NAME) + 1 : set_cookie.index(";")]
        headers = {"set-cookie": set_cookie, TOKEN_HEADER: token}
        if len(token) > TWICE_BYTES_MAX:
            del headers["set-cookie" if has_token else TOKEN_HEADER]
            report_drop("cookie", "too long for both a cookie and a token")
        if sharing is Sharing.POSSIBLE:
            headers["cache-control"] = "private"
        return headers

    def _read(self, header: str) -> tuple[list[_Line], int]:
        """Returns the entries of all our cookies, the newest first, and the time of their `CUT`.

        A damaged or foreign cookie has none, and expired ones do not count.
        """
        lines: dict[str, _Line] = {}
        cut_until_s = 0
        for cookie in header.split(";") if NAME in header else ():
            name, _, text = cookie.strip().partition("=")
            if name == NAME:
                value, now_s = _verified(self.secret, text), time()
                cut_until_s = max(cut_until_s, value.cut_until_s)
                for line in value.lines:
                    if line.expires_s > now_s:
                        lines.setdefault(line.context.request_id, line)
        return sorted(lines.values(), key=lambda line: -line.expires_s), cut_until_s


@dataclass(frozen=True, slots=True)
class _Line:
    """One request in a cookie."""

    text: str
    expires_s: int
    context: RendezvousContext
    is_finished: bool

    def without(self, replaced: tuple[str, ...]) -> str:
        """Returns the line without the markers that were replaced. Empty: nothing is left."""
        context, lineage = self.context, self.context.lineage
        if lineage is None:
            return self.text
        kept = tuple(marker for marker in lineage.markers if marker[0] not in replaced)
        if self.is_finished and not (kept or lineage.unnamed):
            return ""
        if kept == lineage.markers:
            return self.text
        context = replace(
            context,
            unacknowledged=tuple(one for one in context.unacknowledged if one not in replaced),
            lineage=Lineage(kept, lineage.unnamed),
        )
        return f"{self.expires_s} {context.encode()}{FINISHED * self.is_finished}"


@dataclass(frozen=True, slots=True)
class _Value:
    """The contents of a cookie."""

    lines: tuple[_Line, ...] = ()
    cut_until_s: int = 0


@lru_cache(maxsize=256)  # a browser sends the same cookie with each request
def _verified(secret: str, value: str) -> _Value:
    payload, _, signature = value.partition(".")
    if not (value.isascii() and hmac.compare_digest(signature, _signature(secret, payload))):
        return _Value()
    lines, cut_until_s = [], 0
    for line in urlsafe_b64decode(payload + "==").decode().splitlines():
        expires_s, _, text = line.partition(" ")
        if text == CUT:
            cut_until_s = int(expires_s)
        elif context := RendezvousContext.decode(text.removesuffix(FINISHED)):
            lines.append(_Line(line, int(expires_s), context, text.endswith(FINISHED)))
    return _Value(tuple(lines), cut_until_s)


def _signature(secret: str, payload: str) -> str:
    # The prefix tells this format from later ones, and from other uses of the secret.
    return hmac.digest(secret.encode(), f"rendezvous-cookie-1:{payload}".encode(), "sha256").hex()
