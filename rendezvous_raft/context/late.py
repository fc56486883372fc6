"""Reports a write in the name of a request that has ended.

A task that a request starts keeps that request, so its reads and messages cover what the request
has written. But the response has left without the task's later writes. And if the task writes for
other requests, as a worker behind a queue does, their reads do not wait. Only the application knows
which request a task serves, so the warning names the place in its code.
"""

from __future__ import annotations

from rendezvous_raft.system import Logger, once
from rendezvous_raft.system.callers import place_in_application

PLACES_MAX = 100
"""Places in the code of which a process warns."""
LATE_WRITE = (
    "The code at %s writes in the name of the request %s, which has ended. Neither its caller nor"
    " other requests wait for this write. If a task writes for several requests, bind each piece"
    " of work to its own; see docs/servers-and-agents.md"
)

_log = Logger(__name__)


def report_late_write(request_id: str) -> None:
    """Warns once of each place in the application that makes such a write."""
    if once.is_first(LATE_WRITE, place := place_in_application(), causes_max=PLACES_MAX):
        _log.warning(LATE_WRITE, place, request_id)
