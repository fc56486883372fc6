"""Reports a write in the name of a request that has ended.

A task that a request starts keeps that request, so its reads and messages cover what the request
has written. But the response has left without the task's later writes. And if the task writes for
other requests, as a worker behind a queue does, their reads do not wait. Only the application knows
which request a task serves, so the warning names the place in its code.
"""

from __future__ import annotations

import inspect
import logging
import sysconfig
from functools import cache
from pathlib import Path

PLACES_MAX = 100
"""Places in the code of which a process warns."""
LATE_WRITE = (
    "%s writes in the name of the request %s, which has ended. Neither its caller nor other"
    " requests wait for this write. If a task writes for several requests, bind each piece of"
    " work to its own; see docs/servers-and-agents.md"
)

_log = logging.getLogger(__name__)
_reported: set[str] = set()


def report_late_write(request_id: str) -> None:
    """Warns once of each place in the application that makes such a write."""
    if len(_reported) < PLACES_MAX and (place := _place()) not in _reported:
        _reported.add(place)
        _log.warning(LATE_WRITE, place, request_id)


def _place() -> str:
    """Returns the innermost line on the stack that belongs to no installed library."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_filename.startswith(_libraries()):
        frame = frame.f_back
    return "A task" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


@cache
def _libraries() -> tuple[str, ...]:
    installed = map(sysconfig.get_path, ("stdlib", "purelib", "platlib"))
    return ("<frozen", *(f"{one}/" for one in (Path(__file__).parents[1], *installed)))
