"""Computes the space for Rendezvous's headers in a response, and for its cookies in a request.

Servers and proxies refuse headers that are too large, and Rendezvous must not cause that. Only
uWSGI tells the application its limit. For other servers, this module assumes the usual default. If
the application's own headers exceed a default, the operator must have raised the limit, so the
module doubles the limit until they fit. For example, 7 KiB of other cookies leave 1 KiB, and 10 KiB
leave 6 KiB.

`combined` orders the headers. Some wrappers around an application keep only the first or the last
`Set-Cookie` header, and that one must be the application's.

The HTTP middleware and `cookie.py` use this module before they add headers. Throughout, `own` means
the headers that the application has given its response.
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
"""How far a header may exceed the default limit before the limit is assumed to be raised.

Each server measures a header slightly differently.
"""
FORM_HEADERS_BYTES = 256
"""How much larger a form's POST is than the next GET, due to headers such as `Origin`."""
SERVER_HEADERS_BYTES = 256
"""Space for the status line, and for headers that the server adds later, such as `Date`."""
REPEATED_BYTES_MAX = 1_024
"""A longer application cookie is not repeated, to leave space for headers that wrappers add."""


class RequestSize(NamedTuple):
    """What a request takes in the buffer of its server."""

    total_bytes: int = 0
    """The headers and CGI variables. They are measured only if `buffer_bytes` limits them."""
    cookies: str = ""
    """The `Cookie` header, which is a part of the total."""
    buffer_bytes: int = 0
    """The `buffer-size` of uWSGI. 0: another server, which limits only each single header."""

    def may_lack_space(self, cookie_bytes: int, names: Collection[str]) -> bool:
        """Returns whether the browser's previous request may have had no space for a cookie."""
        if not self.buffer_bytes and len(self.cookies) < COOKIE_HEADER_BYTES // 2:
            return False  # Nearly all requests end here, before their cookies are parsed.
        form = RequestSize(self.total_bytes + FORM_HEADERS_BYTES, self.cookies, self.buffer_bytes)
        return form.space_for_cookies((), names) < cookie_bytes

    def space_for_cookies(self, own: Iterable[tuple[str, str]], names: Collection[str]) -> int:
        """Returns the bytes that Rendezvous's cookies can take if the browser repeats this request.

        Args:
            own: The application's headers of the response, which may set further cookies.
            names: The names of Rendezvous's cookies.
        """
        pairs = self.cookies.split(";")
        pairs += (text.partition(";")[0] for name, text in own if name.lower() == "set-cookie")
        sizes = {one.partition("=")[0].strip(): len(one.strip()) + len("; ") for one in pairs}
        others = sum(size for name, size in sizes.items() if name not in names)
        limit = COOKIE_HEADER_BYTES
        while limit + ESTIMATE_ERROR_BYTES < max(others, len(self.cookies)):  # a raised limit
            limit *= 2
        if self.buffer_bytes:
            limit = min(limit, self.buffer_bytes - (self.total_bytes - len(self.cookies)))
        return limit - others


def uwsgi_buffer_bytes(request: Collection[str]) -> int:
    """Returns the `buffer-size` of the uWSGI that serves an environment or scope. 0: no uWSGI."""
    default = REQUEST_BUFFER_BYTES if "uwsgi.version" in request else 0
    size = getattr(sys.modules.get("uwsgi"), "buffer_size", None)
    return size if isinstance(size, int) else default


def combined(
    own: Sequence[tuple[str, str]], added: Sequence[tuple[str, str]]
) -> list[tuple[str, str]]:
    """Returns all headers, so that the first and the last cookie stay those of the application.

    A single cookie must then appear twice, which changes nothing for a browser. Without space for
    that, it comes last, because a wrapper that builds a dictionary keeps the last header.
    """
    indexes = _cookie_indexes(own) if added else []
    if not (indexes and _cookie_indexes(added)):  # At most one side sets a cookie.
        return [*own, *added]
    last = indexes[-1]
    space = min(space_beside(own) - size_of(added), REPEATED_BYTES_MAX)
    if len(indexes) == 1 and size_of([own[last]]) <= space:
        return [*own, *added, own[last]]
    return [*own[:last], *own[last + 1 :], *added, own[last]]


def space_beside(own: Iterable[tuple[str, str]]) -> int:
    """Returns how many bytes of headers fit into a response beside those of the application."""
    used, limit = size_of(own), PROXY_BUFFER_BYTES
    while limit < used:  # The application's headers alone need a larger buffer.
        limit *= 2
    return limit - used - SERVER_HEADERS_BYTES


def size_of(headers: Iterable[tuple[str, str]]) -> int:
    """Returns the bytes that headers take in HTTP/1.1."""
    return len("".join([f"{name}: {value}\r\n" for name, value in headers]))


def _cookie_indexes(headers: Sequence[tuple[str, str]]) -> list[int]:
    return [index for index, (name, _) in enumerate(headers) if name.lower() == "set-cookie"]
