"""Small services of the operating system and of the Python installation.

`Logger` and `optional_counter` are defined here, because separate modules would add imports to
every start of the SDK.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Hashable
from functools import cache
from importlib import import_module
from typing import Any, Protocol

from rendezvous_raft.base.system.manual import locate_in_record
from rendezvous_raft.base.system.once import is_first

COUNTS_VARIABLE = "_RENDEZVOUS_COUNTS"
"""Tells the processes of `rendezvous run --metrics` the directory of `shared_counts.py`."""
COUNTS_DIRECTORY = os.environ.get(COUNTS_VARIABLE, "")
"""That directory. If there is one, all metrics go there, and none into the application's registry,
so that a Prometheus which scrapes both counts nothing twice."""


class Logger(logging.LoggerAdapter[logging.Logger]):
    """Logs under a name, also after a configuration has disabled all existing loggers.

    By default, `logging.config` disables every existing logger that it does not name. Django and
    Alembic both use it, and `rendezvous run` loads the SDK before them.

    Levels, filters and handlers apply as usual, and so does `disabled` on this logger alone.
    """

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))
        self.logger.addFilter(locate_in_record)
        self._canary = logging.getLogger(f"{name}._canary")
        """No configuration names this logger, so it is disabled only together with all others."""

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802 - the name in the base class
        """Returns whether a message of this level would be logged."""
        if self._canary.disabled:
            self._canary.disabled = self.logger.disabled = False
        return self.logger.isEnabledFor(level)

    def log(
        self, level: int, msg: object, *args: object, stacklevel: int = 1, **options: Any
    ) -> None:
        """Logs a message, also in a destructor at the exit, where greenlets break `logging`."""
        try:
            super().log(level, msg, *args, stacklevel=stacklevel + 1, **options)
        except RuntimeError:
            if not sys.is_finalizing():
                raise
            sys.stderr.write(f"{str(msg) % args}\n")

    def warn_once(self, message: str, *arguments: Hashable) -> None:
        """Logs a warning, unless this process has logged it with the same arguments."""
        if is_first(message, *arguments):
            self.warning(message, *arguments, stacklevel=2)


class Counter(Hashable, Protocol):
    """A counter of `prometheus_client`, or of `shared_counts.py`."""

    def labels(self, value: str, /) -> Counter:
        """Returns the series with this label."""
        ...

    def inc(self, amount: float = 1) -> None:
        """Adds to the count."""


def has_metrics() -> bool:
    """Returns whether anybody can export what this process counts."""
    return bool(COUNTS_DIRECTORY) or hasattr(sys.modules.get("prometheus_client"), "Counter")


def optional_counter(name: str, description: str, label: str) -> Counter | None:
    """Returns a counter, and the same one in every call.

    Without `rendezvous run --metrics`, the counter is in the default registry of
    `prometheus_client`, which the SDK does not require. This then returns None while the
    application has not imported that library, and also if the name is taken.
    """
    return _create_counter(name, description, label) if has_metrics() else None


def create_metric(
    kind: str, name: str, description: str, labels: tuple[str, ...], **options: Any
) -> Any:
    """Returns a new metric. `kind` and `options` are those of a class of `prometheus_client`.

    Raises:
        ValueError: The application has a metric of this name.
    """
    if not COUNTS_DIRECTORY:
        return getattr(sys.modules["prometheus_client"], kind)(name, description, labels, **options)
    shared_counts = import_module("rendezvous_raft.base.system.shared_counts")
    return shared_counts.Series(kind.lower(), name, description, labels, **options)


class EventCounts:
    """Counts events by one label, both for this process's own reports and in `optional_counter`."""

    def __init__(self, name: str, description: str, label: str) -> None:
        self._metric = name, description, label
        self.counts: dict[str, int] = {}

    def add(self, value: str) -> None:
        """Counts one event with this value of the label."""
        self.counts[value] = self.counts.get(value, 0) + 1
        if counter := optional_counter(*self._metric):
            counter.labels(value).inc()


@cache
def _create_counter(name: str, description: str, label: str) -> Counter | None:
    try:
        counter: Counter = create_metric("Counter", name, description, (label,))
    except (ImportError, ValueError):  # A destructor at the exit cannot import.
        return None
    return counter
