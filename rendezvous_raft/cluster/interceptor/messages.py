"""HTTP messages as bytes, and one exchange with the application.

aiohttp parses both directions. It does not write them: it would add headers, re-encode targets and
header values, and repeat requests.
"""

from __future__ import annotations

import asyncio
import gzip
import io
import re
import time
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple

from aiohttp import ClientError, StreamReader
from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpProcessingError

from rendezvous_raft.base.settings.addresses import Address

ANSWER_BYTES_MAX = 64 * 1024 * 1024
"""An answer is in memory as a whole, because its digest and its key need it."""
LINE_BYTES_MAX = 65_536
"""Of the first line and of each header, as in Python's `http.server`."""
HEADERS_MAX = 1_000
SPARE_S_MAX = 0.25
"""Far less than the time after which servers close a silent connection."""
_NOT_PASSED = frozenset(
    b"connection keep-alive proxy-authenticate proxy-authorization proxy-connection"
    b" te trailer transfer-encoding upgrade expect"  # codespell:ignore
    b" rendezvous-index rendezvous-time rendezvous-seed rendezvous-read".split()
)
_GZIP = b"\x1f\x8b\x08"
_DEFLATE = re.compile(rb"^content-encoding: *deflate\r$", re.IGNORECASE | re.MULTILINE)
_VALIDATORS = re.compile(rb"^(?:etag|location|lock-token):.*\n", re.IGNORECASE | re.MULTILINE)
"""Headers with values that a client sends back in later requests."""
_PRECONDITIONS = re.compile(rb"\r\nif-(?:match|unmodified-since):[^\r]*", re.IGNORECASE)


class Answer(NamedTuple):
    """An answer for a client."""

    status: int
    reason: bytes
    headers: bytes
    """Whole lines, with the length of the body."""
    body: bytes
    error: str = ""
    """Empty if the answer is the application's."""

    @property
    def is_compressed(self) -> bool:
        """Whether the body is in the format gzip or deflate."""
        return self.body.startswith(_GZIP) or bool(_DEFLATE.search(self.headers))

    def content(self, *, with_validators: bool, bytes_max: int = ANSWER_BYTES_MAX) -> bytes:
        """Returns what the replicas compare: the decompressed body, after some headers.

        A gzip header contains a time, and Django adds random padding to it.
        """
        body = self.body
        with suppress(OSError, EOFError, zlib.error):  # then the bytes themselves are compared
            if body.startswith(_GZIP):
                body = gzip.GzipFile(fileobj=io.BytesIO(body)).read(bytes_max)
            elif self.is_compressed:
                # Some servers omit the zlib header (RFC 9110, section 8.4.1.2).
                has_header = int.from_bytes(body[:2]) % 31 == 0 and body[:1] and body[0] & 15 == 8
                window = zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS
                body = zlib.decompressobj(window).decompress(body, bytes_max)
        lines = _VALIDATORS.findall(self.headers) if with_validators else []
        return b"".join((*lines, body[:bytes_max]))


class Refusal(Exception):
    """The interceptor answers instead of the application."""

    def __init__(self, status: int, code: str, text: str) -> None:
        super().__init__(text)
        body = f"{text}\n".encode(errors="replace")
        headers = (
            f"Content-Type: text/plain; charset=utf-8\r\nContent-Length: {len(body)}\r\n"
            f"X-Content-Type-Options: nosniff\r\nRendezvous-Error: {code}\r\n"
        ) + ("Retry-After: 1\r\n" if status == 503 else "")
        reason = HTTPStatus(status).phrase.encode()
        self.answer = Answer(status, reason, headers.encode(), body, code)


class Unanswered(Exception):
    """The application closed the connection before a whole answer, or did not speak HTTP."""


def end_to_end(headers: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Returns the headers that a proxy passes on."""
    named = {
        token.strip()
        for name, value in headers
        if name.lower() == b"connection"
        for token in value.lower().split(b",")
    }
    dropped = _NOT_PASSED | (named - {b"content-length", b"host"})
    return [header for header in headers if header[0].lower() not in dropped]


def header_lines(headers: Sequence[tuple[bytes, bytes]], length: int | None) -> bytes:
    """Returns headers as lines, and `length` as `Content-Length` if that is missing."""
    lines = [b"%b: %b\r\n" % header for header in headers]
    if length is not None and all(name.lower() != b"content-length" for name, _ in headers):
        lines.append(b"Content-Length: %d\r\n" % length)
    return b"".join(lines)


def with_client(headers: Sequence[tuple[bytes, bytes]], client: str) -> list[tuple[bytes, bytes]]:
    """Returns the headers with the client's address at the end of the lists of proxies.

    `Forwarded` is not begun if an earlier proxy has only used `X-Forwarded-For`. An application
    that prefers it would take that proxy for the client.
    """
    names = {name.lower() for name, _ in headers}
    added = {b"X-Forwarded-For": client}
    if b"forwarded" in names or b"x-forwarded-for" not in names:
        added[b"Forwarded"] = f'for="[{client}]"' if ":" in client else f"for={client}"
    result = list(headers)
    for name, own in added.items():
        earlier = [value for found, value in result if found.lower() == name.lower()]
        result = [header for header in result if header[0].lower() != name.lower()]
        result.append((name, b", ".join((*filter(None, earlier), own.encode()))))
    return result


def stamped(message: bytes, **numbers: int) -> bytes:
    """Returns a request with a header `Rendezvous-Name` for each number."""
    head, _, body = message.partition(b"\r\n\r\n")
    added = "".join(f"\r\nRendezvous-{name.title()}: {value}" for name, value in numbers.items())
    return b"".join((head, added.encode(), b"\r\nConnection: close\r\n\r\n", body))


def unconditional(message: bytes) -> bytes | None:
    """Returns a request without `If-Match` and `If-Unmodified-Since`, or None if it has neither."""
    end = message.find(b"\r\n\r\n")
    head, count = _PRECONDITIONS.subn(b"", message[:end])
    return head + message[end:] if count else None


def has_path(message: bytes, beginnings: Iterable[str]) -> bool:
    """Returns whether the target of a request begins with one of these texts."""
    return message.startswith(tuple(map(str.encode, beginnings)), message.find(b" ") + 1)


class Spare:
    """A connection that is opened for the next request while the application executes one.

    The application then gets that request as soon as it has answered. Close the spare before any
    other exchange: a server with one thread waits on it.
    """

    def __init__(self) -> None:
        self.is_wanted = False
        self._protocol: ResponseHandler | None = None
        self._opened_s = 0.0

    async def open(self, address: Address) -> None:
        """Connects, if that is wanted and quick."""
        if self.is_wanted:
            self._opened_s = time.monotonic()
            with suppress(OSError):
                async with asyncio.timeout(SPARE_S_MAX):
                    self._protocol = await _connect(address)

    def take(self) -> ResponseHandler | None:
        """Returns the connection, unless the application may have given it up."""
        protocol, is_fresh = self._protocol, time.monotonic() < self._opened_s + SPARE_S_MAX
        if protocol is not None and protocol.is_connected() and is_fresh:
            self._protocol = None
            return protocol
        self.close()
        return None

    def close(self) -> None:
        """Closes the connection, if there is one."""
        if self._protocol is not None:
            self._protocol.close()
            self._protocol = None


async def exchange(
    address: Address,
    message: bytes,
    *,
    timeout_s: float,
    is_patient: bool = False,
    spare: Spare | None = None,
) -> Answer:
    """Sends a request once, on a new connection, and returns the answer.

    Args:
        address: of the application.
        message: from `stamped`.
        timeout_s: time for the head of the answer, and again for its body.
        is_patient: waits for the head as long as the connection is open.
        spare: may have the connection, and gets the next one.

    Raises:
        Unanswered: see there.
        OSError: no connection was made, or the time is over.
    """
    is_head = message.startswith(b"HEAD ")
    protocol = spare.take() if spare else None
    try:
        async with asyncio.timeout(None if is_patient else timeout_s):
            if protocol is None:
                protocol = await _connect(address)
            if protocol.transport is None:
                raise Unanswered("the connection was closed at once")
            protocol.set_response_params(
                skip_payload=is_head,
                read_until_eof=True,
                auto_decompress=False,
                max_line_size=LINE_BYTES_MAX,
                max_field_size=LINE_BYTES_MAX,
                max_headers=HEADERS_MAX,
            )
            protocol.transport.write(message)
            if spare:
                await spare.open(address)
            head, payload = await protocol.read()
            while head.code < 200:
                head, payload = await protocol.read()
        if head.headers.get("Content-Type", "").lower().startswith("text/event-stream"):
            raise _not_passed("stream", "an event stream")
        body = await _read(payload, timeout_s, has_length="Content-Length" in head.headers)
    except (ClientError, HttpProcessingError) as error:
        raise Unanswered(type(error).__name__) from None
    except Refusal as refusal:
        return refusal.answer
    finally:
        if protocol is not None and protocol.transport is not None:
            protocol.transport.abort()
    length = None if is_head or head.code in {204, 304} else len(body)
    reason = head.reason.encode(errors="surrogateescape")
    return Answer(head.code, reason, header_lines(end_to_end(head.raw_headers), length), body)


async def _connect(address: Address) -> ResponseHandler:
    loop = asyncio.get_running_loop()
    _, protocol = await loop.create_connection(
        lambda: ResponseHandler(loop), address.host, address.port
    )
    return protocol


async def _read(payload: StreamReader, timeout_s: float, *, has_length: bool) -> bytes:
    body = bytearray()
    try:
        async with asyncio.timeout(timeout_s):
            while chunk := await payload.readany():
                body += chunk
                if len(body) > ANSWER_BYTES_MAX:
                    raise _not_passed("answer_too_large", f"more than {ANSWER_BYTES_MAX} bytes")
    except TimeoutError:
        if has_length or not body:
            raise
        raise _not_passed("stream", f"a stream that did not end within {timeout_s:g} s") from None
    return bytes(body)


def _not_passed(code: str, what: str) -> Refusal:
    text = f"the application got the request and answered with {what}, which cannot be replicated"
    return Refusal(502, code, text)
