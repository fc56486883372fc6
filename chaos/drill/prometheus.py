"""Runs Prometheus with the supplied scrape job and rules, and evaluates the dashboards."""

from __future__ import annotations

import asyncio
import json
import math
import re
import shutil
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from string import Template
from typing import Any

import aiohttp
import yaml

from chaos.drill.evidence import Alert, Curve, Look, Panel
from chaos.running.stage import evidence
from rendezvous_raft.devcluster.child_process import ChildProcess

DEPLOY = Path(__file__).parents[2] / "deploy"
CLUSTER = "shop"
SCRAPE_S = 5
RATE_S = 4 * SCRAPE_S
"""What Grafana inserts for `$__rate_interval`."""
FOR_S = 20
"""The shortened `for` duration of a rule. `rule_groups` may add a range of its expression."""
ENDS_WITH_DRILL = ("setpriv", "--pdeathsig", "KILL", "--") if shutil.which("setpriv") else ()
"""The start of a command whose process must not outlive the drill."""
NOT_INSTALLED = (
    "the drill needs the program `prometheus` on the PATH. Install it with `apt install"
    " prometheus` or `conda install -c conda-forge prometheus`, or unpack it from"
    " https://prometheus.io/download/"
)


def rule_groups(hurried: Collection[str] = ()) -> list[dict[str, Any]]:
    """Returns the supplied rules with shorter `for` durations. No expression changes.

    If a rule's `for` outlasts a range in its expression, it still does. Otherwise one failover
    would fire an alert that stays silent in production. The alerts in `hurried` are exempt.
    """
    text = (DEPLOY / "prometheus/rules/rendezvous.yml").read_text("utf-8")
    groups: list[dict[str, Any]] = yaml.safe_load(text)["groups"]
    for rule in (rule for group in groups for rule in group["rules"] if "for" in rule):
        for_s = _seconds(rule["for"])
        ranges_s = map(_seconds, re.findall(r"\[(\d+[smhd])\]", rule["expr"]))
        range_s = min((one for one in ranges_s if one <= for_s), default=0)
        if rule["alert"].removeprefix("Rendezvous") in hurried:
            range_s = 0
        rule["for"] = f"{min(for_s, range_s + FOR_S)}s"
    return groups


def critical_alerts() -> list[str]:
    """Returns the names of the supplied alerts that page an operator."""
    rules = (rule for group in rule_groups() for rule in group["rules"])
    return [rule["alert"] for rule in rules if rule["labels"]["severity"] == "critical"]


def dashboards() -> dict[str, dict[str, Any]]:
    """Returns the JSON of the supplied dashboards by their names, the overview first."""
    files = (DEPLOY / "grafana/dashboards").glob("*.json")
    ordered = sorted(files, key=lambda file: (file.stem != "overview", file.stem))
    return {file.stem: json.loads(file.read_text("utf-8")) for file in ordered}


def panel_of(source: Mapping[str, Any], dashboard: str, curves: Sequence[Curve]) -> Panel:
    """Returns a panel of a dashboard's JSON, with the answers to its queries."""
    kind, defaults = source["type"], source["fieldConfig"]["defaults"]
    custom, steps = defaults.get("custom", {}), defaults.get("thresholds", {}).get("steps", ())
    patterns = (one["options"]["include"]["pattern"] for one in source["transformations"])
    look = Look(
        place=tuple(source["gridPos"][key] for key in "xywh"),
        no_value=defaults.get("noValue", Look().no_value),
        is_logarithmic=custom.get("scaleDistribution", {}).get("type") == "log",
        is_stacked=custom.get("stacking", {}).get("mode") == "normal",
        lowest=defaults.get("min"),
        soft_max=custom.get("axisSoftMax", 0),
        state_colors=[step["color"] for step in steps],
        line_colors={
            one["matcher"]["options"]: one["properties"][0]["value"]["fixedColor"]
            for one in source["fieldConfig"]["overrides"]
        },
        columns=re.findall(r"\w+", " ".join(patterns)),
    )
    red_from = next((step["value"] for step in steps if step["color"] == "red"), None)
    texts = source["title"], source["description"], kind, defaults["unit"]
    return Panel(*texts, red_from, curves, dashboard, look)


class Prometheus:
    """A Prometheus server for one incident. `targets` has the labels of each HTTP address.

    A target with the label `job` is an application, which gets its own scrape job.
    """

    def __init__(
        self, address: str, targets: Mapping[str, Mapping[str, str]], session: aiohttp.ClientSession
    ) -> None:
        self._targets = targets
        self._cluster = CLUSTER if any("role" in one for one in targets.values()) else ""
        self._session = session
        self._address = address

    @asynccontextmanager
    async def running(self, directory: Path, hurried: Collection[str]) -> AsyncIterator[None]:
        """Runs the server. The block begins when it has scraped every target."""
        settings = yaml.safe_load((DEPLOY / "prometheus/prometheus.static.yml").read_text("utf-8"))
        settings["global"] = dict.fromkeys(settings["global"], f"{SCRAPE_S}s")
        settings["rule_files"] = ["rules.yml"]
        (job,) = settings["scrape_configs"]
        del job["relabel_configs"]  # the targets have the label `cluster`
        jobs = {"rendezvous": job | {"static_configs": []}} if self._cluster else {}
        for address, labels in self._targets.items():
            name = labels.get("job", "rendezvous")
            job = jobs.setdefault(name, {"job_name": name, "static_configs": []})
            job["static_configs"].append({"targets": [address], "labels": labels})
        settings["scrape_configs"] = list(jobs.values())
        (directory / "prometheus.yml").write_text(json.dumps(settings), "utf-8")
        (directory / "rules.yml").write_text(json.dumps({"groups": rule_groups(hurried)}), "utf-8")
        flags = ("--config.file=prometheus.yml", "--storage.tsdb.path=series")
        process = ChildProcess(
            name="prometheus",
            command=(
                *ENDS_WITH_DRILL,
                "prometheus",
                *flags,
                f"--web.listen-address={self._address}",
            ),
            log_path=directory / "prometheus.log",
            directory=directory,
        )
        try:
            await process.start()
            await evidence(self._reaches_all, "Prometheus did not reach all targets", timeout_s=120)
            yield
        finally:
            await process.stop(grace_s=0)

    async def firing(self) -> list[Alert]:
        """Returns the alerts that fire at this moment."""
        found = (await self._get("alerts"))["alerts"]
        return [Alert(a["labels"], a["annotations"]) for a in found if a["state"] == "firing"]

    async def panels(self, start_s: float, end_s: float, *, node: str) -> list[Panel]:
        """Evaluates every query in the JSON of every dashboard between two Unix times."""
        choices = {"cluster": self._cluster, "node": node, "__rate_interval": f"{RATE_S}s"}
        choices |= {"job": ".*", "service": ".*"}
        panels = []
        for name, dashboard in dashboards().items():
            for panel in dashboard["panels"]:
                curves = []
                for target in panel["targets"]:
                    query = Template(target["expr"]).safe_substitute(choices)
                    curves += await self._curves(query, target["legendFormat"], start_s, end_s)
                panels.append(panel_of(panel, name, curves))
        return panels

    async def _curves(self, query: str, template: str, start_s: float, end_s: float) -> list[Curve]:
        count = int((end_s - start_s) // SCRAPE_S)
        first_s = int(end_s) - (count - 1) * SCRAPE_S
        span = {"start": first_s, "end": int(end_s), "step": SCRAPE_S}
        curves = []
        for series in (await self._get("query_range", query=query, **span))["result"]:
            found = {at_s: float(text) for at_s, text in series["values"]}
            values = (found.get(first_s + n * SCRAPE_S, math.nan) for n in range(count))
            legend = _legend(template or "{{alertname}}", series["metric"])
            finite = [one if math.isfinite(one) else None for one in values]
            curves.append(Curve(legend, finite, series["metric"]))
        return curves

    async def _reaches_all(self) -> bool:
        await asyncio.sleep(1)
        with suppress(aiohttp.ClientError, TimeoutError):  # it is still starting
            return len((await self._get("query", query="up == 1"))["result"]) == len(self._targets)
        return False

    async def _get(self, path: str, **parameters: str | int) -> Any:
        url = f"http://{self._address}/api/v1/{path}"
        async with self._session.get(url, params=parameters, raise_for_status=True) as answer:
            return (await answer.json())["data"]


def _legend(template: str, labels: Mapping[str, str]) -> str:
    return re.sub(r"\{\{(\w+)\}\}", lambda match: labels.get(match[1], ""), template).strip()


def _seconds(duration: str) -> int:
    return int(duration[:-1]) * {"s": 1, "m": 60, "h": 3_600, "d": 86_400}[duration[-1]]
