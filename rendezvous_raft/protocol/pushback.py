"""The refusal with which a node sheds load, and the pause that it asks of the caller (G8)."""

from __future__ import annotations

import enum
from collections.abc import Iterable

from rendezvous_raft.errors import Overloaded


class Cause(enum.StrEnum):
    """What a cluster lacks. The values are labels of a metric."""

    QUEUE = "queue"
    MEMORY = "memory"


_REFUSALS = {
    Cause.QUEUE: ("queue_delay", 250, "the cluster is overloaded, and {} is among its heaviest"),
    Cause.MEMORY: (
        "state_bytes_max",
        1_000,
        "the memory for requests (state_bytes_max) is filling up, and {} is among its heaviest",
    ),
}
_REASONS: dict[str, str] = {
    Cause.QUEUE: "calls wait too long",
    Cause.MEMORY: "the memory for requests is filling up",
}
NAMED_MAX = 5
"""Services in one warning."""


def refusal(service: str, cause: Cause) -> Overloaded:
    """Returns the error for a registration that was shed."""
    limit, pause_ms, why = _REFUSALS[cause]
    who = f"the service {service}" if service else "this caller"
    return Overloaded(
        f"{why.format(who)} users; nothing was changed. Retry after {pause_ms} ms, and register"
        " more slowly",
        details={"limit": limit, "service": service, "retry_after_ms": str(pause_ms)},
    )


def shed_warnings(shed: Iterable[tuple[str, str]], *, shard: str = "") -> list[str]:
    """Returns a sentence for each cause, from the services and causes that the members report."""
    by_cause: dict[str, list[str]] = {}
    for service, cause in sorted(set(shed), key=lambda one: (one[1], not one[0], one[0])):
        # A node refuses a call before it validates the name.
        name = service if service.isprintable() else ascii(service)
        by_cause.setdefault(cause, []).append(name or "many services without a monitor")
    who = f"the shard {shard}" if shard else "the cluster"
    warnings = []
    for cause, names in by_cause.items():
        more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
        why = f"{cause}: {_REASONS[cause]}" if cause in _REASONS else cause
        warnings.append(
            f"{who} is shedding load ({why}), and refuses registrations of"
            f" {', '.join(names[:NAMED_MAX])}{more}"
        )
    return warnings
