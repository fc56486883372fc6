"""Refuses the registrations of the heaviest services while the cluster cannot carry them (G8).

A registration begins all other work of a request, so no other call is refused. A caller is a
service, however many connections and gateways it uses. Every node applies all registrations, and
so knows which services are heavy in the whole cluster. Each cause for a refusal has a controller:

- `queue`: `rate_limits.py`, which acts on the delay that `queue_delay.py` measures.
- `memory`: `state_growth.py`.

This module connects them to the clock and the engine. They count each branch once: when this
member admits it, or else when this member applies it. Calls and applied entries drive their steps,
so an idle node needs no timer.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from typing import Any

from rendezvous_raft.cluster.node.ports import Clock, NodeObserver, Replicator
from rendezvous_raft.cluster.node.queue_delay import QueueDelay, delay_of_cluster
from rendezvous_raft.cluster.node.rate_limits import (
    BYSTANDERS_TARGET_S,
    LIFTED_S,
    STEP_S,
    RateLimits,
)
from rendezvous_raft.cluster.node.state_growth import StateGrowth
from rendezvous_raft.protocol.consensus import Load
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.pushback import Cause
from rendezvous_raft.types import NodeName, Service, Standing

UNANNOUNCED_MAX = 32
"""Services without monitors that count on their own. Further ones count as one, so that a caller
gains little by inventing names."""
_OTHERS = "\n"


class Shedding:
    """The admission control of one node. It has no setting."""

    def __init__(
        self, replicator: Replicator, clock: Clock, limits: NodeLimits, observer: NodeObserver
    ) -> None:
        self._replicator, self._now_s, self._observer = replicator, clock.monotonic_s, observer
        self._delay, self._rates = QueueDelay(), RateLimits()
        self._growth = StateGrowth(limits.settled_ttl_ms / 1000)
        self.note_wait = self._delay.note_wait
        self._stepped_s = clock.monotonic_s()
        self._unapplied: dict[str, float] = {}
        """For each service that counts on its own: the branches that this member has admitted, and
        not yet seen in an entry. What an entry has beyond them was admitted elsewhere."""
        self._applied = 0
        """The branches of the present step."""
        self._in_flight: dict[asyncio.Future[Any], int] = {}
        """The branches of each proposal that had no answer at the last step, or is newer."""
        self._refused: dict[str, tuple[float, Cause]] = {}
        """When each service was last refused, and why."""
        self.is_active = False
        """Whether a service is limited. Until then, an early refusal would only cost time."""

    @property
    def batch_interval_s(self) -> float:
        """See `QueueDelay.batch_interval_s`."""
        return self._delay.batch_interval_s

    def shed(self) -> dict[str, Cause]:
        """Returns the services that were refused in the last seconds, and why."""
        since_s = self._now_s() - LIFTED_S
        return {
            "" if name == _OTHERS else name: cause
            for name, (refused_s, cause) in self._refused.items()
            if refused_s > since_s
        }

    def admit(self, service: str, branches: int) -> Cause | None:
        """Counts the branches of a registration, or returns why it is refused.

        Ask once for each registration, and call `step_if_due` before each batch of them. With no
        branches, the call only tells whether the service's next registration is refused.
        """
        name, now_s = service if service in self._unapplied else self._track(service), self._now_s()
        if self._growth.is_short() and self._growth.refuses(name, self._replicator.state_bytes):
            cause = Cause.MEMORY
        elif self._rates.refuses(name, now_s):
            cause = Cause.QUEUE
        else:
            self._unapplied[name] += branches
            self._rates.count(name, branches, now_s)
            self._growth.count(name, branches)
            return None
        self._refused[name], self.is_active = (now_s, cause), True
        self._observer.registration_shed(service, cause.value)
        return cause

    def note_refused(self, service: str, cause: Cause, calls: int) -> None:
        """Counts calls that were refused together with the one before them."""
        self._observer.registration_shed(service, cause.value, calls)

    def note_calls(self, delay_s: float, calls: int) -> None:
        """Notes calls that begin, and how long they have waited for that."""
        self._delay.note_calls(delay_s, calls)
        self.step_if_due()

    def note_proposed(self, answer: asyncio.Future[Any], branches: int) -> None:
        """Counts the memory of branches until their proposal has an answer."""
        self._in_flight[answer] = self._in_flight.get(answer, 0) + branches

    def note_applied(self, branches: Mapping[Service, int]) -> None:
        """Notes the branches that an applied entry has registered, by service."""
        for service, count in branches.items():
            name = self._track(service)
            elsewhere = math.floor(count - self._unapplied[name])
            self._unapplied[name] = max(0.0, self._unapplied[name] - count)
            self._applied += count
            if elsewhere > 0:
                self._rates.count(name, elsewhere, self._now_s())
                self._growth.count(name, elsewhere)
        self.step_if_due()

    def step_if_due(self) -> None:
        """Ends a step of the controllers, at most once in `STEP_S`."""
        now_s = self._now_s()
        if (step_s := now_s - self._stepped_s) < STEP_S:
            return
        self._stepped_s = now_s
        self._step_rates(now_s, step_s)
        self._in_flight = {one: count for one, count in self._in_flight.items() if not one.done()}
        self._growth.end_step(
            step_s,
            applied=self._applied,
            in_flight=sum(self._in_flight.values()),
            state_bytes=self._replicator.state_bytes,
            bytes_max=self._replicator.state_bytes_max,
        )
        self._applied = 0
        kept = math.exp(-step_s / LIFTED_S)  # Some calls fail on their way.
        self._unapplied = {
            name: kept * self._unapplied.get(name, 0.0)
            for name in (*self._rates.services, *self._growth.services)
        }
        self._refused = {
            name: last for name, last in self._refused.items() if last[0] > now_s - LIFTED_S
        }
        self.is_active = self._rates.is_limiting or bool(self._refused)

    def _track(self, service: str) -> str:
        """Returns the name under which a service counts."""
        if service not in self._unapplied:
            announced = self._replicator.machine.state.announced
            is_crowded = len(self._unapplied) >= UNANNOUNCED_MAX + len(announced)
            service = _OTHERS if is_crowded and service not in announced else service
            self._unapplied.setdefault(service, 0.0)
        return service

    def _step_rates(self, now_s: float, step_s: float) -> None:
        replicator, delay = self._replicator, self._delay
        own = delay.own_load(
            step_s, apply_delay_s=replicator.apply_delay_s, is_shedding=self._rates.is_limiting
        )
        others = replicator.loads_elsewhere()
        delay.end_step(max(own.delay_s, self._exchange(own, others, self._applied / step_s)))
        replicator.space_entries(delay.batch_interval_s)
        self._rates.end_step(
            now_s,
            step_s,
            delay_s=delay.delay_s,
            has_waits=any(one.waits_per_s for one in (own, *others.values())),
            others_shed=any(one.is_shedding for one in others.values()),
        )

    def _exchange(self, own: Load, others: Mapping[NodeName, Load], applied_per_s: float) -> float:
        """Returns the cluster's delay. Members report their loads only while one is busy."""
        longest_s = max(one.delay_s for one in (own, *others.values()))
        if longest_s < BYSTANDERS_TARGET_S and not own.is_shedding:
            return 0.0
        self._replicator.report_load(own)
        status = self._replicator.status()
        voters = [one.name for one in status.members if one.standing is Standing.VOTER]
        return delay_of_cluster({**others, status.name: own}, voters, applied_per_s)
