"""Draws the drill's report: for each incident, the callers, the alerts and the overview."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from xml.etree.ElementTree import Element

from chaos.drill.evidence import PROMISES, SLICES, Curve, Panel, Record
from chaos.drill.prometheus import FOR_S, SCRAPE_S, critical_alerts
from chaos.plots import HEIGHT, ROW, Chart, add, new_page, table, text_of
from chaos.timeline import Level

COLORS = ("#1d5fb8", "#b3261e", "#17703a", "#7b3fa0", "#b86e00", "#0b8a8f", "#c2449a", "#4a5562")
STYLE = """
section { border-top: 3px solid #1c2430; margin-top: 3em } section h2 + table { font-size: .9em }
.tiles { display: grid; grid-template-columns: repeat(auto-fit, minmax(105px, 1fr)); gap: 6px }
.tiles div { color: #fff; padding: .5em; font-size: .8em; border-radius: 4px; background: #17703a }
.tiles b { display: block; font-size: 1.7em } .tiles .red { background: #b3261e }
.tiles .empty { background: #8a5a00 } small { margin-right: 1em; white-space: nowrap }
.graphs { display: grid; grid-template-columns: repeat(auto-fit, minmax(330px, 1fr)); gap: 0 1em }
h4 { margin: 1em 0 .2em } nav a { margin-right: 1em; display: inline-block }
td:first-child { white-space: nowrap } .graphs small { display: inline-block }
""" + "".join(f".c{n} {{ stroke: {color}; color: {color} }}" for n, color in enumerate(COLORS))


def headline(records: Sequence[Record]) -> tuple[str, str]:
    """Returns the verdict of a run, and a line that begins with it."""
    counts = Counter(record.verdict for record in records)
    verdict = next((one for one in ("fail", "invalid") if counts[one]), "pass")
    return verdict, f"{verdict}: {counts['pass']} of {len(records)} incidents passed"


def coverage(records: Sequence[Record]) -> str:
    """Returns how many of the critical alerts a real fault has fired."""
    fired = {a.labels["alertname"] for record in records if record.faulty for a in record.fired}
    critical = set(critical_alerts())
    return f"{len(critical & fired)} of the {len(critical)} critical alerts fired in this run"


def complaints(record: Record) -> list[str]:
    """Returns why an incident has not passed."""
    return [record.void] if record.void else [text for _, text in record.violations()]


def render(records: Sequence[Record]) -> str:
    """Returns the page."""
    verdict, title = headline(records)
    html, body = new_page(f"{verdict}: alerts and dashboards", STYLE)
    add(body, "h1", "Rendezvous: alerts and dashboards during incidents")
    add(body, "h2", title, class_=verdict)
    add(
        body,
        "p",
        "The drill makes calls fail on purpose, so an incident passes if the alerts and tiles tell"
        " the operator the truth, however many calls have failed.",
    )
    add(
        body,
        "p",
        "Each incident ran on its own real nodes, monitors and Prometheus. The web application has"
        " a real Redis, and other callers have a stand-in datastore."
        " The panels show the queries of the Grafana dashboard"
        ' "Rendezvous: overview". The alerts have the supplied expressions, but most fire after'
        f" {FOR_S} s instead of minutes. Orange shading marks the fault. {coverage(records)}.",
    )
    broken = Counter(promise for record in records for promise, _ in record.violations())
    table(body, "Checks", ("check", "violations"), (((p, broken[p]), broken[p]) for p in PROMISES))
    heads = (
        "incident",
        "verdict",
        "calls at the end",
        "alerts",
        "red tiles",
    )
    table(body, "Incidents", heads, ((_row(one), one.verdict != "pass") for one in records))
    links = add(add(body, "p"), "nav")
    for record in records:
        add(links, "a", record.name, href=f"#{record.name}")
        _draw_incident(add(body, "section", id=record.name), record)
    return text_of(html)


def _row(record: Record) -> tuple[str, ...]:
    calls = record.last_calls()
    failed = sum(bool(call.error) for call in calls)
    return (
        record.name,
        record.verdict,
        f"{failed} of {len(calls)} failed in {SLICES * record.slice_s} s",
        ", ".join(sorted({alert.name for alert in record.fired})) or "none",
        ", ".join(panel.title for panel in record.panels if panel.is_red) or "none",
    )


def _draw_incident(section: Element, record: Record) -> None:
    add(section, "h1", f"{record.name}: {record.summary}")
    table(section, record.verdict, (), (((text,), True) for text in complaints(record)))
    if not record.panels:
        return
    tiles = add(section, "div", class_="tiles")
    for panel in (panel for panel in record.panels if panel.kind == "stat"):
        style = "red" if panel.is_red else "empty" if panel.value is None else ""
        tile = add(tiles, "div", class_=style, title=panel.description)
        add(tile, "b", _amount(panel.value, panel.unit)).tail = panel.title
    rows = [
        ((f"{one.labels['alertname']} ({one.labels['severity']})", one.summary), one.is_critical)
        for one in record.firing
    ] or [(("alerts", "none"), False)]
    for name, found in (("console", record.console), ("check health", record.health)):
        if found is not None:
            rows.append(((name, " · ".join(found) or "no problem"), False))
    table(section, "What the operator sees at the end", (), rows)
    for panel in (panel for panel in record.panels if panel.kind == "table" and panel.curves):
        _draw_alerts(section, record, panel)
    graphs = add(section, "div", class_="graphs")
    for panel in (_callers(record), *record.panels):
        if panel.kind == "timeseries":
            _draw_graph(add(graphs, "div"), record, panel)


def _callers(record: Record) -> Panel:
    """Returns the callers' own counts in the form of a panel."""
    count = int(record.ended_s // SCRAPE_S)
    rates: dict[str, list[float]] = {}
    for call in record.calls:
        if (age := int((record.ended_s - call.ended_s) // SCRAPE_S)) < count:
            legend = f"{call.kind}: {call.error}" if call.error else "succeeded"
            rates.setdefault(legend, [0.0] * count)[-1 - age] += 1 / SCRAPE_S
    curves = [Curve(legend, values) for legend, values in rates.items()]
    text = "Counted by the drill's callers, after all retries. It is no panel of the dashboard."
    return Panel("What callers experienced", text, "timeseries", "ops", None, curves)


def _draw_alerts(section: Element, record: Record, panel: Panel) -> None:
    add(section, "h4", panel.title, title=panel.description)
    names = sorted({curve.legend for curve in panel.curves})
    chart = Chart(section, record.ended_s, ROW * len(names))
    if record.faulty:
        chart.box("during", record.began_s, record.ended_s, 0, ROW * len(names))
    for row, name in enumerate(names):
        chart.label(name.removeprefix("Rendezvous"), ROW * (row + 0.5))
    for curve in panel.curves:
        top = ROW * names.index(curve.legend) + 2
        for level in _levels(record, curve):
            if not math.isnan(level.value):
                chart.box("violation", level.from_s, level.until_s, top, ROW - 4)


def _draw_graph(cell: Element, record: Record, panel: Panel) -> None:
    add(cell, "h4", panel.title, title=panel.description)
    chart = Chart(cell, record.ended_s, HEIGHT, left=55, width=270)
    if record.faulty:
        chart.box("during", record.began_s, record.ended_s, 0, HEIGHT)
    top = max((value or 0 for curve in panel.curves for value in curve.values), default=0) or 1
    for share in (0, 0.5, 1):
        chart.level(_amount(share * top, panel.unit), share)
    for number, curve in enumerate(panel.curves):
        color, levels = f"c{number % len(COLORS)}", _levels(record, curve)
        chart.line(color, levels, lambda one: None if math.isnan(one.value) else one.value / top)
        add(cell, "small", f"■ {curve.legend or 'no region'}", class_=color)
    if not panel.curves:
        add(cell, "small", "no data")


def _levels(record: Record, curve: Curve) -> list[Level]:
    first_s = record.ended_s - len(curve.values) * SCRAPE_S
    return [
        Level(first_s + n * SCRAPE_S, first_s + (n + 1) * SCRAPE_S, math.nan if v is None else v)
        for n, v in enumerate(curve.values)
    ]


def _amount(value: float | None, unit: str) -> str:
    if value is None:
        return "no data"
    if unit == "percentunit":
        return f"{100 * value:.3g} %"
    number = f"{value:.2g}" if value < 10 else f"{value:,.0f}"
    return number + {"s": " s", "ops": "/s"}.get(unit, "")
