"""Decides how many shards the load needs, and which step to take. No I/O and no clock."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Literal

PREFIX = "auto"
"""The scaler names its shards auto1, auto2, … It retires no others."""
Action = Literal["add", "retire"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """When to add and to retire a shard. Numbers of shards include the home shard."""

    ceiling: float
    target: float
    """The share of its ceiling that a shard should use."""
    hysteresis: float
    """A shard retires only if the others would stay this share below the target."""
    minimum: int
    maximum: int
    cool_down_s: float
    """The pause after each step."""
    shrink_after_s: float
    """How long a shard must have been spare before it retires."""

    def needed(self, load: float) -> int:
        """Returns the number of shards for a load, between the minimum and the maximum."""
        return max(self.minimum, min(self.maximum, instances(load, self.ceiling, self.target)))


@dataclass(frozen=True, slots=True)
class Shards:
    """What the map and the metrics say about the shards."""

    loads: Mapping[str, float | None]
    """Changes per second of every shard that is not retired. None: its metrics are missing."""
    active: Collection[str]
    names: Collection[str]
    """All names that were ever used."""

    @property
    def load(self) -> float:
        """The load that is known. The real one is at least as high."""
        return sum(load or 0.0 for load in self.loads.values())

    @property
    def silent(self) -> list[str]:
        """The shards whose metrics are missing."""
        return [name for name, load in self.loads.items() if load is None]


@dataclass(frozen=True, slots=True)
class Step:
    """One change of the number of shards."""

    action: Action
    shard: str


@dataclass(frozen=True, slots=True)
class Decision:
    """The step to take, or None, and why."""

    step: Step | None
    reason: str


def instances(load: float, ceiling: float, target: float) -> int:
    """Returns how many instances carry a load at a share of their ceiling. At least one."""
    return max(1, math.ceil(round(load / (ceiling * target), 9)))


def has_spare(policy: Policy, shards: Shards) -> bool:
    """Returns whether the metrics prove that one shard fewer is enough."""
    fewer = len(shards.active) - 1
    return not shards.silent and policy.needed(shards.load / (1 - policy.hysteresis)) <= fewer


def decide(policy: Policy, shards: Shards, *, rested_s: float, spare_s: float) -> Decision:
    """Returns the next step.

    Args:
        policy: The operator's settings.
        shards: The present state.
        rested_s: Time since the last step ended.
        spare_s: How long `has_spare` has been true without a break.
    """
    wanted = _wanted(policy, shards)
    if wanted.step is None:
        return wanted
    if rested_s < policy.cool_down_s:
        return Decision(None, "cooling down after the last step")
    if wanted.step.action == "retire" and spare_s < policy.shrink_after_s:
        return Decision(None, "waiting to see whether the load stays low")
    return wanted


def _wanted(policy: Policy, shards: Shards) -> Decision:
    count, needed = len(shards.active), policy.needed(shards.load)
    if needed > count:
        if len(shards.loads) >= policy.maximum:
            return Decision(None, "joining or draining shards take up the maximum")
        name = f"{PREFIX}{1 + max(map(_number, shards.names), default=0)}"
        cause = "the minimum is" if needed == policy.minimum else "the load needs"
        return Decision(Step("add", name), f"{cause} {needed}")
    if shards.silent:
        return Decision(None, f"metrics are missing for {', '.join(shards.silent)}")
    if has_spare(policy, shards):
        newest = max(shards.active, key=_number)
        if not _number(newest):
            return Decision(None, "a shard is spare, but the scaler has started none of them")
        return Decision(Step("retire", newest), f"the load fits {count - 1}")
    if instances(shards.load, policy.ceiling, policy.target) > count:
        return Decision(None, "the load needs more shards than the maximum")
    return Decision(None, "the shards fit the load")


def _number(name: str) -> int:
    """Returns the number in a name that the scaler gives, and 0 for other names."""
    match = re.fullmatch(rf"{PREFIX}([1-9][0-9]*)", name)
    return int(match[1]) if match else 0
