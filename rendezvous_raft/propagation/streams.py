"""Says from its headers whether a response's handler may still read and write while it is sent.

That matters twice. A read in a stream may follow news that no context
names. And a write after the headers cannot reach the caller or the user's cookie.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto

from rendezvous_raft.base.system import clock
from rendezvous_raft.context import late
from rendezvous_raft.propagation.calls import IncomingCall

QUIET_S = 0.1
"""After a pause of this length, a read in any response that has begun takes a checkpoint. The
queries of an export follow each other more closely, and must not pay a round trip each."""
_EVENTS = (
    *("text/event-stream", "multipart/mixed", "multipart/x-mixed-replace"),
    *("application/x-ndjson", "application/jsonl"),
)
_SWITCHING_PROTOCOLS, _OK, _NO_CONTENT, _BAD_REQUEST = 101, 200, 204, 400
"""Status codes. Each use of an `HTTPStatus` would run Python code."""


class Body(Enum):
    """What follows the headers of a response."""

    COMPLETE = auto()
    EARLY = auto()
    """A complete body, whose handler has succeeded so far, and still runs."""
    STREAM = auto()
    """A body whose length the application has not known."""
    EVENTS = auto()
    """A websocket, or a stream whose parts report what happens meanwhile."""


def body_of(status: int, headers: Iterable[tuple[str, str]], *, has_returned: bool = False) -> Body:
    """Returns the kind of a response, given the headers that the application has set."""
    if status == _SWITCHING_PROTOCOLS:
        return Body.EVENTS
    values = {name.lower(): value for name, value in headers}
    if _OK <= status < _NO_CONTENT and "content-length" not in values:
        is_events = values.get("content-type", "").lower().startswith(_EVENTS)
        return Body.EVENTS if is_events else Body.STREAM
    return Body.COMPLETE if has_returned or status >= _BAD_REQUEST else Body.EARLY


def note_response(call: IncomingCall, body: Body) -> None:
    """Notes that a call's headers leave, and whether its request may still write afterwards."""
    if (session := call.session) is None:
        return
    session.handling.quiet_s = 0.0 if body is Body.EVENTS else QUIET_S
    session.handling.active_s, writes = clock.monotonic(), session.writes
    has_more = writes.has_unknown or body is Body.STREAM or any(one() for one in writes.pending)
    has_more |= call.may_write and late.may_have_written(session.handling)
    # A user's POST that has not written yet may do so later, as in a dependency of FastAPI.
    is_early = body is Body.EARLY and call.is_users and not writes.has_writes
    # A page view that sends a task or a message, as for statistics, must cost no cookie.
    is_writer = call.may_write or writes.has_writes
    writes.has_unknown = body is Body.EVENTS or (is_writer and (has_more or is_early))
