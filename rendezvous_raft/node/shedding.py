"""Refuses the registrations of the heaviest services while the cluster cannot carry them (G8).

A registration begins all other work of a request, so no other call is refused. A caller is a
service, however many connections and gateways it uses. Every node applies all registrations, and
so knows which services are heavy in the whole cluster. There are two causes for a refusal:

- `queue`: a queue is standing (`queue_delay.py`). The heavy services get a rate, which falls while
  the delay is long and rises while it is short.
- `memory`: the services have lately added several times more to the state than is still free. Those
  that have added the most are refused, so a flood stops while there is room for the others.

Calls and applied entries drive the steps, so an idle node needs no timer.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rendezvous_raft.core.request import BRANCH_BYTES
from rendezvous_raft.node.ports import Clock, NodeObserver, Replicator
from rendezvous_raft.node.queue_delay import STEP_S, QueueDelay
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.pushback import Cause, refusal
from rendezvous_raft.types import Service

RATE_S = 1.0
"""The time over which rates are averaged."""
ACTIVE_RATE = 0.01
"""A service with a lower rate has registered nothing for several seconds."""
HEAVY = 0.5
"""A service is heavy if it has this share of the heaviest one's rate."""
RATE_MIN = 20.0
"""Branches per second that the heavy services together always get. So few cause no queue."""
BURST_S = 0.25
DEBT_S_MAX = 5.0
"""How far a service may be ahead of its rate, and how far one large call can put it ahead."""
USED = 0.5
"""A rate rises only while its service uses this share of it."""
LIFTED_S = 5.0
"""A service's rate is lifted after so long without a refusal."""
RECENT_S = 20.0
RECENT_SHARE_OF_RETENTION = 1 / 30
"""What a service has added to the state counts for the shorter of these times. A steady load adds
so little in that time that it is refused only when the state is full."""
RECENT_PER_FREE_MAX = 3
"""So a flood stops when it has taken three quarters of the memory that it found."""
LIGHT = 0.25
"""A service that has added this share of what the heaviest has added is not to blame."""
WEIGHED_BRANCHES_MIN = 20
BRANCH_BYTES_MAX = 10_000
"""If the state grows with fewer branches, or by more for each, something else has grown."""
UNANNOUNCED_MAX = 32
"""Services without monitors that count on their own. Further ones count as one, so that a caller
gains little by inventing names."""
_OTHERS = "\n"


@dataclass(slots=True, eq=False)
class _Usage:
    """What one service registers. Counts and rates are of branches."""

    admitted: int = 0
    applied: int = 0
    """In this step: by this node, and by all nodes."""
    unapplied: float = 0.0
    """Admitted here, and not yet seen in an entry. What exceeds it was admitted elsewhere."""
    cluster_rate: float = 0.0
    recent_bytes: float = 0.0
    rate_max: float = math.inf
    """For the whole cluster."""
    limited_s: float = -math.inf
    """When `rate_max` was last cut, or caused a refusal."""
    debt: float = 0.0
    paid_s: float = 0.0
    """How many branches the service was ahead of its rate, and when."""
    prepaid: float = 0.0
    """Branches that `screen` has admitted, and that have not reached `admit`."""
    refused_s: float = -math.inf
    cause: Cause = Cause.QUEUE


class Shedding:
    """The admission control of one node. It has no setting."""

    def __init__(
        self, replicator: Replicator, clock: Clock, limits: NodeLimits, observer: NodeObserver
    ) -> None:
        self._replicator, self._now_s, self._observer = replicator, clock.monotonic_s, observer
        self._recent_s = min(RECENT_S, RECENT_SHARE_OF_RETENTION * limits.settled_ttl_ms / 1000)
        self._delay = QueueDelay(replicator)
        self.note_wait = self._delay.note_wait
        self._usages: dict[str, _Usage] = {}
        self._stepped_s = clock.monotonic_s()
        self._state_bytes = 0
        """At the last step."""
        self._branch_bytes: float = BRANCH_BYTES
        """What the latest branches have taken, each."""
        self._free_bytes = math.inf
        """At the last step, less the branches that were admitted since."""
        self._added_bytes = 0.0
        """What all services have lately added to the state."""
        self._in_flight: dict[asyncio.Future[Any], int] = {}
        """The branches of each proposal that had no answer at the last step, or is newer."""
        self.is_active = False
        """Whether a service is limited. Until then, `screen` would only cost time."""

    @property
    def delay_s(self) -> float:
        """The latest delay, or 0 if the node has been idle since."""
        return self._delay.delay_s if self._now_s() - self._stepped_s < LIFTED_S else 0.0

    @property
    def batch_interval_s(self) -> float:
        """See `QueueDelay.batch_interval_s`."""
        return self._delay.batch_interval_s

    def shed(self) -> dict[str, Cause]:
        """Returns the services that were refused in the last seconds, and why."""
        since_s = self._now_s() - LIFTED_S
        return {
            "" if name == _OTHERS else name: usage.cause
            for name, usage in self._usages.items()
            if usage.refused_s > since_s
        }

    def note_calls(self, delay_s: float, calls: int) -> None:
        """Notes calls that begin, and how long they have waited for that."""
        self._delay.note_calls(delay_s, calls)
        self.step_if_due()

    def note_applied(self, branches: Mapping[Service, int]) -> None:
        """Notes the branches that an applied entry has registered, by service."""
        for service, count in branches.items():
            usage = self._usage_of(service)
            usage.applied += count
            elsewhere, usage.unapplied = count - usage.unapplied, max(0, usage.unapplied - count)
            if elsewhere > 0 and usage.rate_max < math.inf:
                self._pay(usage, elsewhere)
        self.step_if_due()

    def note_proposed(self, answer: asyncio.Future[Any], branches: int) -> None:
        """Counts the memory of branches until their proposal has an answer."""
        self._in_flight[answer] = branches

    def refuses(self, service: str, *, may_delay: bool = False) -> Cause | None:
        """Returns why the next registration of a service is refused, and counts it as refused."""
        return self._refusal(service, self._usage_of(service), may_delay=may_delay)

    def note_refused(self, service: str, cause: Cause, calls: int) -> None:
        """Counts calls that were refused together with the one before them."""
        self._observer.registration_shed(service, cause.value, calls)

    def screen(self, service: str, branches: int, *, may_delay: bool = False) -> Cause | None:
        """Does what `refuses` does. Otherwise it reserves the branches, so that `admit` agrees."""
        usage = self._usage_of(service)
        if (cause := self._refusal(service, usage, may_delay=may_delay)) is None:
            self._charge(usage, branches)
            usage.prepaid += branches
        return cause

    def admit(self, service: str, branches: int, *, may_delay: bool = False) -> None:
        """Raises `Overloaded` unless a service may register so many branches.

        Call `step_if_due` before each batch of registrations.
        """
        usage = self._usages.get(service) or self._usage_of(service)
        if usage.prepaid >= branches / 2:
            usage.prepaid = max(0.0, usage.prepaid - branches)
        elif cause := self._refusal(service, usage, may_delay=may_delay):
            raise refusal(service, cause)
        else:
            self._charge(usage, branches)

    def _refusal(self, service: str, usage: _Usage, *, may_delay: bool) -> Cause | None:
        if self._added_bytes > RECENT_PER_FREE_MAX * self._free_bytes and self._is_filling(usage):
            cause = Cause.MEMORY
        elif usage.rate_max == math.inf or self._lead_s(usage) <= BURST_S:
            return None
        elif may_delay and self._delay.has_readers:
            # The write has happened, and its readers come anyway. They cost more without it.
            return None
        else:
            cause, usage.limited_s = Cause.QUEUE, self._now_s()
        usage.refused_s, usage.cause, self.is_active = self._now_s(), cause, True
        self._observer.registration_shed(service, cause.value)
        return cause

    def _is_filling(self, usage: _Usage) -> bool:
        """Returns whether the state still lacks room, and this service is to blame."""
        # Requests may have expired since the last step.
        freed_bytes = max(0, self._state_bytes - self._replicator.state_bytes)
        self._state_bytes -= freed_bytes
        self._free_bytes += freed_bytes
        if self._added_bytes <= RECENT_PER_FREE_MAX * self._free_bytes:
            return False
        return self._added_by(usage) > LIGHT * max(map(self._added_by, self._usages.values()))

    def _charge(self, usage: _Usage, branches: int) -> None:
        if usage.rate_max < math.inf:
            self._pay(usage, branches)
        usage.admitted += branches
        usage.unapplied += branches
        self._free_bytes -= (size_bytes := branches * self._branch_bytes)
        self._added_bytes += size_bytes

    def _added_by(self, usage: _Usage) -> float:
        return usage.recent_bytes + usage.admitted * self._branch_bytes

    def _lead_s(self, usage: _Usage) -> float:
        """Lets a limited service repay its debt, and returns how far it is ahead of its rate."""
        rate = max(usage.rate_max * self._delay.brake, min(usage.rate_max, RATE_MIN))
        now_s = self._now_s()
        usage.debt = min(max(0.0, usage.debt - rate * (now_s - usage.paid_s)), DEBT_S_MAX * rate)
        usage.paid_s = now_s
        return usage.debt / rate

    def _pay(self, usage: _Usage, branches: float) -> None:
        self._lead_s(usage)
        usage.debt += branches

    def _usage_of(self, service: str) -> _Usage:
        usages = self._usages
        if service not in usages:
            announced = self._replicator.machine.state.announced
            is_crowded = len(usages) >= UNANNOUNCED_MAX + len(announced)
            service = _OTHERS if is_crowded and service not in announced else service
        return usages.get(service) or usages.setdefault(service, _Usage())

    def step_if_due(self) -> None:
        """Measures the delay and adjusts the rates, at most once in `STEP_S`."""
        now_s = self._now_s()
        if (step_s := now_s - self._stepped_s) < STEP_S:
            return
        self._stepped_s, usages = now_s, self._usages.values()
        registered = sum(usage.applied for usage in usages)
        self._weigh_state(registered)
        limited = sum(usage.rate_max < math.inf for usage in usages)
        self._delay.end_step(step_s, registered=registered, is_shedding=limited > 0)
        factor = self._delay.judge(
            services=sum(usage.cluster_rate > ACTIVE_RATE for usage in usages),
            limited=limited,
        )
        for name, usage in list(self._usages.items()):
            self._average(usage, step_s)
            if now_s - usage.limited_s > LIFTED_S:
                usage.rate_max = math.inf
            elif factor > 1 and usage.cluster_rate > USED * usage.rate_max:
                usage.rate_max *= factor
            if (
                usage.recent_bytes < 1
                and usage.cluster_rate < ACTIVE_RATE
                and usage.rate_max == math.inf
            ):
                del self._usages[name]
        self._added_bytes = sum(usage.recent_bytes for usage in usages)
        if factor < 1:
            self._slow_down_heaviest(factor)
        self.is_active = any(now_s - max(one.refused_s, one.limited_s) < LIFTED_S for one in usages)

    def _weigh_state(self, registered: int) -> None:
        state_bytes, before = self._replicator.state_bytes, self._state_bytes
        if registered >= WEIGHED_BRANCHES_MIN and before:
            each = min((state_bytes - before) / registered, BRANCH_BYTES_MAX)
            self._branch_bytes = max(BRANCH_BYTES, each)
        self._state_bytes = state_bytes
        self._in_flight = {one: count for one, count in self._in_flight.items() if not one.done()}
        used_bytes = state_bytes + sum(self._in_flight.values()) * self._branch_bytes
        most = self._replicator.state_bytes_max
        # A full state refuses all services, and `Admission.refuse_growth` says so.
        self._free_bytes = most - used_bytes if state_bytes < most else math.inf

    def _average(self, usage: _Usage, step_s: float) -> None:
        branches, weight = max(usage.admitted, usage.applied), 1 - math.exp(-step_s / RATE_S)
        kept = math.exp(-step_s / DEBT_S_MAX)  # Some calls fail on their way.
        usage.unapplied, usage.prepaid = kept * usage.unapplied, kept * usage.prepaid
        usage.cluster_rate += weight * (branches / step_s - usage.cluster_rate)
        usage.recent_bytes += branches * self._branch_bytes
        usage.recent_bytes *= math.exp(-step_s / self._recent_s)
        usage.admitted = usage.applied = 0

    def _slow_down_heaviest(self, factor: float) -> None:
        usages = self._usages.values()
        least = HEAVY * max((usage.cluster_rate for usage in usages), default=0.0)
        heavy = [usage for usage in usages if usage.cluster_rate >= least]
        for usage in heavy:
            rate = usage.cluster_rate if usage.rate_max == math.inf else usage.rate_max
            usage.rate_max = max(factor * rate, RATE_MIN / len(heavy))
            usage.limited_s = self._stepped_s
