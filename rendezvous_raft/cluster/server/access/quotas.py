"""Limits what one identity may ask of this node, so that it cannot crowd out the others."""

from __future__ import annotations

import enum
import time
from collections import Counter
from collections.abc import Callable

from rendezvous_raft.errors import Overloaded

RATES_MAX = 10_000
"""Identities with a rate of their own at one time. Any further ones share one."""


class Quota(enum.StrEnum):
    """The values are the names of the settings."""

    RATE = "quota_calls_per_s"
    WAITS = "quota_waits_max"
    SUBSCRIPTIONS = "quota_subscriptions_max"


class Quotas:
    """What each identity uses at present. An idle identity takes no memory.

    Args:
        limits: the value of each quota; 0 turns it off.
        monotonic_s: the clock.
    """

    def __init__(
        self, limits: dict[Quota, int], monotonic_s: Callable[[], float] = time.monotonic
    ) -> None:
        self.limits = {quota: limit for quota, limit in limits.items() if limit}
        """The quotas that are on."""
        self._monotonic_s = monotonic_s
        self._paid_at_s: dict[str, float] = {}
        """When the calls that an identity has made will be paid for at the allowed rate."""
        self._spent: Counter[str] = Counter()
        self._spent_since_s = monotonic_s()
        self._highest_rate = 0.0
        """The calls per second of the busiest identity, between the last two `forget_idle`."""
        self._held: Counter[tuple[Quota, str]] = Counter()

    def spend(self, name: str, count: int) -> None:
        """Counts calls or items. An identity may be one second ahead of its rate.

        A batch that is larger than that passes too, and delays the calls after it.

        Raises:
            Overloaded: the identity is too far ahead. The calls do not count.
        """
        now_s, paid = self._monotonic_s(), self._paid_at_s
        key = name if name in paid or len(paid) < RATES_MAX else ""
        paid_at_s = max(paid.get(key, now_s), now_s)
        if paid_at_s - now_s >= 1:
            raise self._exceeded(Quota.RATE, name)
        paid[key] = paid_at_s + count / self.limits[Quota.RATE]
        self._spent[key] += count

    def hold(self, quota: Quota, name: str) -> None:
        """Counts a wait or a subscription until `release`. Raises `Overloaded` at the limit."""
        if self._held[quota, name] >= self.limits[quota]:
            raise self._exceeded(quota, name)
        self._held[quota, name] += 1

    def release(self, quota: Quota, name: str) -> None:
        """Ends what `hold` has counted."""
        self._held[quota, name] -= 1
        if not self._held[quota, name]:
            del self._held[quota, name]

    def limit_usage(self) -> dict[str, float]:
        """Returns the share of each quota that its heaviest user takes."""
        most = {Quota.RATE: self._highest_rate}
        for (quota, _name), count in self._held.items():
            most[quota] = max(count, most.get(quota, 0))
        return {quota.value: most.get(quota, 0) / limit for quota, limit in self.limits.items()}

    def forget_idle(self) -> None:
        """Forgets the identities that are not ahead of their rate, and measures the rates."""
        now_s = self._monotonic_s()
        elapsed_s = max(now_s - self._spent_since_s, 1)  # an identity may be a second ahead
        self._highest_rate = max(self._spent.values(), default=0) / elapsed_s
        self._spent, self._spent_since_s = Counter(), now_s
        self._paid_at_s = {name: at_s for name, at_s in self._paid_at_s.items() if at_s > now_s}

    def _exceeded(self, quota: Quota, name: str) -> Overloaded:
        return Overloaded(
            f"{name:.80} has reached its quota on this node, {quota} = {self.limits[quota]};"
            " nothing was changed. Retry later",
            details={"limit": quota.value},
        )
