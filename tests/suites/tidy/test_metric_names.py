"""Panels and alerts use only metrics that the code defines. Prometheus reports no misspelt name."""

from __future__ import annotations

import json
import re
import runpy
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[3]
FILES = sorted(ROOT.glob("deploy/grafana/dashboards/*.json"))
FILES += sorted(ROOT.glob("deploy/prometheus/rules/*.yml"))
OF_OTHERS = {
    "ALERTS",
    "up",
    "process_cpu_seconds_total",
    "process_max_fds",
    "process_open_fds",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
    "python_info",
}
"""The metrics of Prometheus and of its client library."""
SUFFIXES = {"histogram": ("_bucket", "_count", "_sum"), "summary": ("_count", "_sum")}
NOT_A_NAME = re.compile(
    r"""
    "[^"]*" | \[[^]]*] | \{(?:"[^"]*"|[^}])*} | \$\w+  # strings, ranges, selectors, variables
    | \b(?:by|without|on|ignoring|group_left|group_right)\s*\([^)]*\)
    | \b\w+(?=\s*(?:\(|by\b|without\b))  # functions and aggregations
    | \b(?:and|or|unless|bool|offset|group_left|group_right)\b
    """,
    re.VERBOSE,
)


@pytest.fixture(scope="module")
def defined() -> set[str]:
    """Returns the names of all series, from the manual's list of the metrics in the code."""
    page = runpy.run_path(str(ROOT / "scripts/generate/gen_metrics.py"))["page"]()
    return OF_OTHERS | {
        name + suffix
        for name, kind in re.findall(r"^\| `(\w+)` \| (\w+) \|", page, re.MULTILINE)
        for suffix in SUFFIXES.get(kind, ("",))
    }


def queries_in(value: object) -> list[str]:
    """Returns every field `expr`, at any depth."""
    if isinstance(value, dict):
        return [value["expr"]] if "expr" in value else queries_in(list(value.values()))
    return [query for one in value for query in queries_in(one)] if isinstance(value, list) else []


def metrics_in(query: str) -> set[str]:
    return set(re.findall(r"\b[A-Za-z_][\w:]*", NOT_A_NAME.sub(" ", query)))


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
def test_each_metric_in_a_query_exists(file: Path, defined: set[str]) -> None:
    parse = json.loads if file.suffix == ".json" else yaml.safe_load
    queries = queries_in(parse(file.read_text(encoding="utf-8")))
    assert queries
    assert [query for query in queries if not metrics_in(query)] == []
    assert {name for query in queries for name in metrics_in(query)} - defined == set()


def test_dashboards_and_alerts_are_found() -> None:
    assert {"overview.json", "rendezvous.yml"} <= {file.name for file in FILES}


def test_a_metric_is_found_whatever_its_name() -> None:
    query = 'sum by (le) (rate(rendevous_a{job=~"x{2}"}[5m])) / on (node) b offset 1h or (c > 1e3)'
    assert metrics_in(query) == {"rendevous_a", "b", "c"}
