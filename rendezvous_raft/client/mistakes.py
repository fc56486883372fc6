"""Warns of misconfiguration that answers reveal: a mistyped name, or a clock that is far off.

Neither causes an error. A wait for a mistyped name covers more or fewer branches than it should,
and the writes of a slow clock look as if they had arrived long ago.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from rendezvous_raft.base.system import Logger, clock, once, optional_counter, process
from rendezvous_raft.client.results import (
    RegisterBranchesResult,
    RegisterBranchResult,
    WaitResult,
)
from rendezvous_raft.errors import UnknownName
from rendezvous_raft.protocol.call_limits import CLOCK_SKEW_MS_MAX

NAMES_MAX = 1_000
"""How many names get their own warning and count. All further names are counted as `OTHERS`."""
OTHERS = "(others)"

_ADVICE = "Correct the name, or start its monitor; see `rendezvous service list`"
_REGISTERED = (RegisterBranchResult, RegisterBranchesResult)
_log = Logger(__name__)
_counts: dict[str, int] = {}


def unknown_names() -> dict[str, int]:
    """Returns how many answers to this process have reported each name that no monitor watches.

    The keys are `SERVICE`, or `SERVICE/REGION` for a region.
    """
    return _counts.copy()


def use_clock(client: Any, now_s: Callable[[], float]) -> None:
    """Makes a client compare the nodes' time with this clock, such as that of a test server."""
    client._mistakes._now_s = now_s  # noqa: SLF001 - this module is a part of the clients


class Mistakes:
    """Checks the answers to one client, and warns of each mistake once. Thread-safe."""

    def __init__(self, *, strict_names: bool, now_s: Callable[[], float] = clock.time) -> None:
        self._strict_names = strict_names
        self._now_s = now_s

    def check(self, result: object) -> None:
        """Logs and counts what an answer reports.

        Raises:
            UnknownName: The answer reports an unwatched name, and the client has `strict_names`.
        """
        if isinstance(result, _REGISTERED):
            if result.node_time:
                self._check_clock(result.node_time.timestamp())
            effect = "The branch is registered, but no monitor will close it"
        elif isinstance(result, WaitResult):
            effect = "The wait may have overlooked a write"
        else:
            return
        if not (names := result.unannounced):
            return
        for name in names:
            key = f"{name.service}/{name.region}" if name.region else name.service
            _count(key)
            if once.is_first(effect, key, causes_max=NAMES_MAX):
                _log.warning("Rendezvous: %s. %s. %s", name, effect, _ADVICE)
        if self._strict_names:
            name = names[0]
            details = {"service": name.service, "region": name.region, "nearest": name.nearest}
            details["field"] = "region" if name.region else "service"
            error = UnknownName(f"{name}. {effect}. {_ADVICE}", details=details)
            error.definite = not isinstance(result, _REGISTERED)
            raise error

    def _check_clock(self, node_s: float) -> None:
        behind_s = node_s - self._now_s()
        if abs(behind_s) > CLOCK_SKEW_MS_MAX / 1000 and once.is_first("clock"):
            _log.warning(
                "The clock of this machine is %.0f minutes %s that of Rendezvous. Correct it:"
                " readers can miss the writes of a clock that is far off",
                abs(behind_s) / 60,
                "behind" if behind_s > 0 else "ahead of",
            )


def _count(name: str) -> None:
    with process.counter_lock():
        counted = name if name in _counts or len(_counts) < NAMES_MAX else OTHERS
        _counts[counted] = _counts.get(counted, 0) + 1
        increment = _increment(counted)
    if increment is not None:
        increment()


@cache  # Until a monitor starts, every answer counts a name, and `labels` is slow.
def _increment(name: str) -> Callable[[], None] | None:
    counter = optional_counter(
        "rendezvous_unknown_names", "Answers that reported a name without a monitor.", "name"
    )
    return None if counter is None else counter.labels(name).inc
