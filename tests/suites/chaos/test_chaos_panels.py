"""The drill's report draws every dashboard, and notices a panel that differs from the callers.

The drill (`chaos/drill`) puts a cluster through incidents. Its `Record` of an incident has the
curves of the dashboards' panels, and the calls that clients made at the same time. These tests
build such records from invented curves and calls, so they need no cluster and no Prometheus.
"""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from chaos.drill import comparisons, page
from chaos.drill.comparisons import compare
from chaos.drill.evidence import MEASURED, TIMED_OUT, Call, Curve, Record
from chaos.drill.incidents import INCIDENTS
from chaos.drill.prometheus import dashboards, panel_of
from chaos.running import scenario

POINTS = 24
# For two minutes, one wait a second times out after 5.01 s.
STALL = [Call(at_s, "wait", "us", TIMED_OUT, took_s=5.01) for at_s in range(120)]


def record_with(curves_of, **fields):
    """Returns a record of two minutes, in which each panel has the curves `curves_of(panel)`."""
    panels = [
        panel_of(panel, name, curves_of(panel))
        for name, dashboard in dashboards().items()
        for panel in dashboard["panels"]
    ]
    return Record(name="test", summary="", ended_s=120, panels=panels, **fields)


def drawn(title, *lines):
    """Returns the HTML of one panel."""
    curves = [Curve(f"line {number}", line) for number, line in enumerate(lines)]
    text = page.render([record_with(lambda panel: curves if panel["title"] == title else [])])
    return re.search(f"<h4>{title}</h4>(.*?)</div>", text)[1]


def axis_of(html):
    """Returns the labels of a graph's vertical axis, the lowest first."""
    return re.findall(r'text-anchor="end">([^<]*)', html)


@pytest.mark.parametrize("values", [[], [None], [0], [1e-5, None, 7e9], [-3.5, 1]])
def test_the_report_draws_every_panel_of_all_dashboards(values):
    curves = [Curve("<b>", values, {"alertname": "<b>"})] if values else []
    text = page.render([record_with(lambda _panel: curves)])
    assert len(dashboards()) == 8
    for name, dashboard in dashboards().items():
        board = re.search(f'<details id="test-{name}".*?</details>', text)[0]
        assert board.count("--place") == len(dashboard["panels"])
        assert all(panel["title"] in board for panel in dashboard["panels"])
        assert "■ <b>" not in board
        assert "<td><b>" not in board


def test_a_graph_has_the_scale_and_the_unit_of_its_json():
    assert axis_of(drawn("Duration of waits", [0.02, 5])) == ["10 ms", "100 ms", "1 s", "10 s"]
    assert axis_of(drawn("Waits by outcome", [2], [2]))[-1] == "4/s"  # stacked
    assert axis_of(drawn("Calls that fail", [0.001]))[-1] == "10 %"
    assert axis_of(drawn("Raft term", [41, 42])) == ["41", "42"]
    assert axis_of(drawn("Memory", [2**30]))[-1] == "1 GiB"
    assert "No TLS" in drawn("Days until the certificate expires")


@pytest.mark.parametrize(
    ("title", "legend", "calls", "shown", "agrees"),
    [
        ("Duration of waits", "at us p99", STALL, 5.25, True),
        ("Duration of waits", "at us p99", STALL, 9.95, False),
        ("Duration of waits", "at us p99", STALL, 2.5, False),
        ("Duration of waits", "at us p99", STALL, None, False),
        ("Duration of waits", "at us median", STALL, 7.5, False),
        ("Calls", "WaitRequest", STALL, 1, True),
        ("Calls", "WaitRequest", STALL, 2, False),
        ("Calls", "WaitRequest", STALL, None, False),
        ("Calls", "WaitRequest", [], None, True),
        ("Waits that time out", "us", STALL, 1, True),
        ("Waits that time out", "us", STALL, 0.5, False),
        ("Commit latency", "n1 median", [], None, True),
        ("Commit latency", "n1 median", [], 0.00005, False),
    ],
)
def test_a_panel_that_differs_from_the_callers_fails_the_drill(title, legend, calls, shown, agrees):
    """The line `legend` of the panel `title` shows a constant value (None: no data).

    `agrees` says whether that value fits the `calls` that the clients have made.
    """
    record = record_with(
        lambda panel: [Curve(legend, [shown] * POINTS)] if panel["type"] == "timeseries" else [],
        calls=calls,
    )
    (comparison,) = (
        one for one in comparisons.JOBS if one.title == title and re.fullmatch(one.legends, legend)
    )
    judged = replace(record, calls=[], compared=compare(record, [comparison]))
    assert [promise for promise, _ in judged.violations()] == ([] if agrees else [MEASURED])


def test_every_comparison_names_a_panel():
    wanted = [one for incident in INCIDENTS.values() for one in incident.comparisons]
    assert len(compare(record_with(lambda _panel: []), wanted)) == len(wanted) > 0


def test_the_short_scenario_shows_stale_reads_and_compares_in_every_incident():
    incidents = [INCIDENTS[name] for name in scenario.load("dashboards").incident_names()]
    assert any(one.layout.has_application and one.hurts for one in incidents)
    assert any(one.layout.has_scaler for one in incidents)
    assert all(one.comparisons and not one.longer_s for one in incidents)
