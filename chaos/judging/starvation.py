"""Measures the time that a busy machine takes from a run, and subtracts it from durations.

The kernel counts how long each thread was ready to run but had no CPU. A stalled product sleeps or
spins, and neither counts as such time. What remains of a duration is its *net time*.
"""

from __future__ import annotations

import asyncio
import bisect
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from chaos.running import history

Span = tuple[float, float]
TICK_S = 0.5
"""The length of a *tick*, the interval between two measurements."""
NEGLIGIBLE_S = 0.02
LATE_S_MAX = 0.15
"""A tick that ends later than this is lost as a whole. The value is half the shortest election
timeout: the proxies run in this process, and delay every message as much as the tick."""
WAITED_SHARE_MAX = 0.75
"""A tick is also lost as a whole if a process has waited for a CPU for more than this share."""


class Spans:
    """A union of spans of time."""

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self._spans: list[Span] = []
        for span in sorted(spans, key=lambda span: span[1]):
            self.add(*span)

    def add(self, from_s: float, until_s: float) -> None:
        """Adds a span that ends no earlier than the others."""
        while self._spans and self._spans[-1][1] >= from_s:
            from_s = min(from_s, self._spans.pop()[0])
        self._spans.append((from_s, until_s))

    def gaps(self, from_s: float, until_s: float) -> Iterator[Span]:
        """Yields the parts of a time that no span covers."""
        first = bisect.bisect_right(self._spans, from_s, key=lambda span: span[1])
        last = bisect.bisect_left(self._spans, until_s, key=lambda span: span[0])
        for began_s, ended_s in self._spans[first:last]:
            if began_s > from_s:
                yield from_s, began_s
            from_s = ended_s
        if from_s < until_s:
            yield from_s, until_s

    def net_s(self, from_s: float, until_s: float) -> float:
        """Returns the seconds between two moments that no span covers."""
        return sum(end_s - start_s for start_s, end_s in self.gaps(from_s, until_s))


def cpu_waits(pids: Iterable[int]) -> dict[str, float]:
    """Returns for each process how many seconds its main thread has waited for a CPU."""
    waits = {}
    for pid in pids:
        # The second field of `schedstat` is that time in nanoseconds.
        with suppress(OSError):  # the process has ended
            waits[str(pid)] = int(Path(f"/proc/{pid}/schedstat").read_bytes().split()[1]) / 1e9
    return waits


def lost_of(tick_s: float, waited_s: float) -> float:
    """Returns the time that does not count, given the real length of a tick and its longest wait.

    Beyond some load, heartbeats miss their timeouts and nothing gets done. The remains of such
    ticks must not add up to a violation.
    """
    late_s = tick_s - TICK_S
    if late_s > LATE_S_MAX or waited_s > WAITED_SHARE_MAX * tick_s:
        return max(tick_s, waited_s)
    return max(late_s, waited_s)


async def record_starvation(
    waits: Callable[[], Mapping[str, float]], lost: Spans, record: Callable[[history.Event], None]
) -> None:
    """Adds the lost time of each tick to `lost` and records it, until it is cancelled.

    `waits` returns how long each process has waited for a CPU so far, as `cpu_waits` does.
    """
    before, then_s = waits(), time.monotonic()
    while True:
        await asyncio.sleep(TICK_S)
        after, now_s = waits(), time.monotonic()
        waited_s = max((after[key] - before[key] for key in after if key in before), default=0)
        lost_s = lost_of(now_s - then_s, waited_s)
        before, then_s = after, now_s
        if lost_s > NEGLIGIBLE_S:
            lost.add(now_s - lost_s, now_s)
            record(history.Starved(at_s=now_s, began_s=now_s - lost_s))
