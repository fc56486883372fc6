"""Remembers when the caller of a request gives up, and tells the services that it calls in turn.

gRPC sends a call's deadline itself. For HTTP, the instrumented clients put their timeout into a
header. `tracking/call_deadlines.py` ends the waits of the called service in time.

The header has a duration, and no point in time, so no two clocks are compared.
"""
# ruff: noqa: SLF001 - the public members of `Session` are frozen

from __future__ import annotations

import math

from rendezvous_raft.context.session import Session
from rendezvous_raft.context.value import Headers, header_pairs
from rendezvous_raft.system import clock

TIMEOUT_HEADER = "rendezvous-timeout"
"""How many milliseconds the caller waits for the response."""
TIMEOUT_HEADERS = (TIMEOUT_HEADER, "x-envoy-expected-rq-timeout-ms")
"""The headers that a service reads. Envoy, and so Istio, sends the second one."""
DIGITS_MAX = 9
"""A longer value means more than ten days, which limits no wait."""
_NAMES = frozenset({*TIMEOUT_HEADERS, *map(str.encode, TIMEOUT_HEADERS)})


def note_timeout(session: Session, timeout_s: float) -> None:
    """Notes that the caller waits at most this long from now on."""
    progress = session._progress
    progress.deadline_s = min(progress.deadline_s, clock.monotonic() + timeout_s)


def read_timeout(session: Session, headers: Headers) -> None:
    """Notes the timeout among a call's headers. Ignores a value that is no positive number."""
    for name, value in header_pairs(headers):
        if name.lower() in _NAMES and isinstance(value, str | bytes):
            digits = value.strip()
            if len(digits) <= DIGITS_MAX and digits.isascii() and digits.isdigit() and int(digits):
                note_timeout(session, int(digits) / 1_000)


def end_deadline(session: Session | None) -> None:
    """Notes that an HTTP response has begun, which is all that the caller's timeout covers.

    The deadline of gRPC covers a whole stream of responses, so it ends only with its session.
    """
    if session is not None:
        session._progress.deadline_s = math.inf


def seconds_to_deadline(session: Session) -> float:
    """Returns how long the caller still waits. The result is infinite if no caller is known to.

    Work that outlasts its call, the start of its response or the deadline need not hurry.
    """
    progress = session._progress
    left_s = progress.deadline_s - clock.monotonic()
    return left_s if left_s > 0 and not progress.has_ended else math.inf


def timeout_headers(session: Session, timeout_s: object = None) -> dict[str, str]:
    """Returns the header for a call whose client has this timeout, or no header without a limit.

    The request's own deadline also limits the call, so that a chain of services answers in time.
    A timeout that is no positive number counts as none.
    """
    left_s = seconds_to_deadline(session)
    if isinstance(timeout_s, int | float) and timeout_s > 0:
        left_s = min(left_s, timeout_s)
    return (
        {TIMEOUT_HEADER: str(math.ceil(left_s * 1_000))} if left_s * 1_000 < 10**DIGITS_MAX else {}
    )
