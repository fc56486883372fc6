"""Limits the rates of the heaviest services while a queue is standing. Reads no clock.

Several times a second, the controller gets the delay of the queue, and decides what kind it is:

| the queue | its delay | the limits |
|---|---|---|
| short | is within the target; before any limit, within a longer time | rise |
| draining | is longer, but falls | stay |
| long | has not fallen, for less than `ONSET_S` | do not exist yet |
| standing | has not fallen for longer, or despite a limit | begin, or fall |

So the backlog of a burst, a pause or a failover drains without a refusal.

A service's rate is its limit multiplied by the *brake*. The limit moves slowly, and finds the
capacity. The brake follows the present delay, and drains the queue. With the limit alone, the
delayed feedback would cut the rate to nearly nothing.

Counts and rates are of branches, and for the whole cluster.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection
from dataclasses import dataclass

STEP_S = 0.25
"""The time between two decisions. A service may be so far ahead of its rate."""
TARGET_S = 0.15
"""The delay that a node keeps while it sheds load. A request meets it several times."""
BYSTANDERS_TARGET_S = 0.06
"""The same if lighter services are there, which should hardly notice the heavy ones."""
LONG_S = 2 * TARGET_S
"""Before any limit, a queue is short up to this delay."""
ONSET_S = 2.0
"""How long a queue may stay long. Also the delay up to which the queue of a single service without
readers is short, because it delays nobody else."""
DRAINING = 0.8
"""A delay below this share of its recent peak is falling."""
PEAK_DECAY = 0.95
"""In each step. A delay that stops falling therefore counts again."""
GROWTH_MAX = 0.15
"""The share by which a limit rises in a step without any delay."""
RATE_S = 1.0
"""The time over which rates are averaged."""
ACTIVE_RATE = 0.01
"""A service with a lower rate has registered nothing for several seconds."""
RATE_MIN = 20.0
"""Branches per second that the heavy services together always get. So few cause no queue."""
LIFTED_S = 5.0
"""A limit ends after so long without a refusal. No call puts its service further ahead."""


class Queue(enum.Enum):
    """The kinds of queue in the table above."""

    SHORT = enum.auto()
    DRAINING = enum.auto()
    LONG = enum.auto()
    STANDING = enum.auto()


@dataclass(slots=True, eq=False)
class _Limit:
    """A token bucket for one service."""

    rate: float
    needed_s: float
    """When the limit was last cut, or caused a refusal."""
    debt: float = 0.0
    paid_s: float = 0.0
    """How many branches the service was ahead of its rate, and when."""


class RateLimits:
    """The rate of each service, and the limits of the heavy ones. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._rates: dict[str, float] = {}
        self._counts: dict[str, int] = {}
        """Of the present step."""
        self._limits: dict[str, _Limit] = {}
        self._brake = 1.0
        self._peak_s = 0.0
        self._long_for_s = 0.0
        self._unread_for_s = ONSET_S
        """How long no reader has waited."""

    @property
    def services(self) -> Collection[str]:
        """The services that have registered in the last seconds."""
        return self._rates.keys() | self._limits.keys()

    @property
    def is_limiting(self) -> bool:
        """Whether any service has a limit."""
        return bool(self._limits)

    def refuses(self, service: str, now_s: float) -> bool:
        """Returns whether a service is ahead of its rate. A refusal prolongs the limit."""
        limit = self._limits.get(service)
        if limit is None or self._lead_s(limit, now_s) <= STEP_S:
            return False
        limit.needed_s = now_s
        return True

    def count(self, service: str, branches: int, now_s: float) -> None:
        """Counts branches that some member has admitted."""
        self._counts[service] = self._counts.get(service, 0) + branches
        if (limit := self._limits.get(service)) is not None:
            self._lead_s(limit, now_s)
            limit.debt += branches

    def end_step(
        self, now_s: float, step_s: float, *, delay_s: float, has_waits: bool, others_shed: bool
    ) -> None:
        """Adjusts the limits.

        Args:
            now_s: the end of the step.
            step_s: its length, at least `STEP_S`.
            delay_s: how long calls have waited in it.
            has_waits: whether readers have waited at any member.
            others_shed: whether another member limits a service.
        """
        has_bystanders = 0 < len(self._limits) < len(self._rates)
        target_s = BYSTANDERS_TARGET_S if has_bystanders else TARGET_S
        self._brake = brake = min(1.0, 2 * target_s / (delay_s + target_s))
        self._unread_for_s = 0.0 if has_waits else self._unread_for_s + step_s
        if others_shed:  # Callers whose attempts time out there come here, and must not flood it.
            self._long_for_s = max(self._long_for_s, ONSET_S - STEP_S)
        queue = self._judge(step_s, delay_s, target_s)
        self._average(step_s)
        self._limits = {
            name: limit for name, limit in self._limits.items() if now_s < limit.needed_s + LIFTED_S
        }
        if queue is Queue.SHORT:
            self._raise_limits(1 + GROWTH_MAX * max(0.0, 1 - delay_s / target_s))
        elif queue is Queue.STANDING:
            # The cut is deepest, at 8 %, for three times the target. A much longer delay is that of
            # a backlog, and says little about the rate that will be right when it has drained.
            self._limit_heaviest(1 - brake * (1 - brake) / 3, now_s)

    def _lead_s(self, limit: _Limit, now_s: float) -> float:
        """Lets a service repay its debt, and returns how far it is ahead of its rate."""
        rate = max(limit.rate * self._brake, min(limit.rate, RATE_MIN))
        limit.debt = min(max(0.0, limit.debt - rate * (now_s - limit.paid_s)), LIFTED_S * rate)
        limit.paid_s = now_s
        return limit.debt / rate

    def _judge(self, step_s: float, delay_s: float, target_s: float) -> Queue:
        is_lone = len(self._rates) <= 1 and self._unread_for_s >= ONSET_S
        short_s = target_s if self._limits else ONSET_S if is_lone else LONG_S
        is_falling = delay_s < DRAINING * self._peak_s
        self._peak_s = max(delay_s, PEAK_DECAY * self._peak_s)
        if delay_s <= short_s:
            self._long_for_s /= 2
            self._peak_s /= 2
            return Queue.SHORT
        if is_falling:
            return Queue.DRAINING
        # The late steps of a flooded node count for their length. One long pause counts little.
        self._long_for_s += min(step_s, 3 * STEP_S)
        return Queue.STANDING if self._limits or self._long_for_s >= ONSET_S else Queue.LONG

    def _average(self, step_s: float) -> None:
        kept = math.exp(-step_s / RATE_S)
        rates = {name: kept * rate for name, rate in self._rates.items()}
        for name, branches in self._counts.items():
            rates[name] = rates.get(name, 0.0) + (1 - kept) * branches / step_s
        self._rates = {name: rate for name, rate in rates.items() if rate > ACTIVE_RATE}
        self._counts = {}

    def _raise_limits(self, factor: float) -> None:
        """Raises the limits of which their services use at least half."""
        for name, limit in self._limits.items():
            if self._rates.get(name, 0.0) > limit.rate / 2:
                limit.rate *= factor

    def _limit_heaviest(self, factor: float, now_s: float) -> None:
        """Cuts the limits of the services that have at least half of the highest rate."""
        least = max(self._rates.values(), default=0.0) / 2
        heavy = {name: rate for name, rate in self._rates.items() if rate >= least}
        for name, rate in heavy.items():
            limit = self._limits.setdefault(name, _Limit(rate, now_s))
            limit.rate, limit.needed_s = max(factor * limit.rate, RATE_MIN / len(heavy)), now_s
