"""Prepares the failover of a wait while the wait is still blocked.

A client cannot tell a silent node from an open branch, so a wait stays on its node until its
timeout. Only the wait's margin of about a second is then left for another node, and a new TLS
connection to a distant region takes longer than that. A larger margin would lengthen every wait
in a total outage. So the client uses the last part of a blocked wait instead:

1. The client connects to the next endpoint.
2. The client pings the wait's node, unless that node has just answered. If the ping stays
   unanswered, the client also pings the next endpoints, because one of them may be down too.
3. If the wait's node is still silent at the wait's timeout, the wait moves to an endpoint that has
   answered. On the shared stream, it moves at once and keeps its whole margin.

The transport calls `watch` and `forget` around each attempt of a wait, and a timer takes the steps.
A ping is a local read. All waits of a client share the pings, so their rate is bounded.
"""

from __future__ import annotations

import math
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakMethod

from rendezvous_raft.base.system import clock
from rendezvous_raft.base.system.process import timer
from rendezvous_raft.client._calls import Call, HealthCheck
from rendezvous_raft.client._pipeline import TIMER_S_PER_CALL, AnyItem
from rendezvous_raft.errors import DeadlineExceeded, RendezvousError, Unavailable

LEAD_S = 1.5
"""The preparation begins this long before a wait's timeout. A first call with TLS takes four round
trips, which is 1.2 s between the most distant regions. A shorter wait has no time for that, so it
connects even if it does not block, for the sake of later waits."""
PROMPT_S = 0.1
"""A healthy node nearby answers within this time."""
SILENT_S = 0.4
"""A node counts as silent when a ping is unanswered for this long."""
PING_INTERVAL_S = 1.0
"""The shortest time between two pings of an endpoint."""
CONNECT_INTERVAL_S = 60.0
"""A ping that only opens a connection, or keeps it open, follows the last ping no sooner."""
STANDBYS_MAX = 2
"""A cluster of five works without two members, so one of the next two endpoints is up."""
STEP_S = 0.05  # the shortest time between two runs of the timer


@dataclass(slots=True)
class _Liveness:
    """What the client knows about one endpoint. Times are monotonic seconds."""

    pinged_at: float = -math.inf
    answered_at: float = -math.inf
    unanswered_since: float = math.inf

    def answered(self) -> None:
        self.answered_at, self.unanswered_since = clock.monotonic(), math.inf

    def ping_ended(self, error: RendezvousError | None) -> None:
        if not isinstance(error, Unavailable):
            self.answered()
        elif not isinstance(error, DeadlineExceeded):  # not silent, but unable to serve a wait
            self.answered_at, self.unanswered_since = -math.inf, math.inf


class Standby:
    """Watches the waits of one client in one process. Thread-safe, and no method blocks."""

    def __init__(self, send: Callable[[HealthCheck], None]) -> None:
        self._send = WeakMethod(send)  # a client that is dropped must close its connections
        self._waits: dict[int, tuple[Call[Any, Any], AnyItem | None]] = {}
        self._endpoints: defaultdict[str, _Liveness] = defaultdict(_Liveness)
        self._timer_at = math.inf
        self._lock = threading.RLock()  # reentrant, because a signal handler may wait

    def watch(self, wait: Call[Any, Any], item: AnyItem | None) -> None:
        """Watches the current attempt of a wait until `forget`. A unary attempt has no item."""
        self._waits[id(wait)] = wait, item
        self._set_timer(_begin_at(wait))
        if wait.times_out_at - wait.sent_at < LEAD_S:
            self._connect(wait, wait.sent_at)

    def forget(self, wait: Call[Any, Any], *, is_answered: bool) -> None:
        """Notes that the attempt has ended."""
        self._waits.pop(id(wait), None)
        if is_answered:
            self._endpoints[wait.attempt.endpoint].answered()

    def _set_timer(self, when: float) -> None:
        if when < self._timer_at:
            with self._lock, suppress(RuntimeError):  # no thread can start
                if when < self._timer_at:
                    timer.call_at(when, self._check, when)
                    self._timer_at = when

    def _check(self, set_for: float) -> None:
        with self._lock:
            if set_for != self._timer_at:
                return  # an earlier run has replaced this one
            self._timer_at = math.inf
        now, next_at, waits = clock.monotonic(), math.inf, self._waits.copy()
        for wait, item in waits.values():
            next_at = min(next_at, begin_at := _begin_at(wait))
            if begin_at <= now and not wait.standby:
                self._prepare(wait, item, now)
        self._set_timer(max(next_at, now + max(STEP_S, 5 * TIMER_S_PER_CALL * len(waits))))

    def _prepare(self, wait: Call[Any, Any], item: AnyItem | None, now: float) -> None:
        """Takes those of the module's three steps that are due for one wait."""
        self._connect(wait, now)
        own = self._endpoints[wait.attempt.endpoint]
        if own.answered_at < _begin_at(wait):
            if item is None:  # A unary wait cannot leave early, so it needs no proof of silence.
                own.unanswered_since = min(own.unanswered_since, now)
            else:
                self._ping(wait, wait.attempt.endpoint, now, PING_INTERVAL_S)
        silent_s = now - max(own.unanswered_since, wait.sent_at)
        if silent_s < PROMPT_S:
            return
        # The first endpoint that has answered recently takes the wait, once the timeout is due.
        for name in wait.other_endpoints(now)[:STANDBYS_MAX]:
            if self._endpoints[name].answered_at < _begin_at(wait) - PING_INTERVAL_S:
                self._ping(wait, name, now, PING_INTERVAL_S)
            elif silent_s >= SILENT_S and now >= wait.times_out_at:
                wait.standby = name
                if item is not None and item.pipeline is not None:
                    item.deadline = min(item.deadline, now + item.extra_s)
                    item.pipeline.expire([item])
                return

    def _connect(self, wait: Call[Any, Any], now: float) -> None:
        for name in wait.other_endpoints(now)[:1]:
            self._ping(wait, name, now, CONNECT_INTERVAL_S)

    def _ping(self, wait: Call[Any, Any], name: str, now: float, interval_s: float) -> None:
        liveness = self._endpoints[name]
        if now - liveness.pinged_at >= interval_s and (send := self._send()) is not None:
            liveness.pinged_at = now
            liveness.unanswered_since = min(liveness.unanswered_since, now)
            send(wait.health_check(name, liveness.ping_ended, needs_leader=False))


def _begin_at(wait: Call[Any, Any]) -> float:
    """Returns when the preparation begins, unless the wait has ended."""
    return max(wait.sent_at + PROMPT_S, wait.times_out_at - LEAD_S)
