"""Reports each wait to the metrics once, as its caller experiences it.

One wait can take several calls. A node without a quorum sends a blocked wait back, and the client
returns if it finds no better node. An instrumented read also waits in short parts. Only the last
call counts, or the repetitions would dilute the share of timeouts.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from rendezvous_raft import errors
from rendezvous_raft.cluster.node.calls import WaitAnswer
from rendezvous_raft.cluster.node.conditions import Waiter
from rendezvous_raft.cluster.node.ports import Clock, NodeObserver
from rendezvous_raft.protocol.limits import is_abandoned
from rendezvous_raft.types import RequestId, WaitOutcome

RETURN_S = 1.0
"""A call that arrives this soon after an unfinished wait of its request continues that wait."""
UNFINISHED_MAX = 4_096
"""Waits whose start the node remembers. A forgotten wait reports only its last call's duration."""
_GRANTED: dict[WaitOutcome, str] = {
    one: one.value for one in WaitOutcome if one is not WaitOutcome.TIMED_OUT
}
"""The labels of granted waits. Reading an enum's members and values is slow in Python 3.11."""


class WaitReports:
    """Turns the ends of calls into the outcomes and durations of waits."""

    def __init__(self, observer: NodeObserver, clock: Clock) -> None:
        self._observer = observer
        self._clock = clock
        self._unfinished: OrderedDict[RequestId, tuple[float, float]] = OrderedDict()
        """When each wait began, and when its latest call ended."""
        self.released = 0
        """How many waits were blocked and then released, also by a mutual wait."""

    def unfinished_among(self, request_ids: Iterable[RequestId]) -> list[RequestId]:
        """Returns the requests whose next wait may continue an earlier one."""
        return [*filter(self._unfinished.__contains__, request_ids)] if self._unfinished else []

    def add(self, waiter: Waiter, outcome: WaitAnswer | Exception | None, count: int = 1) -> None:
        """Takes calls that have ended alike. Without an outcome, their caller has cancelled."""
        if isinstance(outcome, WaitAnswer) and outcome.was_released:
            self.released += count
        query, now_s, started_s = waiter.query, self._clock.monotonic_s(), waiter.started_s
        earlier = self._unfinished.pop(query.request_id, None)
        if earlier is not None and started_s - earlier[1] <= RETURN_S:
            started_s = min(started_s, earlier[0])
        if name := _name_of(waiter, outcome, now_s):
            prevented = (
                isinstance(outcome, WaitAnswer) and outcome.was_released and outcome.prevented
            )
            self._observer.wait_done(
                name, now_s - started_s, query.scope.region, prevented=prevented, count=count
            )
        else:
            self._unfinished[query.request_id] = started_s, now_s
            if len(self._unfinished) > UNFINISHED_MAX:
                self._unfinished.popitem(last=False)


def _name_of(waiter: Waiter, outcome: WaitAnswer | Exception | None, now_s: float) -> str:
    """Returns the label of an outcome. Empty if the caller will continue the wait."""
    query = waiter.query
    if isinstance(outcome, WaitAnswer):
        if name := _GRANTED.get(outcome.outcome):
            return name
        return "" if query.continues else "timed_out" if query.timeout_s else "polled"
    if isinstance(outcome, errors.RendezvousError):
        return "" if "cut_off" in outcome.details else outcome.code
    gave_up = is_abandoned(waited_s=now_s - waiter.started_s, left_s=waiter.deadline_s - now_s)
    return errors.DeadlineExceeded.code if gave_up and not query.continues else "cancelled"
