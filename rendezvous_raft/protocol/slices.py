"""Divides the work for a crowd of calls among turns of the event loop.

One event can concern every call that a process holds: a close releases 100,000 waits, or a shutdown
ends all streams. A leader that served them in one turn would miss its heartbeats, and lose an
election. So code that visits such a crowd gives its steps to a `Slicer`. `Alarms` does that for
calls whose time ends together, and `Sleepers` for tasks.

Callers wait for this work, so it never pauses. Work for which nobody waits uses `maintenance.py`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar

from rendezvous_raft.protocol.consensus import Clock

SLICE_S = 0.01
"""The time after which a slicer takes no further step in a turn."""
STEPS_MAX = 128
"""Steps in one turn. Time alone is not enough: a step that only wakes a task takes a microsecond,
and the task then takes a hundred times as long."""
ENDINGS_MAX = 16
"""Calls that a disconnect or a shutdown ends in one turn. gRPC's threads close the connections at
the same time, and the event loop has to wait for their cores and for the locks of `malloc`."""

T = TypeVar("T", bound=Hashable)
_END = object()


def copy_of(calls: Iterable[T]) -> Iterator[T]:
    """Copies the calls at once, and drops each call of a crowd as it yields it.

    A list would keep a whole crowd alive until the last step, and then free it in one turn.
    """
    rest = deque(calls)
    if len(rest) <= STEPS_MAX:
        return iter(rest)
    return (rest.popleft() for _ in range(len(rest)))


class Slicer:
    """Runs at most `steps_max` steps, for about `SLICE_S`, in each turn of the event loop.

    A piece of work is an iterator, and each `next` is a step. The pieces take turns step by step,
    so a lone call does not queue behind a crowd. Other code runs between two steps. So iterate over
    `copy_of` the calls, and let each step check that its call still needs it.

    Example:
        slicer.run(map(answer, copy_of(waiters)))
    """

    def __init__(self, steps_max: int = STEPS_MAX) -> None:
        self._steps_max = steps_max
        self._work: deque[Iterator[object]] = deque()
        self._steps = 0
        self._used_s = 0.0
        self._is_scheduled = self._is_stepping = False

    def run(self, steps: Iterator[object]) -> None:
        """Takes as many steps at once as this turn allows, and the others in later turns."""
        self.run_soon(steps)
        if not self._is_stepping:
            self._step()

    def run_soon(self, steps: Iterator[object]) -> None:
        """Takes the steps after the caller has returned."""
        self._work.append(steps)
        self._schedule()

    def take(self, steps: int = 1) -> bool:
        """Counts steps that a task takes itself. If this returns False, await `turn` first."""
        self._schedule()
        self._steps += steps
        return self._steps - steps < self._steps_max

    async def turn(self, steps: int = 1) -> None:
        """Blocks until a later turn has room for steps that `take` has refused."""
        woken: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def wake() -> Iterator[None]:
            self._steps += steps - 1
            _resolve(woken, outcome=True)
            yield

        self.run_soon(wake())
        await woken

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._begin_slice)

    def _begin_slice(self) -> None:
        self._is_scheduled, self._steps, self._used_s = False, 0, 0.0
        if self._work:
            self._step()

    def _step(self) -> None:
        now_s, work = asyncio.get_running_loop().time, self._work
        zero_s, self._is_stepping = now_s() - self._used_s, True
        try:
            while work and self._steps < self._steps_max and self._used_s < SLICE_S:
                steps = work[0]
                work.rotate(-1)  # first, so that a step that raises loses no work
                if next(steps, _END) is not _END:
                    self._steps += 1
                elif work[-1] is steps:
                    work.pop()
                self._used_s = now_s() - zero_s
        finally:
            self._is_stepping = False
            self._schedule()


@dataclass(slots=True, eq=False)
class _Alarm(Generic[T]):
    """The calls whose time ends in one millisecond."""

    at_ms: int
    timer: asyncio.TimerHandle | None
    """None when it has rung."""
    calls: dict[T, None]


class Alarms(Generic[T]):
    """Timers for many calls. Those that end in the same millisecond share one of the loop's timers.

    Args:
        ring: gets each call whose time has come, in a step of the slicer, the earliest call first.
    """

    def __init__(self, clock: Clock, slicer: Slicer, ring: Callable[[T], object]) -> None:
        self._clock, self._slicer, self._ring = clock, slicer, ring
        self._by_ms: dict[int, _Alarm[T]] = {}
        self._by_call: dict[T, _Alarm[T]] = {}
        self._rung: deque[_Alarm[T]] = deque()
        self.overdue = 0
        """The calls whose time has come, and that wait for their step."""

    def __len__(self) -> int:
        return len(self._by_call)

    def set(self, call: T, at_s: float) -> None:
        """Sets the alarm of a call that has none, for a time of the monotonic clock."""
        now_s = self._clock.monotonic_s()
        at_s = min(max(at_s, now_s), now_s + 1e8)  # a deadline may be infinite
        at_ms = round(at_s * 1000)
        if (alarm := self._by_ms.get(at_ms)) is None:
            timer = asyncio.get_running_loop().call_later(at_s - now_s, self._rang, at_ms)
            alarm = self._by_ms[at_ms] = _Alarm(at_ms, timer, {})
        alarm.calls[call] = None
        self._by_call[call] = alarm

    def clear(self, call: T) -> None:
        """Removes the alarm of a call, if it has one."""
        if (alarm := self._by_call.pop(call, None)) is None:
            return
        del alarm.calls[call]
        if alarm.timer is None:
            self.overdue -= 1
        elif not alarm.calls:
            alarm.timer.cancel()
            del self._by_ms[alarm.at_ms]

    def _rang(self, at_ms: int) -> None:
        alarm = self._by_ms.pop(at_ms)
        alarm.timer = None
        self.overdue += len(alarm.calls)
        if not self._rung:
            self._slicer.run_soon(map(self._ring, self._take_overdue()))
        self._rung.append(alarm)

    def _take_overdue(self) -> Iterator[T]:
        while self._rung:
            calls = self._rung[0].calls
            for call in copy_of(calls):
                if call in calls:
                    self.clear(call)
                    yield call
            self._rung.popleft()


class Sleepers:
    """Tasks that each await a future until a deadline. A crowd of them wakes in slices."""

    def __init__(self, clock: Clock, slicer: Slicer | None = None) -> None:
        self._slicer = slicer or Slicer()
        self._alarms: Alarms[asyncio.Future[bool]]
        self._alarms = Alarms(clock, self._slicer, partial(_resolve, outcome=False))

    async def sleep(self, future: asyncio.Future[bool], until_s: float) -> bool:
        """Blocks until `wake` gets the future. Returns False if `until_s` comes first."""
        self._alarms.set(future, until_s)
        try:
            return await future
        finally:
            self._alarms.clear(future)

    def wake(self, futures: Iterable[asyncio.Future[bool]], error: Exception | None = None) -> None:
        """Lets `sleep` return True, or raise an error."""
        self._slicer.run(map(partial(_resolve, outcome=error or True), copy_of(futures)))


def _resolve(future: asyncio.Future[bool], *, outcome: bool | Exception) -> None:
    if future.done():
        return
    if isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)
