#!/usr/bin/env python3
"""Writes the Grafana dashboards in `deploy/grafana/dashboards`. To change them, edit this file.

`--check` writes nothing and fails if a dashboard is out of date.

In the queries, `[RATE]` is the interval of `rate`, and every metric has a selector, at least `{}`.
The generator adds the cluster that the user has chosen to each selector. A further shard is a
`cluster` such as shop/s2. On a dashboard with `all_shards`, the choice shop includes it. So a
query there takes replicated values once for each `cluster`, and a node's name is not unique.

Missing data must never look healthy. A panel shows 0 only while somebody reports, and is empty
otherwise.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

TARGET = Path(__file__).resolve().parent.parent / "deploy/grafana/dashboards"
RULES = TARGET.parents[1] / "prometheus/rules/rendezvous.yml"
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
COLUMNS = 24
"""The width of a dashboard."""
NODES_REPORT = "rendezvous_raft_has_leader{}"
MONITORS_REPORT = "rendezvous_monitor_endpoint_up{}"
APPLICATION_METRICS = (
    "rendezvous_reads_without_evidence_total",
    "rendezvous_late_job_reads_total",
    "python_info",
)
"""Applications belong to no cluster, so the user's choice does not apply to these metrics."""
APPLICATIONS_REPORT = '(python_info{job!="rendezvous"} or rendezvous_reads_without_evidence_total)'
"""The counter appears with its first event. `prometheus_client` itself exports `python_info`."""
NO_DATA = {"text": "no data", "color": "orange"}


@dataclass(frozen=True, slots=True)
class Panel:
    """One panel of a dashboard."""

    title: str
    unit: str
    """As Grafana calls it: `s`, `ops` (per second), `percentunit` (0 to 1), `bytes`, `short`."""
    description: str
    """Says how to read the panel."""
    queries: dict[str, str]
    """Queries by legend, which may contain labels such as `{{node}}`."""
    kind: str = "timeseries"
    """`stat` is a number that is green below `red_from`. `state-timeline` is a bar for each series,
    green where it is 1."""
    width: int = 12
    height: int = 8
    red_from: float = 0.0
    color_of_0: str = "red"
    stacked: bool = False


@dataclass(frozen=True, slots=True)
class Dashboard:
    """One dashboard. The panels follow each other from left to right, like words in a text."""

    name: str
    title: str
    description: str
    panels: list[Panel]
    by_node: bool = False
    """Whether the user chooses a node."""
    all_shards: bool = False
    """Whether the choice of a cluster includes its further shards."""
    time: str = "1h"
    refresh: str = "30s"


def rate(metric: str, by: str, selector: str = "{}") -> str:
    """Returns the events per second of a counter, by labels."""
    return f"sum by ({by}) (rate(rendezvous_{metric}{selector}[RATE]))"


def quantile(share: float, metric: str, by: str, selector: str = "{}") -> str:
    """Returns the value of a histogram that this share of the events does not exceed."""
    buckets = rate(f"{metric}_bucket", f"le, {by}", selector)
    return f"histogram_quantile({share}, {buckets}) >= 0"  # without events, it is not a number


def durations(metric: str, by: str, selector: str = "{}") -> dict[str, str]:
    """Returns the queries for the median and the 99th percentile of a histogram, by one label."""
    return {
        f"{{{{{by}}}}} p99": quantile(0.99, metric, by, selector),
        f"{{{{{by}}}}} median": quantile(0.5, metric, by, selector),
    }


def of_shards(query: str, by: str) -> str:
    """Returns the sum over all shards of a value that every node of a shard reports."""
    return f"sum by ({by}) (max by (cluster, {by}) ({query}))"


def ratio(part: str, whole: str) -> str:
    """Returns a share: 0 if nothing counts as part, and nothing if the whole is 0."""
    return f"({part} or {whole} * 0) / ({whole} > 0)"


def failed_calls(by: str, operations: str = ".+") -> str:
    """Returns the share of the calls that fail at the API, by labels."""
    chosen = f'operation=~"{operations}"'
    failed = rate("calls_total", by, f'{{{chosen}, outcome!="ok"}}')
    return ratio(failed, rate("calls_total", by, f"{{{chosen}}}"))


def timed_out(metric: str = "waits_total") -> str:
    """Returns the share of the waits that time out, by region."""
    return ratio(rate(metric, "region", '{outcome="timed_out"}'), rate(metric, "region"))


def alert(name: str) -> str:
    """Returns the expression of a supplied alert, so that a tile cannot disagree with it."""
    groups = yaml.safe_load(RULES.read_text(encoding="utf-8"))["groups"]
    rules = {rule["alert"]: rule["expr"] for group in groups for rule in group["rules"]}
    query = " ".join(rules[f"Rendezvous{name}"].split())
    return re.sub(r"\b(rendezvous_\w+)\b(?!\{)", r"\1{}", query)


def firing(name: str) -> str:
    """Returns the series of a supplied alert while it fires."""
    return f'ALERTS{{alertname=~"Rendezvous({name})", alertstate="firing"}}'


def while_firing(share: str, name: str, by: str) -> str:
    """Returns the share that makes an alert fire. It keeps a tile red between rare calls."""
    return f"({share.replace('[RATE]', '[5m]')}) and on ({by}) {firing(name)}"


def worst_calls(operations: str) -> str:
    """Returns the highest error rate of some operations, in a shard or at a node with an alert."""
    by = "cluster, node, operation"
    at_nodes = while_firing(failed_calls(by, operations), "ProposalsFailing|CallsFailing", by)
    return f"max({failed_calls('cluster, operation', operations)} or {at_nodes})"


def stale_reads(window: str) -> str:
    """Returns the reads per second that may be stale, by application and reason."""
    rates, _first_reads = alert("ReadsUnprotected").split(" or ")
    return f"({rates.replace('[5m]', window)})"


def faults(legend: str, query: str, reports: str = NODES_REPORT) -> dict[str, str]:
    """Returns the queries for rare events, with a line at 0 while `reports` has data."""
    return {legend: f"{query} > 0", "reporting": f"0 * count({reports})"}


def alarm(
    title: str,
    unit: str,
    description: str,
    query: str,
    *,
    red_from: float,
    reports: str = NODES_REPORT,
    width: int = 4,
) -> Panel:
    """Returns a number that is green while all is well, and is missing while `reports` is."""
    return Panel(
        title,
        unit,
        description,
        {"": f"(({query}) or vector(0)) and on () {reports}"},
        kind="stat",
        width=width,
        height=4,
        red_from=red_from,
    )


WAITS = "wait_duration_seconds"
WRITES = "raft_proposals_total"
FAILED = '{outcome!~"applied|rejected|cancelled"}'
NODES_DOWN = (
    f"count(count by (cluster, node) ({alert('MembersDown')}"
    " or rendezvous_raft_diverged{} == 1 or rendezvous_replicate_serving{} == 0"
    ' or rendezvous_tls_certificate_expiry_timestamp_seconds{role="node"} <= time()))'
)
NODES_FULL = (
    "count(count by (cluster, node) (rendezvous_disk_read_only{} == 1"
    " or rendezvous_state_bytes{} >= rendezvous_state_bytes_max{}"
    " or rendezvous_replicate_history_bytes{} >= rendezvous_replicate_history_bytes_max{}))"
)

WAIT_DURATION = Panel(
    "Duration of waits",
    "s",
    "How long readers wait before they read. The median is near 0 if most data has already arrived."
    " The 99th percentile is about as high as the replication lag of the datastore.",
    durations(WAITS, "region"),
)
PREVENTED = Panel(
    "Inconsistencies prevented",
    "ops",
    "Stale reads per second that a wait has prevented. This is normal."
    " The rate grows with the load and with the replication lag.",
    {"{{region}}": rate("inconsistencies_prevented_total", "region")},
)
WAIT_OUTCOMES = Panel(
    "Waits by outcome",
    "ops",
    "immediate: the data was there. blocked: the reader waited until it was. timed_out: the reader"
    " may have got stale data. deadline: the caller's own timeout came first. polled: a wait with"
    " timeout 0 found open branches. Anything else is an error.",
    {"{{outcome}}": rate(f"{WAITS}_count", "outcome")},
    stacked=True,
)
WRITE_OUTCOMES = Panel(
    "Writes by outcome",
    "ops",
    "Proposals to Raft: registrations, closes and internal commands. applied is success, rejected"
    " means that the request was invalid, and everything else is a failure.",
    {"{{outcome}}": rate(WRITES, "outcome")},
    stacked=True,
)
FAILED_WRITES = Panel(
    "Failed writes by reason",
    "ops",
    "A line at 0 is good. After unknown, proposal_timeout, leader_changed and disconnected, nobody"
    " knows whether the write happened, and the SDK retries it. All others changed nothing.",
    faults("{{node}} {{outcome}}", rate(WRITES, "node, outcome", FAILED)),
)
LEADER = Panel(
    "Leader",
    "short",
    "The leader is green. If no node is green, writes fail. If the leader changes often, see"
    " RendezvousHighLeaderChanges in docs/alerts.md.",
    {"{{node}}": "max by (node) (rendezvous_raft_is_leader{})"},
    kind="state-timeline",
    color_of_0="transparent",
)
UNAPPLIED = Panel(
    "Apply lag, in log entries",
    "short",
    "How far a node is behind. Near 0 is normal. A node that falls behind answers waits late.",
    {
        "{{node}}": "max by (node)"
        " (rendezvous_raft_commit_index{} - rendezvous_raft_applied_index{})"
    },
)
STALLS = Panel(
    "Event loop lag, p99",
    "s",
    "A node does everything on one event loop, so each stall delays all of its calls. Above 0.1 s,"
    " the machine is overloaded or swaps. Stalls of the leader cause elections.",
    {"{{node}}": quantile(0.99, "event_loop_lag_seconds", "node")},
)
CALLS = Panel(
    "Calls",
    "ops",
    "The load by method. A sudden drop means that applications do not reach Rendezvous, or that"
    " they have a problem themselves.",
    {"{{grpc_method}}": rate("grpc_server_handled_total", "grpc_method") + " > 0"},
    stacked=True,
)
READERS = Panel(
    "Blocked waits",
    "short",
    "It follows the load. A number that only grows means that nothing closes their branches.",
    {"{{region}}": "sum by (region) (rendezvous_waits_in_progress{})"},
)
OPEN_BRANCHES = Panel(
    "Open branches",
    "short",
    "Writes that have not arrived in a region yet. The number follows the load. If it only grows,"
    " no monitor closes them, or the datastore does not replicate.",
    {"{{region}}": of_shards("rendezvous_branches_open{}", "region")},
)

OVERVIEW = Dashboard(
    "overview",
    "Rendezvous: overview",
    "Start here. If everything at the top is green, Rendezvous works, in all shards.",
    [
        Panel(
            "Alerts that fire",
            "short",
            "Empty is good, if Prometheus has loaded the rules. docs/alerts.md has a section for"
            " each alert. Begin with the one that comes first there.",
            {
                "": 'ALERTS{alertstate="firing", alertname=~"Rendezvous.+"} or label_replace('
                f'absent({NODES_REPORT}), "alertname", "no data: no node reports", "", "")'
                ' unless on () up{cluster="", job!="rendezvous"}'  # standalone
            },
            kind="table",
            height=16,
        ),
        alarm(
            "Applications with stale reads",
            "short",
            "Their reads have gone ahead without the writes for over a minute, in any cluster or"
            " without one. Slow jobs do not count. No data: Prometheus scrapes no application.",
            f"count(count by (job) ({stale_reads('[RATE]')} and {stale_reads('[RATE] offset 1m')}"
            f" or {firing('ReadsUnprotected')}))",
            red_from=1,
            reports=APPLICATIONS_REPORT,
            width=8,
        ),
        alarm(
            "Regions without a gateway",
            "short",
            "All gateways there are down or hang, so the calls of their clients fail.",
            f"count({alert('NoGatewayAnswers')})",
            red_from=1,
            reports='up{job="rendezvous"}',
        ),
        alarm(
            "Nodes down",
            "short",
            "In all shards. One node of three may be down without harm. With two, the shard fails.",
            NODES_DOWN,
            red_from=1,
            reports='up{job="rendezvous", role="node"}',
        ),
        alarm(
            "Nodes without a leader",
            "short",
            "They cannot write. If it is all nodes of a shard, that shard has no quorum.",
            "count(rendezvous_raft_has_leader{} == 0)",
            red_from=1,
        ),
        alarm(
            "Nodes out of space",
            "short",
            "Nodes whose disk is full, or whose state has reached its size limit.",
            NODES_FULL,
            red_from=1,
        ),
        alarm(
            "Failed writes",
            "percentunit",
            "The highest error rate among registrations, closes and new streams, in any shard or"
            " at a node with an alert."
            ' Each retry counts as a call. "Failed calls by reason" shows the cause.',
            worst_calls("register|close|connect")
            + " or "
            + ratio(  # for nodes up to 0.6.0
                f"sum(rate(rendezvous_{WRITES}{FAILED}[RATE]))",
                f"sum(rate(rendezvous_{WRITES}{{}}[RATE]))",
            ),
            red_from=0.01,
        ),
        alarm(
            "Other failed calls",
            "percentunit",
            "The highest error rate among waits, checks and replicated HTTP requests."
            " Wait timeouts have their own tile.",
            worst_calls("wait|check|http"),
            red_from=0.01,
        ),
        alarm(
            "Waits that time out",
            "percentunit",
            "Share of the waits in the worst region. These readers fail or may get stale data.",
            f"max({timed_out()} or {while_firing(timed_out(), 'WaitTimeoutsHigh', 'region')})"
            f" or max({timed_out(f'{WAITS}_count')})",
            red_from=0.05,
        ),
        alarm(
            "Regions without a monitor",
            "short",
            "A service has open branches there and no subscribed monitor, so its waits time out.",
            f"count(count by (region) ({alert('MonitorMissing')}))",
            red_from=1,
        ),
        alarm(
            "Datastores that do not answer",
            "short",
            "Endpoints that monitors cannot reach. Branches stay open until they answer.",
            "count(min by (endpoint) (rendezvous_monitor_endpoint_up{}) == 0)",
            red_from=1,
            reports=MONITORS_REPORT,
        ),
        alarm(
            "Services with overdue writes",
            "short",
            "A write is not visible after a minute and twice the usual replication lag. Replication"
            " has stalled, or the writer failed after its registration.",
            f"count(count by (service) ({alert('OldestPendingHigh')}))",
            red_from=1,
            reports=MONITORS_REPORT,
        ),
        Panel(
            "Reads that may be stale",
            "ops",
            "A line at 0 is good. docs/guarantees.md explains each reason.",
            faults(
                "{{job}} {{reason}}",
                rate("reads_without_evidence_total", "job, reason"),
                APPLICATIONS_REPORT,
            ),
            width=COLUMNS,
        ),
        READERS,
        WAIT_DURATION,
        Panel(
            "Calls that fail",
            "percentunit",
            "Error rate at the API, including refusals and timeouts. Invalid requests do not count."
            " Clients retry most of these calls on another node.",
            {"{{operation}} in {{region}}": failed_calls("operation, region")},
        ),
        Panel(
            "Failed calls by reason",
            "ops",
            "A line at 0 is good. RendezvousProposalsFailing in docs/alerts.md lists the reasons.",
            faults("{{node}} {{outcome}}", rate("calls_total", "node, outcome", '{outcome!="ok"}')),
        ),
        CALLS,
        PREVENTED,
        OPEN_BRANCHES,
        Panel(
            "Refused calls",
            "ops",
            "A line at 0 is good. refused: the call failed because of the client's role,"
            " certificate or quota. would_refuse: it was served, but authorization=enforce would"
            " refuse it. The audit log names the client.",
            faults(
                "{{decision}} {{cause}}",
                rate("access_denied_total", "decision, cause"),
                "rendezvous_access_denied_total{}",
            ),
        ),
    ],
    all_shards=True,
)

WAITS_AND_BRANCHES = Dashboard(
    "waits",
    "Rendezvous: waits and branches",
    "What readers experience, and what they wait for.",
    [
        WAIT_OUTCOMES,
        WAIT_DURATION,
        PREVENTED,
        Panel(
            "Waits that time out",
            "percentunit",
            "Share of the waits in a region. Look for the region's monitors and for the replication"
            " of its datastore.",
            {"{{region}}": timed_out()},
        ),
        READERS,
        OPEN_BRANCHES,
        Panel(
            "Branches registered and closed",
            "ops",
            "One branch is closed once in each of its regions. If a region closes fewer than the"
            " others, its monitors or its datastore have a problem.",
            {
                "registered by {{service}}": of_shards(
                    "rate(rendezvous_branches_registered_total{}[RATE])", "service"
                ),
                "closed in {{region}}": of_shards(
                    "rate(rendezvous_branches_closed_total{}[RATE])", "region"
                ),
            },
        ),
        Panel(
            "Requests that expire",
            "ops",
            "settled: normal clean-up, ten minutes after the last activity. open: nobody closed the"
            " branches in time. Look for a missing monitor.",
            {"{{state}}": of_shards("rate(rendezvous_requests_expired_total{}[RATE])", "state")},
        ),
    ],
    all_shards=True,
)

MONITORS = Dashboard(
    "monitors",
    "Rendezvous: monitors",
    "Monitors find out when a write has arrived in a region, and close its branch there.",
    [
        Panel(
            "Time until a write is visible",
            "s",
            "From the registration until the monitor finds the data: mainly the replication lag of"
            " the datastore. Readers wait at most this long. Clocks of two machines are compared,"
            " so small values are estimates.",
            durations("monitor_visibility_lag_seconds", "region"),
        ),
        Panel(
            "Oldest write that has not arrived",
            "s",
            "A line that rises steadily: replication has stopped, or a writer has registered a"
            " branch and then failed.",
            {
                "{{service}} in {{region}}": "max by (service, region)"
                " (rendezvous_monitor_oldest_pending_seconds{})"
            },
        ),
        Panel(
            "Subscribed monitors",
            "short",
            "How many monitors receive the branches of a service and region. At 0, nobody closes"
            " them. Run at least two. The shard with the fewest counts.",
            {
                "{{service}} in {{region}}": "min by (service, region)"
                " (sum by (cluster, service, region) (rendezvous_subscribers{}))"
            },
        ),
        Panel(
            "Pending branches",
            "short",
            "It follows the load. Compare it with the open branches on the dashboard for waits.",
            {
                "{{service}} in {{region}}": "sum by (service, region)"
                " (rendezvous_monitor_branches_pending{})"
            },
        ),
        Panel(
            "Probes by result",
            "ops",
            "visible: the write has arrived. absent: not yet, so the monitor retries later."
            " failed: the datastore did not answer.",
            {"{{region}} {{result}}": rate("monitor_probes_total", "region, result")},
        ),
        Panel(
            "Probe latency, p99",
            "s",
            "How long the datastore takes to answer a monitor. It adds to each blocked wait.",
            {"{{endpoint}}": quantile(0.99, "monitor_probe_duration_seconds", "endpoint")},
        ),
        Panel(
            "Time to close a branch",
            "s",
            "From finding the data until the close is committed: about one write. It adds to each"
            " blocked wait on other nodes.",
            durations("monitor_close_lag_seconds", "region"),
        ),
        Panel(
            "Subscriptions that broke",
            "ops",
            "A line at 0 is good. Monitors subscribe again by themselves, for example when a node"
            " restarts. If it does not end, look at the log of the monitor.",
            faults(
                "{{node}} {{reason}}",
                rate("monitor_resubscribes_total", "node, reason"),
                MONITORS_REPORT,
            ),
        ),
    ],
    all_shards=True,
)

RAFT = Dashboard(
    "raft",
    "Rendezvous: Raft and disk",
    "How writes become durable: the leader, the network between the nodes, and their disks.",
    [
        LEADER,
        WRITE_OUTCOMES,
        Panel(
            "Commit latency",
            "s",
            "Until a write is committed and applied on the node that received it. Expect a round"
            " trip to the leader, and one from the leader to the nearest majority.",
            durations("raft_proposal_duration_seconds", "node"),
        ),
        FAILED_WRITES,
        Panel(
            "Fsync latency",
            "s",
            "Each write waits for the disks of a majority. A good disk needs 1 to 10 ms. If only"
            " one node is slow, move the leader away from it.",
            {
                **durations("wal_sync_duration_seconds", "node"),
                "{{node}} unfinished": "max by (node) (rendezvous_wal_pending_sync_seconds{})",
            },
        ),
        STALLS,
        UNAPPLIED,
        Panel(
            "Raft tick duration, p99",
            "s",
            "How long Raft itself keeps the event loop busy. If this is short but the event loop"
            " stalls, the cause is outside of the engine.",
            {"{{node}}": quantile(0.99, "raft_tick_duration_seconds", "node")},
        ),
        Panel(
            "Duration of linearizable reads",
            "s",
            "Waits without a context, and most commands, ask the leader first. Expect one round"
            " trip to the leader and one to a majority.",
            durations("raft_read_index_duration_seconds", "node"),
        ),
        Panel(
            "Writes in one log entry",
            "short",
            "Under load, a node puts many writes into one entry. So this grows before writes get"
            " slow.",
            {
                "{{node}}": f"{rate('raft_entry_commands_sum', 'node')}"
                f" / ({rate('raft_entry_commands_count', 'node')} > 0)"
            },
        ),
        Panel(
            "Log and snapshot on disk",
            "bytes",
            "The log shrinks after each snapshot. A log that only grows fills the disk: see"
            " RendezvousSnapshotTooOld in docs/alerts.md.",
            {
                "{{node}} log": "max by (node) (rendezvous_wal_size_bytes{})",
                "{{node}} snapshot": "max by (node) (rendezvous_raft_snapshot_size_bytes{})",
            },
        ),
        Panel(
            "Connected peers",
            "short",
            "To how many others each node is connected: all of them, in a healthy cluster. One low"
            " line: this node is partitioned. All lines lower by one: the"
            " node without a line is down.",
            {"{{node}}": "sum by (node) (rendezvous_raft_peer_connected{})"},
        ),
    ],
)

NODE = Dashboard(
    "node",
    "Rendezvous: node",
    "One node or monitor as a process. Choose it at the top.",
    [
        Panel(
            "CPU",
            "percentunit",
            "A node uses little more than one core. Near 100 %, its calls get slow.",
            {"{{node}}": "rate(process_cpu_seconds_total{}[RATE])"},
        ),
        Panel(
            "Memory",
            "bytes",
            "Most of it is the state: open requests, and closed ones for ten minutes. Compare it"
            " with the memory of the machine.",
            {"{{node}}": "process_resident_memory_bytes{}"},
        ),
        Panel(
            "State, as a share of its limit",
            "percentunit",
            "At 100 %, registrations fail, or this member is smaller than the others and may run"
            " out of memory. Look for branches that nobody closes.",
            {"{{node}}": "rendezvous_state_bytes{} / rendezvous_state_bytes_max{}"},
        ),
        STALLS,
        CALLS,
        Panel(
            "Call latency, p99",
            "s",
            "Waits may take long, because they block. Streams are left out, because they last as"
            " long as their client.",
            {
                "{{grpc_method}}": quantile(
                    0.99,
                    "grpc_server_handling_seconds",
                    "grpc_method",
                    '{grpc_method!~"Execute|Subscribe.*|Watch.*"}',
                )
            },
        ),
        Panel(
            "Connections, as a share of the limit",
            "percentunit",
            "Each connection needs a file descriptor. At 100 %, the node refuses new clients.",
            {"{{node}}": "process_open_fds{} / (process_max_fds{} - 512)"},
        ),
        Panel(
            "Calls rejected because of a limit",
            "ops",
            "A line at 0 is good. See Limits in docs/configuration.md.",
            faults("{{limit}}", rate("limits_exceeded_total", "limit")),
        ),
        Panel(
            "Days until the certificate expires",
            "short",
            "Empty without TLS. Replace the files in time; no restart is needed.",
            {
                "{{plane}}": "(rendezvous_tls_certificate_expiry_timestamp_seconds{} - time())"
                " / 86400"
            },
        ),
        Panel(
            "Calls by clients of the original Rendezvous",
            "ops",
            "While there is only the line at 0, nobody needs the compatibility ports.",
            faults("{{wire}} {{method}}", rate("compat_requests_total", "wire, method")),
        ),
    ],
    by_node=True,
)

CHAOS = Dashboard(
    "chaos",
    "Rendezvous: chaos run",
    "For experiments that kill nodes or cut connections: what breaks, and when it works again.",
    [
        Panel(
            "Nodes and monitors that answer",
            "short",
            "The faults, as Prometheus sees them: red is down or gone.",
            {
                "{{node}}": 'max by (node) (up{job="rendezvous"})'
                ' or 0 * max by (node) (max_over_time(up{job="rendezvous"}[15m]))'
            },
            kind="state-timeline",
        ),
        LEADER,
        WRITE_OUTCOMES,
        FAILED_WRITES,
        WAIT_OUTCOMES,
        WAIT_DURATION,
        Panel(
            "Revision",
            "short",
            "How many writes each node has applied. After a fault, all lines must meet again.",
            {"{{node}}": "max by (node) (rendezvous_revision{})"},
        ),
        UNAPPLIED,
        Panel(
            "Elections",
            "short",
            "The term grows with each election. One election for each lost leader is normal.",
            {"{{node}}": "max by (node) (rendezvous_raft_term{})"},
        ),
        OPEN_BRANCHES,
    ],
    time="15m",
    refresh="5s",
)


def limits(kind: str) -> dict[str, str]:
    """Returns the queries for the ceiling and the target of a shard, gateway or monitor."""
    ceiling = f'max(rendezvous_scaler_ceiling{{kind="{kind}"}})'
    return {"ceiling": ceiling, "target": f"{ceiling} * max(rendezvous_scaler_target{{}})"}


SCALING = Dashboard(
    "scaling",
    "Rendezvous: scaling",
    "Load, ceilings and decisions. Choose the home shard. Needs `rendezvous scale run`.",
    [
        Panel(
            "Shards",
            "short",
            "active follows needed: up after the cool-down, and down when a shard has been spare"
            " for a while. needed has a gap while metrics are missing. No shard retires then.",
            {
                "active": "max(rendezvous_scaler_shards_active{} >= 0)",
                "needed": "max(rendezvous_scaler_shards_needed{} >= 0)",
            },
        ),
        Panel(
            "Decisions of the scaler",
            "short",
            "Steps that were finished, and failures. The scaler's log has the reasons. If add and"
            " retire alternate, raise --shrink-after or --hysteresis.",
            {
                "{{action}}": "sum by (action) (increase(rendezvous_scaler_steps_total{}[RATE]))",
                "failures": "sum(increase(rendezvous_scaler_failures_total{}[RATE]))",
            },
        ),
        Panel(
            "Load of each shard",
            "ops",
            "Branches registered and closed. If only home is high, clients choose their own"
            " request ids or have an old SDK, and more shards do not help.",
            {"{{shard}}": "max by (shard) (rendezvous_scaler_shard_load{} >= 0)"} | limits("shard"),
        ),
        Panel(
            "Load of each gateway",
            "ops",
            "Calls. The platform adds gateways by their CPU time. If they stay above the target,"
            " raise their maximum.",
            {"{{node}}": rate("grpc_server_handled_total", "node", '{role="gateway"}')}
            | limits("gateway"),
        ),
        Panel(
            "Load of each monitor",
            "ops",
            "Closes. Nothing adds monitors by itself. Above the target, add one to the group.",
            {"{{node}}": rate("monitor_closes_total", "node")} | limits("monitor"),
        ),
        Panel(
            "Processes that answer",
            "short",
            "Nodes of the home shard, gateways, monitors and scalers that Prometheus has found.",
            {"{{role}}": 'sum by (role) (up{job="rendezvous"})'},
        ),
    ],
    time="6h",
)

DASHBOARDS = (OVERVIEW, WAITS_AND_BRANCHES, MONITORS, RAFT, NODE, CHAOS, SCALING)


def with_cluster(query: str, dashboard: Dashboard) -> str:
    """Returns a query for Grafana, which inserts the user's choices."""
    chosen = 'cluster=~"$cluster(/.+)?"' if dashboard.all_shards else 'cluster="$cluster"'
    chosen += ', node="$node"' if dashboard.by_node else ""

    def select(match: re.Match[str]) -> str:
        if match[1] in APPLICATION_METRICS:
            return match[0]
        # The alerts about applications have no cluster.
        labels = chosen.replace(')?"', ')?|"') if match[1] == "ALERTS" else chosen
        return f"{match[1]}{{{labels}{match[2] or ', '}"

    query = re.sub(r"(\w+)\{(\}?)", select, query)
    return query.replace("[RATE]", "[$__rate_interval]")


def panel_json(panel: Panel, number: int, x: int, y: int, dashboard: Dashboard) -> dict[str, Any]:
    """Returns a panel in the format of Grafana."""
    is_graph = panel.kind in {"timeseries", "state-timeline"}
    field_defaults: dict[str, Any] = {"unit": panel.unit}
    options: dict[str, Any] = {}
    transformations: list[dict[str, Any]] = []
    if panel.kind == "state-timeline":
        steps = [{"color": panel.color_of_0, "value": None}, {"color": "green", "value": 1}]
        field_defaults |= {
            "color": {"mode": "thresholds"},
            "thresholds": {"mode": "absolute", "steps": steps},
        }
        options = {"showValue": "never", "legend": {"showLegend": False}}
    elif panel.kind == "timeseries":
        stacking = {"mode": "normal" if panel.stacked else "none"}
        custom: dict[str, Any] = {"fillOpacity": 40 if panel.stacked else 5, "stacking": stacking}
        if any("histogram_quantile" in query for query in panel.queries.values()):
            # Milliseconds and minutes must both be readable. Such a scale has no 0.
            custom["scaleDistribution"] = {"type": "log", "log": 10}
        else:
            field_defaults["min"] = 0
        if panel.unit == "percentunit":  # a few failures must not look like an outage
            custom["axisSoftMax"] = 0.1
        field_defaults["custom"] = custom
        options = {
            "legend": {"displayMode": "list", "placement": "bottom"},
            "tooltip": {"mode": "multi", "sort": "desc"},
        }
    elif panel.kind == "stat":
        # Grafana gives a tile without data the color of the first step.
        steps = [
            {"color": NO_DATA["color"], "value": None},
            {"color": "green", "value": 0},
            {"color": "red", "value": panel.red_from},
        ]
        field_defaults |= {
            "thresholds": {"mode": "absolute", "steps": steps},
            "mappings": [{"type": "special", "options": {"match": "null+nan", "result": NO_DATA}}],
        }
        options = {"colorMode": "background", "reduceOptions": {"calcs": ["lastNotNull"]}}
    else:
        columns = (
            "alertname|severity|cluster|node|region|service|datastore|endpoint|job|reason|client"
        )
        shown = {"pattern": f"^({columns})$"}
        transformations = [{"id": "filterFieldsByName", "options": {"include": shown}}]
    return {
        "id": number,
        "type": panel.kind,
        "title": panel.title,
        "description": panel.description,
        "datasource": SOURCE,
        "gridPos": {"x": x, "y": y, "w": panel.width, "h": panel.height},
        "fieldConfig": {"defaults": field_defaults, "overrides": []},
        "options": options,
        "transformations": transformations,
        "targets": [
            {
                "refId": chr(ord("A") + i),
                "datasource": SOURCE,
                "expr": with_cluster(query, dashboard),
                "legendFormat": legend,
                "instant": not is_graph,
                "range": is_graph,
                "format": "time_series" if panel.kind != "table" else "table",
            }
            for i, (legend, query) in enumerate(panel.queries.items())
        ],
    }


def placed(panels: list[Panel]) -> Iterator[tuple[Panel, int, int]]:
    """Yields panels with their positions, each in the first place where it fits."""
    heights = [0] * COLUMNS
    for panel in panels:
        spots = range(0, COLUMNS - panel.width + 1, 4)
        x = min(spots, key=lambda x: max(heights[x : x + panel.width]))
        y = max(heights[x : x + panel.width])
        heights[x : x + panel.width] = [y + panel.height] * panel.width
        yield panel, x, y


def variable(name: str, source: str) -> dict[str, Any]:
    """Returns a choice among the values of a label."""
    return {
        "name": name,
        "type": "query",
        "datasource": SOURCE,
        "query": f"label_values({source}, {name})",
        "refresh": 2,
        "sort": 1,
    }


def dashboard_json(dashboard: Dashboard) -> dict[str, Any]:
    """Returns a dashboard in the format of Grafana."""
    variables = [
        {"name": "datasource", "type": "datasource", "query": "prometheus", "label": "Prometheus"},
        variable("cluster", 'up{job="rendezvous"}'),
    ]
    if dashboard.by_node:
        variables.append(variable("node", 'up{job="rendezvous", cluster="$cluster"}'))
    others = {
        "type": "dashboards",
        "title": "Rendezvous",
        "tags": ["rendezvous"],
        "includeVars": True,
        "keepTime": True,
    }
    return {
        "uid": f"rendezvous-{dashboard.name}",
        "title": dashboard.title,
        "description": dashboard.description,
        "tags": ["rendezvous"],
        "schemaVersion": 39,
        "editable": False,
        "graphTooltip": 1,
        "refresh": dashboard.refresh,
        "time": {"from": f"now-{dashboard.time}", "to": "now"},
        "links": [others],
        "templating": {"list": variables},
        "panels": [
            panel_json(panel, number, x, y, dashboard)
            for number, (panel, x, y) in enumerate(placed(dashboard.panels), 1)
        ],
    }


def main() -> int:
    """Writes the dashboards. With `--check`, returns 1 if one is out of date."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="compare only, write nothing")
    arguments = parser.parse_args()
    status = 0
    for dashboard in DASHBOARDS:
        file = TARGET / f"{dashboard.name}.json"
        text = json.dumps(dashboard_json(dashboard), indent=1) + "\n"
        if not arguments.check:
            file.write_text(text, encoding="utf-8")
        elif not file.is_file() or file.read_text(encoding="utf-8") != text:
            print(f"{file.name} is out of date: run scripts/gen_dashboards.py", file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
