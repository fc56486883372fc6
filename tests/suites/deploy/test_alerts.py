"""Every alert fires when it must, stays silent just before, and has a section in docs/alerts.md."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[3]
PROMETHEUS = ROOT / "deploy/prometheus"
RULES = PROMETHEUS / "rules/rendezvous.yml"
ALERTS: dict[str, dict[str, Any]] = {
    rule["alert"].removeprefix("Rendezvous"): rule
    for group in yaml.safe_load(RULES.read_text(encoding="utf-8"))["groups"]
    for rule in group["rules"]
}
PAGE = (ROOT / "docs/alerts.md").read_text(encoding="utf-8")
Series = dict[str, str]
"""Values by series, one per minute. `1x60` stays at 1, and `0+5x60` grows by 5 per minute."""


def nodes(metric: str, *values: str) -> Series:
    """Returns one series for each of the nodes n1, n2 and so on."""
    return {f'{metric}{{node="n{i}"}}': value for i, value in enumerate(values, 1)}


def up(role: str, *values: str) -> Series:
    """Returns the series that Prometheus itself makes for each target."""
    return {
        f'up{{job="rendezvous", role="{role}", node="{role}{i}"}}': value
        for i, value in enumerate(values)
    }


def peers(**connected: int) -> Series:
    """Returns to which peers n1 is connected."""
    metric = "rendezvous_raft_peer_connected"
    return {f'{metric}{{node="n1", peer="{p}"}}': f"{is_up}x60" for p, is_up in connected.items()}


def voters(connected: int, *, of: int) -> Series:
    """Returns how many voters n1 reaches."""
    return {
        **nodes("rendezvous_raft_connected_voters", f"{connected}x60"),
        **nodes("rendezvous_raft_voters", f"{of}x60"),
    }


def slow(metric: str, seconds: float, labels: str = 'node="n1"') -> Series:
    """Returns a histogram in which 5 % of the events take twice as long as `seconds`."""
    return {
        f'{metric}_bucket{{{labels}, le="{seconds}"}}': "0+95x60",
        f'{metric}_bucket{{{labels}, le="{2 * seconds}"}}': "0+100x60",
        f'{metric}_bucket{{{labels}, le="+Inf"}}': "0+100x60",
    }


def digests(revision: int) -> Series:
    """Returns different digests of two nodes, that of n2 at this revision."""
    return {
        **nodes("rendezvous_digest_revision", "7x60", f"{revision}x60"),
        **nodes("rendezvous_digest_value", "1234x60", "1235x60"),
    }


def by_outcome(metric: str, labels: str = 'node="n1"', **per_minute: int) -> Series:
    """Returns counters that differ in their outcome."""
    return {
        f'{metric}{{{labels}, outcome="{name}"}}': f"0+{n}x60" for name, n in per_minute.items()
    }


def visibility(then: int, now: int) -> Series:
    """Returns branches that become visible within 1 s, or within 10 s from minute 30 on.

    Args:
        then: slow ones per minute in the first half hour, of 100.
        now: slow ones per minute afterwards.
    """
    metric, labels = "rendezvous_monitor_visibility_lag_seconds_bucket", 'datastore="d", region="r"'
    fast = f"0+{100 - then}x30 {30 * (100 - then)}+{100 - now}x30"
    return {
        f'{metric}{{{labels}, le="1"}}': fast,
        f'{metric}{{{labels}, le="10"}}': "0+100x61",
        f'{metric}{{{labels}, le="+Inf"}}': "0+100x61",
    }


def oldest(seconds: int) -> Series:
    """Returns a pending branch where most branches take up to 100 s."""
    labels = 'datastore="d", region="r"'
    pending = f'rendezvous_monitor_oldest_pending_seconds{{{labels}, service="s"}}'
    return {
        pending: f"{seconds}x60",
        **slow("rendezvous_monitor_visibility_lag_seconds", 50, labels),
    }


def calls(operation: str, **per_minute: int) -> Series:
    """Returns the calls at the API of n1."""
    return by_outcome("rendezvous_calls_total", f'node="n1", operation="{operation}"', **per_minute)


def lagging(service: str, *, monitors: int) -> Series:
    """Returns a service whose oldest branch in eu has been open for 9 s."""
    labels = f'{{node="n1", service="{service}", region="eu"}}'
    return {
        f"rendezvous_oldest_open_branch_seconds{labels}": "9x60",
        f"rendezvous_monitors{labels}": f"{monitors}x60",
    }


def stuck(lag_s: int, labels: str = 'instance="a"', *, until: int = 60) -> Series:
    """Returns six reads a minute that find a replica stuck, in one process or several."""
    labels = f'{{job="shop", service="s", server="db:2", {labels}}}'
    return {
        f"rendezvous_stuck_replica_lag_seconds_{part}{labels}": (
            f"0+{step}x{until}" + f" {step * until}" * (60 - until)
        )
        for part, step in (("count", 6), ("sum", 6 * lag_s))
    }


def first_counts(counter: str, before: str = "_", after: str = "1") -> Series:
    """Returns a counter that appears or rises in another process every four minutes."""
    return {
        counter.replace("}", f', instance="{at}"}}'): f"{before}x{at} {after}x60"
        for at in range(40, 60, 4)
    }


FULL = 'rendezvous_limits_exceeded_total{node="n1", limit="state_bytes_max"}'
SHED = 'rendezvous_registrations_shed_total{node="n1", service="import", cause="queue"}'
USAGE = 'rendezvous_limit_usage_ratio{node="n1", limit="waiters_max"}'
UNPROTECTED = 'rendezvous_reads_without_evidence_total{job="shop", reason="%s"}'
WAL, SNAPSHOT = "rendezvous_wal_size_bytes", "rendezvous_raft_snapshot_size_bytes"
PROPOSALS, WAITS = "rendezvous_raft_proposals_total", "rendezvous_waits_total"
RESYNCS = 'rendezvous_subscription_resyncs_total{node="n1", reason="overflow"}'
DENIED = 'rendezvous_access_denied_total{node="n1", decision="%s", cause="role"}'
EXPIRED = "rendezvous_requests_expired_total"
EXPIRY = "rendezvous_tls_certificate_expiry_timestamp_seconds"
CLIENT = 'rendezvous_tls_client_certificate_expiry_timestamp_seconds{client="shop", node="%s"}'
LATE_JOBS = 'rendezvous_late_job_reads_total{job="shop", reason="cookie"}'
LAG = 'rendezvous_monitor_visibility_lag_seconds_bucket{le="%s"}'
SHOP = {'up{job="shop"}': "1x60"}
CALLS = 'rendezvous_calls_total{node="n1", operation="%s", outcome="%s"}'
RARELY = " ".join(str((minute + 2) // 3) for minute in range(61))
"""One event in three minutes, and none in the last two."""
ENDPOINT = 'rendezvous_monitor_endpoint_up{region="eu", endpoint="redis:6379"}'
REPLICATE, HISTORY = "rendezvous_replicate", "rendezvous_replicate_history_bytes"
CASES: dict[str, tuple[Series, Series]] = {
    "NoNodeAnswers": (up("node", "0x60", "0x60", "0x60"), up("node", "0x60", "0x60", "1x60")),
    "NoGatewayAnswers": (up("gateway", "0x60", "0x60"), up("gateway", "0x60", "1x60")),
    "GatewayDown": (up("gateway", "0x60", "1x60"), up("gateway", "_x55 0x5", "1x60")),
    "ClientCertificateExpiring": (
        {CLIENT % "n1": f"{13 * 86400}x10 stale"},
        {CLIENT % "n1": f"{13 * 86400}x10 stale", CLIENT % "n2": f"{90 * 86400}x20 stale"},
    ),
    "NoLeader": (
        nodes("rendezvous_raft_has_leader", "0x60", "0x60"),
        nodes("rendezvous_raft_has_leader", "0x60", "1x60"),
    ),
    "InsufficientMembers": (voters(2, of=4), voters(2, of=3)),
    "MembersDown": (peers(n2=1, n3=0), peers(n2=1, n3=1)),
    "MemberDiverged": (
        nodes("rendezvous_raft_diverged", "0x60", "1x60"),
        nodes("rendezvous_raft_diverged", "0x60", "1x50 0x10"),
    ),
    "DiskStalled": (
        nodes("rendezvous_wal_pending_sync_seconds", "0x56 60+60x3"),
        nodes("rendezvous_wal_pending_sync_seconds", "0.5x58 5 0"),
    ),
    "SnapshotDamaged": (
        nodes("rendezvous_raft_damaged_snapshots_total", "1x60"),
        nodes("rendezvous_raft_damaged_snapshots_total", "1x50 0x10"),
    ),
    "HighLeaderChanges": (
        nodes("rendezvous_raft_leader_changes_total", "0+1x60"),
        nodes("rendezvous_raft_leader_changes_total", "0x30 2x30"),
    ),
    "StateFull": ({FULL: "0+9x60"}, {FULL: "0x56 9x3"}),
    "LoadShed": ({SHED: "0+9x60"}, {SHED: "0x58 900 900"}),
    "CallsFailing": (calls("wait", ok=90, waiters_max=2), calls("wait", ok=900, waiters_max=2)),
    "MemberTooSmall": (
        nodes("rendezvous_member_too_small", "1x60"),
        nodes("rendezvous_member_too_small", "1x50 0x10"),
    ),
    "CertificateExpired": (nodes(EXPIRY, "3000x60"), nodes(EXPIRY, "4000x60")),
    "ReadsUnprotected": (
        {UNPROTECTED % "unavailable": "0+1x60"},
        {UNPROTECTED % "script": "0+9x60", UNPROTECTED % "timeout": "0x50 1x10"},
    ),
    "ReplicaStuck": (stuck(31), stuck(29) | stuck(900, 'instance="b"', until=56)),
    "DigestMismatch": (digests(revision=7), digests(revision=8)),
    "ProposalsFailing": (
        calls("register", ok=100, no_leader=2),
        calls("register", ok=100, queue_delay=50, state_bytes_max=50),
    ),
    "ProposalsOutcomeUnknown": (
        by_outcome(PROPOSALS, applied=100, leader_changed=1),
        {**by_outcome(PROPOSALS, applied=100), f'{PROPOSALS}{{outcome="unknown"}}': "0x50 9x10"},
    ),
    "CommitSlow": (
        slow("rendezvous_raft_proposal_duration_seconds", 1.0),
        slow("rendezvous_raft_proposal_duration_seconds", 0.5),
    ),
    "SyncSlow": (
        slow("rendezvous_wal_sync_duration_seconds", 0.5),
        slow("rendezvous_wal_sync_duration_seconds", 0.25),
    ),
    "DiskReadOnly": (
        nodes("rendezvous_disk_read_only", "0x50 1x10"),
        nodes("rendezvous_disk_read_only", "1x50 0x10"),
    ),
    "ApplyLagging": (
        {
            **nodes("rendezvous_raft_commit_index", "9000x60"),
            **nodes("rendezvous_raft_applied_index", "3000x60"),
        },
        {
            **nodes("rendezvous_raft_commit_index", "9000x60"),
            **nodes("rendezvous_raft_applied_index", "5000x60"),
        },
    ),
    "EventLoopLag": (
        slow("rendezvous_event_loop_lag_seconds", 0.25),
        slow("rendezvous_event_loop_lag_seconds", 0.1),
    ),
    "StateNearLimit": (
        {
            **nodes("rendezvous_state_bytes", "94x60"),
            **nodes("rendezvous_state_bytes_max", "100x60"),
        },
        {
            **nodes("rendezvous_state_bytes", "91x60"),
            **nodes("rendezvous_state_bytes_max", "100x60"),
        },
    ),
    "SnapshotTooOld": (
        {**nodes(WAL, "700000000x60"), **nodes(SNAPSHOT, "100000000x60")},
        {**nodes(WAL, "700000000x60"), **nodes(SNAPSHOT, "400000000x30 0x30")},
    ),
    "ConnectionsNearLimit": (
        {
            'process_open_fds{job="rendezvous", role="node"}': "950x60",
            'process_max_fds{job="rendezvous", role="node"}': "1512x60",
        },
        {
            'process_open_fds{job="rendezvous", role="node"}': "850x60",
            'process_max_fds{job="rendezvous", role="node"}': "1512x60",
        },
    ),
    "LimitNearlyReached": (
        {USAGE: "0.81 0.1 " * 30 + "0.81"},
        {USAGE: "0.79x57 1 0.79 0.79"},
    ),
    "CertificateExpiring": (
        nodes(EXPIRY, f"{13 * 86400}x120"),
        nodes(EXPIRY, f"{15 * 86400}x120"),
    ),
    "RevocationsUnusable": (
        nodes("rendezvous_tls_revocations_unusable", "1x60"),
        nodes("rendezvous_tls_revocations_unusable", "1x30 0x30"),
    ),
    "CallsRefused": (
        {DENIED % "refused": "0+1x60"},
        {DENIED % "refused": "0x51 1x9", DENIED % "would_refuse": "0+1x60"},
    ),
    "ReplicaDiverged": (
        nodes(f"{REPLICATE}_diverged", "0x60", "1x60")
        | nodes(f"{REPLICATE}_disputed", *["0x60"] * 2),
        nodes(f"{REPLICATE}_diverged", "0x60") | nodes(f"{REPLICATE}_disputed", "1x50 0x10"),
    ),
    "ReplicaOutOfService": (
        nodes(f"{REPLICATE}_serving", "1x60", "0x60"),
        nodes(f"{REPLICATE}_serving", "1x60", "1x57 0x3"),
    ),
    "HistoryNearLimit": (
        nodes(HISTORY, "81x60") | nodes(f"{HISTORY}_max", "100x60"),
        nodes(HISTORY, "79x60") | nodes(f"{HISTORY}_max", "100x60"),
    ),
    "MonitorMissing": (lagging("posts", monitors=0), lagging("posts", monitors=1)),
    "WaitTimeoutsHigh": (
        by_outcome(WAITS, 'region="eu"', ok=90, timed_out=10),
        by_outcome(WAITS, 'region="eu"', ok=97, timed_out=3),
    ),
    "OpenRequestsExpired": (
        {f'{EXPIRED}{{node="n1", state="open"}}': "0x50 1x10"},
        {f'{EXPIRED}{{node="n1", state="settled"}}': "0x50 1x10"},
    ),
    "SubscriptionResyncs": ({RESYNCS: "0+1x60"}, {RESYNCS: "0x50 1x10"}),
    "MonitorDown": (up("monitor", "0x60", "1x60"), up("node", "0x60", "1x60")),
    "MonitorEndpointDown": ({ENDPOINT: "0x60"}, {ENDPOINT: "0x30 1x30"}),
    "VisibilityLagHigh": (visibility(then=0, now=18), visibility(then=18, now=18)),
    "OldestPendingHigh": (oldest(seconds=300), oldest(seconds=150)),
}
"""For each alert, series with which it fires after an hour, and similar ones with which not."""
GONE = "1x20 stale"
"""Discovery drops a machine or pod that is gone, so its series end."""

ONE_LINK_DOWN = peers(n2=1, n3=0) | {
    'rendezvous_raft_peer_connected{node="n2", instance="n2", peer="n3"}': "1x60"
}
CURRENT = up("node", "1x60") | nodes("rendezvous_member_too_small", "0x60")
"""A healthy node."""
SITUATIONS: dict[str, tuple[Series, set[str]]] = {
    "a standalone installation is healthy": (SHOP, set()),
    "Prometheus finds monitors but no node": (SHOP | up("monitor", "1x60"), {"NoNodeAnswers"}),
    "a few browsers keep reading stale data": (
        SHOP | {UNPROTECTED % "cookie": RARELY},
        {"ReadsUnprotected"},
    ),
    "a browser polls for a slow job": (
        SHOP | {UNPROTECTED % "cookie": "7+9x60", LATE_JOBS: "0+9x60"},
        set(),
    ),
    "each stale read is the first of its process": (
        SHOP | first_counts(UNPROTECTED % "cookie"),
        {"ReadsUnprotected"},
    ),
    "each slow job is the first of its process": (
        SHOP | first_counts(UNPROTECTED % "cookie") | first_counts(LATE_JOBS),
        set(),
    ),
    "processes with old stale reads have their first slow jobs": (
        SHOP | first_counts(UNPROTECTED % "cookie", "3", "4") | first_counts(LATE_JOBS, "0"),
        set(),
    ),
    "scrapes of an old count fail now and then": (
        SHOP | {UNPROTECTED % "cookie": "3 3 stale " * 20 + "3"},
        set(),
    ),
    "a slow job hides no stalled replica": (
        SHOP | {UNPROTECTED % "cookie": "0+12x60", LATE_JOBS: "0+9x60"},
        {"ReadsUnprotected"},
    ),
    "all gateways are gone": (CURRENT | up("gateway", GONE), {"NoGatewayAnswers"}),
    "a region has retired with its gateways": (
        CURRENT
        | {
            f'up{{job="rendezvous", role="{one}", region="us"}}': GONE
            for one in ("node", "gateway")
        },
        set(),
    ),
    "rare calls fail while others succeed": (
        CURRENT
        | calls("close", ok=9)
        | {CALLS % (one, "permission"): RARELY for one in ("register", "connect")}
        | by_outcome("rendezvous_calls_total", 'node="n2", operation="register"', ok=9),
        {"ProposalsFailing", "CallsFailing"},
    ),
    "calls failed for three minutes, and their clients moved on": (
        CURRENT
        | calls("close", ok=9)
        | {CALLS % (one, "no_leader"): "0x54 9 18 27x3" for one in ("register", "connect")},
        set(),
    ),
    "waits have stopped timing out": (
        CURRENT
        | by_outcome("rendezvous_waits_total", ok=9)
        | {'rendezvous_waits_total{node="n1", outcome="timed_out"}': "0+9x58 522 522"},
        set(),
    ),
    "a replica stalls again, after a stall that delayed most writes": (
        CURRENT
        | {
            "rendezvous_monitor_oldest_pending_seconds": "0x55 60+60x4",
            LAG % "1": "0+9x10 90x30 99+9x18",
            **{LAG % bound: "0+9x10 90x30 378+9x18" for bound in ("3600", "+Inf")},
        },
        {"OldestPendingHigh"},
    ),
    "a node sheds a flood, which is not its fault": (
        CURRENT | {SHED: "0+900x60"} | calls("register", ok=900, queue_delay=900),
        {"LoadShed"},
    ),
    "a flood has ended": (CURRENT | {SHED: "0+900x58 52200 52200"}, set()),
    "only jobs are open": (
        CURRENT | {'rendezvous_branches_open{node="n1", region="eu"}': "3x60"},
        set(),
    ),
    "one of two services has no monitor": (
        CURRENT | lagging("posts", monitors=1) | lagging("orders", monitors=0),
        {"MonitorMissing"},
    ),
    "the monitor waits for its datastore": (
        CURRENT | lagging("posts", monitors=0) | {ENDPOINT: "0x60"},
        {"MonitorEndpointDown"},
    ),
    "without a quorum, neither the monitor nor the survivor is at fault": (
        CURRENT
        | lagging("posts", monitors=0)
        | calls("register", no_leader=9)
        | nodes("rendezvous_raft_cut_off", "1x60")
        | nodes("rendezvous_raft_has_leader", "0x60"),
        {"NoLeader"},
    ),
    "many closes hide no failed registration": (
        CURRENT | calls("register", permission=1) | calls("close", ok=9000),
        {"ProposalsFailing"},
    ),
    "a busy region hides no timeout in another one": (
        CURRENT
        | by_outcome("rendezvous_waits_total", 'node="n1", region="eu"', ok=9000)
        | by_outcome("rendezvous_waits_total", 'node="n1", region="us"', timed_out=1),
        {"WaitTimeoutsHigh"},
    ),
    "all nodes are gone": (up("node", GONE, GONE), {"NoNodeAnswers"}),
    "no node was ever found": ({}, {"NoNodeAnswers"}),
    "a node was removed": (up("node", "1x60", GONE), set()),
    "a monitor is gone": (up("node", "1x60") | up("monitor", "1x60", GONE), {"MonitorDown"}),
    "all monitors are gone": (up("node", "1x60") | up("monitor", GONE, GONE), {"MonitorDown"}),
    "a rollout replaced a monitor": (
        up("node", "1x60") | up("monitor", "1x60", "1x30 stale", "_x25 1x35"),
        set(),
    ),
    "a region sees two of its three nodes down, of nine": (
        up("node", "1x60", "0x60", "0x60") | voters(7, of=9),
        {"MembersDown"},
    ),
    "only the leader does not hear a member": (
        up("node", "1x60") | ONE_LINK_DOWN | nodes("rendezvous_raft_is_leader", "1x60"),
        {"MembersDown"},
    ),
    "only a follower does not hear a member": (
        up("node", "1x60") | ONE_LINK_DOWN | nodes("rendezvous_raft_is_leader", "0x60"),
        set(),
    ),
    "a member is cut off behind open connections": (
        up("node", "1x60") | peers(n2=1, n3=1) | nodes("rendezvous_raft_cut_off", "1x60"),
        {"MembersDown"},
    ),
    "a member of another region has diverged": (
        up("node", "1x60") | {'rendezvous_raft_peer_diverged{node="n1", peer="n3"}': "1x60"},
        {"MemberDiverged"},
    ),
    "a slow disk has cost the leadership": (
        up("node", "1x60") | nodes("rendezvous_raft_slow_disk_handovers_total", "0x20 1x40"),
        {"DiskStalled"},
    ),
    "non-voters are down": (
        up("node", "1x60") | peers(n2=0, n3=0) | voters(1, of=1),
        {"MembersDown"},
    ),
    "only non-voters are up": (
        up("node", "1x60") | peers(n2=1, n3=0) | voters(0, of=1),
        {"MembersDown", "InsufficientMembers"},
    ),
}
"""Series, and all alerts that fire with them after an hour."""


def run_promtool(*arguments: object) -> None:
    program = shutil.which("promtool")
    if program is None:
        pytest.skip("promtool is not installed; scripts/install/prometheus installs it")
    done = subprocess.run(
        [program, *map(str, arguments)],
        env={**os.environ, "GOGC": "800"},  # Rare garbage collections save a quarter of the time.
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def expecting(series: Series, results: dict[str, dict[str, float]], name: str = "") -> object:
    """Returns a test for promtool: the values of each query after an hour, by their labels."""
    return {
        "name": name,
        "interval": "1m",
        "input_series": [{"series": key, "values": values} for key, values in series.items()],
        "promql_expr_test": [
            {
                "expr": query,
                "eval_time": "1h",
                "exp_samples": [{"labels": key, "value": value} for key, value in found.items()],
            }
            for query, found in results.items()
        ],
    }


def query_of(dashboard: str, title: str, line: int = 0) -> str:
    """Returns a query of a panel, for series without the labels `cluster` and `node`."""
    text = (ROOT / f"deploy/grafana/dashboards/{dashboard}.json").read_text(encoding="utf-8")
    panel = next(one for one in json.loads(text)["panels"] if one["title"] == title)
    return without_choices(panel["targets"][line]["expr"].replace("$__rate_interval", "4m"))


def without_choices(query: str) -> str:
    return re.sub(r"\$[a-z]+", "", re.sub(r"\$(job|service)", ".*", query))


def check(directory: Path, *tests: object, only: str = "") -> None:
    """Runs `promtool test rules`, with all alerts or `only` one, which takes far less time."""
    file, rules = directory / "test.yml", RULES
    if only:
        rules = directory / "rules.yml"
        rules.write_text(json.dumps({"groups": [{"name": only, "rules": [ALERTS[only]]}]}), "utf-8")
    content = {"rule_files": [str(rules)], "evaluation_interval": "1m", "tests": tests}
    file.write_text(json.dumps(content), encoding="utf-8")
    run_promtool("test", "rules", file)


@pytest.mark.parametrize("name", ALERTS)
@pytest.mark.slow
def test_an_alert_fires_when_it_must_and_only_then(name: str, tmp_path: Path) -> None:
    firing, quiet = CASES[name]
    query = f'group(ALERTS{{alertname="Rendezvous{name}", alertstate="firing"}})'
    check(tmp_path, expecting(firing, {query: {"{}": 1}}), expecting(quiet, {query: {}}), only=name)


@pytest.mark.slow
def test_the_memory_can_be_the_limit_of_connections(tmp_path: Path) -> None:
    query = 'group(ALERTS{alertname="RendezvousConnectionsNearLimit", alertstate="firing"})'
    panel = query_of("node", "Connections, as a share of the limit")
    tests = []
    for role in ("node", "gateway"):
        own = f'{{job="rendezvous", role="{role}"}}'
        few_descriptors = {f"process_open_fds{own}": "850x60", f"process_max_fds{own}": "1512x60"}
        for limit, alerts in ((850, {"{}": 1}), (1000, {})):
            series = few_descriptors | {f"rendezvous_grpc_connections_max{own}": f"{limit}x60"}
            tests.append(expecting(series, {query: alerts, panel: {own: 850 / limit}}))
    check(tmp_path, *tests, only="ConnectionsNearLimit")


@pytest.mark.slow
def test_two_panels_show_every_kind_of_limit(tmp_path: Path) -> None:
    series = {USAGE: "0.5x60", 'process_open_fds{node="n1"}': "1x60"}
    series |= nodes("rendezvous_grpc_connections_max", "2x60")
    for metric in ("rendezvous_state_bytes", HISTORY):
        series |= nodes(metric, "1x60") | nodes(f"{metric}_max", "2x60")
    names = ("waiters_max", "grpc_connections_max", "state_bytes_max", "history_bytes_max")
    lines = {f'{{limit="{name}"}}': 0.5 for name in names}
    panels = (
        query_of("node", "Limits in use").replace('node=""', 'node="n1"'),
        query_of("overview", "Limits in use, at the fullest node or gateway"),
    )
    check(tmp_path, expecting(series, dict.fromkeys(panels, lines)), only="LimitNearlyReached")


@pytest.mark.slow
def test_a_shard_that_is_down_raises_an_alert_and_a_retired_one_does_not(tmp_path: Path) -> None:
    query = 'group by (cluster) (ALERTS{alertname="RendezvousNoNodeAnswers", alertstate="firing"})'
    values = {"shop": "1x60", "shop/down": "0x60", "shop/retired": GONE}
    series = {f'up{{job="rendezvous", role="node", cluster="{k}"}}': v for k, v in values.items()}
    check(tmp_path, expecting(series, {query: {'{cluster="shop/down"}': 1}}))


@pytest.mark.slow
@pytest.mark.timeout(300)  # One of the longest, so it starts early.
def test_exactly_the_right_alerts_fire(tmp_path: Path) -> None:
    query = 'group by (alertname) (ALERTS{alertstate="firing"})'
    tests = [
        expecting(series, {query: {f'{{alertname="Rendezvous{one}"}}': 1 for one in alerts}}, name)
        for name, (series, alerts) in SITUATIONS.items()
    ]
    check(tmp_path, *tests)


@pytest.mark.slow
def test_no_panel_looks_healthy_when_nobody_reports(tmp_path: Path) -> None:
    panels = [
        panel
        for file in (ROOT / "deploy/grafana/dashboards").glob("*.json")
        for panel in json.loads(file.read_text(encoding="utf-8"))["panels"]
    ]

    def queries(kind: str) -> list[str]:
        """The series of these tests have no label `cluster`."""
        found = [one["expr"] for p in panels if p["type"] == kind for one in p["targets"]]
        return [without_choices(one.replace("$__rate_interval", "5m")) for one in found]

    def cluster(values: str) -> Series:
        reports = nodes("rendezvous_raft_has_leader", values) | {ENDPOINT: values}
        return (
            up("node", values) | reports | {'rendezvous_context_dropped_total{job="shop"}': values}
        )

    tiles, (table,) = queries("stat"), queries("table")
    rows = f"count({table})"
    elsewhere = lagging("posts", monitors=2)
    check(
        tmp_path,
        expecting(cluster("1x60") | elsewhere, {one: {"{}": 0} for one in tiles} | {table: {}}),
        expecting(cluster(GONE), {one: {} for one in tiles + queries("timeseries")}),
        expecting(cluster(GONE), {rows: {"{}": 2}}, "the alert, and a row that says no data"),
    )
    for panel in panels:
        if panel["type"] == "stat":  # without data, Grafana uses the first color
            assert panel["fieldConfig"]["defaults"]["thresholds"]["steps"][0]["color"] != "green"


@pytest.mark.slow
def test_the_overview_covers_all_shards_of_one_cluster(tmp_path: Path) -> None:
    text = (ROOT / "deploy/grafana/dashboards/overview.json").read_text(encoding="utf-8")
    panels = json.loads(text.replace("$cluster", "shop"))["panels"]
    query = {panel["title"]: panel["targets"][0]["expr"] for panel in panels}
    series = {'rendezvous_monitors{cluster="shop", service="posts", region="eu"}': "1x60"}
    for cluster in ("shop", "shop/s2", "shopping"):  # their nodes have the same names
        series[f'up{{job="rendezvous", role="node", cluster="{cluster}", node="n3"}}'] = "0x60"
        for labels in (f'cluster="{cluster}", node="{node}"' for node in ("n1", "n2")):
            series[f"rendezvous_raft_has_leader{{{labels}}}"] = "1x60"
            series[f'rendezvous_branches_open{{{labels}, region="eu"}}'] = "5x60"
            place = f'{labels}, service="posts", region="eu"'
            series[f"rendezvous_oldest_open_branch_seconds{{{place}}}"] = "9x60"
    results = {
        query["Nodes down"]: {"{}": 2},
        query["Open branches"]: {'{region="eu"}': 10},
        query["Regions without a monitor"]: {"{}": 1},  # s2 has none
    }
    check(tmp_path, expecting(series, results))


@pytest.mark.slow
def test_the_overview_shows_lasting_faults_with_little_traffic(tmp_path: Path) -> None:
    text = (ROOT / "deploy/grafana/dashboards/overview.json").read_text(encoding="utf-8")

    def query(title: str, cluster: str = "") -> str:
        board = json.loads(text.replace("$cluster", cluster).replace("$__rate_interval", "90s"))
        return next(one for one in board["panels"] if one["title"] == title)["targets"][0]["expr"]

    stale, cookie = query("Applications with stale reads", "shop"), UNPROTECTED % "cookie"
    rows = f"count({query('Alerts that fire', 'shop')} and on (job) up)"
    writes = nodes("rendezvous_raft_has_leader", "1x60") | {CALLS % ("register", "x"): RARELY}
    writes |= by_outcome("rendezvous_calls_total", 'node="n2", operation="register"', ok=900)
    check(
        tmp_path,
        expecting(SHOP | {cookie: RARELY}, {stale: {"{}": 1}, rows: {"{}": 1}}),
        expecting(SHOP | {cookie: "0x58 9 18"}, {stale: {"{}": 1}}),
        expecting(SHOP | {cookie: "0x59 1"}, {stale: {"{}": 0}, query("Alerts that fire"): {}}),
        expecting(writes, {query("Failed writes"): {"{}": 1}}),
    )


@pytest.mark.slow
def test_graphs_show_what_happened(tmp_path: Path) -> None:
    def shows(dashboard: str, title: str, series: Series, lines: dict[str, float]) -> object:
        return expecting(series, {f"round({query_of(dashboard, title)}, 0.125)": lines}, title)

    process = 'job="rendezvous", instance="a"'
    broke = f'rendezvous_monitor_resubscribes_total{{{process}, node="m", reason="unavailable"}}'
    monitor = {f"up{{{process}}}": "1x60", ENDPOINT: "1x60"}
    once, none = {'{node="m", reason="unavailable"}': 30 / 240}, {'{node="none"}': 0}
    handled = 'rendezvous_grpc_server_handled_total{role="%s", grpc_method="M"}'
    passed_on = {handled % "gateway": "0+60x60", handled % "node": "0+60x60"}
    indexes = ("0+10x60", "0+10x30 300x30")  # n2 is partitioned after half an hour
    partition = nodes("rendezvous_raft_commit_index", *indexes)
    partition |= nodes("rendezvous_raft_applied_index", *indexes)
    unheard = peers(n2=0) | nodes("rendezvous_raft_has_leader", "1x60", "1x60")
    steps = {'rendezvous_scaler_steps_total{action="add"}': "0x58 1 1"}
    check(
        tmp_path,
        shows("monitors", "Subscriptions that broke", monitor | {broke: "_x58 30 30 30"}, once),
        shows("monitors", "Subscriptions that broke", monitor | {broke: "_x50 30x10"}, none),
        shows("monitors", "Subscriptions that broke", monitor, none),
        # Prometheus has only just found this monitor, whose events are old.
        shows(
            "monitors",
            "Subscriptions that broke",
            monitor | {f"up{{{process}}}": "_x58 1 1 1", broke: "_x58 30 30 30"},
            none,
        ),
        shows(
            "monitors",
            "Subscribed monitors",
            lagging("posts", monitors=0),
            {'{service="posts", region="eu"}': 0},
        ),
        shows(
            "overview",
            "Registrations that are shed",
            {SHED: "0+60x60"},
            {'{service="import", cause="queue"}': 1},
        ),
        shows("overview", "Calls", passed_on, {'{grpc_method="M"}': 1}),
        shows(
            "raft", "Apply lag, in log entries", partition, {'{node="n1"}': 0, '{node="n2"}': 260}
        ),
        shows("raft", "Members that work", unheard, {'{node="n1"}': 1, '{node="n2"}': 0}),
        shows("scaling", "Decisions of the scaler", steps, {'{action="add"}': 1}),
    )


@pytest.mark.slow
def test_the_dashboard_for_applications_is_right_with_several_workers(tmp_path: Path) -> None:
    def query(title: str, line: int = 0) -> str:
        return query_of("applications", title, line)

    fallbacks = 'rendezvous_reads_total{job="shop", service="s", outcome="fallback", instance="%s"}'
    cpu = 'process_cpu_seconds_total{job="shop", instance="a"}'
    # The workers have a port each. Worker c has died, and its replica has recovered since.
    workers = {fallbacks % "a": "0+60x60", fallbacks % "b": "0+120x60", fallbacks % "c": GONE}
    recovered, mixed_up = stuck(900, 'instance="c"', until=50), "Targets that mix up workers"
    workers[fallbacks.replace("fallback", "unproven") % "a"] = "0+60x60"
    lag = {'{service="s", server="db:2"}': 40}
    monitor = {'rendezvous_monitor_oldest_pending_seconds{service="s", region="eu"}': "0x60"}
    oldest_write = [query_of("monitors", "Oldest write that has not arrived", n) for n in (0, 1)]
    check(
        tmp_path,
        expecting(
            workers | monitor | recovered | {cpu: "0+1x57 0 1 2"},
            {
                f"round({query('Reads by outcome', 2)}, 0.01)": {'{service="s"}': 3},
                query("Reads without evidence, or failed"): {"{}": 0.25},
                query("Stuck replicas"): {"{}": 0},
                query(mixed_up): {"{}": 0},
                f"sum({oldest_write[0]})": {"{}": 0},
            },
        ),
        expecting(
            workers | monitor | recovered | stuck(40) | stuck(10, 'instance="b"'),
            {
                query("Stuck replicas"): {"{}": 1},
                f"round({query('How long a replica has been stuck')})": lag,
                oldest_write[0]: {},
                f"round({oldest_write[1]})": lag,
            },
        ),
        expecting(workers | {cpu: "9 8 7 6 " * 15 + "5"}, {query(mixed_up): {"{}": 1}}),
        only="ReplicaStuck",
    )


def test_every_alert_has_a_section_with_its_severity() -> None:
    sections = dict(re.findall(r"^### (\w+)\n\n(\w+)\. ", PAGE, re.MULTILINE))
    assert sections == {
        rule["alert"]: rule["labels"]["severity"].capitalize() for rule in ALERTS.values()
    }
    for rule in ALERTS.values():
        assert rule["annotations"]["runbook_url"] == f"docs/alerts.md#{rule['alert'].lower()}"


@pytest.mark.parametrize("name", ["prometheus.yml", "prometheus.static.yml", "prometheus.dev.yml"])
@pytest.mark.slow
def test_prometheus_accepts_the_configuration(name: str) -> None:
    run_promtool("check", "config", PROMETHEUS / name)
