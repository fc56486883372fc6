"""Ends a request's waits before its caller gives up.

A call that times out because Rendezvous has waited would have succeeded without Rendezvous. So the
waits of a call may take only a share of the time that its caller has left. `context/deadline.py`
stores that time.

For example, a gRPC call has a deadline of 1 s, and the handler's first read finds a stuck replica.
The read waits for 0.6 s, which leaves the handler 0.4 s. If the handler had worked for 0.5 s first,
the read would wait for 0.3 s.
"""

from __future__ import annotations

import math

from rendezvous_raft.context import Session, current_session
from rendezvous_raft.context.deadline import seconds_to_deadline
from rendezvous_raft.system import clock

OPEN_SHARE = 0.6
"""The share for waits that fail open. The handler needs the rest, to finish its work."""
CLOSED_SHARE = 0.9
"""The share for waits that fail closed. Their handler only has to report the error."""
STEP_S_MIN = 0.05
"""`within_deadline` stops halving here, because even a healthy server needs some time."""


def allowance_s(session: Session, spent_s: float, *, proceeds: bool) -> float:
    """Returns how long a request's waits may take in total, if they have taken `spent_s` so far.

    `proceeds` says that the waits fail open: the read goes ahead without evidence at their end.
    The result is infinite if no caller is known to wait.
    """
    return (OPEN_SHARE if proceeds else CLOSED_SHARE) * (seconds_to_deadline(session) + spent_s)


def within_deadline(timeout_s: float) -> float:
    """Shortens the timeout for a server that the current request can do without, if necessary.

    It halves the timeout, so that few different values result. Connections to a primary are set up
    for one timeout each.
    """
    if (session := current_session()) is not None:
        allowed_s = max(allowance_s(session, 0.0, proceeds=True), STEP_S_MIN)
        while timeout_s > allowed_s:
            timeout_s /= 2
    return timeout_s


def search_end_s() -> float:
    """Returns the monotonic time at which a request gives up a question to the primary.

    A search for the primary has many round trips, and may try several servers. They can add up to
    more than the caller has left, although `within_deadline` has shortened the timeout of each.
    """
    if (session := current_session()) is None:
        return math.inf
    return clock.monotonic() + max(allowance_s(session, 0.0, proceeds=True), STEP_S_MIN)
