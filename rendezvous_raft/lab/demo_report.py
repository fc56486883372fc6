"""The results of a demonstration, as JSON and as a plot."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from rendezvous_raft.devcluster.cluster import NodeEvent
from rendezvous_raft.lab.failover import Failover
from rendezvous_raft.lab.plots import NEUTRAL_COLOR, WITH_COLOR, WITHOUT_COLOR, plot
from rendezvous_raft.lab.traces import PostTrace, RunReport, RunSummary, cumulative, find_problems
from rendezvous_raft.lab.trial import TrialSettings

if TYPE_CHECKING:
    from matplotlib.axes import Axes

JSON_FORMAT_VERSION = 1
TIMER_DELAY_MS_MAX = 10.0
"""If more than 5 % of the timers of a run fire later than this, its times are not meaningful."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoSettings(TrialSettings):
    """What to demonstrate."""

    posts: int
    rate_per_s: float
    registers_in_background: bool = True
    kills_leader: bool = True


@dataclass(frozen=True, slots=True)
class DemoReport:
    """The results of both runs."""

    settings: DemoSettings
    without_rendezvous: RunReport
    with_rendezvous: RunReport | None
    """None if the settings ask for the first run only."""
    leader_region: str
    """Region of the leader when the second run began. Empty if there was no second run."""
    events: tuple[NodeEvent, ...]
    """Nodes that died during the demo."""
    warm_up: RunReport | None = None
    """The posts before the second run. Their times do not count, but their faults do."""
    failover: Failover | None = None
    """None if the demo has killed no leader."""

    @property
    def problems(self) -> tuple[str, ...]:
        """Why the demo failed. Empty if it showed what it promises."""
        second = self.with_rendezvous.summary if self.with_rendezvous else None
        first = self.without_rendezvous.summary
        problems = find_problems(first, second)
        if self.warm_up is not None:
            known = find_problems(first, None)
            found = find_problems(first, self.warm_up.summary)
            problems += tuple(f"warm-up {one}" for one in found if one not in known)
        if self.failover is not None and (lost := self.failover.lost_writes):
            loss = (
                f"with Rendezvous: the cluster lost {len(lost)} of {self.failover.checked_writes}"
                f" acknowledged writes, first the registration of post {lost[0]}"
            )
            problems += (loss,)
        return problems

    @property
    def warnings(self) -> tuple[str, ...]:
        """Why the times in the report are not meaningful. Empty if they are."""
        runs = (self.without_rendezvous, self.with_rendezvous)
        return find_warnings(run.summary for run in runs if run)


def find_warnings(runs: Iterable[RunSummary]) -> tuple[str, ...]:
    """Returns why the times of some runs are not meaningful. Empty if they are."""
    delays_ms = [run.timer_delay_ms.p95 for run in runs if run.timer_delay_ms]
    if max(delays_ms, default=0.0) <= TIMER_DELAY_MS_MAX:
        return ()
    late = f"5 % of the timers fired more than {max(delays_ms):.0f} ms late"
    return (f"This machine was too busy for meaningful times: {late}.",)


def report_fields(
    report: DemoReport, *, versions: Mapping[str, str], raw: bool = True
) -> dict[str, object]:
    """Returns the report as plain values for JSON.

    Args:
        report: The report.
        versions: Versions of the software that ran the demo.
        raw: Whether to include the traces: one object per post, its times in seconds since the
            first write of the run.
    """
    settings = report.settings
    second, failover = report.with_rendezvous, report.failover
    return {
        "format": JSON_FORMAT_VERSION,
        "ok": not report.problems,
        "problems": list(report.problems),
        "warnings": list(report.warnings),
        "settings": {
            "regions": list(settings.regions),
            "writer_region": settings.writer_region,
            "reader_region": settings.reader_region,
            "rtt_ms": settings.latencies.as_table(),
            "posts": settings.posts,
            "rate_per_s": settings.rate_per_s,
            "datastore": settings.datastore,
            "lag_median_ms": settings.lag_median_ms,
            "lag_p99_ms": settings.lag_p99_ms,
            "seed": settings.seed,
            "wait_timeout_s": settings.wait_timeout_s,
            "notification": "in-process queue with the one-way delay, in place of a message broker",
            "clocks": "both regions are on one machine and share its clock",
        },
        "versions": dict(versions),
        "leader_region": report.leader_region or None,
        "failover": _timed_fields(failover, _origin_s(second)) if failover and second else None,
        "events": [
            {"event": event.change.value, "node": event.node, "detail": event.detail}
            for event in report.events
        ],
        "runs": {
            "without": _run_fields(report.without_rendezvous, raw=raw),
            "with": None if second is None else _run_fields(second, raw=raw),
        },
    }


def _run_fields(run: RunReport, *, raw: bool) -> dict[str, object]:
    fields: dict[str, object] = {"summary": dataclasses.asdict(run.summary)}
    if raw:
        origin_s = _origin_s(run)
        fields["posts"] = [_timed_fields(trace, origin_s) for trace in run.traces]
    return fields


def _origin_s(run: RunReport) -> float:
    return min((trace.write_started_at_s for trace in run.traces), default=0.0)


def _timed_fields(timed: PostTrace | Failover, origin_s: float) -> dict[str, object]:
    fields: dict[str, object] = {}
    for name, value in dataclasses.asdict(timed).items():
        is_time = name.endswith("_at_s") and isinstance(value, float)
        fields[name] = round(value - origin_s, 6) if is_time else value
    return fields


def plot_demo(report: DemoReport, path: Path) -> None:
    """Draws the report into a PNG file. Needs no display.

    Raises:
        ModuleNotFoundError: matplotlib is not installed.
        OSError: The file cannot be written.
    """
    settings = report.settings
    rtt_ms = settings.latencies.rtt_ms(settings.writer_region, settings.reader_region)
    conditions = (
        f"{settings.posts} posts at {settings.rate_per_s:g}/s, written in {settings.writer_region}"
        f" and read in {settings.reader_region} ({rtt_ms:g} ms round trip),"
        f" {settings.datastore} datastore; one machine, emulated delays"
    )
    color = WITHOUT_COLOR if report.warnings else NEUTRAL_COLOR
    layout, inches = ("SD;FF", (11, 7.5)) if report.failover else ("SD", (11, 5.0))
    with plot(path, inches, "\n".join((conditions, *report.warnings)), color=color) as figure:
        figure.suptitle(headline(report), fontsize=15, fontweight="bold")
        panels = figure.subplot_mosaic(layout, width_ratios=(2, 3))
        _draw_shares(panels["S"], report)
        _draw_distributions(panels["D"], report)
        if report.failover and report.with_rendezvous:
            _draw_failover(panels["F"], report.with_rendezvous, report.failover)


def headline(report: DemoReport) -> str:
    """Returns the result in one line."""
    share = f"{report.without_rendezvous.summary.inconsistent_share * 100:.0f} %"
    if report.with_rendezvous is None:
        return f"Missed reads: {share}"
    summary = report.with_rendezvous.summary
    added = f", {summary.added_ms.mean:.0f} ms added" if summary.added_ms else ""
    killed = ", with the leader killed" if report.failover else ""
    return f"Missed reads: {share} → {summary.inconsistent_share * 100:.0f} %{added}{killed}"


def _draw_shares(axes: Axes, report: DemoReport) -> None:
    runs = [("without Rendezvous", report.without_rendezvous, WITHOUT_COLOR)]
    if report.with_rendezvous is not None:
        runs.append(("with Rendezvous", report.with_rendezvous, WITH_COLOR))
    labels = [label for label, _, _ in runs]
    heights = [run.summary.inconsistent_share * 100 for _, run, _ in runs]
    bars = axes.bar(labels, heights, color=[color for _, _, color in runs], width=0.6)
    axes.bar_label(
        bars,
        [f"{run.summary.inconsistent} of {run.summary.posts}" for _, run, _ in runs],
        padding=3,
    )
    axes.set_ylabel("reads that missed the post, %")
    axes.set_ylim(0, max(*heights, 1.0) * 1.1)


def _draw_distributions(axes: Axes, report: DemoReport) -> None:
    second = report.with_rendezvous
    _draw_curve(
        axes,
        second or report.without_rendezvous,
        lambda trace: trace.replication_lag_s,
        NEUTRAL_COLOR,
        "replication lag of the datastore",
    )
    if second is not None:
        _draw_curve(
            axes,
            second,
            lambda trace: trace.added_s,
            WITH_COLOR,
            "extra wait after the post had arrived",
        )
    axes.set_xlabel("milliseconds")
    axes.set_ylabel("share of posts at or below")
    axes.set_ylim(0, 1.01)
    axes.grid(visible=True, alpha=0.3)
    axes.legend(loc="lower right", frameon=False)


def _draw_curve(
    axes: Axes, run: RunReport, seconds: Callable[[PostTrace], float], color: str, label: str
) -> None:
    values, shares = cumulative(seconds(trace) * 1_000 for trace in run.traces)
    axes.step(values, shares, where="post", color=color, label=label)


def _draw_failover(axes: Axes, run: RunReport, failover: Failover) -> None:
    origin_s = _origin_s(run)
    axes.scatter(
        [trace.released_at_s - trace.added_s - origin_s for trace in run.traces],
        [trace.added_s * 1_000 for trace in run.traces],
        s=6,
        color=[WITH_COLOR if trace.consistent else WITHOUT_COLOR for trace in run.traces],
        label="a protected read",
    )
    killed_s = failover.killed_at_s - origin_s
    recovered_s = killed_s + failover.failover_ms / 1_000
    axes.axvline(killed_s, color=WITHOUT_COLOR, label="SIGKILL of the leader")
    axes.axvspan(killed_s, recovered_s, color=WITHOUT_COLOR, alpha=0.1, label="failover")
    axes.set_title(
        f"Failover in {failover.failover_ms:.0f} ms, {len(failover.lost_writes)} of"
        f" {failover.checked_writes} writes lost, {run.summary.inconsistent} stale reads"
    )
    axes.set_xlabel("arrival of post and notification, seconds into the run")
    axes.set_ylabel("extra wait, ms")
    axes.legend(loc="upper left", frameon=False)
