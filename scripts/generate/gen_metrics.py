#!/usr/bin/env python3
"""Prints the list of all metrics as Markdown, from the code that defines them."""
# ruff: noqa: SLF001 - prometheus_client has no public list of the metrics in a registry

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from prometheus_client import REGISTRY, CollectorRegistry, Counter

import rendezvous_raft
from rendezvous_raft.base.observability.metrics import MetricsRegistry, ReplicaMetrics
from rendezvous_raft.base.system import read_metrics
from rendezvous_raft.cluster.server.build import Metrics
from rendezvous_raft.cluster.server.gateway.process import Gateway
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.monitor.metrics import MonitorMetrics
from rendezvous_raft.operations.admin.scaling.ceilings import Ceilings
from rendezvous_raft.operations.admin.scaling.metrics import ScalerMetrics

COUNTERS = ("optional_counter", "EventCounts")
"""The calls with which the SDK creates a counter."""
PAGE = """\
# All metrics

## Nodes

{nodes}

## Monitors

{monitors}

## Gateways

A gateway has these, and a node's `rendezvous_grpc_*` and `rendezvous_limit_usage_ratio`.

{gateways}

## Scalers

`rendezvous scale run` serves these with `--http-address`.

{scalers}

They all also have the usual metrics of a Python process: `process_*` and `python_gc_*`.

## Members of a replicated HTTP service

`rendezvous replicate` has these, and those of a node.

{replicas}

## Applications

`rendezvous run --metrics` serves these. Without that flag, the SDK uses the default registry \
of `prometheus_client`, if the application has imported it.

{applications}
"""


def rows(registry: CollectorRegistry) -> Iterator[str]:
    """Yields the rows of a table with all metrics of ours in a registry, by name."""
    found = [(family, one) for one in registry._collector_to_names for family in one.collect()]
    for family, collector in sorted(found, key=lambda pair: pair[0].name):
        if family.name.startswith("rendezvous_"):
            suffix = "_total" if family.type == "counter" else ""
            labels = ", ".join(f"`{label}`" for label in getattr(collector, "_labelnames", ()))
            name = f"`{family.name}{suffix}`"
            yield f"| {name} | {family.type} | {labels} | {family.documentation} |"


def table(registry: CollectorRegistry) -> str:
    """Returns the table of a registry."""
    return "\n".join(["| metric | type | labels | meaning |", "|---|---|---|---|", *rows(registry)])


def of_applications() -> CollectorRegistry:
    """Returns the SDK's counters. It creates most at their first event, so this reads its code."""
    registry = CollectorRegistry()
    for file in Path(rendezvous_raft.__file__).parent.rglob("*.py"):
        text = file.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(text)) if any(f"{one}(" in text for one in COUNTERS) else ():
            if not (isinstance(node, ast.Call) and ast.unparse(node.func).endswith(COUNTERS)):
                continue
            # `EventCounts` passes its own arguments on to `optional_counter`.
            if not isinstance(node.args[0], ast.Starred):
                name, description, label = map(ast.literal_eval, node.args)
                Counter(name, description, [label], registry=registry)
    for family in read_metrics.FAMILIES:
        read_metrics.create(family)
    for name, collector in REGISTRY._names_to_collectors.items():
        if name not in registry._names_to_collectors:
            registry.register(collector)
    return registry


def page() -> str:
    """Returns the text of the page."""
    monitors = MetricsRegistry()
    MonitorMetrics(monitors).watch_expiry(float)
    scalers = MetricsRegistry()
    ScalerMetrics(scalers, Ceilings(shard=1), target=1)
    replicas = MetricsRegistry()
    ReplicaMetrics(replicas)
    return PAGE.format(
        nodes=table(Metrics.create(names_max=1).registry._registry),
        monitors=table(monitors._registry),
        gateways=table(Gateway(GatewayConfig(endpoints=("127.0.0.1:7600",)))._registry._registry),
        scalers=table(scalers._registry),
        replicas=table(replicas._registry),
        applications=table(of_applications()),
    )


if __name__ == "__main__":
    print(page(), end="")
