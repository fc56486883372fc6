"""Tells a service that has written nothing from a service that does not report its writes.

An instrumented service answers a call that has a context in one of two ways: with the context, if
it has something to add, or else with the header `rendezvous-writes: none`. Any other answer comes
from software that may have written without a marker, and so does a call that gets no answer at all.
The caller's later reads then need all that was committed until that moment.

HTTP promises that a GET changes nothing, so its answer needs no such header. That keeps the reads
from a search engine or another datastore on the private network free.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.propagation.cookie import NAME, TOKEN_HEADER

WRITES_HEADER = "rendezvous-writes"
NO_WRITES = (WRITES_HEADER, "none")

_READING_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "QUERY"})
_GATEWAY_ERRORS = frozenset({502, 503, 504})
"""The statuses with which a proxy says that the service behind it has not answered."""
_sets_cookie = re.compile(rf"(^|, ?){NAME}[\w.-]*=").search


def reports_writes(headers: Iterable[tuple[str, object]]) -> bool:
    """Returns whether an answer names all that the called service has written."""
    return any(name.lower() in {CONTEXT_HEADER, WRITES_HEADER} for name, _ in headers)


def hides_writes(
    method: str, status: int | None, headers: Iterable[tuple[str, str]], *, had_context: bool
) -> bool:
    """Returns whether the server of an HTTP call may have written more than its answer names.

    Args:
        method: The method of the call.
        status: The status of the answer. None: the call has failed without one.
        headers: The headers of the answer.
        had_context: Whether the call went to one of the application's own hosts. Another host shows
            that it belongs to the application by setting Rendezvous's token or cookie.
    """
    headers = [(name.lower(), value) for name, value in headers]
    if had_context and reports_writes(headers):
        return False
    may_write = method.upper() not in _READING_METHODS
    if status is None or status in _GATEWAY_ERRORS:
        return had_context or may_write
    return (had_context and may_write) or any(
        name == TOKEN_HEADER or (name == "set-cookie" and _sets_cookie(value))
        for name, value in headers
    )
