"""Fits our headers into a response, and our cookies into the next request.

A proxy limits the size of all headers. And some wrappers around an application keep only one header
of each name, either the first or the last. Neither may cost the application its own cookie.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

PROXY_BUFFER_BYTES = 4_096
"""By default, nginx turns a response with more bytes of headers into the status 502."""
REQUEST_BUFFER_BYTES = 4_096
"""By default, uWSGI refuses a request with more bytes of headers and CGI variables."""
COOKIE_HEADER_BYTES = 8_190 - len("Cookie: \r\n")
"""By default, gunicorn, nginx and Apache refuse a request with more bytes of cookies."""
ESTIMATE_ERROR_BYTES = 64
"""These servers count a header differently, so a slightly longer one proves no higher limit."""
FORM_HEADERS_BYTES = 256
"""What a form's request has beyond that of the next page, such as `DataIdentity` and `Content-Type`."""
SERVER_HEADERS_BYTES = 256
"""Room for the status line, and for headers that the server adds later, such as `Date`."""
REPEATED_BYTES_MAX = 1_024
"""A longer cookie of the application is not repeated, because wrappers need room as well."""


class RequestSize(NamedTuple):
    """What a request takes in the buffer of its server."""

    total_bytes: int = 0
    """Its headers and CGI variables. They are measured only if `buffer_bytes` limits them."""
    cookies: str = ""
    """Its `Cookie` header, which is a part of the total."""
    buffer_bytes: int = 0
    """The `buffer-size` of uWSGI. 0: another server, which limits only each single header."""

    def may_lack_space(self, cookie_bytes: int, ours: Collection[str]) -> bool:
        """Returns whether the browser's previous request may have had no room for a cookie."""
        if not self.buffer_bytes and len(self.cookies) < COOKIE_HEADER_BYTES // 2:
            return False  # Nearly all requests end here, before their cookies are parsed.
        form = RequestSize(self.total_bytes + FORM_HEADERS_BYTES, self.cookies, self.buffer_bytes)
        return form.space_for_cookies((), ours) < cookie_bytes

    def space_for_cookies(self, own: Iterable[tuple[str, str]], ours: Collection[str]) -> int:
        """Returns how many bytes our cookies can take if the browser repeats this request.

        Args:
            own: The application's headers of the response, which may set further cookies.
            ours: The names of our cookies.
        """
        pairs = self.cookies.split(";")
        pairs += (text.partition(";")[0] for name, text in own if name.lower() == "set-cookie")
        sizes = {one.partition("=")[0].strip(): len(one.strip()) + len("; ") for one in pairs}
        others = sum(size for name, size in sizes.items() if name not in ours)
        limit = COOKIE_HEADER_BYTES
        while limit + ESTIMATE_ERROR_BYTES < max(others, len(self.cookies)):  # It has been raised.
            limit *= 2
        if self.buffer_bytes:
            limit = min(limit, self.buffer_bytes - (self.total_bytes - len(self.cookies)))
        return limit - others


def uwsgi_buffer_bytes(request: Collection[str]) -> int:
    """Returns the `buffer-size` of the uWSGI that runs this process, or else the default."""
    default = REQUEST_BUFFER_BYTES if "uwsgi.version" in request else 0
    size = getattr(sys.modules.get("uwsgi"), "buffer_size", None)
    return size if isinstance(size, int) else default


def combined(
    own: Sequence[tuple[str, str]], ours: Sequence[tuple[str, str]]
) -> list[tuple[str, str]]:
    """Returns all headers, so that the first and the last cookie stay those of the application.

    A single cookie must then appear twice, which changes nothing for a browser. Without room for
    that, it comes last, because a wrapper that builds a dictionary keeps the last header.
    """
    if not (ours and (places := _cookie_places(own)) and _cookie_places(ours)):
        return [*own, *ours]
    last = places[-1]
    space = min(space_beside(own) - size_of(ours), REPEATED_BYTES_MAX)
    if len(places) == 1 and size_of([own[last]]) <= space:
        return [*own, *ours, own[last]]
    return [*own[:last], *own[last + 1 :], *ours, own[last]]


def space_beside(own: Iterable[tuple[str, str]]) -> int:
    """Returns how many bytes of headers we can add to those of the application."""
    used, limit = size_of(own), PROXY_BUFFER_BYTES
    while limit < used:  # The response needs a larger buffer even without us.
        limit *= 2
    return limit - used - SERVER_HEADERS_BYTES


def size_of(headers: Iterable[tuple[str, str]]) -> int:
    """Returns the bytes that headers take in HTTP/1.1."""
    return len("".join([f"{name}: {value}\r\n" for name, value in headers]))


def _cookie_places(headers: Sequence[tuple[str, str]]) -> list[int]:
    return [place for place, (name, _) in enumerate(headers) if name.lower() == "set-cookie"]
