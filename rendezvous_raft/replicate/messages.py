"""HTTP messages as bytes, and one exchange with the application.

aiohttp parses both directions. It does not write them: it would add headers, re-encode targets and
header values, and repeat requests.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable, Sequence
from http import HTTPStatus
from typing import NamedTuple

from aiohttp import ClientError, StreamReader
from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpProcessingError

from rendezvous_raft.config import Address
from rendezvous_raft.replicate.machine import DIGEST_BYTES, UNCHECKED

ANSWER_BYTES_MAX = 64 * 1024 * 1024
"""An answer is in memory as a whole, because its digest and its key need it."""
LINE_BYTES_MAX = 65_536
"""Of the first line and of each header, as in Python's `http.server`."""
_NOT_PASSED = frozenset(
    b"connection keep-alive proxy-authenticate proxy-authorization proxy-connection te trailer"
    b" transfer-encoding upgrade expect"
    b" rendezvous-index rendezvous-time rendezvous-seed rendezvous-read".split()
)
_GZIP = b"\x1f\x8b\x08"


class Answer(NamedTuple):
    """An answer for a client."""

    status: int
    reason: bytes
    headers: bytes
    """Whole lines, with the length of the body."""
    body: bytes
    error: str = ""
    """Empty if the answer is the application's."""

    def digest(self) -> bytes:
        """Returns the digest of status and body, without the time that a gzip header contains."""
        if self.error:
            return UNCHECKED
        body = self.body[8:] if self.body.startswith(_GZIP) else self.body
        return hashlib.blake2b(b"%d%b" % (self.status, body), digest_size=DIGEST_BYTES).digest()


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


def header_lines(headers: Sequence[tuple[bytes, bytes]], length: int | None) -> bytes:
    """Returns the end-to-end headers, and `length` as `Content-Length` if that is missing."""
    named = {
        token.strip()
        for name, value in headers
        if name.lower() == b"connection"
        for token in value.lower().split(b",")
    }
    dropped = _NOT_PASSED | (named - {b"content-length", b"host"})
    lines = [
        b"%b: %b\r\n" % (name, value) for name, value in headers if name.lower() not in dropped
    ]
    if length is not None and all(name.lower() != b"content-length" for name, _ in headers):
        lines.append(b"Content-Length: %d\r\n" % length)
    return b"".join(lines)


def stamped(message: bytes, **numbers: int) -> bytes:
    """Returns a request with a header `Rendezvous-Name` for each number."""
    head, _, body = message.partition(b"\r\n\r\n")
    added = "".join(f"\r\nRendezvous-{name.title()}: {value}" for name, value in numbers.items())
    return b"".join((head, added.encode(), b"\r\nConnection: close\r\n\r\n", body))


def has_path(message: bytes, beginnings: Iterable[str]) -> bool:
    """Returns whether the target of a request begins with one of these texts."""
    return message.startswith(tuple(map(str.encode, beginnings)), message.find(b" ") + 1)


async def exchange(
    address: Address, message: bytes, *, timeout_s: float, is_patient: bool = False
) -> Answer:
    """Sends a request once, on a new connection, and returns the answer.

    Args:
        address: of the application.
        message: from `stamped`.
        timeout_s: time for the head of the answer, and again for its body.
        is_patient: waits for the head as long as the connection is open.

    Raises:
        Unanswered: see there.
        OSError: no connection was made, or the time is over.
    """
    loop = asyncio.get_running_loop()
    is_head = message.startswith(b"HEAD ")
    protocol = ResponseHandler(loop)
    protocol.set_response_params(
        skip_payload=is_head,
        read_until_eof=True,
        auto_decompress=False,
        max_line_size=LINE_BYTES_MAX,
        max_field_size=LINE_BYTES_MAX,
    )
    try:
        async with asyncio.timeout(None if is_patient else timeout_s):
            transport, _ = await loop.create_connection(
                lambda: protocol, address.host, address.port
            )
            transport.write(message)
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
        if protocol.transport is not None:
            protocol.transport.abort()
    length = None if is_head or head.code in {204, 304} else len(body)
    reason = head.reason.encode(errors="surrogateescape")
    return Answer(head.code, reason, header_lines(head.raw_headers, length), body)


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
