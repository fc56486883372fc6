"""The plots of the post-notification benchmark. Needs matplotlib, but no display."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rendezvous_raft.lab.channels import CHANNELS
from rendezvous_raft.lab.plots import WITH_COLOR, WITHOUT_COLOR, plot
from rendezvous_raft.lab.post_notification import CombinationReport
from rendezvous_raft.lab.post_notification_report import (
    SYSTEMS,
    label,
    storage_overhead,
    why_missing,
)
from rendezvous_raft.lab.traces import RunReport, cumulative
from rendezvous_raft.lab.trial import Mode

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Reports = Sequence[CombinationReport]
WIDTH_INCHES = 8.0
PANEL_INCHES = 3.5
BAR_INCHES = 0.25
COLORS = {Mode.BASELINE: WITHOUT_COLOR, Mode.STANDALONE: "#e69f00", Mode.RENDEZVOUS: WITH_COLOR}
Bar = tuple[float, str]
"""The length of a bar, and the text beside it."""


def draw_plots(reports: Reports, directory: Path, *, caption: str) -> list[Path]:
    """Draws one PNG file for each question that the reports can answer. Returns the files.

    Args:
        reports: The combinations. Those without posts are left out.
        directory: Where to write the files.
        caption: What was measured, where and when. It is below each plot.

    Raises:
        ModuleNotFoundError: matplotlib is not installed.
        OSError: A file cannot be written.
    """
    reports = [
        report
        for report in reports
        if report.runs and all(run.traces for run in report.runs.values())
    ]
    paths = []
    for name, (title, draw, bars, has_data) in _PLOTS.items():
        shown = [report for report in reports if has_data(report)]
        if not shown:
            continue
        panels = [shown] if bars else list(_by_datastore(shown).values())
        height = 2.2 + BAR_INCHES * (bars * len(shown) + 1) if bars else 5.0
        size = (max(WIDTH_INCHES, PANEL_INCHES * len(panels)), height)
        paths.append(directory / f"{name}.png")
        with plot(paths[-1], size, caption) as figure:
            (row,) = figure.subplots(1, len(panels), sharey=True, squeeze=False)
            legend: dict[str, Any] = {}
            for axes, panel in zip(row, panels, strict=True):
                draw(axes, panel)
                axes.label_outer()
                lines, texts = axes.get_legend_handles_labels()
                legend.update(zip(texts, lines, strict=True))
            figure.legend(
                legend.values(),
                legend.keys(),
                loc="outside upper center",
                ncols=3,
                frameon=False,
                title=title,
                title_fontproperties={"weight": "bold", "size": 12},
            )
    return paths


def _by_datastore(reports: Reports) -> Mapping[str, Reports]:
    groups: dict[str, list[CombinationReport]] = {}
    for report in reports:
        groups.setdefault(report.settings.datastore, []).append(report)
    return groups


def _names(reports: Reports) -> list[str]:
    return [f"{label(one.settings.datastore)}, {label(one.settings.channel)}" for one in reports]


def _draw_bars(
    axes: Axes,
    reports: Reports,
    title: str,
    series: Mapping[str, tuple[str, Sequence[Bar]]],
) -> None:
    """Draws a group of bars for each report.

    Args:
        axes: Where to draw.
        reports: One group each.
        title: What the axis shows.
        series: By name: the color, and a bar for each report.
    """
    height = 0.8 / len(series)
    for number, (name, (color, bars)) in enumerate(series.items()):
        places = [place - 0.4 + height * (number + 0.5) for place in range(len(reports))]
        lengths, texts = zip(*bars, strict=True)
        drawn = axes.barh(places, lengths, height=height * 0.9, color=color, label=name)
        axes.bar_label(drawn, texts, padding=4, fontsize=9)
    axes.margins(x=0.35)
    axes.set_yticks(range(len(reports)), _names(reports))
    axes.set_ylim(len(reports) - 0.5, -0.5)
    axes.set_xlabel(title)


def _systems(
    reports: Reports, bar: Callable[[CombinationReport, Mode], Bar]
) -> dict[str, tuple[str, Sequence[Bar]]]:
    """Returns a series for each of the three systems."""
    return {
        name: (
            COLORS[mode],
            [bar(one, mode) if mode in one.runs else (0.0, why_missing(one)) for one in reports],
        )
        for mode, name in SYSTEMS.items()
    }


def _window_ms(run: RunReport) -> float:
    return statistics.median(post.end_to_end_s for post in run.traces) * 1_000


def _draw_window(axes: Axes, reports: Reports) -> None:
    def bar(report: CombinationReport, mode: Mode) -> Bar:
        median_ms = _window_ms(report.runs[mode])
        text = f"{median_ms:,.0f} ms"
        if mode is Mode.RENDEZVOUS and Mode.CALLS_ONLY in report.runs:
            text += f" ({_window_ms(report.runs[Mode.CALLS_ONLY]):,.0f} with only the calls)"
        return median_ms, text

    title = "from the start of the write to the reader's answer, median, ms"
    _draw_bars(axes, reports, title, _systems(reports, bar))


def _draw_write(axes: Axes, reports: Reports) -> None:
    def bar(report: CombinationReport, mode: Mode) -> Bar:
        posts = report.runs[mode].traces
        median_s = statistics.median(post.written_at_s - post.write_started_at_s for post in posts)
        return median_s * 1_000, f"{median_s * 1_000:.1f}"

    _draw_bars(axes, reports, "duration of the write, median, ms", _systems(reports, bar))


def _draw_reads(axes: Axes, reports: Reports) -> None:
    def bar(report: CombinationReport, mode: Mode) -> Bar:
        summary = report.runs[mode].summary
        text = f"{summary.inconsistent_share:.0%} missed"
        if mode.waits:  # its bar should be too short to show its color
            text = f"{SYSTEMS[mode]}: {text}, {summary.prevented / summary.posts:.0%} prevented"
        return summary.inconsistent_share * 100, text.replace("%", " %")

    _draw_bars(axes, reports, "share of all reads, %", _systems(reports, bar))


def _draw_storage(axes: Axes, reports: Reports) -> None:
    def bar(report: CombinationReport, mode: Mode) -> Bar:
        summary = report.runs[mode].summary
        post, message = summary.stored_bytes or 0.0, summary.message_bytes or 0.0
        share = storage_overhead(report, mode).get("posts")
        more = f" ({share * 100:+.1f} %)" if mode.waits and share is not None else ""
        return post + message, f"{post:,.0f}{more} + {message:,.0f}"

    title = "bytes of a stored post + bytes of its notification, average"
    _draw_bars(axes, reports, title, _systems(reports, bar))
    axes.margins(x=0.6)


def _finish_panel(axes: Axes, reports: Reports) -> None:
    axes.set_title(label(reports[0].settings.datastore), fontsize=10)
    axes.grid(visible=True, alpha=0.3)


def _color(report: CombinationReport) -> str:
    """Returns the color of the channel, which is the same in all panels."""
    return f"C{CHANNELS.index(report.settings.channel)}"


def _draw_added(axes: Axes, reports: Reports) -> None:
    for report in reports:
        for mode, style in ((Mode.STANDALONE, "--"), (Mode.RENDEZVOUS, "-")):
            if run := report.runs.get(mode):
                values, shares = cumulative(trace.added_s * 1_000 for trace in run.traces)
                percent = [share * 100 for share in shares]
                name = f"{SYSTEMS[mode]}, {label(report.settings.channel)}"
                axes.step(values, percent, style, where="post", label=name, color=_color(report))
    axes.set_xscale("symlog", linthresh=10)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set_xlabel("extra wait, ms")
    axes.set_ylabel("posts at or below, %")
    _finish_panel(axes, reports)
    if reports[0].settings.needs_cluster:
        axes.set_title(f"{axes.get_title()}: {why_missing(reports[0])}", fontsize=10)


def _draw_sweep(axes: Axes, reports: Reports) -> None:
    """Draws the medians of all rounds, and a band from the lowest to the highest."""
    for report in reports:
        color, delays = _color(report), list(report.sweep_shares)
        shares = [[share * 100 for share in all_] for all_ in report.sweep_shares.values()]
        medians = [statistics.median(all_) for all_ in shares]
        axes.plot(delays, medians, ".-", color=color, label=label(report.settings.channel))
        axes.fill_between(
            delays, list(map(min, shares)), list(map(max, shares)), color=color, alpha=0.2
        )
        if report.predicted_ms is not None:
            axes.axvline(report.predicted_ms, color=color, linestyle="--", alpha=0.5)
    axes.set_xlabel("delay of the notification, ms\n(dashed: predicted end)")
    axes.set_ylabel("missed reads without Rendezvous, %")
    _finish_panel(axes, reports)


def _draw_timeline(axes: Axes, reports: Reports) -> None:
    """Draws each wait at the time when it began, relative to the failure in its round."""
    for report in reports:
        points = []
        for post in report.runs[Mode.RENDEZVOUS].traces:
            since_failure_s = (post.notified_at_s - at_s for at_s in report.killed_at_s)
            waited_ms = (post.released_at_s - post.notified_at_s) * 1_000
            points.append((min(since_failure_s, key=abs), waited_ms))
        name = label(report.settings.channel)
        axes.plot(*zip(*points, strict=True), ".", markersize=4, color=_color(report), label=name)
    axes.axvline(0, color=WITHOUT_COLOR, linestyle="--", alpha=0.7)
    fault = reports[0].settings.fault
    axes.set_xlabel(f"seconds since the {fault.value if fault else 'process'} failed")
    axes.set_ylabel("wait of the reader, ms")
    axes.set_ylim(bottom=0)
    _finish_panel(axes, reports)


Draw = Callable[["Axes", Reports], None]
HasData = Callable[[CombinationReport], bool]
_PLOTS: Mapping[str, tuple[str, Draw, int, HasData]] = {
    "consistency_window": ("Time from the write to the read", _draw_window, 3, bool),
    "prevented_inconsistencies": ("Reads that missed their post", _draw_reads, 3, bool),
    "added_latency": ("Extra wait after post and notification had arrived", _draw_added, 0, bool),
    "write_post_overhead": ("Duration of writes", _draw_write, 3, bool),
    "storage_overhead": ("Storage", _draw_storage, 3, bool),
    "delay_vs_inconsistencies": (
        "Missed reads when notifications are late",
        _draw_sweep,
        0,
        lambda report: bool(report.sweep),
    ),
    "waits_around_fault": (
        "Waits of the readers around a failure",
        _draw_timeline,
        0,
        lambda report: bool(report.killed_at_s),
    ),
}
"""By file name: title, function, bars for each combination, and which combinations it can show."""
