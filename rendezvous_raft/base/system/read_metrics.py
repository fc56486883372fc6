"""Counts what Rendezvous does to an application's reads, for the dashboard in docs/dashboard.md.

`tracing.py` loads this module at the first count, and only if the process `has_metrics`. The counts
come from the same blocks as the spans, so both use the same words.

No metric here is a gauge. Where workers share their metrics, a gauge of a killed worker would stay
forever, whereas counts add up rightly.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from rendezvous_raft.base.system import Logger, create_metric, once, process

NAMES_MAX = 100
"""The services, and also the servers, that get their own label. The others share `other`."""
_BUCKETS_S = (
    *(0.001, 0.0025, 0.005, 0.0075, 0.01, 0.015, 0.022, 0.033, 0.05, 0.075, 0.11, 0.16, 0.24),
    *(0.35, 0.525, 0.75, 1.05, 1.5, 2.1, 2.8, 3.15, 4, 5.25, 7.5, 10.5, 15, 21, 31.5, 45, 63),
)
"""Many delays end just after a usual timeout, so an edge lies 5 % above each of those."""


class Family(NamedTuple):
    """One metric with all its series. `kind` is a class of `prometheus_client`."""

    kind: str
    name: str
    description: str
    labels: tuple[str, ...]


_READS = Family(
    "Counter",
    "rendezvous_reads",
    "Reads that were checked: `fresh`, or the outcome and the cause of their span.",
    ("service", "outcome", "cause"),
)
_DELAYS = Family(
    "Histogram",
    "rendezvous_delay_seconds",
    "Delays of the application: `read`, `hold`, `work` or `register`.",
    ("service", "kind"),
)
_STUCK = Family(
    "Summary",
    "rendezvous_stuck_replica_lag_seconds",
    "How long a stuck replica had at least lacked a write, for each read that noticed it.",
    ("service", "server"),
)
_PRIMARY_CALLS = Family(
    "Counter",
    "rendezvous_primary_calls",
    "Work of Rendezvous on a primary: `marker`, `checkpoint`, `question` or `failed_fallback`.",
    ("service", "kind"),
)
FAMILIES = (_READS, _DELAYS, _STUCK, _PRIMARY_CALLS)

_metrics: dict[str, Any] = {}
_recorders: dict[tuple[str, tuple[str, ...]], Any] = {}
"""The `inc` or `observe` of each series, by its name and labels, because `labels` is slow."""
_services: set[str] = set()
_servers: set[str] = set()


def count_read(service: str, outcome: str, cause: str) -> None:
    """Counts a read that has been checked."""
    _record(_READS, 1, service, outcome, cause)


def count_delay(service: str, kind: str, seconds: float) -> None:
    """Records a delay. `kind` is the last word of its span's name."""
    _record(_DELAYS, max(seconds, 0.0), service, kind)


def count_stuck_replica(service: str, server: str, lag_s: float) -> None:
    """Records that a read has found its replica stuck."""
    _record(_STUCK, lag_s, service, server)


def count_primary_call(service: str, kind: str) -> None:
    """Counts work on a primary. Successful fallbacks have `rendezvous_moved_reads_total`."""
    _record(_PRIMARY_CALLS, 1, service, kind)


def create(family: Family) -> Any:
    """Returns the metric of a family. Raises `ValueError` if its name is taken."""
    if family.name not in _metrics:
        options: dict[str, Any] = {"buckets": _BUCKETS_S} if family is _DELAYS else {}
        _metrics[family.name] = create_metric(*family, **options)
    return _metrics[family.name]


def _record(family: Family, amount: float, *labels: str) -> None:
    try:
        with process.counter_lock():
            (_recorders.get((family.name, labels)) or _bind(family, labels))(amount)
    except Exception as error:  # noqa: BLE001 - a count must not fail a read
        # The application may have a metric of this name, or no directory for its workers' counts.
        if once.is_first(__name__, family.name):
            Logger(__name__).warning("The metric %s is missing or wrong: %r", family.name, error)


def _bind(family: Family, labels: tuple[str, ...]) -> Any:
    labels = tuple(map(_bounded, family.labels, labels))
    series = create(family).labels(*labels)
    recorder = series.inc if family.kind == "Counter" else series.observe
    _recorders[family.name, labels] = recorder
    return recorder


def _bounded(label: str, value: str) -> str:
    if (names := {"service": _services, "server": _servers}.get(label)) is None:
        return value
    if len(names) < NAMES_MAX:
        names.add(value)
    return value if value in names else "other"
