"""Every panel and alert works with what a real cluster reports to a real Prometheus."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from observed_cluster import ROOT, Prometheus, observed_cluster

from rendezvous_raft.base.observability.metrics import MetricsRegistry, ReplicaMetrics

pytestmark = pytest.mark.slow

DATA_TIMEOUT_S = 60.0
NEED_A_FAULT = {
    "Alerts that fire": "no alert fires in a healthy cluster",
    "Writes that failed in Raft": "no write fails",
    "Failed calls by reason": "no call fails",
    "Applications with stale reads": "only the drill has an application",
    "Reads that may be stale": "only the drill has an application",
    "Registrations that are shed": "the cluster carries the load",
    "Waits without a checkpoint": "no wait brings a context",
    "Refused calls": "no call is refused",
    "Subscriptions that broke": "no subscription breaks",
    "Calls rejected because of a limit": "no limit is reached",
}
"""Panels that are empty while everything works, and why."""
EVENTS = {
    "rendezvous_monitor_resubscribes_total",
    "rendezvous_limits_exceeded_total",
    "rendezvous_reads_without_evidence_total",
    "rendezvous_late_job_reads_total",
    "rendezvous_reads_total",
    "rendezvous_wait_levels_total",
    "rendezvous_registrations_shed_total",
    "rendezvous_context_dropped_total",
    "rendezvous_stuck_replica_lag_seconds_sum",
    "rendezvous_stuck_replica_lag_seconds_count",
    "rendezvous_tls_client_certificate_expiry_timestamp_seconds",
}
"""Metrics that do not exist before their first event."""


def panels(*, scaling: bool = False) -> dict[str, list[str]]:
    """Returns the queries of panels, for the cluster `shop` and all of its nodes.

    The dashboard for scaling needs a scaler, so test_autoscaling.py checks it. The drill checks
    the dashboard for applications.
    """
    found: dict[str, list[str]] = {}
    for file in (ROOT / "deploy/grafana/dashboards").glob("*.json"):
        if (file.stem == "scaling") != scaling or file.stem == "applications":
            continue
        for panel in json.loads(file.read_text(encoding="utf-8"))["panels"]:
            for target in panel["targets"]:
                query = target["expr"].replace("$cluster", "shop").replace('="$node"', '=~".+"')
                queries = found.setdefault(panel["title"], [])
                queries.append(query.replace("$__rate_interval", "30s"))
    return found


def queries_of_panels() -> list[str]:
    return [query for queries in panels().values() for query in queries]


def queries_of_rules() -> list[str]:
    content = (ROOT / "deploy/prometheus/rules/rendezvous.yml").read_text(encoding="utf-8")
    return [rule["expr"] for group in yaml.safe_load(content)["groups"] for rule in group["rules"]]


def metrics_in(queries: list[str]) -> set[str]:
    """Returns the names of the metrics in the queries."""
    return set(re.findall(r"\b(?:rendezvous|process)_\w+", " ".join(queries)))


def has_data(series: list[dict[str, Any]]) -> bool:
    """Returns whether a graph would show something. `NaN` and "none" mean that nothing happened."""
    return any(one["value"][1] != "NaN" and "none" not in one["metric"].values() for one in series)


async def empty_panels(server: Prometheus) -> dict[str, str]:
    """Returns the queries without data, by the titles of their panels."""
    return {
        title: query
        for title, queries in panels().items()
        for query in queries
        if "wal_pending_sync" not in query  # this line appears when a disk hangs
        and "stuck_replica" not in query.partition(" unless ")[0]  # and this with an application
        and not has_data(await server.query(query))
    }


@pytest.mark.long(reason="loads a cluster until Prometheus has data for every panel")
async def test_panels_and_alerts_have_data(tmp_path: Path) -> None:
    async with observed_cluster(tmp_path) as (_, load, server):
        await load.watch_in_a_group()
        empty: dict[str, str] = {}
        try:
            async with asyncio.timeout(DATA_TIMEOUT_S):
                while (empty := await empty_panels(server)).keys() != NEED_A_FAULT.keys():
                    await load.run_once()
                    await load.call_as_the_original_does()
        except TimeoutError:
            assert empty.keys() == NEED_A_FAULT.keys(), empty

        # A Prometheus for one region depends on this.
        async with asyncio.timeout(DATA_TIMEOUT_S):
            while not await server.query('rendezvous_subscription_group_members{node="ap-1"} > 0'):
                await load.run_once()

        stored = set(await server.get("label/__name__/values"))
        replicas = MetricsRegistry()  # this cluster runs no `rendezvous replicate`
        ReplicaMetrics(replicas)
        stored |= metrics_in([replicas.render().decode()])
        assert metrics_in(queries_of_rules()) | metrics_in(queries_of_panels()) <= stored | EVENTS

        groups = (await server.get("rules"))["groups"]
        rules = [rule for group in groups for rule in group["rules"]]
        assert len(rules) == len(queries_of_rules())
        assert {rule["health"] for rule in rules} == {"ok"}
        assert [rule["name"] for rule in rules if rule["state"] != "inactive"] == []

        targets = [one["metric"] for one in await server.query("up")]
        labels = ("cluster", "role", "node", "region")
        assert {tuple(target[label] for label in labels) for target in targets} == {
            ("shop", "node", "eu-1", "eu"),
            ("shop", "node", "us-1", "us"),
            ("shop", "node", "ap-1", "ap"),
            ("shop", "monitor", "eu-monitor-1", "eu"),
        }
