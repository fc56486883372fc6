"""The SDK's Prometheus counters, which exist only if the application uses `prometheus_client`.

The SDK does not require that library, and this module never loads it.
"""

from __future__ import annotations

import sys
from functools import cache
from typing import Protocol


class Counter(Protocol):
    """A counter of `prometheus_client`."""

    def labels(self, value: str, /) -> Counter:
        """Returns the series with this label."""
        ...

    def inc(self, amount: float = 1) -> None:
        """Adds to the count."""


def optional_counter(name: str, description: str, label: str) -> Counter | None:
    """Returns a counter in the default registry, and the same one in every call.

    Returns None while the application has not imported the library, or if the name is taken.
    """
    if not hasattr(sys.modules.get("prometheus_client"), "Counter"):
        return None
    return _create(name, description, label)


@cache
def _create(name: str, description: str, label: str) -> Counter | None:
    try:
        counter: Counter = sys.modules["prometheus_client"].Counter(name, description, [label])
    except ValueError:
        return None
    return counter
