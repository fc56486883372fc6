"""Small services of the operating system and of the Python installation.

`Logger` and `optional_counter` are defined here, because separate modules would add imports to
every start of the SDK.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Hashable
from functools import cache
from typing import Any, Protocol

from rendezvous_raft.system.manual import locate_in_record
from rendezvous_raft.system.once import is_first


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
    """A counter of `prometheus_client`."""

    def labels(self, value: str, /) -> Counter:
        """Returns the series with this label."""
        ...

    def inc(self, amount: float = 1) -> None:
        """Adds to the count."""


def optional_counter(name: str, description: str, label: str) -> Counter | None:
    """Returns a counter in the default registry, and the same one in every call.

    The SDK does not require `prometheus_client`. So this returns None while the application has not
    imported that library, and also if the name is taken.
    """
    if not hasattr(sys.modules.get("prometheus_client"), "Counter"):
        return None
    return _create_counter(name, description, label)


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
        counter: Counter = sys.modules["prometheus_client"].Counter(name, description, [label])
    except ValueError:
        return None
    return counter
