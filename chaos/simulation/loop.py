"""Simulates the event loop of one process: asyncio without sockets, threads or a real clock.

Each process has its own loop. It can therefore be paused (calls happen late), killed (nothing runs
any more, not even a `finally` block) and have a clock that drifts. When the scheduler runs a call
of a process, everything that becomes ready also runs, until the process is idle. Then another
process can run.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
import traceback
from asyncio import _set_running_loop
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar

from chaos.simulation.scheduler import ScheduledCall, Scheduler

T = TypeVar("T")

READY_MAX = 20_000
"""Number of callbacks without progress of time, after which the process counts as spinning."""

CLOSE_TRIES_MAX = 100
"""Number of attempts to close a coroutine of a dead process."""


class Spinning(AssertionError):
    """A process keeps running callbacks while no time passes."""


class Machine(Protocol):
    """What a process can use of its machine: the disk and the network."""

    def run_blocking(self, loop: ProcessLoop, call: Callable[[], T]) -> asyncio.Future[T]:
        """Runs a blocking call in the worker thread of the process."""
        ...

    async def listen(self, factory: Callable[[], asyncio.Protocol], port: int) -> object:
        """Accepts connections."""
        ...

    async def connect(
        self, factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Opens a connection. Raises `OSError`."""
        ...


class ProcessLoop(asyncio.AbstractEventLoop):
    """The event loop of one process.

    Args:
        scheduler: the scheduler of the simulation.
        machine: the disk and network of the process.
        clock_begin_s: initial value of the monotonic clock.
        clock_rate: seconds of this clock per simulated second.
        faults: called with each exception that the process did not catch.
        afterwards: called when the process is idle again after a scheduled call.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        machine: Machine,
        *,
        clock_begin_s: float,
        clock_rate: float,
        faults: Callable[[str], None],
        afterwards: Callable[[], None],
    ) -> None:
        self._scheduler = scheduler
        self._machine = machine
        self._began_s = scheduler.now_s
        self._clock_begin_s = clock_begin_s
        self._rate = clock_rate
        self._faults = faults
        self._afterwards = afterwards
        self._ready: deque[ScheduledCall] = deque()
        self._late: list[ScheduledCall] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self.alive = True
        self.stopped = False
        self.stops = 0
        """Number of times that the process was paused."""

    # Time

    def time(self) -> float:
        """Returns the monotonic clock of this process, in seconds."""
        return self._clock_begin_s + (self._scheduler.now_s - self._began_s) * self._rate

    def thread_time(self) -> float:
        """Returns the CPU time that paces maintenance. A simulated callback takes none."""
        return 0.0

    def call_soon(  # type: ignore[override]
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> ScheduledCall:
        """See asyncio."""
        if context is not None:
            args, callback = (callback, *args), context.run
        call = ScheduledCall(0.0, self, callback, args)
        self._ready.append(call)
        return call

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> ScheduledCall:
        """See asyncio."""
        call = ScheduledCall(self.time() + delay, self, callback, args)
        self._scheduler.add(self._scheduler.now_s + max(0.0, delay) / self._rate, call)
        return call

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> ScheduledCall:
        """See asyncio."""
        return self.call_later(when - self.time(), callback, *args, context=context)

    # Futures and tasks

    def create_future(self) -> asyncio.Future[Any]:
        """See asyncio."""
        return asyncio.Future(loop=self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: object = None
    ) -> asyncio.Task[T]:
        """See asyncio."""
        task: asyncio.Task[T] = asyncio.Task(coro, loop=self, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Runs a call in the simulated worker thread. The executor is ignored."""
        if not self.alive:
            return self.create_future()
        return self._machine.run_blocking(self, lambda: func(*args))

    # Networks

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> object:
        """See asyncio."""
        return await self._machine.listen(protocol_factory, port)

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """See asyncio."""
        return await self._machine.connect(protocol_factory, host, port)

    # Other methods that asyncio requires

    def get_debug(self) -> bool:
        """Returns False."""
        return False

    def is_running(self) -> bool:
        """Returns whether the process is alive."""
        return self.alive

    def is_closed(self) -> bool:
        """Returns False, so that code of a dead process can still call the loop."""
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Reports an exception that the process did not catch."""
        if self.alive:
            error = context.get("exception")
            shown = "" if error is None else "".join(traceback.format_exception(error))
            self._faults(f"{context.get('message')}: {shown}")

    # Pausing and killing

    def perform(self, call: ScheduledCall) -> None:
        """Runs a scheduled call and every callback that becomes ready."""
        if not self.alive:
            return
        if self.stopped:
            self._late.append(call)
            return
        _set_running_loop(self)
        try:
            call.callback(*call.args)
            ready = self._ready
            count = 0
            while ready:
                following = ready.popleft()
                if not following._cancelled:  # noqa: SLF001 (the hot loop of every simulation)
                    following.callback(*following.args)
                count += 1
                if count > READY_MAX:
                    raise Spinning(f"more than {READY_MAX} callbacks at the same simulated time")
        except Exception as error:  # noqa: BLE001 (asyncio reports it and goes on, too)
            self._faults("".join(traceback.format_exception(error)))
        finally:
            _set_running_loop(None)
        self._afterwards()

    def post(self, callback: Callable[..., object], *args: object) -> None:
        """Schedules a call in this process for the current time."""
        self._scheduler.at(self._scheduler.now_s, callback, *args, owner=self)

    def stop(self) -> None:
        """Pauses the process until `resume`."""
        self.stopped = True
        self.stops += 1

    def resume(self, rng: random.Random) -> None:
        """Ends a pause. The delayed calls run now, either in order or with the timers first."""
        self.stopped = False
        late, self._late = self._late, []
        if rng.random() < 0.5:
            late.sort(key=lambda call: call.when() == 0.0)
        for call in late:
            self._scheduler.add(self._scheduler.now_s, call)

    def kill(self) -> None:
        """Ends the process. None of its calls will run."""
        self.alive = False
        self._ready.clear()
        self._late.clear()

    def dispose(self) -> None:
        """Frees the memory of a dead process without running its code.

        Closing a coroutine runs its `finally` blocks. Their calls to this loop have no effect.
        """
        self.kill()
        _set_running_loop(self)
        try:
            while self._tasks:  # A `finally` block may create another task.
                self._forget(task := next(iter(self._tasks)))
                task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001
                _close(task.get_coro())
            self._ready.clear()
        finally:
            _set_running_loop(None)


def _close(coroutine: Any) -> None:
    """Closes a coroutine, even if it catches the exception and waits again."""
    for _ in range(CLOSE_TRIES_MAX):
        try:
            coroutine.close()
            return
        except Exception:  # noqa: BLE001, S112 tidy: allow swallowing: the process is dead
            continue
