"""Notices the writes that no response can name, so that responses ask for checkpoints.

- A write outside of any request may have been made for one, as by a worker behind a `queue.Queue`.
  So each request that was running meanwhile may have unknown writes.
- A write after its request's response is too late for that response. The warning names the place,
  and the process asks for checkpoints after all further requests that may write.

`propagation/streams.py` calls `may_have_written` when a response begins.
"""

from __future__ import annotations

import math

from rendezvous_raft.base.system import Logger, clock, once
from rendezvous_raft.context.handling import Handling

PLACES_MAX = 100
"""Places in the code of which a process warns."""
LATE_WRITE = (
    "The code at %s writes in the name of the request %s, which has ended or responded. Its caller"
    " may miss this write. If a task writes for several requests, bind each piece of work to its"
    " own; see docs/servers-and-agents.md"
)

_log = Logger(__name__)
_written_s = -math.inf
"""When code without a running request last wrote. Infinite after a write that came too late."""


def note_write(request_id: str, handling: Handling, *, is_announced: bool) -> None:
    """Notes a write of code whose `handling.quiet_s` is set: it has no response to wait for."""
    global _written_s  # noqa: PLW0603 - a fact about the whole process
    _written_s = max(_written_s, clock.monotonic())
    if (handling.has_ended or handling.quiet_s) and not is_announced:
        from rendezvous_raft.base.system.callers import place_in_application  # noqa: PLC0415 - rare

        _written_s = math.inf
        if once.is_first(LATE_WRITE, place := place_in_application(), causes_max=PLACES_MAX):
            _log.warning(LATE_WRITE, place, request_id)


def may_have_written(handling: Handling) -> bool:
    """Returns whether other code of this process may have written for a request, or will."""
    return _written_s >= handling.began_s


def forget() -> None:
    """Returns to the state of a new process, for tests."""
    global _written_s  # noqa: PLW0603
    _written_s = -math.inf
