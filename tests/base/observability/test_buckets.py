"""A percentile of any duration is close to the truth, and keeps the released bucket edges."""

from __future__ import annotations

from bisect import bisect_left

import pytest

from rendezvous_raft.base.observability.metrics import (
    EngineMetrics,
    MetricsRegistry,
    NodeMetrics,
    ReplicaMetrics,
    ServerMetrics,
)
from rendezvous_raft.monitor.metrics import MonitorMetrics

FAST = {0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5}
CALL = FAST | {5, 10, 30, 60, 300}
RELEASED = {
    "raft_snapshot_duration_seconds": CALL,
    "raft_proposal_duration_seconds": CALL,
    "wait_duration_seconds": CALL,
    "grpc_server_handling_seconds": CALL,
    "monitor_visibility_lag_seconds": {edge for edge in CALL if edge >= 0.001} | {3600},
    "monitor_close_lag_seconds": {edge for edge in CALL if edge >= 0.001} | {3600},
}
"""The others have `FAST`."""


def edges_of_durations():
    found = {}

    class Listing(MetricsRegistry):
        def histogram(self, name, text, labels=(), **options):
            histogram = super().histogram(name, text, labels, **options)
            (family,) = (histogram.labels(*labels) if labels else histogram).collect()
            found[name] = [float(one.labels["le"]) for one in family.samples if "le" in one.labels]
            return histogram

    for create in (EngineMetrics, MonitorMetrics, ReplicaMetrics):
        create(Listing())
    NodeMetrics(Listing(), names_max=1)
    ServerMetrics(Listing(), version="1", python="3")
    return {name: edges for name, edges in found.items() if name.endswith("_seconds")}


EDGES = edges_of_durations()


def test_released_edges_stay():
    assert EDGES.keys() > RELEASED.keys()
    for name, edges in EDGES.items():
        assert set(edges) >= RELEASED.get(name, FAST), name


@pytest.mark.parametrize("name", EDGES)
def test_a_percentile_is_off_by_less_than_a_quarter(name):
    edges, seconds = EDGES[name], 0.0101
    while seconds < max(60, *RELEASED.get(name, FAST)):
        above = bisect_left(edges, seconds)
        assert 0.8 * seconds < edges[above - 1] < seconds <= edges[above] < 1.25 * seconds
        seconds *= 1.01


@pytest.mark.parametrize("timeout_s", [1, 2, 3, 5, 10, 30])
def test_a_usual_timeout_looks_at_most_5_percent_longer(timeout_s):
    for name, edges in EDGES.items():
        assert edges[bisect_left(edges, timeout_s + 0.002)] <= 1.0501 * timeout_s, name
