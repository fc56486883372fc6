"""One connection to any of our HTTP ports, with a limit on the head of each request.

aiohttp limits each header and the number of headers, but not their total size. Without that limit,
a caller could make a process keep many megabytes for each connection before any handler runs.
"""

from __future__ import annotations

import asyncio
from typing import Any

from aiohttp import EMPTY_PAYLOAD, StreamReader, web
from aiohttp.http_exceptions import BadHttpMessage

from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.protocol.hooks import HEAD_BYTES_MAX, HEADER_BYTES_MAX, LINE_BYTES_MAX, PATHS

_START_BYTES = 64
"""Enough for a method and the path of a hook."""


class HeadLimit:
    """Wraps aiohttp's parser, and refuses a head that is still incomplete after `bytes_max`."""

    def __init__(self, parser: object, bytes_max: int) -> None:
        self.start = b""
        """The first bytes of the head that is arriving."""
        self._parser: Any = parser
        self._bytes_max = bytes_max
        self._head_bytes = 0
        self._body: StreamReader = EMPTY_PAYLOAD

    def __getattr__(self, name: str) -> object:
        return getattr(self._parser, name)

    def feed_data(self, received: bytes) -> object:
        """Returns what the parser returns. Raises `HttpProcessingError`, as the parser does."""
        if self._head_bytes <= self._bytes_max:
            if self._body.is_eof():
                self._head_bytes += len(received)
                self.start += received[: _START_BYTES - len(self.start)]
            parsed = self._parser.feed_data(received)
            if requests := parsed[0]:
                self._head_bytes, self.start, self._body = 0, b"", requests[-1][1]
            if self._head_bytes <= self._bytes_max:
                return parsed
        raise BadHttpMessage(f"its headers have more than {self._bytes_max} bytes")


class HttpConnection(web.RequestHandler):
    """A connection to a node, a gateway, a monitor or a scaler."""

    def __init__(self, server: web.Server) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            auto_decompress=False,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
            access_log=None,  # type: ignore[arg-type]
        )
        self._parser = HeadLimit(self._parser, HEAD_BYTES_MAX)  # type: ignore[assignment]

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answers a request that cannot be parsed, without a traceback in the log.

        A hook answers 503, because its headers come from the proxy's client (`protocol/hooks.py`).
        """
        if status != 400:
            return super().handle_error(request, status, exc, message)
        is_hook = getattr(self._parser, "start", b"").partition(b" ")[2].startswith(PATHS)
        cause = (message or "").partition("\n")[0].rstrip(":.")
        failure = {
            "code": InvalidArgument.code,
            "message": f"cannot parse the request: {cause:.200}",
            "definite": True,
            "retryable": False,
            "details": {},
        }
        response = web.json_response(failure, status=503 if is_hook else 400)
        response.force_close()
        return response
