"""Draws the drill's report: for each incident, the callers, the alerts and the dashboards."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from xml.etree.ElementTree import Element

from chaos.drill import drawing
from chaos.drill.drawing import draw_board
from chaos.drill.evidence import PROMISES, SLICES, Curve, Look, Panel, Record
from chaos.drill.prometheus import FOR_S, SCRAPE_S, critical_alerts, dashboards
from chaos.reporting.plots import add, new_page, table, text_of

STYLE = """
section { border-top: 3px solid #1c2430; margin-top: 3em } section h2 + table { font-size: .9em }
nav a { margin-right: 1em; display: inline-block } td:first-child { white-space: nowrap }
summary { font-weight: bold; cursor: pointer; padding: .3em 0 }
"""


def headline(records: Sequence[Record]) -> tuple[str, str]:
    """Returns the verdict of a run, and a line that begins with it."""
    counts = Counter(record.verdict for record in records)
    verdict = next((one for one in ("fail", "invalid") if counts[one]), "pass")
    return verdict, f"{verdict}: {counts['pass']} of {len(records)} incidents passed"


def coverage(records: Sequence[Record]) -> str:
    """Returns how many of the critical alerts a real fault has fired, and what was drawn."""
    fired = {a.labels["alertname"] for record in records if record.faulty for a in record.fired}
    critical = set(critical_alerts())
    filled = {(p.dashboard, p.title) for record in records for p in record.panels if p.has_data}
    count = sum(len(dashboard["panels"]) for dashboard in dashboards().values())
    return (
        f"{len(critical & fired)} of the {len(critical)} critical alerts fired in this run,"
        f" and {len(filled)} of the {count} panels had data"
    )


def complaints(record: Record) -> list[str]:
    """Returns why an incident has not passed."""
    return [record.void] if record.void else [text for _, text in record.violations()]


def render(records: Sequence[Record]) -> str:
    """Returns the page."""
    verdict, title = headline(records)
    html, body = new_page(f"{verdict}: alerts and dashboards", STYLE + drawing.STYLE)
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
        " a real Redis or PostgreSQL, and other callers have a stand-in datastore."
        " The report draws the Grafana dashboards from their own JSON. Click a dashboard's title"
        " to open it. The alerts have the supplied expressions, but most fire after"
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
    rows = [
        ((f"{one.labels['alertname']} ({one.labels['severity']})", one.summary), one.is_critical)
        for one in record.firing
    ] or [(("alerts", "none"), False)]
    for name, found in (("console", record.console), ("check health", record.health)):
        if found is not None:
            rows.append(((name, " · ".join(found) or "no problem"), False))
    table(section, "What the operator sees at the end", (), rows)
    draw_board(section, record, (_callers(record), _alerts(record)))
    compared = (((one.subject, one.shown, one.measured), not one.agrees) for one in record.compared)
    table(section, "Panels and callers in the last minute", ("panel", "shows", "callers"), compared)
    add(section, "h2", "Dashboards")
    for name, dashboard in dashboards().items():
        details = add(section, "details", id=f"{record.name}-{name}")
        if name == ("overview" if record.health is not None else "applications"):
            details.set("open", "")
        choice = f" {record.node}" if name == "node" else ""
        add(details, "summary", dashboard["title"] + choice)
        add(details, "p", dashboard["description"])
        draw_board(details, record, [one for one in record.panels if one.dashboard == name])


def _callers(record: Record) -> Panel:
    """Returns the callers' own counts in the form of a panel."""
    count = int(record.ended_s // SCRAPE_S)
    rates: dict[str, list[float]] = {}
    for call in record.calls:
        if (age := int((record.ended_s - call.ended_s) // SCRAPE_S)) < count:
            legend = f"{call.kind}: {call.error}" if call.error else "succeeded"
            rates.setdefault(legend, [0.0] * count)[-1 - age] += 1 / SCRAPE_S
    curves = [Curve(legend, values) for legend, values in rates.items()]
    text = "Counted by the drill's callers, after all retries."
    return Panel("What callers experienced", text, "timeseries", "ops", None, curves)


def _alerts(record: Record) -> Panel:
    """Returns the history of the overview's table of alerts in the form of a panel."""
    curves = [
        replace(curve, legend=curve.legend.removeprefix("Rendezvous"))
        for panel in record.panels
        if panel.kind == "table"
        for curve in panel.curves
    ]
    look = Look(place=(12, 0, 12, 8), no_value="No alert fired", state_colors=("red", "red"))
    return Panel("When alerts fired", "", "state-timeline", "short", None, curves, look=look)
