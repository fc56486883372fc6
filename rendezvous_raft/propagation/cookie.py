"""A cookie that lets the next requests of a browser wait for the writes of its earlier ones.

Each HTTP request stays a request of its own, so a stuck write cannot hold a user up for long. The
cookie lists the contexts of the latest requests that wrote, each with the time at which it expires:

    base64url("1766664000 1;r=…;v=7" + newline + …) + "." + HMAC-SHA256 of that text

A line that ends with `;s=1` has all writes of its request, so no node is asked for others.

The signature keeps strangers from making a server wait for writes that do not exist.
"""

from __future__ import annotations

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass, field, replace
from functools import lru_cache
from math import ceil
from time import time

from rendezvous_raft.context import RendezvousContext, Session
from rendezvous_raft.context.lineage import Lineage

NAME = "rendezvous"
REQUESTS_MAX = 8
"""Requests in a cookie. One look on the next page covers the markers of all."""
TEXT_BYTES_MAX = 2_100
"""Room for the longest context. Encoded, it stays well below the 4,096 bytes that browsers keep."""
FINISHED = ";s=1"


@dataclass(frozen=True, slots=True, kw_only=True)
class BrowserCookie:
    """Reads and writes the cookie."""

    secret: str = field(repr=False)
    timeout_s: float
    """How long all reads of a request together wait for the earlier requests."""
    max_age_s: float
    """How long the cookie names a request."""

    def receive(self, header: str, session: Session) -> None:
        """Makes the reads of a new request wait for the requests that a `Cookie` header names."""
        session.follow(
            [
                Session.finished(line.context) if line.is_finished else Session(line.context)
                for line in self._lines(header)
            ],
            patience_s=self.timeout_s,
        )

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
        older = [line.text for line in self._lines(header) if not line.is_covered_by(replaced)]
        lines = [newest, *older][:REQUESTS_MAX]
        while len(text := "\n".join(lines)) > TEXT_BYTES_MAX:
            lines.pop()
        payload = urlsafe_b64encode(text.encode()).decode().rstrip("=")
        return (
            f"{NAME}={payload}.{_signature(self.secret, payload)}; Max-Age={ceil(self.max_age_s)};"
            f" Path=/; HttpOnly; SameSite=Lax{'; Secure' if is_secure else ''}"
        )

    def _lines(self, header: str) -> list[_Line]:
        """Returns the entries that have not expired. A damaged or foreign cookie has none."""
        for cookie in header.split(";") if NAME in header else ():
            name, _, value = cookie.strip().partition("=")
            if name == NAME and (lines := _verified(self.secret, value)):
                now_s = time()
                return [line for line in lines if line.expires_s > now_s]
        return []


@dataclass(frozen=True, slots=True)
class _Line:
    """One request in a cookie."""

    text: str
    expires_s: int
    context: RendezvousContext
    is_finished: bool

    def is_covered_by(self, replaced: tuple[str, ...]) -> bool:
        """Returns whether later markers have replaced all writes of the request."""
        lineage = self.context.lineage
        if lineage is None or lineage.unnamed or not self.is_finished:
            return False
        return all(branch_id in replaced for branch_id, _ in lineage.markers)


@lru_cache(maxsize=256)  # a browser sends the same cookie with each request
def _verified(secret: str, value: str) -> tuple[_Line, ...]:
    payload, _, signature = value.partition(".")
    if not (value.isascii() and hmac.compare_digest(signature, _signature(secret, payload))):
        return ()
    lines = []
    for line in urlsafe_b64decode(payload + "==").decode().splitlines():
        expires_s, _, text = line.partition(" ")
        if context := RendezvousContext.decode(text.removesuffix(FINISHED)):
            lines.append(_Line(line, int(expires_s), context, text.endswith(FINISHED)))
    return tuple(lines)


def _signature(secret: str, payload: str) -> str:
    # The prefix tells this format from later ones, and from other uses of the secret.
    return hmac.digest(secret.encode(), f"rendezvous-cookie-1:{payload}".encode(), "sha256").hex()
