"""Defines the metrics of a node. Names are stable, because dashboards and alerts rely on them.

Each node has its own registry, so that one process can run several nodes. The number of label
values is bounded: ids are never labels, and after a certain number of services or regions, the rest
share the label `other`.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_left
from dataclasses import dataclass
from functools import cache, cached_property
from typing import TYPE_CHECKING, TypeVar

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    GCCollector,
    ProcessCollector,
    generate_latest,
)
from prometheus_client import Histogram as PlainHistogram
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.metrics_core import CounterMetricFamily
from prometheus_client.registry import Collector

from rendezvous_raft.base.observability.outcomes import (
    OK,
    TIMED_OUT,
    RecentOutcomes,
    operation_of,
    outcome_of,
)
from rendezvous_raft.base.observability.output import lines_dropped
from rendezvous_raft.protocol.limits import is_abandoned
from rendezvous_raft.types import Standing, identity_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from rendezvous_raft.cluster.node.node import NodeStatistics
    from rendezvous_raft.cluster.node.overview import Visibility
    from rendezvous_raft.cluster.node.ports import ClusterStatus
    from rendezvous_raft.errors import RendezvousError

MetricT = TypeVar("MetricT", Counter, "Histogram")

CONTENT_TYPE = CONTENT_TYPE_LATEST
OTHER = "other"
"""Label for all names beyond the limit."""
ANY_REGION = "any"
"""Label for branches and waits that name no region."""

_WAIT_RESULTS = dict.fromkeys(("immediate", "blocked"), OK) | dict.fromkeys(
    ("timed_out", "deadline"), TIMED_OUT
)
_DECADE = (10, 12, 14, 17, 21, 25, 30, 35, 42, 50, 60, 70, 85)
_DURATION_EDGES = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.0075),
    *(1.05, 3.15, 5.25, 10.5, 31.5),
    *(edge_ms * 10**power / 1_000 for power in range(6) for edge_ms in _DECADE),
)
"""The bucket edges of all durations, in seconds.

`histogram_quantile` can answer with any value of a bucket. So from 10 ms on, each edge is less
than 25 % above the previous one. Many calls end just after a usual timeout, so a further edge lies
5 % above each of those.
"""
_ENTRY = (1, 2, 4, 8, 16, 32, 64, 128, 256)
_PROPOSAL_OUTCOMES = ("applied", "unknown", "proposal_timeout", "leader_changed", "disconnected")
"""Success, and the errors after which nobody knows whether the write happened."""
_TIMED_PROPOSALS = frozenset((*_PROPOSAL_OUTCOMES, "rejected", "cancelled"))
"""The other outcomes are refusals. They take no time, and would make an outage look fast."""


def duration_buckets(longest_s: float) -> tuple[float, ...]:
    """Returns the buckets for durations. No percentile can show more than `longest_s`."""
    return (*sorted(edge for edge in _DURATION_EDGES if edge < longest_s), longest_s)


_STEP = duration_buckets(60)
_CALL = duration_buckets(350)
"""Covers a wait that ends at the longest timeout, 300 s."""


class Histogram(PlainHistogram):
    """A histogram that takes the equal observations of a whole batch at once."""

    def record(self, amount: float, count: int = 1) -> None:
        """Does what `count` calls of `observe` do, without its locks. Only for the event loop."""
        self._sum._value += amount * count  # noqa: SLF001
        self._buckets[bisect_left(self._upper_bounds, amount)]._value += count  # noqa: SLF001


class LabelCap:
    """Limits the number of values of a label. Later names share the label `other`."""

    def __init__(self, names_max: int) -> None:
        self._names_max = names_max
        self._names: set[str] = set()

    def label(self, name: str) -> str:
        """Returns the name, or `other` if the limit is reached and the name is new."""
        if name in self._names:
            return name
        if len(self._names) >= self._names_max:
            return OTHER
        self._names.add(name)
        return name


class ByLabel(dict[str, MetricT]):
    """Caches the children of a metric with one label, because `labels` is slow."""

    def __init__(self, parent: MetricT) -> None:
        super().__init__()
        self._parent: MetricT = parent

    def __missing__(self, label: str) -> MetricT:
        child: MetricT = self._parent.labels(label)
        self[label] = child
        return child


@dataclass(slots=True)
class _Tally:
    """The increments of a counter since the last scrape. Only the event loop may change it."""

    count: int = 0


class MetricsRegistry:
    """Creates the metrics of one node or monitor process and renders them."""

    def __init__(self) -> None:
        self._registry = CollectorRegistry(auto_describe=True)
        self._tallies: dict[Counter, _Tally] = {}
        self.before_render: list[Callable[[], None]] = []
        """Functions that update gauges for a scrape."""
        self.recent = RecentOutcomes()

    @cached_property
    def call_outcomes(self) -> _OutcomeCounter:
        """The counter that all APIs of the process share."""
        calls = self.counter(
            "calls",
            "Calls by outcome: `ok`, a limit or an error code. Omits invalid calls and redirects.",
            ["operation", "outcome"],
        )
        return _OutcomeCounter(self, calls, "{} calls")

    def tally(self, counter: Counter) -> _Tally:
        """Returns a cheap way to increment a counter on every call. `inc` takes a lock."""
        return self._tallies.setdefault(counter, _Tally())

    def counter(self, name: str, text: str, labels: Sequence[str] = ()) -> Counter:
        """Creates a counter. Prometheus adds `_total` to its name."""
        return Counter(f"rendezvous_{name}", text, labels, registry=self._registry)

    def gauge(self, name: str, text: str, labels: Sequence[str] = ()) -> Gauge:
        """Creates a gauge."""
        return Gauge(f"rendezvous_{name}", text, labels, registry=self._registry)

    def histogram(
        self,
        name: str,
        text: str,
        labels: Sequence[str] = (),
        *,
        buckets: Sequence[float] = _STEP,
    ) -> Histogram:
        """Creates a histogram. Its unit is seconds unless the name says otherwise."""
        return Histogram(
            f"rendezvous_{name}", text, labels, buckets=buckets, registry=self._registry
        )

    def add_process(self) -> None:
        """Adds the CPU, memory, file descriptors, garbage collector and output of the process."""
        ProcessCollector(registry=self._registry)
        GCCollector(registry=self._registry)
        self._registry.register(OutputCollector())

    def render(self) -> bytes:
        """Returns all metrics in Prometheus' text format."""
        for refresh in self.before_render:
            refresh()
        for counter, tally in self._tallies.items():
            counter.inc(tally.count)
            tally.count = 0
        return generate_latest(self._registry)


class _OutcomeCounter:
    """Counts how calls or waits end, for Prometheus and for the node's own warnings.

    Args:
        registry: The registry of the counter.
        counter: Its labels are a name and an outcome.
        subject: What a warning calls the counted things, with `{}` for the name.
    """

    def __init__(self, registry: MetricsRegistry, counter: Counter, subject: str) -> None:
        @cache
        def bind(name: str, outcome: str) -> tuple[_Tally, str]:
            return registry.tally(counter.labels(name, outcome)), subject.format(name)

        self._bind, self._recent = bind, registry.recent

    def count(self, name: str, outcome: str, count: int = 1) -> None:
        """Counts calls or waits that have ended."""
        tally, subject = self._bind(name, outcome)
        tally.count += count
        self._recent.add(subject, outcome, count)


class OutputCollector(Collector):
    """Counts the lines that the process could not write to its log."""

    def collect(self) -> Iterator[CounterMetricFamily]:
        """See `Collector`."""
        yield CounterMetricFamily(
            "rendezvous_log_lines_dropped",
            "Lines that were not written because the output of the process did not accept them.",
            value=lines_dropped(),
        )


class EngineMetrics:
    """Records what the replication engine reports. Implements `EngineObserver`."""

    def __init__(self, registry: MetricsRegistry) -> None:
        self._leader_changes = registry.counter(
            "raft_leader_changes",
            "Times that the leader changed or was lost, as seen by this node.",
        )
        self._unneeded_elections = registry.counter(
            "raft_unneeded_elections",
            "Elections that this node started although it could reach the leader.",
        )
        self._tick = registry.histogram(
            "raft_tick_duration_seconds",
            "Time that one turn of the Raft engine keeps the event loop busy.",
        )
        self._apply = registry.histogram(
            "raft_apply_duration_seconds", "Time to apply one batch of committed commands."
        )
        self._applied = registry.counter("raft_commands_applied", "Commands applied by this node.")
        self._sync = registry.histogram(
            "wal_sync_duration_seconds", "Time to sync the log to disk."
        )
        self._read_index = registry.histogram(
            "raft_read_index_duration_seconds",
            "Time to confirm a linearizable read with the leader.",
        )
        self._entry_commands = registry.histogram(
            "raft_entry_commands",
            "Commands in one Raft entry that this node proposed.",
            buckets=_ENTRY,
        )
        self._asked_leader = ByLabel(
            registry.counter(
                "raft_messages_to_leader",
                "Messages that this follower sent to the leader on behalf of clients.",
                ["kind"],
            )
        )
        self._snapshot = registry.histogram(
            "raft_snapshot_duration_seconds", "Time to write one snapshot.", buckets=_CALL
        )
        self._snapshot_size = registry.gauge(
            "raft_snapshot_size_bytes", "Size of the last snapshot."
        )
        self._last_snapshot = registry.gauge(
            "raft_last_snapshot_timestamp_seconds",
            "Unix time at which the last snapshot was written.",
        )

    def leader_changed(self) -> None:
        """The leader changed, or was lost, as seen by this node."""
        self._leader_changes.inc()

    def elected_without_need(self) -> None:
        """This node started an election although it could reach the leader."""
        self._unneeded_elections.inc()

    def ticked(self, seconds: float) -> None:
        """The engine took a turn."""
        self._tick.record(seconds)

    def applied(self, count: int, seconds: float) -> None:
        """A batch of commands was applied."""
        self._applied.inc(count)
        self._apply.record(seconds)

    def synced(self, seconds: float) -> None:
        """The log was synced to disk."""
        self._sync.record(seconds)

    def read_barrier_done(self, seconds: float) -> None:
        """A linearizable read was confirmed."""
        self._read_index.observe(seconds)

    def entry_made(self, commands: int) -> None:
        """This node proposed an entry with this number of commands."""
        self._entry_commands.record(commands)

    def asked_leader(self, kind: str) -> None:
        """This node sent the leader a message of this kind."""
        self._asked_leader[kind].inc()

    def snapshot_done(self, seconds: float, size_bytes: int) -> None:
        """A snapshot was written."""
        self._snapshot.observe(seconds)
        self._snapshot_size.set(size_bytes)
        self._last_snapshot.set(time.time())


class NodeMetrics:
    """Records what the use cases report, and updates the gauges. Implements `NodeObserver`."""

    def __init__(self, registry: MetricsRegistry, *, names_max: int) -> None:
        self._services = LabelCap(names_max)
        self._regions = LabelCap(names_max)
        self._gauges = NodeGauges(registry, services=self._services, regions=self._regions)
        self._lags = _ServiceGauges(registry, services=self._services, regions=self._regions)
        self._faults = _FaultMetrics(registry)
        self._proposals = ByLabel(
            registry.counter("raft_proposals", "Proposals by outcome.", ["outcome"])
        )
        self._proposal_seconds = registry.histogram(
            "raft_proposal_duration_seconds",
            "Time from a proposal until this node has applied it.",
            buckets=_CALL,
        )
        self._wait_seconds = ByLabel(
            registry.histogram(
                "wait_duration_seconds", "Duration of waits by outcome.", ["outcome"], buckets=_CALL
            )
        )
        waits = registry.counter(
            "waits",
            "Waits that were granted (`ok`) or `timed_out`, by the reader's region.",
            ["region", "outcome"],
        )
        self._waits = _OutcomeCounter(registry, waits, "waits for region {}")
        self._prevented = ByLabel(
            registry.counter(
                "inconsistencies_prevented",
                "Waits that were blocked and then released.",
                ["region"],
            )
        )
        self._registered = ByLabel(
            registry.counter(
                "branches_registered", "Branches registered, as applied by this node.", ["service"]
            )
        )
        self._closed = ByLabel(
            registry.counter(
                "branches_closed",
                "Branches closed in a region, as applied by this node.",
                ["region"],
            )
        )
        self._expired = registry.counter(
            "requests_expired", "Requests that expired, by state.", ["state"]
        )
        self.open_requests_expired = 0
        """Number of requests that expired with open branches. The log reports it."""
        self._resyncs = registry.counter(
            "subscription_resyncs",
            "Subscriptions that this node ended, so that the client has to subscribe again.",
            ["reason"],
        )
        self._limits = registry.counter(
            "limits_exceeded", "Calls rejected because of a limit, by limit.", ["limit"]
        )
        self._shed = registry.counter(
            "registrations_shed",
            "Registrations refused because of a standing `queue` or a lack of `memory`.",
            ["service", "cause"],
        )
        self._digest_revision = registry.gauge(
            "digest_revision",
            "Revision of the last digest that `rendezvous cluster digest` requested.",
        )
        self._digest = registry.gauge(
            "digest_value", "The first 48 bits of that digest. Equal on all nodes at one revision."
        )
        self._start_at_zero()

    def _start_at_zero(self) -> None:
        # Prometheus does not see the first event of a series that begins with it.
        for outcome in _PROPOSAL_OUTCOMES:
            self._proposals[outcome].inc(0)
        for state in ("open", "settled"):
            self._expired.labels(state)
        self._resyncs.labels("overflow")

    def proposal_done(self, outcome: str, seconds: float, count: int = 1) -> None:
        """Proposed commands ended."""
        self._proposals[outcome].inc(count)
        if outcome in _TIMED_PROPOSALS:
            self._proposal_seconds.record(seconds, count)

    def wait_done(
        self, outcome: str, seconds: float, region: str, *, prevented: bool, count: int = 1
    ) -> None:
        """Waits ended."""
        self._wait_seconds[outcome].record(seconds, count)
        if result := _WAIT_RESULTS.get(outcome):
            self._waits.count(self._regions.label(region) or ANY_REGION, result, count)
        if prevented:
            self._prevented[self._regions.label(region)].inc(count)

    def branch_registered(self, service: str, count: int) -> None:
        """Branches were registered."""
        self._registered[self._services.label(service)].inc(count)

    def branch_closed(self, region: str, count: int) -> None:
        """Branches were closed in a region."""
        self._closed[self._regions.label(region)].inc(count)

    def requests_expired(self, state: str, count: int) -> None:
        """Requests expired."""
        self._expired.labels(state).inc(count)
        if state == "open":
            self.open_requests_expired += count

    def subscription_resync(self, reason: str) -> None:
        """The node ended a subscription."""
        self._resyncs.labels(reason).inc()

    def limit_exceeded(self, limit: str) -> None:
        """A call was rejected because of a limit."""
        self._limits.labels(limit).inc()

    def registration_shed(self, service: str, cause: str, count: int = 1) -> None:
        """The admission control has refused a registration."""
        self._shed.labels(self._services.label(service), cause).inc(count)

    def digest_made(self, revision: int, digest: str) -> None:
        """A digest of the state was computed."""
        self._digest_revision.set(revision)
        self._digest.set(int(digest[:12], 16))  # a float holds 53 bits

    def refresh(
        self,
        *,
        status: ClusterStatus,
        statistics: NodeStatistics,
        own_bytes_max: float = math.inf,
        places: Sequence[Visibility] = (),
    ) -> None:
        """Updates the gauges for a scrape. `own_bytes_max` is this member's state size limit."""
        self._gauges.refresh_engine(status)
        self._faults.refresh(status)
        self._gauges.refresh_node(statistics, own_bytes_max)
        self._lags.refresh(places)


class Totals:
    """A gauge with labels. A series whose total is gone stays, at 0, so that graphs show it."""

    def __init__(self, gauge: Gauge) -> None:
        self._gauge = gauge
        self._by_labels: dict[tuple[str, ...], int] = {}

    def show(self, counts: Iterable[tuple[tuple[str, ...], int]]) -> None:
        """Replaces the totals. Counts with the same labels are added up."""
        totals = dict.fromkeys(self._by_labels, 0)
        for labels, count in counts:
            totals[labels] = totals.get(labels, 0) + count
        self._by_labels = totals
        for labels, total in totals.items():
            self._gauge.labels(*labels).set(total)


class NodeGauges:
    """The gauges of a node, copied from its status and statistics."""

    def __init__(self, registry: MetricsRegistry, *, services: LabelCap, regions: LabelCap) -> None:
        self._services = services
        self._regions = regions
        gauge = registry.gauge
        self._has_leader = gauge("raft_has_leader", "1 if this node knows the leader, else 0.")
        self._is_leader = gauge("raft_is_leader", "1 if this node is the leader, else 0.")
        self._identity = gauge(
            "cluster_info", "1 once the node belongs to a cluster, with its identity.", ["identity"]
        )
        self._term = gauge("raft_term", "Current Raft term.")
        self._commit = gauge(
            "raft_commit_index", "Highest log index that this node knows to be committed."
        )
        self._applied = gauge("raft_applied_index", "Highest log index that this node has applied.")
        self._entries = gauge("raft_log_entries", "Entries in the log.")
        self._log_size = gauge("wal_size_bytes", "Size of the log on disk.")
        self._peers = gauge(
            "raft_peer_connected",
            "1 if the peer is connected, and answers if this node leads.",
            ["peer"],
        )
        self._voters = gauge("raft_voters", "Members that vote.")
        self._connected_voters = gauge(
            "raft_connected_voters", "Voters that are connected to this node, including itself."
        )
        self._halted = gauge(
            "raft_halted",
            "1 if the engine has stopped after an error and needs an operator, else 0.",
        )
        self._read_only = gauge(
            "disk_read_only",
            "1 if the node rejects writes, for example because its disk is full, else 0.",
        )
        self._revision = gauge("revision", "Commands applied since the cluster was created.")
        self._in_flight = gauge("raft_proposals_in_flight", "Proposals in flight.")
        self._requests = gauge("requests_open", "Requests in the state, including settled ones.")
        self._state = gauge("state_bytes", "Estimated memory of the replicated state.")
        self._state_max = gauge(
            "state_bytes_max", "The lower of the cluster's state size limit and this member's own."
        )
        self._too_small = gauge(
            "member_too_small",
            "1 if the state exceeds this member's limit, which is below the cluster's.",
        )
        self._open = Totals(
            gauge("branches_open", "Branches that are open in a region.", ["region"])
        )
        self._waits = gauge("waits_in_progress", "Blocked waits on this node.")
        self._subscribers = Totals(
            gauge("subscribers", "Subscribers on this node.", ["service", "region"])
        )
        self._group_members = Totals(
            gauge(
                "subscription_group_members",
                "Members of subscription groups on all nodes.",
                ["service", "region"],
            )
        )
        self._queue = gauge(
            "subscription_queue_length_max", "Events queued for the slowest subscriber."
        )
        self._draining = gauge("draining", "1 while the node shuts down gracefully, else 0.")

    def refresh_engine(self, status: ClusterStatus) -> None:
        """Updates the gauges about replication."""
        self._has_leader.set(status.leader is not None)
        self._is_leader.set(status.leader == status.name)
        if status.identity:
            self._identity.labels(identity_text(status.identity)).set(1)
        self._term.set(status.term)
        self._commit.set(status.commit_index)
        self._applied.set(status.applied_index)
        self._entries.set(status.log_entries)
        self._log_size.set(status.log_size_bytes)
        self._halted.set(status.halted is not None)
        self._read_only.set(status.read_only is not None)
        self._revision.set(status.revision)
        voters = [member for member in status.members if member.standing is Standing.VOTER]
        self._voters.set(len(voters))
        heard = {one.name for one in status.members if one.connected and one.silent_s is None}
        self._connected_voters.set(sum(member.name in heard for member in voters))
        self._peers.clear()  # forget members that were removed
        for member in status.members:
            if member.name != status.name:
                self._peers.labels(member.name).set(member.name in heard)

    def refresh_node(self, statistics: NodeStatistics, own_bytes_max: float) -> None:
        """Updates the gauges about requests, waits and subscriptions."""
        self._in_flight.set(statistics.proposals_in_flight)
        self._requests.set(statistics.requests)
        self._state.set(statistics.state_bytes)
        self._state_max.set(min(statistics.state_bytes_max, own_bytes_max))
        is_smaller = own_bytes_max < statistics.state_bytes_max
        self._too_small.set(is_smaller and statistics.state_bytes >= own_bytes_max)
        self._waits.set(statistics.waits_in_progress)
        self._queue.set(statistics.subscription_queue_len_longest)
        self._draining.set(statistics.draining)
        self._open.show(
            ((self._regions.label(region),), count)
            for region, count in statistics.branches_open_by_region.items()
        )
        self._subscribers.show(
            ((self._services.label(service), self._regions.label(region)), count)
            for (service, region), count in statistics.subscribers.items()
        )
        self._group_members.show(
            ((self._services.label(service), self._regions.label(region)), count)
            for (service, region, _group), count in statistics.group_members.items()
        )


class _ServiceGauges:
    """The lag and the monitors of each service in each region."""

    def __init__(self, registry: MetricsRegistry, *, services: LabelCap, regions: LabelCap) -> None:
        self._services, self._regions, gauge = services, regions, registry.gauge
        self._oldest = gauge(
            "oldest_open_branch_seconds",
            "Age of the oldest monitored branch that is open, 0 if there is none.",
            ["service", "region"],
        )
        self._monitors = Totals(
            gauge(
                "monitors",
                "Subscribed monitors: those on this node, and group members on all nodes.",
                ["service", "region"],
            )
        )

    def refresh(self, places: Sequence[Visibility]) -> None:
        lags_s: dict[tuple[str, str], float] = {}
        monitors = []
        for one in places:
            labels = (
                self._services.label(one.service),
                self._regions.label(one.region) or ANY_REGION,
            )
            monitors.append((labels, one.monitors))
            if one.lag_s is not None:
                lags_s[labels] = max(one.lag_s, lags_s.get(labels, 0))
        self._monitors.show(monitors)
        self._oldest.clear()
        for labels, lag_s in lags_s.items():
            self._oldest.labels(*labels).set(lag_s)


class _FaultMetrics:
    """The faults of a member that keeps running, copied from its status."""

    def __init__(self, registry: MetricsRegistry) -> None:
        gauge, counter = registry.gauge, registry.counter
        self._cut_off = gauge("raft_cut_off", "1 if this node cannot keep up with a majority.")
        self._diverged = gauge("raft_diverged", "1 if this node's data differs from the cluster's.")
        self._peers = gauge("raft_peer_diverged", "1 if the peer says that it differs.", ["peer"])
        self._pending = gauge(
            "wal_pending_sync_seconds", "Age of the oldest change that is not on disk yet."
        )
        self._counters = (
            counter("raft_damaged_snapshots", "Damaged snapshot files that this node has found."),
            counter("raft_slow_disk_handovers", "Leaderships given up because of a slow disk."),
            counter("raft_state_checks", "Comparisons of the members' states that this node led."),
        )
        self._counted = (0, 0, 0)

    def refresh(self, status: ClusterStatus) -> None:
        self._cut_off.set(status.cut_off is not None)
        self._diverged.set(status.diverged is not None)
        self._pending.set(status.pending_sync_s)
        self._peers.clear()
        for member in status.members:
            if member.name != status.name:
                self._peers.labels(member.name).set(member.diverged is not None)
        counts = (status.damaged_snapshots, status.slow_disk_handovers, status.state_checks)
        for counter, count, counted in zip(self._counters, counts, self._counted, strict=True):
            counter.inc(max(0, count - counted))
        self._counted = counts


class SecurityMetrics:
    """Metrics about certificates and rejected connections."""

    def __init__(self, registry: MetricsRegistry) -> None:
        self._expiry = registry.gauge(
            "tls_certificate_expiry_timestamp_seconds",
            "Unix time at which this node's certificate, or its last CA, expires.",
            ["plane"],
        )
        self._client_expiry = registry.gauge(
            "tls_client_certificate_expiry_timestamp_seconds",
            "Earliest expiry among the certificates that an application used in the last 10 min.",
            ["client"],
        )
        self._client_expiries: dict[str, float] = {}
        self._refused = registry.counter(
            "raft_connections_refused", "Connections between members that were rejected."
        )
        self._denied = registry.counter(
            "access_denied",
            "Calls and items that were refused, or that authorization=enforce would refuse.",
            ["decision", "cause"],
        )
        self._denied.labels("would_refuse", "role")
        for cause in ("role", "revoked", "expired", "quota"):
            self._denied.labels("refused", cause)
        self._audit_dropped = registry.counter(
            "audit_lines_dropped", "Lines that the audit log left out, or could not write."
        )
        self._revocations_unusable = registry.gauge(
            "tls_revocations_unusable", "1 while the file in grpc_tls_crl cannot be used, else 0."
        )

    def watch_revocations(self, is_usable: Callable[[], bool]) -> None:
        """Calls `is_usable` for each scrape."""
        self._revocations_unusable.set_function(lambda: float(not is_usable()))

    def access_denied(self, decision: str, cause: str) -> None:
        """A call or an item was refused, or would have been."""
        self._denied.labels(decision, cause).inc()

    def audit_line_dropped(self) -> None:
        """A line is missing from the audit log. Thread-safe."""
        self._audit_dropped.inc()

    def watch_expiry(self, plane: str, expires_at_s: Callable[[], float]) -> None:
        """Calls `expires_at_s` for each scrape. `plane` is `grpc` or `raft`."""
        self._expiry.labels(plane).set_function(expires_at_s)

    def set_client_expiries(self, expiries: dict[str, float]) -> None:
        """Replaces the Unix times at which the applications' certificates expire, by name."""
        before, self._client_expiries = self._client_expiries, expiries
        for name in before.keys() - expiries.keys():
            self._client_expiry.remove(name)
        for name, expires_at_s in expiries.items() - before.items():
            self._client_expiry.labels(name).set(expires_at_s)

    def connection_refused(self) -> None:
        """A connection between members was rejected."""
        self._refused.inc()


class CallCounters:
    """The metrics of one RPC method. Binds the labels once, because `labels` is slow."""

    def __init__(self, parent: ServerMetrics, *, service: str, method: str, wire: str) -> None:
        self._parent = parent
        self._labels = (service, method)
        self._operation = operation_of(method)
        self._started = [parent.tally(parent.started.labels(service, method))]
        if wire:
            self._started.append(parent.tally(parent.compat.labels(wire, method)))
        if self._operation:  # Prometheus does not see the first event of a new series
            parent.seconds.labels(service, method)
        self._handled: dict[str, _Tally] = {}

    @cached_property
    def seconds(self) -> Histogram:
        """The durations. Their many buckets cost nothing for a rare method that nobody calls."""
        return self._parent.seconds.labels(*self._labels)

    def started(self) -> None:
        """A call began."""
        for tally in self._started:
            tally.count += 1

    def handled(self, code: str, count: int = 1, error: RendezvousError | None = None) -> None:
        """Calls ended with this gRPC status, and with this error unless they succeeded."""
        self._count(code, count)
        if self._operation and (outcome := outcome_of(self._operation, error)):
            self._parent.outcomes.count(self._operation, outcome, count)

    def released(self) -> None:
        """A close with `release_only` succeeded. It writes nothing, so it has no outcome."""
        self._count("OK", 1)

    def cancelled(self, *, waited_s: float, left_s: float) -> None:
        """A caller cancelled a call `left_s` before its deadline, perhaps for its own timeout."""
        self._count("CANCELLED", 1)
        may_block = self._operation in {"", "connect", "wait"}
        if not may_block and is_abandoned(waited_s=waited_s, left_s=left_s):
            self._parent.outcomes.count(self._operation, "deadline")

    def _count(self, code: str, count: int) -> None:
        tally = self._handled.get(code)
        if tally is None:
            counter = self._parent.handled.labels(*self._labels, code)
            tally = self._handled[code] = self._parent.tally(counter)
        tally.count += count


class ServerMetrics:
    """Metrics about gRPC calls, limits and the event loop."""

    def __init__(self, registry: MetricsRegistry, *, version: str, python: str) -> None:
        build = registry.gauge(
            "build_info", "Always 1. The labels contain the versions.", ["version", "python"]
        )
        build.labels(version, python).set(1)
        self.connections_max = registry.gauge(
            "grpc_connections_max", "Connections that the memory and descriptors allow a gRPC port."
        )
        self._limit_usage = registry.gauge(
            "limit_usage_ratio",
            "Share of a limit that is in use. At 1, the process refuses clients.",
            ["limit"],
        )
        self._limit_sources: list[Callable[[], Mapping[str, float]]] = []
        registry.before_render.append(self._refresh_limits)
        self.outcomes, self.tally = registry.call_outcomes, registry.tally
        labels = ["grpc_service", "grpc_method"]
        self.started = registry.counter(
            "grpc_server_started", "Calls started. A stream counts once.", labels
        )
        self.compat = registry.counter(
            "compat_requests",
            "Calls by clients of the original Rendezvous, by wire format.",
            ["wire", "method"],
        )
        self.handled = registry.counter(
            "grpc_server_handled",
            "Calls and items of Execute completed, by status.",
            [*labels, "grpc_code"],
        )
        self.seconds = registry.histogram(
            "grpc_server_handling_seconds",
            "Duration of calls and of items of Execute.",
            labels,
            buckets=_CALL,
        )
        self._forwarded = ByLabel(
            registry.counter("forwarded_calls", "Calls passed on to another shard.", ["shard"])
        )
        self._loop_lag = registry.histogram(
            "event_loop_lag_seconds", "Delay of the event loop in running due callbacks."
        )
        self._http_refused = registry.counter(
            "http_connections_refused",
            "HTTP connections that this node closed because there were too many.",
        )
        self._wait_hook = ByLabel(
            registry.counter(
                "wait_hook_calls",
                "Calls of /v1/wait: `visible`, or why there was no evidence.",
                ["result"],
            )
        )
        self._wait_levels = registry.counter(
            "wait_levels",
            "Waits with a context or a freshness, by their level and why they got no checkpoint.",
            ["level", "reason"],
        )

    def call_counters(self, *, service: str, method: str, wire: str = "") -> CallCounters:
        """Returns the metrics of one method. `wire` names a format of the original Rendezvous."""
        return CallCounters(self, service=service, method=method, wire=wire)

    def watch_limits(self, *sources: Callable[[], Mapping[str, float]]) -> None:
        """Calls each source for each scrape. It returns the used share of its limits, by name."""
        self._limit_sources += sources

    def call_forwarded(self, shard: str) -> None:
        """A call was passed on to a shard of the map."""
        self._forwarded[shard].inc()

    def wait_hook_answered(self, result: str) -> None:
        """A call of `/v1/wait` was answered."""
        self._wait_hook[result].inc()

    def wait_got_level(self, level: str, reason: str) -> None:
        """A wait has ended with a level. `reason` is empty if it got its checkpoint."""
        self._wait_levels.labels(level, reason).inc()

    def http_connection_refused(self) -> None:
        """An HTTP connection was closed to make room for another one."""
        self._http_refused.inc()

    def loop_lagged(self, seconds: float) -> None:
        """The event loop ran a callback this late."""
        self._loop_lag.observe(seconds)

    def _refresh_limits(self) -> None:
        shares = [pair for source in self._limit_sources for pair in source().items()]
        for name, share in dict(sorted(shares)).items():  # of equal names, the highest remains
            self._limit_usage.labels(name).set(share)


class ReplicaMetrics:
    """What a replica of an HTTP service has beside the metrics of a node."""

    def __init__(self, registry: MetricsRegistry) -> None:
        def gauge(name: str, text: str) -> Gauge:
            return registry.gauge(f"replicate_{name}", text)

        self.serving = gauge("serving", "1 while this replica serves clients.")
        self.diverged = gauge("diverged", "1 while its state differs: it forwards, or has stopped.")
        self.disputed = gauge("disputed", "1 while answers differ, and too few exist to decide.")
        self.ordered = gauge("ordered_index", "Index of the newest request.")
        self.delivered = gauge("delivered_index", "Index that the local application has reached.")
        self.snapshot = gauge("snapshot_index", "Index of the newest snapshot of the application.")
        self.history = gauge("history_bytes", "Memory of the requests after that snapshot.")
        self.history_max = gauge("history_bytes_max", "The size from which writes are refused.")
        self.requests = registry.counter(
            "replicate_requests", "Requests of clients: `answered`, or the error.", ("outcome",)
        )
        self._outcomes = registry.call_outcomes
        self.restarts = registry.counter("replicate_app_restarts", "Recoveries of the application.")
        self.differences = registry.counter(
            "replicate_differences",
            "Answers that differ: `read`, `replay`, and of writes `body`, `status`, `late_write`.",
            ("kind",),
        )
        self.healings = registry.counter("replicate_healings", "Rebuilds of a copy that differed.")
        self.snapshot_failures = registry.counter(
            "replicate_snapshot_failures", "Snapshots of the application that failed."
        )
        self.delivery = registry.histogram(
            "replicate_delivery_seconds", "Time that the application took for an ordered request."
        )

    def answered(self, error: str, status: int) -> None:
        """Counts a request. `error` is empty if the application has answered it."""
        self.requests.labels(error or "answered").inc()
        if not error or (status >= 500 and error != "shutting_down"):
            self._outcomes.count("http", error or OK)
