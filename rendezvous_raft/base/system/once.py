"""Remembers which problems a process has logged, so that each one appears in the log once.

Code inside an application meets the same problem in every request, until an operator acts. A metric
counts each occurrence, and the log explains the first one. Most callers use `Logger.warn_once`.
"""

from __future__ import annotations

import math
from collections.abc import Hashable

from rendezvous_raft.base.system.clock import monotonic

CAUSES_MAX = 1_000
"""The causes of one kind that a process reports, which bounds its memory and its log."""
HOUR_S = 3_600.0

_reported: dict[Hashable, tuple[float, set[Hashable]]] = {}
"""For each kind of problem: when the process forgets its causes, and those causes."""


def is_first(
    kind: Hashable, *cause: Hashable, causes_max: int = CAUSES_MAX, hourly: bool = False
) -> bool:
    """Notes a problem, and returns whether the caller should log it.

    It takes no lock, so a race between two threads can repeat a line.

    Args:
        kind: A constant, such as the text of the warning.
        cause: What tells this problem from others of its kind, such as the name of a server.
        causes_max: How many causes of this kind to report. Further causes return False.
        hourly: Whether to report the causes of this kind again after an hour.
    """
    now_s = monotonic()
    until_s, causes = _reported.get(kind, (-math.inf, set()))
    if now_s >= until_s:
        _, causes = _reported[kind] = (now_s + HOUR_S if hourly else math.inf), set()
    if cause in causes or len(causes) >= causes_max:
        return False
    causes.add(cause)
    return True


forget = _reported.clear
"""Lets every problem be reported again. Tests call it."""
