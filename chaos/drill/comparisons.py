"""Compares latencies and rates on the dashboards with the callers' own records. Does no I/O.

A point of a panel covers the last `RATE_S`, so the callers' figure covers the same time. Scrapes
come at other moments than calls, and a busy machine delays either. The panel's median over the last
minute must therefore lie between the callers' lowest and highest figure, with a tolerance.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import median

from chaos.drill.drawing import amount
from chaos.drill.evidence import TIMED_OUT, Call, Compared, Panel, Record
from chaos.drill.prometheus import RATE_S, SCRAPE_S

POINTS = 60 // SCRAPE_S
"""The points of a panel that cover the last minute."""
TOLERANCE = 0.25
"""The width of a histogram's bucket."""
SLACK = {"s": (0.25, 0.05), "ops": (2 / RATE_S, 2 / RATE_S), "percentunit": (0.1, 0.1)}
"""How much further a panel may lie below and above, by unit. Only callers measure the way to the
node and back, and a retry or two must not count."""
Measure = Callable[[Sequence[Call]], Sequence[float]]
"""Returns the figures that a panel may show for the calls of one `RATE_S`."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """What some lines of a panel must show."""

    dashboard: str
    title: str
    legends: str
    """A regular expression that selects the lines."""
    measure: Measure
    combine: Callable[[Iterable[float]], float] = sum
    """Makes one value of the lines."""


def compare(record: Record, comparisons: Sequence[Comparison]) -> list[Compared]:
    """Returns the result of each comparison."""
    panels = {(one.dashboard, one.title): one for one in record.panels if one.kind == "timeseries"}
    # For each point of the last minute, the calls that ended within the `RATE_S` before it.
    windows = [
        [call for call in record.calls if 0 <= record.ended_s - age_s - call.ended_s < RATE_S]
        for age_s in range(0, POINTS * SCRAPE_S, SCRAPE_S)
    ]
    return [_compare(one, panels[one.dashboard, one.title], windows) for one in comparisons]


def _compare(comparison: Comparison, panel: Panel, windows: Sequence[Sequence[Call]]) -> Compared:
    legends, unit = comparison.legends, panel.unit
    lines = [one.values[-POINTS:] for one in panel.curves if re.fullmatch(legends, one.legend)]
    points = ([one for one in point if one is not None] for point in zip(*lines, strict=True))
    values = [comparison.combine(point) for point in points if point]
    # A panel leaves out the rate of an event that does not happen.
    shown = median(values) if len(values) >= POINTS / 2 else 0.0 if unit == "ops" else None
    figures = sorted(figure for calls in windows for figure in comparison.measure(calls))
    if shown is None or not figures:
        agrees = shown is None and not figures
    else:
        below, above = SLACK.get(unit, (0, 0))
        least, most = (1 - TOLERANCE) * figures[0] - below, (1 + TOLERANCE) * figures[-1] + above
        agrees = least <= shown <= most
    ends = dict.fromkeys(amount(end, unit) for end in (*figures[:1], *figures[-1:]))
    return Compared(
        f"{panel.dashboard}: {panel.title} ({legends.replace('.*', '').strip(' -') or 'all'})",
        "nothing" if shown is None else amount(shown, unit),
        " to ".join(ends) or "nothing",
        agrees,
    )


def _rate(kind: str = ".*", error: str = ".*", *, region: str = ".*", each: int = 1) -> Measure:
    """Measures the calls per second that match. Each call counts `each` times.

    `kind`, `error` and `region` are regular expressions. The error "" selects the successful calls.
    """
    pattern = re.compile(f"({kind}) ({error}) ({region})")

    def measure(calls: Sequence[Call]) -> Sequence[float]:
        found = [one for one in calls if pattern.fullmatch(f"{one.kind} {one.error} {one.region}")]
        return [each * len(found) / RATE_S]

    return measure


def _latency(kind: str, *shares: float, error: str = ".*") -> Measure:
    """Measures the durations that these shares of the matching calls do not exceed.

    The share 0 gives the shortest call, and 1 the longest. The error "" selects successful calls.
    """

    def measure(calls: Sequence[Call]) -> Sequence[float]:
        took_s = sorted(c.took_s for c in calls if c.kind == kind and re.fullmatch(error, c.error))
        return [took_s[int(share * (len(took_s) - 1))] for share in shares if took_s]

    return measure


def _failed_share(kind: str) -> Measure:
    """Measures the share of failures in the worst region."""

    def measure(calls: Sequence[Call]) -> Sequence[float]:
        failures: dict[str, list[bool]] = {}
        for call in (call for call in calls if call.kind == kind):
            failures.setdefault(call.region, []).append(bool(call.error))
        return [max(sum(one) / len(one) for one in failures.values())] if failures else []

    return measure


def _blocked_waits(calls: Sequence[Call]) -> Sequence[float]:
    """Measures the mean number of waits in progress. Each region can be off by one."""
    mean = sum(call.took_s for call in calls if call.kind == "wait") / RATE_S
    regions = len({call.region for call in calls})
    return [max(0, mean - regions), mean + regions]


def _prevented(calls: Sequence[Call]) -> Sequence[float]:
    """Measures the granted waits. On a busy machine, half may arrive after their write."""
    (rate,) = _rate("wait", "")(calls)
    return [rate / 2, rate]


WAITS = (
    # The slowest region has the highest line, so its median may be any of the longer durations.
    Comparison("overview", "Duration of waits", ".* median", _latency("wait", 0.25, 1), max),
    Comparison("overview", "Duration of waits", ".* p99", _latency("wait", 0.75, 1), max),
    Comparison("overview", "Blocked waits", ".*", _blocked_waits),
    Comparison("overview", "Calls", "WaitRequest", _rate("wait")),
    Comparison("overview", "Calls", "RegisterBranch.*", _rate("register")),
    Comparison("waits", "Waits by outcome", "immediate|blocked", _rate("wait", "")),
    Comparison("waits", "Waits by outcome", "timed_out|deadline", _rate("wait", TIMED_OUT)),
    Comparison("waits", "Waits that time out", ".*", _failed_share("wait"), max),
    Comparison("waits", "Branches registered and closed", "registered .*", _rate("register", "")),
)
"""For incidents in which all nodes work."""
POSTS = (
    *WAITS,
    # A reader begins to wait when the write is registered, and ends when it is visible.
    Comparison(
        "monitors",
        "Time until a write is visible",
        ".* median",
        _latency("wait", 0, 1, error=""),
        max,
    ),
    Comparison("overview", "Inconsistencies prevented", ".*", _prevented),
)
"""The same for `loads.post`."""
COMMITS = Comparison(
    "raft", "Commit latency", ".* median", _latency("register", 0, 1, error=""), min
)
JOBS = (
    *WAITS,
    COMMITS,
    Comparison("raft", "Duration of linearizable reads", ".* median", _latency("check", 0, 1), min),
    Comparison("node", "Call latency, p99", "WaitRequest", _latency("wait", 0, 1)),
)
SCALING = (
    # A post is registered once, and closed in two regions.
    Comparison("scaling", "Load of each shard", "home|auto1", _rate("register", each=3)),
    Comparison("scaling", "Load of each monitor", ".*-monitor-1", _rate("register", each=2)),
    Comparison("scaling", "Load of each gateway", "us-gateway", _rate(region="us")),
)
REFUSALS = (
    Comparison("overview", "Calls that fail", "register .*", _failed_share("register"), max),
)
ORIGINALS = (
    Comparison("node", "Calls by clients of the original Rendezvous", "main .*", _rate("original")),
)
_STALE = _rate(error="404")
_PRIMARY = "Load that Rendezvous adds to the primary"
STALE_READS = (
    Comparison("overview", "Reads that may be stale", "shop .*", _STALE),
    Comparison("applications", "Reads by outcome", ".* without evidence", _STALE),
    Comparison("applications", "Reads by outcome", ".*", _rate()),
    Comparison("applications", "Why reads were not fresh", ".* stuck_replica", _rate()),
    Comparison("applications", _PRIMARY, ".* marker", _rate()),
)
"""For a shop whose replica is stuck. Each visit has one write and one read."""
FALLBACKS = (
    Comparison("applications", "Reads by outcome", ".* fell back", _rate("order")),
    Comparison("applications", _PRIMARY, ".* fallback", _rate("order")),
)
HEALTHY_SHOP = (Comparison("applications", "Reads by outcome", ".* (fresh|waited)", _rate()),)
