"""Draws the report of a chaos run: one HTML page that has no scripts and loads nothing.

The page shows a `Judgement`: the verdict, the checks, a timeline, and the costs. A fault is *void*
if the run has no proof that it took effect. Each row that `table` gets is a pair: its cells, and
whether to highlight them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from xml.etree.ElementTree import Element

from chaos.judging.verdict import Judgement
from chaos.reporting.plots import HEIGHT, ROW, Chart, add, new_page, table, text_of
from chaos.reporting.timeline import OUTAGE_S, Level, Series, Step


def reason(judged: Judgement) -> str:
    """Returns the reason for the verdict."""
    cases = sum(check.judged for check in judged.checks)
    first_lines = (text.partition("\n")[0] for text in judged.reasons)
    return "; ".join(first_lines) or f"no violation in {cases} cases"


def facts(judged: Judgement) -> Iterator[str]:
    """Yields sentences about the run and its faults."""
    run, proved = judged.run, [fault.kind for fault in judged.faults if fault.proof]
    yield from (text for text in judged.reasons if "\n" in text)  # such as the end of a log
    if not run.workloads:
        return
    yield f"scenario {run.scenario}, seed {run.seed}, {run.nodes} nodes, {judged.seconds:.0f} s"
    yield f"repeat with: {run.command}"
    void = [fault.kind for fault in judged.faults if not fault.proof]
    yield f"{len(proved)} faults of {len(set(proved))} kinds took effect, {len(void)} void" + (
        f" ({', '.join(sorted(set(void)))})" if void else ""
    )
    if judged.starved_s >= 1:
        yield f"the run waited {judged.starved_s:.0f} s for a CPU or the disk of the machine"
    if judged.errors:
        yield "errors: " + ", ".join(f"{n} {code}" for code, n in sorted(judged.errors.items()))
    if judged.lost_in_failover:
        yield f"datastores lost {judged.lost_in_failover} acknowledged writes in failovers"


def figures(series: Series) -> str:
    """Returns the totals of one kind of call."""
    total, outages = series.total, [end - start for start, end in series.outages]
    text = f"{series.calls} calls, {total.per_second:.0f} succeeded per second"
    if total.p50_ms is not None:
        text += f", median {total.p50_ms:.0f} ms, p99 {total.p99_ms:.0f} ms"
    text += f"; outages: {len(outages)}"
    return text + (
        f", {sum(outages):.1f} s in all, longest {max(outages):.1f} s" if outages else ""
    )


def page(judged: Judgement, series: Sequence[Series], curves: Mapping[str, list[Level]]) -> str:
    """Returns the page. It is built as a tree, so no text of the run can become markup."""
    html, body = new_page(f"{judged.verdict}: chaos run {judged.run.scenario}")
    add(body, "h1", f"{judged.verdict}: {reason(judged)}", class_=judged.verdict)
    for fact in facts(judged):
        add(body, "p", fact)
    table(
        body,
        "Checks",
        ("invariant", "workload", "checked", "violations"),
        (
            (
                (c.promise, c.workload, f"{c.judged} {c.cases}", c.violations),
                c.violations or not c.judged,
            )
            for c in judged.checks
        ),
    )
    seconds = max(1.0, judged.seconds, *judged.violated_s)
    _draw_timeline(body, judged, series, seconds)
    _draw_costs(body, judged, curves, seconds)
    table(body, "First violations", (), (((text,), True) for text in judged.descriptions))
    table(
        body,
        "Outages",
        ("calls", "start", "duration", "faults"),
        (
            ((one.name, f"{a:.1f} s", f"{b - a:.1f} s", _faults_between(judged, a, b)), False)
            for one in series
            for a, b in one.outages
        ),
    )
    table(
        body,
        "Faults",
        ("kind", "target", "start", "duration", "observed effect"),
        (
            (
                (
                    f.kind,
                    f.target,
                    f"{f.began_s:.1f} s",
                    f"{f.ended_s - f.began_s:.1f} s",
                    f.proof or f"void: {f.note}",
                ),
                not f.proof,
            )
            for f in judged.faults
        ),
    )
    _list_costs(body, judged)
    return text_of(html)


def _draw_timeline(
    body: Element, judged: Judgement, series: Sequence[Series], seconds: float
) -> None:
    add(body, "h2", "Timeline")
    add(
        body,
        "p",
        "Orange: a fault. Hollow: a void fault, which had no observed effect. Red: a violation. "
        f"Grey: an outage, more than {OUTAGE_S:g} s in which calls were made and none succeeded. "
        "Blue: throughput and median. Purple: p99. The load makes no API checks while its readers "
        "wait for a node that is down, because they compare the answers of all nodes.",
    )
    rows = sorted({fault.kind for fault in judged.faults})
    chart = Chart(body, seconds, ROW * (len(rows) + 1))
    for row, kind in enumerate([*rows, "violations"]):
        chart.label(kind, ROW * (row + 0.5))
    for fault in judged.faults:
        style, top = "fault" if fault.proof else "void", ROW * rows.index(fault.kind) + 2
        box = chart.box(style, fault.began_s, fault.ended_s, top, ROW - 4)
        add(box, "title", f"{fault.kind} {fault.target}: {fault.proof or 'void'}")
    for at_s in judged.violated_s:
        chart.box("violation", at_s, at_s, ROW * len(rows) + 2, ROW - 4)
    for one in series:
        add(body, "h3", one.name)
        add(body, "p", figures(one))
        rate, latency = Chart(body, seconds, HEIGHT), Chart(body, seconds, HEIGHT)
        for chart in (rate, latency):
            _shade_faults(chart, judged)
            for from_s, until_s in one.outages:
                chart.box("outage", from_s, until_s, 0, HEIGHT)
        _draw_rate(rate, one.steps)
        _draw_latency(latency, one.steps)


def _draw_costs(
    body: Element, judged: Judgement, curves: Mapping[str, list[Level]], seconds: float
) -> None:
    if curves:
        add(body, "h2", "Costs")
        add(
            body, "p", "Dashed: the bound. For statements, it applies to the sum around each fault."
        )
    for title, levels in curves.items():
        add(body, "h3", title)
        chart = Chart(body, seconds, HEIGHT)
        _shade_faults(chart, judged)
        _draw_levels(chart, levels)


def _draw_levels(chart: Chart, levels: Sequence[Level]) -> None:
    top = 2 * math.ceil(max(1.0, *(max(one.value, one.bound or 0) for one in levels)) / 2)
    for share in (0, 0.5, 1):
        chart.level(f"{share * top:,.0f}", share)
    chart.line("bound", levels, lambda one: None if one.bound is None else one.bound / top)
    chart.line("rate", levels, lambda one: one.value / top)


def _list_costs(body: Element, judged: Judgement) -> None:
    heads = ["phase", "from", "to", "calls", "new Raft terms"]
    if any(phase.cost.users for phase in judged.phases):
        heads += [
            "requests",
            "application's queries",
            "all queries on the primary",
            "connections",
            "memory growth",
        ]
    rows = []
    for phase in judged.phases:
        cost = phase.cost
        cells = [phase.name, f"{phase.from_s:.0f} s", f"{phase.until_s:.0f} s"]
        counts = cost.calls, cost.terms, cost.requests, cost.own_statements, cost.statements
        cells += [f"{count:.0f}" for count in (*counts, cost.connections)]
        rows.append(([*cells, f"{cost.growth_mb:.0f} MB"][: len(heads)], any(cost.excesses())))
    table(body, "Costs by phase", heads, rows)


def _shade_faults(chart: Chart, judged: Judgement) -> None:
    for fault in judged.faults:
        if fault.proof:
            chart.box("during", fault.began_s, fault.ended_s, 0, HEIGHT)


def _draw_rate(chart: Chart, steps: Sequence[Step]) -> None:
    top = max(1.0, *(step.per_second for step in steps))
    for share in (0, 0.5, 1):
        chart.level(f"{share * top:.0f} per second", share)
    chart.line("rate", steps, lambda step: step.per_second / top)


def _draw_latency(chart: Chart, steps: Sequence[Step]) -> None:
    """Draws the latencies on a logarithmic scale from 1 ms."""
    decades = math.ceil(math.log10(max(10.0, *(step.p99_ms or 0 for step in steps))))

    def share(ms: float | None) -> float | None:
        return None if ms is None else math.log10(max(ms, 1)) / decades

    for decade in range(decades + 1):
        chart.level(f"{10**decade:,} ms", decade / decades)
    chart.line("p99", steps, lambda step: share(step.p99_ms))
    chart.line("p50", steps, lambda step: share(step.p50_ms))


def _faults_between(judged: Judgement, from_s: float, until_s: float) -> str:
    kinds = (f.kind for f in judged.faults if f.began_s <= until_s and f.ended_s >= from_s)
    return ", ".join(kinds) or "none"
