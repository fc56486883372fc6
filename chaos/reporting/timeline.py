"""Measures throughput, latency, costs and windows without service in the history of a chaos run."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from chaos.metering.costs import Cost
from chaos.running import history
from chaos.running.history import Event, Outcome

OUTAGE_S = 1.0
"""A longer time with calls of one kind, none of which succeeds, is a window without service."""
STEPS_MAX = 600
"""The most steps of a series. A step lasts about a second, or longer in a long run."""
COST_STEPS_MAX = 300


@dataclass(frozen=True, slots=True)
class Step:
    """The calls that succeeded in one step of time. Without a call, the latencies are None."""

    from_s: float
    until_s: float
    per_second: float
    p50_ms: float | None
    p99_ms: float | None


@dataclass(frozen=True, slots=True)
class Series:
    """One kind of call under load. Times are in seconds since the start of the run."""

    name: str
    calls: int
    total: Step
    steps: list[Step]
    outages: list[tuple[float, float]]
    """Start and end of each window without service."""


@dataclass(frozen=True, slots=True)
class Level:
    """The value of a curve between two readings of the meter."""

    from_s: float
    until_s: float
    value: float
    bound: float | None = None


class _Call(NamedTuple):
    ended_s: float
    called_s: float
    succeeded: bool


def measure(events: Sequence[Event], start_s: float, seconds: float) -> list[Series]:
    """Returns a series for each kind of call that was made in `seconds` from `start_s`."""
    calls: dict[str, list[_Call]] = {}
    for name, called_s, ended_s, succeeded in _calls(events):
        if 0 <= ended_s - start_s < seconds:
            call = _Call(ended_s - start_s, max(0.0, called_s - start_s), succeeded)
            calls.setdefault(name, []).append(call)
    return [_series(name, calls[name], seconds) for name in sorted(calls)]


def cost_curves(events: Sequence[Event], start_s: float) -> dict[str, list[Level]]:
    """Returns the curves of the meter's readings, by title."""
    readings = [one for one in events if isinstance(one, history.Metered)]
    stride = 1 + len(readings) // COST_STEPS_MAX
    curves: dict[str, list[Level]] = {}
    for index in range(0, len(readings) - 1, stride):
        some = readings[index : index + stride + 1]
        cost, from_s, until_s = Cost.of(some), some[0].at_s - start_s, some[-1].at_s - start_s
        seconds = until_s - from_s
        # Each title maps to its value, followed by its bound if it has one.
        values: dict[str, tuple[float, ...]] = {}
        if cost.users:
            rates = cost.statements / seconds, cost.statements_max / seconds
            memory_mb = max(mb for one in some[1:] for mb in one.memory_mb.values())
            values["statements on the website's primary, per second"] = rates
            values["connections to that primary"] = cost.connections, cost.connections_max
            values["memory of the website's largest process, in MB"] = (memory_mb,)
        values["calls that the cluster answered, per second"] = (cost.calls / seconds,)
        values["term"] = (some[-1].term,)
        for title, value in values.items():
            curves.setdefault(title, []).append(Level(from_s, until_s, *value))
    return curves


def quantile(seconds: Sequence[float], share: float) -> float:
    """Returns the smallest value that at least `share` of the values do not exceed.

    Returns NaN if there are no values.
    """
    ordered = sorted(seconds)
    if not ordered:
        return math.nan
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)]


def _calls(events: Sequence[Event]) -> Iterator[tuple[str, float, float, bool]]:
    """Yields the kind, start, end and success of each call."""
    sent_s: dict[tuple[str, str | None], float] = {}
    for event in events:
        match event:
            case history.Registering():
                sent_s[event.branch_id, None] = event.at_s
            case history.Closing():
                sent_s[event.branch_id, event.region] = event.at_s
            case history.Ended():
                called_s = sent_s.pop((event.branch_id, event.region), event.at_s)
                yield "API writes", called_s, event.at_s, event.outcome is Outcome.ACKNOWLEDGED
            # A client with one node has no service while that node is down, whatever the others do.
            # An answer without a deadline is that of a check. `nothing_open` is None if it failed.
            case history.Answer(deadline_s=None) if len(event.nodes) > 1:
                yield "API checks", event.called_s, event.ended_s, event.nothing_open is not None
            case history.Written():
                acknowledged = event.outcome is Outcome.ACKNOWLEDGED
                yield "application writes", event.called_s, event.at_s, acknowledged
            case history.Read(final=False):
                yield "application waits and reads", event.called_s, event.at_s, event.granted
            case _:
                pass


def _series(name: str, calls: list[_Call], seconds: float) -> Series:
    count = min(math.ceil(seconds), STEPS_MAX)
    step_s = seconds / count
    latencies: list[list[float]] = [[] for _ in range(count)]
    for ended_s, called_s, succeeded in calls:
        if succeeded:
            latencies[min(int(ended_s / step_s), count - 1)].append(ended_s - called_s)
    return Series(
        name,
        len(calls),
        _step(0.0, seconds, [took_s for step in latencies for took_s in step]),
        [_step(n * step_s, (n + 1) * step_s, took) for n, took in enumerate(latencies)],
        sorted(span for span in _unserved(calls) if span[1] - span[0] > OUTAGE_S),
    )


def _unserved(calls: list[_Call]) -> Iterator[tuple[float, float]]:
    """Yields the spans in which a call was waiting and none succeeded, the latest first.

    It goes backwards in time. `waiting_s` is the earliest start of the calls that end later.
    """
    until_s, waiting_s = max(calls).ended_s, math.inf
    for ended_s, called_s, succeeded in sorted(calls, reverse=True):
        if succeeded:
            yield max(ended_s, waiting_s), until_s
            until_s = ended_s
        waiting_s = min(waiting_s, called_s)
    yield waiting_s, until_s


def _step(from_s: float, until_s: float, latencies_s: list[float]) -> Step:
    p50, p99 = (1000 * quantile(latencies_s, q) if latencies_s else None for q in (0.5, 0.99))
    return Step(from_s, until_s, len(latencies_s) / (until_s - from_s), p50, p99)
