"""Defines the metrics of a monitor process. Branch ids are never labels."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

from rendezvous_raft.base.observability.metrics import MetricsRegistry, duration_buckets
from rendezvous_raft.monitor.monitor import MonitorStatistics
from rendezvous_raft.monitor.ports import EndpointReport, MonitorObserver, Selection

_BATCH = (1, 2, 4, 8, 16, 32, 64, 128, 256)
_LAG = duration_buckets(3_600)


class MonitorMetrics:
    """The metrics of all monitors of one process, in one registry."""

    def __init__(self, registry: MetricsRegistry) -> None:
        self.probes = registry.counter(
            "monitor_probes", "Branches probed for, by result.", ("datastore", "endpoint", "result")
        )
        self.probe_duration = registry.histogram(
            "monitor_probe_duration_seconds",
            "Time of one probe for a batch of branches at one endpoint.",
            ("datastore", "endpoint"),
        )
        self.endpoint_up = registry.gauge(
            "monitor_endpoint_up",
            "1 if the endpoint answered the last probe, else 0.",
            ("endpoint",),
        )
        self.pending = registry.gauge(
            "monitor_branches_pending",
            "Branches that are open as far as the monitor knows.",
            ("datastore", "service", "region"),
        )
        self.oldest_pending = registry.gauge(
            "monitor_oldest_pending_seconds",
            "Age of the oldest branch whose write is not visible yet, 0 if there is none.",
            ("datastore", "service", "region"),
        )
        self.visibility_lag = registry.histogram(
            "monitor_visibility_lag_seconds",
            "Time from the registration of a branch until it was found visible.",
            ("datastore", "region"),
            buckets=_LAG,
        )
        self.close_lag = registry.histogram(
            "monitor_close_lag_seconds",
            "Time from finding a branch visible until its close was acknowledged.",
            ("region",),
            buckets=_LAG,
        )
        self.batch_size = registry.histogram(
            "monitor_close_batch_size", "Number of closes in one call.", ("region",), buckets=_BATCH
        )
        self.closes = registry.counter(
            "monitor_closes", "Closes, by the meaning of the answer.", ("result",)
        )
        self.resubscribes = registry.counter(
            "monitor_resubscribes",
            "Subscriptions that ended and were started again, by reason.",
            ("reason",),
        )
        self.superseded = registry.counter(
            "monitor_superseded",
            "Branches found visible because a newer write replaced theirs.",
            ("datastore",),
        )
        self.feed_up = registry.gauge(
            "monitor_feed_up",
            "1 if the monitor follows the change feed of the endpoint, 0 if that fails.",
            ("endpoint", "service"),
        )
        self.feed_missed = registry.counter(
            "monitor_feed_missed",
            "Closed branches that probes found and the change feeds did not report.",
            ("datastore", "service"),
        )
        self.lost_writes = registry.counter(
            "monitor_lost_writes", "Writes that never arrived, and were released.", ("service",)
        )
        self.fresh_calls = registry.counter(
            "monitor_fresh_calls", "Calls of /v1/fresh: `visible`, or why not.", ("result",)
        )
        self._registry = registry

    def watch_expiry(self, expires_at_s: Callable[[], float]) -> None:
        """Adds the metric that nodes have too. Calls `expires_at_s` for each scrape."""
        self._registry.gauge(
            "tls_certificate_expiry_timestamp_seconds",
            "Unix time at which the monitor's certificate, or its last CA, expires.",
            ("plane",),
        ).labels("grpc").set_function(expires_at_s)

    def observer(self, selection: Selection, datastore: str) -> EntryMetrics:
        """Returns the observer for one monitor."""
        return EntryMetrics(self, selection, datastore)

    def set_pending(self, statistics: MonitorStatistics) -> None:
        """Updates the gauges. Called for each scrape."""
        selection = statistics.selection
        labels = (statistics.datastore, selection.service, selection.region)
        self.pending.labels(*labels).set(statistics.pending)
        self.oldest_pending.labels(*labels).set(statistics.oldest_pending_s)


class EntryMetrics(MonitorObserver):
    """Records the events of one monitor, with its labels."""

    def __init__(self, metrics: MonitorMetrics, selection: Selection, datastore: str) -> None:
        self._metrics = metrics
        self._datastore = datastore
        self._service = selection.service
        self._visibility_lag = metrics.visibility_lag.labels(datastore, selection.region)
        self._close_lag = metrics.close_lag.labels(selection.region)
        self._batch_size = metrics.batch_size.labels(selection.region)
        self._closes = cache(metrics.closes.labels)
        self._probes = cache(metrics.probes.labels)
        self._probe_duration = cache(metrics.probe_duration.labels)
        self._endpoint_up = cache(metrics.endpoint_up.labels)

    def endpoint_probed(self, report: EndpointReport) -> None:
        """Records the results and the duration of a probe at one endpoint."""
        names = self._datastore, report.endpoint
        self._probe_duration(*names).record(report.seconds)
        self._endpoint_up(report.endpoint).set(report.error is None)
        counts = (("visible", report.visible), ("absent", report.absent), ("failed", report.failed))
        for result, count in counts:
            if count:
                self._probes(*names, result).inc(count)

    def became_visible(self, lag_s: float) -> None:
        """Records how long a branch took to become visible."""
        self._visibility_lag.record(lag_s)

    def superseded(self, count: int) -> None:
        """Counts branches whose write a newer one has replaced."""
        self._metrics.superseded.labels(self._datastore).inc(count)

    def feed_changed(self, endpoint: str, *, works: bool) -> None:
        """Records whether a change feed works."""
        self._metrics.feed_up.labels(endpoint, self._service).set(works)

    def feed_missed(self) -> None:
        """Counts a branch that the change feeds did not report."""
        self._metrics.feed_missed.labels(self._datastore, self._service).inc()

    def batch_sent(self, size: int) -> None:
        """Records the size of a batch of closes."""
        self._batch_size.record(size)

    def closes_answered(self, result: str, count: int) -> None:
        """Counts the answers to closes, by their meaning."""
        self._closes(result).inc(count)

    def close_acknowledged(self, lag_s: float) -> None:
        """Records how long it took to close a visible branch."""
        self._close_lag.record(lag_s)

    def resubscribed(self, reason: str) -> None:
        """Counts a subscription that ended, by reason."""
        self._metrics.resubscribes.labels(reason).inc()
