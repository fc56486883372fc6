"""The metrics of a node: names, bounded labels, and one registry per node."""

from __future__ import annotations

import inspect
import sys
from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from rendezvous_raft.base.observability.metrics import (
    EngineMetrics,
    LabelCap,
    MetricsRegistry,
    NodeMetrics,
    ServerMetrics,
)
from rendezvous_raft.cluster.node.node import NodeStatistics
from rendezvous_raft.cluster.node.ports import ClusterStatus, MemberStatus, NodeObserver
from rendezvous_raft.cluster.replication.observer import EngineObserver
from rendezvous_raft.types import Role, Standing

STATUS = ClusterStatus(
    name="n1",
    region="eu",
    role=Role.LEADER,
    term=3,
    leader="n1",
    revision=41,
    commit_index=50,
    applied_index=49,
    log_entries=7,
    log_size_bytes=4_096,
    durability="disk",
    members=(
        MemberStatus("n1", "eu", "", "", Role.LEADER, True, 0),
        MemberStatus("n2", "us", "", "", Role.FOLLOWER, True, 0),
        MemberStatus("n3", "ap", "", "", None, False, 0),
    ),
)
STATISTICS = NodeStatistics(
    revision=41,
    requests=4,
    state_bytes=9_000,
    state_bytes_max=10_000,
    branches_open=3,
    branches_open_by_region={"eu": 2, "us": 1, "ap": 5},
    waits_in_progress=5,
    subscribers={("post", "eu"): 1, ("post", "us"): 2},
    command_version=1,
    group_members={("post", "eu", "g"): 2, ("post", "eu", "h"): 1, ("post", "us", "g"): 1},
    subscription_queue_len_longest=6,
    proposals_in_flight=7,
    draining=False,
)


class Exposition:
    """The parsed result of a scrape."""

    def __init__(self, registry: MetricsRegistry) -> None:
        self.samples: dict[tuple[str, frozenset[tuple[str, str]]], float] = {}
        self.names: set[str] = set()
        for family in text_string_to_metric_families(registry.render().decode()):
            self.names.add(family.name)
            for sample in family.samples:
                key = (sample.name, frozenset(sample.labels.items()))
                assert key not in self.samples
                self.samples[key] = sample.value

    def value(self, name: str, **labels: str) -> float:
        return self.samples[f"rendezvous_{name}", frozenset(labels.items())]


@pytest.fixture
def registry() -> MetricsRegistry:
    return MetricsRegistry()


def test_names_are_bounded() -> None:
    cap = LabelCap(2)
    assert [cap.label(name) for name in ("a", "b", "c", "a", "d")] == [
        "a",
        "b",
        "other",
        "a",
        "other",
    ]


def test_events_of_the_use_cases_are_counted(registry: MetricsRegistry) -> None:
    # semantics: L2.1
    observer: NodeObserver = NodeMetrics(registry, names_max=2)
    observer.proposal_done("applied", 0.01)
    observer.wait_done("blocked", 1.5, "eu", prevented=True)
    observer.wait_done("immediate", 0.0, "eu", prevented=False)
    for service in ("a", "b", "c", "d"):
        observer.branch_registered(service, 2)
    observer.branch_closed("eu", 3)
    observer.requests_expired("open", 4)
    observer.subscription_resync("overflow")
    observer.limit_exceeded("waiters_max")
    observer.digest_made(7, "ffffffffffff" + 52 * "0")
    seen = Exposition(registry)
    assert seen.value("raft_proposals_total", outcome="applied") == 1
    assert seen.value("raft_proposal_duration_seconds_sum") == 0.01
    assert seen.value("wait_duration_seconds_count", outcome="blocked") == 1
    assert seen.value("wait_duration_seconds_count", outcome="immediate") == 1
    assert seen.value("inconsistencies_prevented_total", region="eu") == 1
    assert seen.value("branches_registered_total", service="a") == 2
    assert seen.value("branches_registered_total", service="other") == 4
    assert seen.value("branches_closed_total", region="eu") == 3
    assert seen.value("requests_expired_total", state="open") == 4
    assert seen.value("subscription_resyncs_total", reason="overflow") == 1
    assert seen.value("limits_exceeded_total", limit="waiters_max") == 1
    assert seen.value("digest_revision") == 7
    assert seen.value("digest_value") == 2**48 - 1


@pytest.mark.parametrize("seconds", [0.0, 0.001, 0.0011, 2.5, 1e9])
def test_recording_a_batch_is_observing_each_of_it(registry: MetricsRegistry, seconds) -> None:
    """`record` uses private attributes of the library."""
    at_once, singly = (registry.histogram(name, "Text.", ["a"]) for name in ("at_once", "singly"))
    at_once.labels("x").record(seconds, 2)
    for _ in range(2):
        singly.labels("x").observe(seconds)

    def samples(histogram):
        (family,) = histogram.collect()
        return [(one.labels, one.value) for one in family.samples if "_created" not in one.name]

    assert samples(at_once) == samples(singly)


def test_rare_events_start_at_zero_so_that_alerts_see_the_first_one(
    registry: MetricsRegistry,
) -> None:
    NodeMetrics(registry, names_max=2)
    seen = Exposition(registry)
    assert seen.value("requests_expired_total", state="open") == 0
    assert seen.value("raft_proposals_total", outcome="unknown") == 0
    assert seen.value("subscription_resyncs_total", reason="overflow") == 0


def test_events_of_the_engine_are_counted(registry: MetricsRegistry) -> None:
    observer: EngineObserver = EngineMetrics(registry)
    observer.leader_changed()
    observer.ticked(0.004)
    observer.applied(3, 0.001)
    observer.synced(0.002)
    observer.read_barrier_done(0.003)
    observer.entry_made(64)
    observer.asked_leader("read_index")
    observer.snapshot_done(0.5, 1_000)
    seen = Exposition(registry)
    assert seen.value("raft_leader_changes_total") == 1
    assert seen.value("raft_apply_duration_seconds_count") == 1
    assert seen.value("raft_commands_applied_total") == 3
    assert seen.value("raft_tick_duration_seconds_sum") == 0.004
    assert seen.value("wal_sync_duration_seconds_sum") == 0.002
    assert seen.value("raft_read_index_duration_seconds_sum") == 0.003
    assert seen.value("raft_entry_commands_bucket", le="64.0") == 1
    assert seen.value("raft_messages_to_leader_total", kind="read_index") == 1
    assert seen.value("raft_entry_commands_bucket", le="32.0") == 0
    assert seen.value("raft_snapshot_duration_seconds_sum") == 0.5
    assert seen.value("raft_snapshot_size_bytes") == 1_000
    assert seen.value("raft_last_snapshot_timestamp_seconds") > 0


@pytest.mark.parametrize(
    ("observer", "metrics"), [(NodeObserver, NodeMetrics), (EngineObserver, EngineMetrics)]
)
def test_observers_have_the_same_signatures(observer: type, metrics: type) -> None:
    """The type checker does not compare them here, so a missing method would go unnoticed."""
    facts = [name for name in vars(observer) if not name.startswith("_")]
    assert facts
    for name in facts:
        wanted, found = (inspect.signature(getattr(cls, name)) for cls in (observer, metrics))
        assert list(wanted.parameters) == list(found.parameters)


def test_only_voters_count_for_the_majority(registry: MetricsRegistry) -> None:
    own, connected, down = STATUS.members
    members = (own, replace(connected, standing=Standing.NON_VOTER), down)
    metrics = NodeMetrics(registry, names_max=2)
    metrics.refresh(status=replace(STATUS, members=members), statistics=STATISTICS)
    seen = Exposition(registry)
    assert (seen.value("raft_connected_voters"), seen.value("raft_voters")) == (1, 2)


def test_members_that_half_work_show(registry: MetricsRegistry) -> None:
    own, connected, down = STATUS.members
    members = (own, replace(connected, silent_s=4.0), replace(down, diverged="at 7"))
    status = replace(STATUS, members=members, cut_off="disk", pending_sync_s=3, damaged_snapshots=2)
    metrics = NodeMetrics(registry, names_max=2)
    for _ in range(2):
        metrics.refresh(status=status, statistics=STATISTICS)
    seen = Exposition(registry).value
    assert (seen("raft_peer_connected", peer="n2"), seen("raft_connected_voters")) == (0, 1)
    assert (seen("raft_peer_diverged", peer="n3"), seen("raft_diverged")) == (1, 0)
    assert (seen("raft_cut_off"), seen("wal_pending_sync_seconds")) == (1, 3)
    assert seen("raft_damaged_snapshots_total") == 2


def test_gauges_show_the_current_values(registry: MetricsRegistry) -> None:
    metrics = NodeMetrics(registry, names_max=2)
    metrics.refresh(status=STATUS, statistics=STATISTICS)
    seen = Exposition(registry)
    assert seen.value("raft_has_leader") == seen.value("raft_is_leader") == 1
    assert seen.value("raft_term") == 3
    assert seen.value("raft_commit_index") == 50
    assert seen.value("raft_applied_index") == 49
    assert seen.value("raft_log_entries") == 7
    assert seen.value("wal_size_bytes") == 4_096
    assert seen.value("raft_peer_connected", peer="n2") == 1
    assert seen.value("raft_peer_connected", peer="n3") == 0
    assert seen.value("branches_open", region="eu") == 2
    assert seen.value("branches_open", region="other") == 5
    assert seen.value("subscribers", service="post", region="us") == 2
    assert seen.value("subscription_group_members", service="post", region="eu") == 3
    assert seen.value("subscription_group_members", service="post", region="us") == 1
    assert seen.value("waits_in_progress") == 5
    assert seen.value("requests_open") == 4
    assert seen.value("raft_proposals_in_flight") == 7
    assert seen.value("subscription_queue_length_max") == 6
    changed = replace(STATUS, leader=None, role=Role.CANDIDATE, members=STATUS.members[:2])
    later = replace(STATISTICS, branches_open_by_region={}, subscribers={}, group_members={})
    metrics.refresh(status=replace(changed, read_only="full"), statistics=later)
    seen = Exposition(registry)
    assert seen.value("raft_has_leader") == seen.value("raft_is_leader") == 0
    assert seen.value("disk_read_only") == 1
    assert seen.value("branches_open", region="eu") == 0
    assert seen.value("subscribers", service="post", region="us") == 0
    assert seen.value("subscription_group_members", service="post", region="us") == 0
    peers = [dict(labels)["peer"] for name, labels in seen.samples if name.endswith("_connected")]
    assert peers == ["n2"], "a removed member must not look like one that is down"


def test_calls(registry: MetricsRegistry) -> None:
    metrics = ServerMetrics(registry, version="1.2", python="3.11")
    counters = metrics.call_counters(service="S", method="M")
    counters.started()
    metrics.call_counters(service="compat.main", method="M", wire="main").started()
    for code in ("OK", "OK", "NOT_FOUND"):
        counters.handled(code)
    counters.seconds.observe(0.1)
    metrics.loop_lagged(0.02)
    seen = Exposition(registry)
    labels = {"grpc_service": "S", "grpc_method": "M"}
    assert seen.value("build_info", version="1.2", python="3.11") == 1
    assert seen.value("grpc_server_started_total", **labels) == 1
    assert seen.value("compat_requests_total", wire="main", method="M") == 1
    assert seen.value("grpc_server_handled_total", **labels, grpc_code="OK") == 2
    assert seen.value("grpc_server_handled_total", **labels, grpc_code="NOT_FOUND") == 1
    assert seen.value("grpc_server_handling_seconds_sum", **labels) == 0.1
    assert seen.value("event_loop_lag_seconds_sum") == 0.02


def test_refused_writes_do_not_make_commits_look_fast(registry: MetricsRegistry) -> None:
    observer = NodeMetrics(registry, names_max=1)
    observer.proposal_done("no_leader", 0.0, 50)
    observer.proposal_done("proposal_timeout", 3.0)
    seen = Exposition(registry)
    assert seen.value("raft_proposals_total", outcome="no_leader") == 50
    assert seen.value("raft_proposal_duration_seconds_count") == 1


def test_names_follow_the_conventions(registry: MetricsRegistry) -> None:
    """One prefix and base units. One process can hold the metrics of several nodes."""
    for each in (registry, MetricsRegistry()):
        NodeMetrics(each, names_max=1)
        EngineMetrics(each)
        ServerMetrics(each, version="1", python="3")
    names = Exposition(registry).names
    assert len(names) > 30
    for name in names:
        assert name.startswith("rendezvous_")
        assert not name.endswith(("_ms", "_kb", "_count", "_sum", "_bucket"))


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_process_metrics_can_be_added(registry: MetricsRegistry) -> None:
    registry.add_process()
    assert "process_resident_memory_bytes" in Exposition(registry).names
