"""Shares the event loop of a node between its callers and long maintenance work.

Snapshots, backups, digests, expiry and long lists run on the loop that also answers calls. A gRPC
call needs several iterations of that loop, so calls would queue up if each iteration contained a
slice of maintenance. After each slice, a `Pacer` therefore pauses until the loop has become idle.

    the node is     a slice takes     the pause ends                       share of maintenance
    idle            up to 10 ms       after 1 ms                           up to 90 %
    serving calls   1 ms              after the first idle millisecond     25 to 50 %
    overloaded      up to 10 ms       after three times the slice's time   10 to 25 %

The pacer reads the CPU clock of the thread, so callers need not announce themselves. An event loop
in simulated time supplies its own `thread_time` method, which keeps a simulation deterministic.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from rendezvous_raft.protocol.consensus import REST_S, ROWS_AT_ONCE

SLICE_S_MIN = 0.001
SLICE_S_MAX = 0.010
"""The CPU time of a slice. A call that arrives during a slice waits for the rest of it."""
CALLERS_FACTOR = 3
"""Maintenance continues once callers have had the loop for this multiple of the last slice."""
IDLE_CPU_S = REST_S / 4
"""The loop counts as idle if it uses less CPU time than this in `REST_S`."""
IDLE_GROWTH = 1.1
"""The factor by which a slice grows after each pause in which no caller needed the loop."""


class Pacer:
    """Cuts one piece of maintenance into slices. Create it on the event loop, as the work begins.

    Example:
        pacer = Pacer()
        for row in rows:
            encode(row)
            if pacer.step():
                await pacer.pause()

    Args:
        steps_max: the steps of a slice while the CPU clock stands still, as in a simulation.
    """

    def __init__(self, steps_max: int = ROWS_AT_ONCE) -> None:
        self._loop = asyncio.get_running_loop()
        self._cpu_s: Callable[[], float] = getattr(self._loop, "thread_time", time.thread_time)
        self._steps_max = steps_max
        self._steps = 0
        self._slice_s = SLICE_S_MIN
        self._used_s = 0.0
        self._step_began_s = self._cpu_s()

    def resume(self) -> None:
        """Begins a step after an `await`, so that the work of other tasks is not counted."""
        self._step_began_s = self._cpu_s()

    def step(self) -> bool:
        """Counts a finished step of the work. Returns whether the slice is used up."""
        now_s = self._cpu_s()
        self._used_s += now_s - self._step_began_s
        self._step_began_s = now_s
        self._steps += 1
        return self._used_s >= self._slice_s if self._used_s else self._steps >= self._steps_max

    async def pause(self) -> None:
        """Blocks until the next slice may begin."""
        ended = asyncio.Event()
        self.call_after_pause(ended.set)
        await ended.wait()
        self.resume()

    def call_after_pause(self, callback: Callable[[], object]) -> None:
        """Ends the slice, and calls `callback` when the next slice may begin."""
        # A single step can be much longer than a slice. Writes need several idle moments for their
        # syncs and round trips, so such steps get at most half of the time.
        pause_s = self._used_s if self._used_s > 2 * SLICE_S_MAX else REST_S
        self._loop.call_later(pause_s, self._check_loop, callback, self._cpu_s(), 0.0)

    def _check_loop(self, callback: Callable[[], object], since_s: float, callers_s: float) -> None:
        """Ends or extends a pause. Callers had used `callers_s` of it at the CPU time `since_s`."""
        now_s = self._cpu_s()
        is_idle = now_s - since_s < IDLE_CPU_S
        if not is_idle:
            # On a slow machine, the timer alone can look like a caller. The pause must still end.
            callers_s += max(now_s - since_s, REST_S)
            if callers_s < CALLERS_FACTOR * max(self._used_s, SLICE_S_MIN):
                self._loop.call_later(REST_S, self._check_loop, callback, now_s, callers_s)
                return
        if not callers_s:
            slice_s = self._slice_s * IDLE_GROWTH
        else:
            # The iterations of an overloaded loop are long. A slice keeps its share of one.
            slice_s = (now_s - since_s) / CALLERS_FACTOR
        self._slice_s = min(max(slice_s, SLICE_S_MIN), SLICE_S_MAX)
        self._used_s, self._steps = 0.0, 0
        callback()
