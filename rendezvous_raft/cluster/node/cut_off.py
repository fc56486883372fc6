"""Sends blocked waits back to their callers while this node is cut off from its cluster.

Such a node still answers what it can: a wait whose branches are closed, and a wait that a close
through this node releases early. But it learns of no other close. Only the caller can find out
whether it reaches a better node, so each wait says how long it wants to stay.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from rendezvous_raft import errors
from rendezvous_raft.cluster.node.conditions import Waiter
from rendezvous_raft.cluster.node.ports import Clock, Replicator
from rendezvous_raft.protocol.slices import Alarms, Slicer, copy_of


def cut_off_error(reason: str) -> errors.NoLeader:
    """Returns the error for a call or a stream that another node may serve better."""
    return errors.NoLeader(
        f"this node does not keep up with its cluster ({reason}); use another node",
        details={"cut_off": "true"},
    )


class ImpatientWaits:
    """The waits in progress that do not stay on a node that is cut off.

    Args:
        send_back: ends a wait with an error.
    """

    def __init__(
        self,
        replicator: Replicator,
        clock: Clock,
        slicer: Slicer,
        send_back: Callable[[Waiter, errors.RendezvousError], None],
    ) -> None:
        self._replicator = replicator
        self._slicer = slicer
        self._send_back = send_back
        self._without_timer: dict[Waiter, None] = {}
        """All of them while the node keeps up, so that a wait then costs no second timer."""
        self._timers = Alarms(clock, slicer, self._end_patience)

    def add(self, waiter: Waiter) -> None:
        """Takes a wait that was not over at once."""
        if waiter.query.cut_off_patience_s == math.inf:
            return
        if self._replicator.cut_off is None:
            self._without_timer[waiter] = None
        else:
            self._set_timer(waiter)

    def remove(self, waiter: Waiter) -> None:
        """Forgets a wait that has ended."""
        self._without_timer.pop(waiter, None)
        self._timers.clear(waiter)

    def review(self) -> None:
        """Sets the timers if the node is cut off."""
        if self._replicator.cut_off is not None and self._without_timer:
            waiters, self._without_timer = copy_of(self._without_timer), {}
            self._slicer.run(map(self._set_timer, (one for one in waiters if one.is_in_progress)))

    def _set_timer(self, waiter: Waiter) -> None:
        self._timers.set(waiter, waiter.started_s + waiter.query.cut_off_patience_s)

    def _end_patience(self, waiter: Waiter) -> None:
        if (reason := self._replicator.cut_off) is None:
            self._without_timer[waiter] = None
        else:
            self._send_back(waiter, cut_off_error(reason))
