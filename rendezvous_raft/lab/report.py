"""The result of a benchmark of the cluster: rows of figures, as text, JSON and a plot."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rendezvous_raft.lab.plots import plot
from rendezvous_raft.operations.admin.figures import cell, for_json

Row = Mapping[str, Any]
HEADINGS = {
    "per_s": "per second",
    "cpu_ms": "CPU ms",
    "leader_us": "leader µs",
    "reader_us": "reader's node µs",
    "third_us": "third node µs",
    "server_cpu_ms": "server CPU ms",
    "gateway_cpu_ms": "gateway CPU ms",
    "load_cpu_ms": "load CPU ms",
}
"""All other headings are the keys of the rows, with spaces."""


@dataclass(frozen=True, slots=True)
class Panel:
    """One part of a plot: a bar for each row, or lines if it has an `x`."""

    title: str
    rows: Sequence[Row]
    y: str
    label: str
    """A format for the fields of a row. It names the bar, or the line that the row belongs to."""
    x: str = ""
    mark: str = ""
    """The field whose value stands beside each point of a line."""


@dataclass(slots=True)
class Report:
    """What a benchmark has found. Only `problems` make it fail, never a figure."""

    title: str
    setup: str
    columns: tuple[str, ...]
    """The fields of the rows that the table shows. JSON has all of them."""
    rows: list[Row] = field(default_factory=list)
    ratios: dict[str, float] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    panels: list[Panel] = field(default_factory=list)
    tables: dict[str, list[Row]] = field(default_factory=dict)
    """Further tables by their titles. They show all fields of their rows."""

    def fields(self) -> dict[str, object]:
        """Returns the report for JSON. A figure that could not be measured is null."""
        return {
            "title": self.title,
            "setup": self.setup,
            "rows": [for_json(row) for row in self.rows],
            "ratios": for_json(self.ratios),
            "problems": self.problems,
            **{title: [for_json(row) for row in rows] for title, rows in self.tables.items()},
        }

    def draw(self, path: Path, *, caption: str) -> None:
        """Writes the panels side by side into a PNG file. Needs matplotlib, but no display."""
        with plot(path, (max(8, 6 * len(self.panels)), 5.5), f"{self.setup} {caption}") as figure:
            figure.suptitle(self.title, fontweight="bold")
            (all_axes,) = figure.subplots(1, len(self.panels), squeeze=False)
            for axes, panel in zip(all_axes, self.panels, strict=True):
                axes.set_title(panel.title, fontsize=10)
                (_draw_lines if panel.x else _draw_bars)(axes, panel)


def ratio(ours: float, theirs: float) -> float:
    """Returns the quotient, which is not a number if `theirs` is 0."""
    return ours / theirs if theirs else math.nan


def heading(key: str) -> str:
    """Returns the name of a field for people."""
    return HEADINGS.get(key, key.replace("_", " "))


def _draw_bars(axes: Any, panel: Panel) -> None:
    values = [row[panel.y] for row in panel.rows]
    labels = [panel.label.format_map(row) for row in panel.rows]
    bars = axes.barh(range(len(values)), values, tick_label=labels)
    axes.bar_label(bars, [cell(value) for value in values], padding=3)
    axes.invert_yaxis()
    axes.set_xlabel(heading(panel.y))


def _draw_lines(axes: Any, panel: Panel) -> None:
    lines: dict[str, list[Row]] = {}
    for row in panel.rows:
        lines.setdefault(panel.label.format_map(row), []).append(row)
    for label, rows in lines.items():
        points = [(row[panel.x], row[panel.y]) for row in rows]
        style = "x--" if rows[0].get("published") else "o-"
        axes.plot(*zip(*points, strict=True), style, label=label)
        for row, point in zip(rows, points, strict=True):
            text = cell(row.get(panel.mark))
            axes.annotate(text, point, xytext=(4, 4), textcoords="offset points", fontsize=7)
    axes.set(xlabel=heading(panel.x), ylabel=heading(panel.y), xlim=(0, None))
    values = [row[panel.y] for row in panel.rows]
    if values and max(values) > 20 * min(values) > 0:
        axes.set_yscale("log")
    else:
        axes.set_ylim(bottom=0)
    axes.legend(frameon=False, fontsize=8)
