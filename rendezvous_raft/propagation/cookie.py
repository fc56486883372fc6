"""A cookie that lets the next requests of a browser wait for the writes of its earlier ones.

Each HTTP request stays a request of its own, so a stuck write cannot hold a user up for long. The
cookie lists the contexts of the latest requests that wrote, each with the time at which it expires:

    base64url("1766664000 1;r=…;v=7" + newline + …) + "." + HMAC-SHA256 of that text

A line that ends with `;s=1` has all writes of its request, so no node is asked for others. The
line `<time> cut` says that a recent request with writes had to make room.

The signature keeps strangers from making a server wait for writes that do not exist. For callers
that keep no cookies, the header `rendezvous-token` has the same value. `stamps.py` detects that
parallel responses have overwritten each other's cookie.

Every release reads and writes the cookie `rendezvous`. So does a *neighbour*, which is an
application with another secret on the same host name. Each application therefore keeps a *backup*
of its value, in a cookie whose name follows from its secret.
"""

from __future__ import annotations

import hmac
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import lru_cache
from math import ceil
from operator import attrgetter

from rendezvous_raft.context import RendezvousContext, Session
from rendezvous_raft.propagation import stamps
from rendezvous_raft.propagation.caching import Sharing, sharing_of
from rendezvous_raft.propagation.drops import report_drop
from rendezvous_raft.propagation.headers import room_beside, size_of
from rendezvous_raft.propagation.receipts import Receipts
from rendezvous_raft.system.clock import time

NAME = "rendezvous"
TOKEN_HEADER = "rendezvous-token"  # noqa: S105 - only its name
TWICE_BYTES_MAX = 1_500
"""A response has a longer value only once, even if the application's own headers are short."""
BACKUP_DIGITS = 16
"""A backup has only the start of its signature, to save room in each request and response."""
BACKUP_BYTES_MIN = 36
"""The length of a backup that has only the line `cut`."""
THRICE_BYTES_MAX = 2_400
"""The backup shrinks so that cookie, token and backup together stay within this length."""
BACKUP_BYTES_MAX = THRICE_BYTES_MAX // 3
"""A browser sends the backups of all neighbours, and nginx accepts 8 KiB of cookies."""
REQUESTS_MAX = 8
"""Requests in a cookie. One look on the next page covers the markers of all."""
TEXT_BYTES_MAX = 2_100
"""Room for the longest context. Encoded, it stays well below the 4,096 bytes that browsers keep."""
VALUE_BYTES_MAX = 4_096
"""We write no longer cookie or token, so the signature of a longer one is not computed."""
VALUES_MAX = 64
"""Cookies and tokens that are read from one call, and requests that they may name together."""
FINISHED = ";s=1"
CUT = "cut"
CUT_S = 60
"""For how long after a request the cookie says that it has dropped that request."""
LOST_ON_THE_WAY = (
    "a browser has got the application's cookie without ours; a wrapper or a proxy drops Set-Cookie"
    " headers, see docs/browsers.md"
)

_find_values = re.compile(rf";\s*{NAME}=([^;\s]*)").findall


@dataclass(frozen=True, slots=True, kw_only=True)
class BrowserCookie:
    """Reads and writes the cookie."""

    secret: str = field(repr=False)
    timeout_s: float
    """How long all reads of a request together wait for the earlier requests."""
    max_age_s: float
    """How long the cookie names a request."""
    _receipts: Receipts = field(default_factory=Receipts, init=False, repr=False, compare=False)

    def _with_lost(self, header: str) -> str:
        """Returns a `Cookie` header with the values that have not arrived. See `receipts.py`."""
        for token in self._receipts.lost(header, self._is_missing):
            if self._receipts.is_repeated(token, self._is_missing):
                report_drop("cookie", LOST_ON_THE_WAY)
            header += f";{NAME}={token}"
        return header

    def _is_missing(self, header: str, token: str) -> bool:
        """Returns False also if a later or a parallel response has replaced the value."""
        lines, _, has_neighbour = self._read(header)
        newest_s = lines[0].expires_s if lines else time()
        is_newer = any(one.expires_s > newest_s for one in _verified(self.secret, token).lines)
        return is_newer and not stamps.lost_until_s(
            header, self.secret, has_neighbour=has_neighbour
        )

    def with_tokens(self, header: str, tokens: str) -> str:
        """Returns a `Cookie` header that also has the valid values of a token header."""
        values = tokens.rsplit(",", VALUES_MAX)
        if len(values) > VALUES_MAX:
            report_drop("cookie", "too many tokens")
        for token in filter(None, map(str.strip, values[-VALUES_MAX:])):
            if len(token) <= VALUE_BYTES_MAX and _verified(self.secret, token).lines:
                header += f";{NAME}={token}"
            else:
                report_drop("cookie", "a token is damaged, or was signed with another secret")
        return header

    def receive(self, header: str, session: Session) -> None:
        """Makes the reads of a new request wait for the requests that a `Cookie` header names."""
        lines, cut_until_s, has_neighbour = self._read(header)
        sessions = [
            Session.finished(line.context) if line.is_finished else Session(line.context)
            for line in lines
        ]
        lost_until_s = stamps.lost_until_s(header, self.secret, has_neighbour=has_neighbour)
        if cut_until_s > (now_s := time()) and not sessions:  # a backup without room for any
            session.follow_unknown()
        session.follow(sessions, patience_s=self.timeout_s)
        if (earlier := session.earlier) is None:
            return
        if lost_until_s > now_s:
            earlier.is_cut = True
            earlier.is_cut_recently = lost_until_s - self.max_age_s + CUT_S > now_s
        if cut_until_s > now_s:
            earlier.is_cut = earlier.is_cut_recently = True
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
        lineage = context.lineage
        if lineage and (lineage.replaced or lineage.earlier or lineage.earlier_requests):
            replaced = lineage.replaced
            context = replace(
                context, lineage=replace(lineage, earlier=(), earlier_requests=(), replaced=())
            )
        newest = f"{ceil(time() + self.max_age_s)} {context.encode()}{FINISHED * is_finished}"
        older, cut_until_s, _ = self._read(header)
        lines = [newest, *filter(None, (line.without(replaced) for line in older))]
        value = self._signed(lines, cut_until_s, TEXT_BYTES_MAX)
        return (
            f"{NAME}={value}; Max-Age={ceil(self.max_age_s)};"
            f" Path=/; HttpOnly; SameSite=Lax{'; Secure' if is_secure else ''}"
        )

    def headers(
        self,
        set_cookie: str,
        method: str,
        own: Iterable[tuple[str, str]],
        received: str,
        *,
        has_token: bool,
    ) -> list[tuple[str, str]]:
        """Returns the headers that carry the result of `extend`, out of reach of shared caches.

        They fit into the buffer of a proxy beside the application's headers. The backup shrinks
        first. Then the token gives way, then the oldest requests, and then backup and stamps. For
        a caller that may keep no cookies, backup and stamps give way first.

        Args:
            set_cookie: That result.
            method: The method of the request.
            own: The headers that the application has given the response.
            received: The `Cookie` header of the request.
            has_token: Whether the request came with a token.
        """
        own = list(own)
        sharing = sharing_of(method, own)
        if sharing is Sharing.WANTED:  # Most caches would not store a page that sets a cookie.
            report_drop("cookie", "the response is for shared caches")
            return []
        end, now_s = set_cookie.index(";"), time()
        value = {"set-cookie": set_cookie, TOKEN_HEADER: set_cookie[len(NAME) + 1 : end]}
        if sharing is Sharing.POSSIBLE:
            value["cache-control"] = "private"
        pairs = stamps.new_stamps(
            received,
            self.secret,
            now_s=now_s,
            expires_s=ceil(now_s + self.max_age_s),
            has_neighbour=self._read(received)[2],
        )
        attributes, backup_name = set_cookie[end:], _backup_name(self.secret)
        stamped = [("set-cookie", pair + attributes) for pair in pairs]
        room = room_beside(own)
        rest = room - size_of([*stamped, ("set-cookie", f"{backup_name}={attributes}")])
        headers = {}
        if received and not has_token:  # a browser
            headers = self._within(rest - BACKUP_BYTES_MIN, value, has_token=False)
        headers = headers or self._within(room, value, has_token=has_token)
        if "set-cookie" in headers:
            self._receipts.note(own, received, value[TOKEN_HEADER])
            used = size_of(headers.items())
            if used + BACKUP_BYTES_MIN <= rest:
                backup = self._backup(value[TOKEN_HEADER], min(rest, THRICE_BYTES_MAX) - used)
                # A wrapper that keeps only the first or the last cookie leaves one with the value.
                last = "set-cookie", f"{backup_name}={backup}{attributes}"
                return [*headers.items(), *stamped, last]
            if not has_token:
                report_drop("cookie", "no room for the stamps of parallel requests")
        return list(headers.items())

    def _backup(self, token: str, bytes_max: int) -> str:
        """Returns the backup. `CUT` replaces the requests that do not fit, until they expire."""
        bytes_max = min(bytes_max, BACKUP_BYTES_MAX)
        if len(whole := _abridged(token)) <= bytes_max:
            return whole
        value = _verified(self.secret, token)
        room, kept, cut_until_s = (bytes_max - BACKUP_BYTES_MIN) * 3 // 4, [], value.cut_until_s
        for line in value.lines:
            if (room := room - len(line.text) - 1) >= 0:
                kept.append(line.text)
            elif not line.text.endswith(";m="):
                cut_until_s = max(cut_until_s, line.expires_s)
        return _abridged(_encoded(self.secret, [*kept, f"{cut_until_s} {CUT}"]))

    def _within(self, room: int, headers: dict[str, str], *, has_token: bool) -> dict[str, str]:
        """Returns the cookie and the token in at most so many bytes. Empty: nothing fits."""
        headers, token = dict(headers), headers[TOKEN_HEADER]
        if len(token) <= TWICE_BYTES_MAX and size_of(headers.items()) <= room:
            return headers
        del headers["set-cookie" if has_token else TOKEN_HEADER]
        excess = size_of(headers.items()) - room
        if excess <= 0:
            report_drop("cookie", "too long for both a cookie and a token")
            return headers
        report_drop("cookie", "the headers of the response leave too little room")
        shorter = self._shortened(token, len(token) - excess)
        return {name: text.replace(token, shorter) for name, text in headers.items() if shorter}

    def _shortened(self, token: str, bytes_max: int) -> str:
        """Returns a value without its oldest requests. Empty: not even the newest one fits."""
        value = _verified(self.secret, token)
        payload_bytes = bytes_max - len(token[token.index(".") :])
        text_bytes = payload_bytes * 3 // 4 - len(f"\n{ceil(time())} {CUT}")
        return self._signed([line.text for line in value.lines], value.cut_until_s, text_bytes)

    def _signed(self, lines: list[str], cut_until_s: int, text_bytes_max: int) -> str:
        """Returns a value with as many of the first lines as fit. Empty: none fits."""
        while lines and (len(lines) > REQUESTS_MAX or len("\n".join(lines)) > text_bytes_max):
            expires_s, _, dropped = lines.pop().partition(" ")
            if not dropped.endswith(";m="):  # or later markers have replaced all that it names
                began_s = int(expires_s) - ceil(self.max_age_s)
                cut_until_s = max(cut_until_s, began_s + CUT_S)
        if not lines:
            return ""
        cut = [f"{cut_until_s} {CUT}"] if cut_until_s > time() else []
        return _encoded(self.secret, [*lines, *cut])

    def _read(self, header: str) -> tuple[tuple[_Line, ...], int, bool]:
        """Reads all our cookies. Damaged, foreign and expired ones have no entries.

        Returns:
            The entries, the newest first, the time of their `CUT`, and whether a neighbour has
            written the cookie `rendezvous`.
        """
        if NAME not in header:
            return (), 0, False
        header, now_s = f";{header}", time()
        texts, found = _find_values(header), _find_backup(self.secret)(header)
        saved = found[1] if found and len(found[1]) <= VALUE_BYTES_MAX else ""
        is_usual = len(texts) == 1 and len(texts[0]) <= VALUE_BYTES_MAX
        merge = _merged if is_usual else _merged.__wrapped__  # which keeps the cache small
        lines, cut_until_s, has_neighbour = merge(self.secret, saved, *texts)
        while lines and lines[-1].expires_s <= now_s:
            lines = lines[:-1]
        if lines and (len(texts) > VALUES_MAX or len(lines) > VALUES_MAX):
            lines, cut_until_s = lines[:VALUES_MAX], ceil(now_s) + CUT_S
        return lines, cut_until_s, has_neighbour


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
            lineage=replace(lineage, markers=kept),
        )
        return f"{self.expires_s} {context.encode()}{FINISHED * self.is_finished}"


@dataclass(frozen=True, slots=True)
class _Value:
    """The contents of a cookie."""

    lines: tuple[_Line, ...] = ()
    cut_until_s: int = 0


_NO_VALUE = _Value()


@lru_cache(maxsize=256)  # a browser sends the same cookies with each request
def _merged(secret: str, saved: str, *texts: str) -> tuple[tuple[_Line, ...], int, bool]:
    """See `BrowserCookie._read`. The entries include those that have expired."""
    texts = tuple(text for text in texts if len(text) <= VALUE_BYTES_MAX)[-VALUES_MAX:]
    ours = {text: value for text in texts if (value := _verified(secret, text)).lines}
    is_new = saved and saved not in map(_abridged, ours)
    backup = _restored(secret, saved) if is_new else _NO_VALUE
    # Our own cookie has the requests for which its backup had no room.
    cut_until_s = max(value.cut_until_s for value in ours.values() or [backup])
    lines: dict[str, _Line] = {}
    for value in (*ours.values(), backup):
        for line in value.lines:
            lines.setdefault(line.context.request_id, line)
    newest = sorted(lines.values(), key=attrgetter("expires_s"), reverse=True)
    return tuple(newest), cut_until_s, len(ours) < len(set(texts))


@lru_cache(maxsize=256)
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


def _restored(secret: str, backup: str) -> _Value:
    if not backup.isascii():
        return _Value()
    payload = backup.partition(".")[0]
    value = f"{payload}.{_signature(secret, payload)}"
    return _verified(secret, value) if hmac.compare_digest(backup, _abridged(value)) else _Value()


def _abridged(value: str) -> str:
    return value[: value.index(".") + 1 + BACKUP_DIGITS]


def _encoded(secret: str, lines: list[str]) -> str:
    payload = urlsafe_b64encode("\n".join(lines).encode()).decode().rstrip("=")
    return f"{payload}.{_signature(secret, payload)}"


@lru_cache(maxsize=16)
def _backup_name(secret: str) -> str:
    return f"{NAME}-{hmac.digest(secret.encode(), b'rendezvous-backup-1', 'sha256')[:4].hex()}"


@lru_cache(maxsize=16)
def _find_backup(secret: str) -> Callable[[str], re.Match[str] | None]:
    return re.compile(rf";\s*{_backup_name(secret)}=([^;\s]*)").search


def _signature(secret: str, payload: str) -> str:
    # The prefix tells this format from later ones, and from other uses of the secret.
    return hmac.digest(secret.encode(), f"rendezvous-cookie-1:{payload}".encode(), "sha256").hex()
