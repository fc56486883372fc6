"""The dashboards fit Grafana's published schema.

Grafana generates the classes of `grafana-foundation-sdk` from its schema. They check nothing
themselves, so `faults` compares the JSON with their type annotations. Fields may be left out,
because Grafana fills in defaults. This does not show how a dashboard looks.
"""

from __future__ import annotations

import enum
import functools
import json
import re
import typing
import warnings
from pathlib import Path
from typing import Any

import pytest

# The SDK recommends version 2 of the format. Our dashboards have version 1.
with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
    from grafana_foundation_sdk.models import (
        dashboard,
        prometheus,
        stat,
        statetimeline,
        table,
        timeseries,
    )

pytestmark = pytest.mark.slow

DASHBOARDS = Path(__file__).resolve().parents[3] / "deploy/grafana/dashboards"
PLUGINS = {"stat": stat, "state-timeline": statetimeline, "table": table, "timeseries": timeseries}


@functools.cache
def fields_of(model: type) -> dict[str, Any]:
    """Returns the types of a model's fields by their keys in JSON: `type_val` is `type`."""
    return {
        re.sub(r"_(.)", lambda found: found[1].upper(), name.removesuffix("_val")): hint
        for name, hint in typing.get_type_hints(model).items()
    }


def faults(value: Any, hint: Any, path: str) -> list[str]:
    """Returns where a value does not have a type."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Union:
        choices = [one for one in arguments if value is None or one is not type(None)]
        return min((faults(value, one, path) for one in choices), key=len)
    if origin is list and isinstance(value, list):
        return [fault for one in value for fault in faults(one, arguments[0], path)]
    if hasattr(hint, "from_json") and isinstance(value, dict):
        return faults_of_model(value, hint, path)
    if origin is typing.Literal:
        fits = value in arguments
    elif isinstance(hint, enum.EnumType):
        fits = value in [member.value for member in hint]
    else:
        fits = (
            hint is object or type(value) is (origin or hint) or (type(value), hint) == (int, float)
        )
    return [] if fits else [f"{path}: {value!r:.50} is wrong"]


def faults_of_model(value: dict[str, Any], model: type, path: str) -> list[str]:
    fields, found = fields_of(model), []
    if model is dashboard.Panel:
        # The schema leaves these parts to the plugins of the data source and the panel.
        plugin = PLUGINS.get(value.get("type"))
        if plugin is None:
            return [f"{path}.type: {value.get('type')!r} is wrong"]
        fields = fields | {"targets": list[prometheus.Dataquery], "options": plugin.Options}
        if custom := value["fieldConfig"]["defaults"].get("custom"):
            found += faults(custom, plugin.FieldConfig, f"{path}.custom")
    for key, inner in value.items():
        where = f"{path}.{key}"
        found += faults(inner, fields[key], where) if key in fields else [f"{where}: is unknown"]
    return found


@pytest.mark.parametrize("name", sorted(file.name for file in DASHBOARDS.glob("*.json")))
def test_a_dashboard_fits_the_schema(name: str) -> None:
    content = json.loads((DASHBOARDS / name).read_text(encoding="utf-8"))
    assert faults(content, dashboard.Dashboard, "") == []


@pytest.mark.parametrize(
    ("right", "wrong", "fault"),
    [
        ('"graphTooltip": 1', '"graphTooltip": 7', ".graphTooltip: 7 is wrong"),
        ('"gridPos"', '"gridpos"', ".panels.gridpos: is unknown"),
        ('"w": 12', '"w": "12"', ".panels.gridPos.w: '12' is wrong"),
        ('"type": "stat"', '"type": "stats"', ".panels.type: 'stats' is wrong"),
        ('"background"', '"behind"', ".panels.options.colorMode: 'behind' is wrong"),
        ('"fillOpacity"', '"fill"', ".panels.custom.fill: is unknown"),
        ('"legendFormat"', '"legend"', ".panels.targets.legend: is unknown"),
        ('"absolute"', '"fixed"', ".panels.fieldConfig.defaults.thresholds.mode: 'fixed' is wrong"),
    ],
)
def test_the_schema_rejects_a_wrong_dashboard(right: str, wrong: str, fault: str) -> None:
    text = (DASHBOARDS / "overview.json").read_text(encoding="utf-8").replace(right, wrong, 1)
    assert faults(json.loads(text), dashboard.Dashboard, "") == [fault]
