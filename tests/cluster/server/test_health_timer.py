"""The health timer logs every change of loop and engine once."""

from __future__ import annotations

from dataclasses import replace

from scripted_node import ScriptedNode
from structlog.testing import capture_logs

from rendezvous_raft.base.observability.logs import get_logger
from rendezvous_raft.base.observability.metrics import MetricsRegistry, NodeMetrics, ServerMetrics
from rendezvous_raft.cluster.server.process.health_timer import HealthTimer


def timer_of(node: ScriptedNode, **fields: object) -> HealthTimer:
    return HealthTimer(
        clock=node.clock,
        status=node.status,
        metrics=ServerMetrics(MetricsRegistry(), version="1", python="3"),
        logger=get_logger(node="n1"),
        **fields,
    )


def events(timer: HealthTimer, checks: int = 3) -> list[str]:
    with capture_logs() as logs:
        for _ in range(checks):
            timer.check()
    return [line["event"] for line in logs]


def test_nothing_new_is_nothing_said(node: ScriptedNode) -> None:
    assert events(timer_of(node)) == []


def test_a_halt_is_logged_once(node: ScriptedNode) -> None:
    timer = timer_of(node)
    timer.check()
    node.cluster_status = replace(node.cluster_status, halted="unknown command v3")
    with capture_logs() as logs:
        timer.check()
        timer.check()
    (line,) = logs
    assert line == {
        "event": "engine_halted",
        "log_level": "error",
        "node": "n1",
        "reason": "unknown command v3",
        "revision": 41,
    }


def test_a_failed_disk_ends_the_process_once(node: ScriptedNode) -> None:
    ends: list[str] = []
    timer = timer_of(node, disk_failed=lambda: ends.append("end"))
    node.cluster_status = replace(node.cluster_status, halted="no", disk_failed=True)
    assert events(timer) == ["engine_halted"]
    assert ends == ["end"]


def test_elections_without_need_and_strangers_are_logged_once(node: ScriptedNode) -> None:
    timer = timer_of(node)
    node.cluster_status = replace(node.cluster_status, not_member=True, unneeded_elections=2)
    assert events(timer) == ["not_a_member", "unneeded_election"]


def test_a_new_node_logs_each_reason_why_it_waits_once(node: ScriptedNode) -> None:
    timer, member = timer_of(node), node.cluster_status
    node.cluster_status = replace(member, waiting="n2 is silent", not_member=True)
    assert events(timer) == ["not_a_member_yet"]
    node.cluster_status = replace(member, waiting="n3 is silent", not_member=True)
    assert events(timer) == ["not_a_member_yet"]
    node.cluster_status = member
    assert events(timer) == ["member_of_cluster"]


def test_each_half_failure_is_logged_once(node: ScriptedNode) -> None:
    timer = timer_of(node)
    for change, logged in [
        ({"cut_off": "the disk hangs"}, ["node_cut_off"]),
        ({"damaged_snapshots": 1}, ["snapshot_damaged"]),
        ({"slow_disk_handovers": 1}, ["slow_disk_handover"]),
        ({"halted": "at 7", "diverged": "at 7"}, ["engine_halted", "member_diverged"]),
    ]:
        node.cluster_status = replace(node.cluster_status, **change)
        assert events(timer) == logged


def test_a_full_disk_comes_and_goes(node: ScriptedNode) -> None:
    timer = timer_of(node)
    status = node.cluster_status
    node.cluster_status = replace(status, read_only="disk full")
    assert events(timer) == ["engine_read_only"]
    node.cluster_status = status
    assert events(timer) == ["engine_writable"]


def test_a_change_of_leader_is_logged(node: ScriptedNode) -> None:
    timer = timer_of(node)
    assert events(timer) == []
    for leader, term in ((None, 4), ("n1", 5), ("n1", 5)):
        before = (node.cluster_status.leader, node.cluster_status.term)
        node.cluster_status = replace(node.cluster_status, leader=leader, term=term)
        changed = before != (leader, term)
        assert events(timer) == (["leader_changed"] if changed else [])


def test_a_paranoid_node_says_what_is_broken(node: ScriptedNode) -> None:
    timer = timer_of(node, find_faults=lambda: ["r1 is in no order"])
    assert events(timer, checks=1) == ["invariant_broken"]


def test_an_idle_loop_shows(node: ScriptedNode) -> None:
    timer = timer_of(node)
    node.clock.now_s += 7
    assert timer.loop_idle_s() == 7


def test_requests_that_expire_while_open_are_logged_once(node: ScriptedNode) -> None:
    # semantics: L2.1
    metrics = NodeMetrics(MetricsRegistry(), names_max=2)
    timer = timer_of(node, open_requests_expired=lambda: metrics.open_requests_expired)
    metrics.requests_expired("settled", 7)
    assert events(timer) == []
    metrics.requests_expired("open", 2)
    metrics.requests_expired("open", 1)
    with capture_logs() as logs:
        timer.check()
        timer.check()
    (line,) = logs
    assert (line["event"], line["log_level"], line["count"]) == (
        "open_requests_expired",
        "warning",
        3,
    )
    metrics.requests_expired("open", 1)
    assert events(timer) == ["open_requests_expired"]


def test_the_beginning_and_the_end_of_shedding_are_logged_once(node: ScriptedNode) -> None:
    shed = {}
    timer = timer_of(node, shed_services=lambda: shed)
    assert events(timer) == []
    shed.update(batch="queue", posts="queue")
    with capture_logs() as logs:
        timer.check()
        node.clock.now_s += 12
        del shed["posts"]
        timer.check()
        shed["batch"] = "memory"
        timer.check()
    assert [(line["event"], line["cause"]) for line in logs] == [
        ("shedding_began", "queue"),
        ("shedding_began", "memory"),
        ("shedding_ended", "queue"),
    ]
    assert (logs[0]["services"], logs[2]["seconds"]) == (["batch", "posts"], 12)
    shed.clear()
    assert events(timer) == ["shedding_ended"]
    assert events(timer) == []


def test_each_time_the_node_becomes_ready_is_logged(node: ScriptedNode) -> None:
    ready = [False, True, True, False, True]
    timer = timer_of(node, is_ready=lambda: ready.pop(0))
    assert events(timer, checks=5) == ["node_ready", "node_ready"]
