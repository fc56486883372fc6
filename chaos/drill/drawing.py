"""Draws a dashboard as its JSON tells Grafana to: the same grid, scales, stacks, units and colors.

The drawing adds the time of the fault, and prints the descriptions that Grafana shows as tooltips.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from xml.etree.ElementTree import Element

from chaos.drill.evidence import Curve, Panel, Record
from chaos.drill.prometheus import SCRAPE_S
from chaos.reporting.plots import ROW, Chart, add
from chaos.reporting.timeline import Level

COLORS = (
    *("#1d5fb8", "#b86e00", "#17703a", "#7b3fa0", "#0b8a8f", "#c2449a"),
    *("#b3261e", "#4a5562", "#7d8a00", "#4f9be8", "#6b4226", "#12295c"),
)
NAMED_COLORS = {"blue": 0, "orange": 1, "green": 2, "purple": 3, "red": 6, "yellow": 8}
"""The places of Grafana's colors in `COLORS`."""
LEFT, WIDTH, HEIGHT = 70, 430, 110
"""Pixels of a graph that fills half of a dashboard: its labels, its time axis, and its height."""
STYLE = """
.board { display: grid; gap: 6px; margin: .5em 0; font-size: 13px }
.board > div { border: 1px solid #dde1e6; border-radius: 4px; padding: .4em .6em; min-width: 0 }
@media (min-width: 800px) {
  .board { grid-template-columns: repeat(24, 1fr) } .board > div { grid-area: var(--place) } }
.board h4 { margin: 0 0 .2em } .board p { color: #5d6875; font-size: 12px }
.board small { display: inline-block; margin-right: 1em; font-size: 12px }
.board table { font-size: 11px } .board td, .board th { padding-right: .5em; padding-left: 0 }
.board .nothing { text-align: center; padding: 2.5em 0; font-size: 15px }
.board .stat { color: #fff; background: #17703a } .stat b { display: block; font-size: 1.7em }
.board .stat.red { background: #b3261e } .board .stat.empty { background: #8a5a00 }
.stat.empty b { font-size: 1.2em; line-height: 2 }
rect.green { fill: #17703a } rect.red { fill: #b3261e } rect.transparent { fill: #dde1e6 }
.board rect.stack { stroke: none; fill: currentColor; opacity: .55; shape-rendering: crispEdges }
""" + "".join(f".c{n} {{ stroke: {color}; color: {color} }}" for n, color in enumerate(COLORS))
_PREFIXES = {
    "s": ((1, " s"), (1e-3, " ms"), (1e-6, " µs")),
    "bytes": ((2**30, " GiB"), (2**20, " MiB"), (2**10, " KiB"), (1, " B")),
    "percentunit": ((0.01, " %"),),
    "ops": ((1, "/s"),),
    "short": ((1, ""),),
}


def draw_board(parent: Element, record: Record, panels: Sequence[Panel]) -> None:
    """Appends the panels of one dashboard."""
    board = add(parent, "div", class_="board")
    for panel in panels:
        x, y, width, height = panel.look.place
        place = f"--place: {y + 1} / {x + 1} / span {height} / span {width}"
        cell = add(board, "div", style=place, title=panel.description)
        if panel.kind == "stat":
            _draw_tile(cell, panel)
            continue
        add(cell, "h4", panel.title)
        draw = {"table": _draw_table, "state-timeline": _draw_states, "timeseries": _draw_graph}
        if panel.has_data:
            draw[panel.kind](cell, record, panel)
        else:
            add(cell, "p", panel.look.no_value, class_="nothing")
        add(cell, "p", panel.description)


def amount(value: float, unit: str) -> str:
    """Returns a value with three digits and its unit, which has Grafana's name."""
    prefixes = _PREFIXES[unit]
    size, name = next((one for one in prefixes if (abs(value) or 1) >= one[0]), prefixes[-1])
    return (f"{value / size:.3g}" if abs(value / size) < 100 else f"{value / size:,.0f}") + name


def _draw_tile(cell: Element, panel: Panel) -> None:
    value = panel.value
    cell.set("class", "stat red" if panel.is_red else "stat empty" if value is None else "stat")
    text = panel.look.no_value if value is None else amount(value, panel.unit)
    add(cell, "b", text).tail = panel.title


def _draw_table(cell: Element, _record: Record, panel: Panel) -> None:
    rows = [curve.labels for curve in panel.curves if curve.values[-1] is not None]
    columns = [name for name in panel.look.columns if any(name in row for row in rows)]
    if not rows:
        add(cell, "p", panel.look.no_value, class_="nothing")
        return
    table = add(cell, "table")
    for tag, texts in (("th", columns), *(("td", [r.get(c, "") for c in columns]) for r in rows)):
        line = add(table, "tr")
        for text in texts:
            add(line, tag, text)


def _draw_states(cell: Element, record: Record, panel: Panel) -> None:
    names = sorted({curve.legend for curve in panel.curves})
    chart = _chart(cell, record, panel, ROW * len(names), left=10 + 7 * max(map(len, names)))
    for row, name in enumerate(names):
        chart.label(name, ROW * (row + 0.5))
    for curve in panel.curves:
        top = ROW * names.index(curve.legend) + 2
        for level in _levels(record, curve):
            if not math.isnan(level.value):
                color = panel.look.state_colors[level.value >= 1]
                chart.box(color, level.from_s, level.until_s, top, ROW - 4)


def _draw_graph(cell: Element, record: Record, panel: Panel) -> None:
    curves = _stacked(panel.curves) if panel.look.is_stacked else panel.curves
    marks = _marks(panel, [one for curve in curves for one in curve.values if one is not None])

    def share(value: float) -> float | None:
        low, high = marks[0], marks[-1]
        if panel.look.is_logarithmic:
            return math.log(value / low, high / low) if value > 0 else None
        return None if math.isnan(value) else (value - low) / (high - low)

    chart = _chart(cell, record, panel, HEIGHT, left=LEFT)
    for mark in marks:
        chart.level(amount(mark, panel.unit), share(mark) or 0)
    taken = {NAMED_COLORS[name] for name in panel.look.line_colors.values()}
    free = [number for number in range(len(COLORS)) if number not in taken]
    for number, (curve, own) in enumerate(zip(curves, panel.curves, strict=True)):
        fixed = (
            NAMED_COLORS[name]
            for legends, name in panel.look.line_colors.items()
            if re.fullmatch(legends, own.legend)
        )
        color, levels = f"c{next(fixed, free[number % len(free)])}", _levels(record, curve)
        chart.line(color, levels, lambda level: share(level.value))
        for level, value in zip(levels, own.values, strict=True):
            if panel.look.is_stacked and value:
                top, height = 1 - level.value / marks[-1], value / marks[-1]
                span = level.from_s, level.until_s
                chart.box(f"stack {color}", *span, round(HEIGHT * top), round(HEIGHT * height))
        last = "" if own.values[-1] is None else f": {amount(own.values[-1], panel.unit)}"
        add(cell, "small", f"■ {curve.legend}{last}", class_=color)


def _chart(cell: Element, record: Record, panel: Panel, height: int, *, left: int) -> Chart:
    width = (LEFT + WIDTH + 30) * panel.look.place[2] // 12 - left - 30
    chart = Chart(cell, record.ended_s, height, left=left, width=width)
    if record.faulty:
        chart.box("during", record.began_s, record.ended_s, 0, height)
    return chart


def _stacked(curves: Sequence[Curve]) -> list[Curve]:
    """Returns the upper edge of each curve, when it lies on the earlier ones."""
    edges, totals = [], [0.0] * len(curves[0].values)
    for curve in curves:
        totals = [total + (one or 0) for total, one in zip(totals, curve.values, strict=True)]
        pairs = zip(totals, curve.values, strict=True)
        edges.append(replace(curve, values=[None if v is None else top for top, v in pairs]))
    return edges


def _marks(panel: Panel, values: Sequence[float]) -> list[float]:
    """Returns round values for the vertical axis. The first and the last enclose all `values`."""
    if panel.look.is_logarithmic:
        powers = [math.log10(value) for value in values if value > 0] or [0]
        first = math.floor(min(powers))
        return [10.0**power for power in range(first, max(math.ceil(max(powers)), first + 1) + 1)]
    low = min(values) if panel.look.lowest is None else min(panel.look.lowest, *values)
    span = max(panel.look.soft_max, *values) - low or 1
    # Choose the smallest round step that covers the span in four steps. Bytes are round in KiB, MiB
    # and so on.
    size = 1024 ** int(math.log(max(span, 1), 1024)) if panel.unit == "bytes" else 1
    power = size * 10 ** math.floor(math.log10(span / size / 4))
    step = next(power * one for one in (1, 2, 2.5, 5, 10) if 4.001 * power * one >= span)
    if panel.unit == "short":  # things come in whole numbers
        step = math.ceil(step)
    first, last = math.floor(low / step), math.ceil((low + span) / step - 0.01)
    return [step * number for number in range(first, last + 1)]


def _levels(record: Record, curve: Curve) -> list[Level]:
    """Returns each value of a curve with its scrape interval. A missing value becomes NaN."""
    first_s = record.ended_s - len(curve.values) * SCRAPE_S
    return [
        Level(first_s + n * SCRAPE_S, first_s + (n + 1) * SCRAPE_S, math.nan if v is None else v)
        for n, v in enumerate(curve.values)
    ]
