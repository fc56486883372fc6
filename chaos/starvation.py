"""Measures the time that a busy machine takes from a run, and subtracts it from durations.

The kernel counts how long each thread was ready to run but had no CPU. A stalled product sleeps or
spins, and neither counts as such time. What remains of a duration is its *net time*.
"""

from __future__ import annotations

import asyncio
import bisect
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from chaos import history

Span = tuple[float, float]
TICK_S = 0.5
NEGLIGIBLE_S = 0.02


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
    """Returns for each thread of some processes how many seconds it has waited for a CPU."""
    waits = {}
    for pid in pids:
        with suppress(OSError):  # the process has ended
            for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208
                with suppress(OSError):
                    fields = Path(f"/proc/{pid}/task/{thread}/schedstat").read_bytes().split()
                    waits[thread] = int(fields[1]) / 1e9
    return waits


async def record_starvation(
    waits: Callable[[], Mapping[str, float]], lost: Spans, record: Callable[[history.Event], None]
) -> None:
    """Adds the longest wait of each tick to `lost` and records it, until it is cancelled.

    `waits` returns counters of seconds. The delay of the tick itself is one more wait.
    """
    before = waits()
    while True:
        due_s = time.monotonic() + TICK_S
        await asyncio.sleep(TICK_S)
        after, now_s = waits(), time.monotonic()
        lost_s = max([now_s - due_s, *(after[key] - before[key] for key in after if key in before)])
        before = after
        if lost_s > NEGLIGIBLE_S:
            lost.add(now_s - lost_s, now_s)
            record(history.Starved(at_s=now_s, began_s=now_s - lost_s))
