"""Lasting failures are reported, and a failover is not."""

from __future__ import annotations

import pytest

from rendezvous_raft.base.observability.metrics import MetricsRegistry, ServerMetrics
from rendezvous_raft.base.observability.outcomes import RecentOutcomes


@pytest.mark.parametrize(
    ("failing", "successes", "is_reported"),
    [
        (range(90, 120), 9, True),
        (range(105, 114), 0, False),
        (range(55), 0, False),
        (range(120), 200, False),
    ],
    ids=["lasting", "failover", "over", "rare"],
)
def test_only_calls_that_keep_failing_are_reported(failing, successes, is_reported):
    second = 0
    recent = RecentOutcomes(lambda: second)
    for second in range(120):
        recent.add("close calls", "ok", 1_000)
        recent.add("register calls", "ok", 1 + successes)
        if second in failing:
            recent.add("register calls", "no_leader")
    assert recent.problems() == ["register calls keep failing (no_leader)"] * is_reported


@pytest.mark.parametrize(
    ("waited_s", "left_s", "is_failure"), [(0.2, 0.01, True), (3, 57, True), (0.01, 5, False)]
)
def test_the_timeout_of_a_client_is_a_failure(waited_s, left_s, is_failure):
    registry = MetricsRegistry()
    metrics = ServerMetrics(registry, version="1", python="3")
    counters = metrics.call_counters(service="s", method="RegisterBranch")
    counters.cancelled(waited_s=waited_s, left_s=left_s)
    assert (b'{operation="register",outcome="deadline"} 1.0' in registry.render()) == is_failure


def test_each_call_counts_once_however_often_prometheus_scrapes():
    registry = MetricsRegistry()
    server = ServerMetrics(registry, version="1", python="3")
    for total, method in enumerate(["RegisterBranch", "RegisterBranches", "RegisterBranch"], 1):
        server.call_counters(service="s", method=method).handled("OK")
        line = f'calls_total{{operation="register",outcome="ok"}} {total}.0'
        assert [line in registry.render().decode() for _ in range(2)] == [True, True]
