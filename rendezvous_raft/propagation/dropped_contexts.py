"""Counts and logs the contexts that could not be read or sent.

Readers cannot wait for the writes that such a context names. Each loss increments
`rendezvous_context_dropped_total`. The first loss for each carrier and reason also logs a warning.
"""

from __future__ import annotations

from functools import cache

from rendezvous_raft.base.system import Counter, Logger, optional_counter
from rendezvous_raft.context import DropHook
from rendezvous_raft.protocol.off_switch import is_disabled

_log = Logger(__name__)


def dropped_contexts() -> Counter | None:
    """Returns the counter of ignored contexts, in the default registry of `prometheus_client`.

    None if the application has not imported this library, or has the counter from elsewhere.
    """
    return optional_counter(
        "rendezvous_context_dropped",
        "Contexts that could not be read, or did not fit into a message.",
        "carrier",
    )


def counting_drops(carrier: str, on_dropped: DropHook | None) -> DropHook:
    """Returns a hook that counts ignored contexts and then calls `on_dropped`.

    Args:
        carrier: What carried the context: `http`, `grpc`, `message` or `cookie`.
        on_dropped: The hook of the application.
    """
    if not is_disabled():
        _series(dropped_contexts(), carrier)  # Prometheus sees a first increase only if it exists.

    def drop(reason: str) -> None:
        report_drop(carrier, reason)
        if on_dropped is not None:
            on_dropped(reason)

    return drop


def report_drop(carrier: str, reason: str) -> None:
    """Counts a context that could not be read or sent, and warns of the first of each kind."""
    count_drop(carrier)
    _log.warn_once(
        "A context was dropped (%s, %s), so readers cannot wait for its writes."
        " rendezvous_context_dropped_total counts further ones",
        carrier,
        reason,
    )


def count_drop(carrier: str) -> None:
    """Increments the metric without a warning, for a loss that need not cause a stale read."""
    if (series := _series(dropped_contexts(), carrier)) is not None:
        series.inc()


@cache  # Every call passes here, and `labels` is slow.
def _series(counter: Counter | None, carrier: str) -> Counter | None:
    return None if counter is None else counter.labels(carrier)
