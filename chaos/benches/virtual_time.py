"""An event loop in virtual time, for tests that are fast and run the same way every time.

When no callback is ready, the clock of the loop jumps to the next timer. A test of a 10-minute
timeout therefore takes no time. If there is no timer either, nothing can ever happen again, and the
loop raises `BlockedForEver`. The loop does not wait for sockets or threads, so the tested code must
not use them.

Decorate a test with `in_virtual_time` to run it on such a loop. To do so for all tests in a
directory, put this hook of pytest-asyncio into its `conftest.py`:

    def pytest_asyncio_loop_factories(config, item):
        return {"virtual": VirtualLoop}
"""

from __future__ import annotations

import asyncio
import functools
import selectors
from collections.abc import Callable, Coroutine
from typing import ParamSpec, TypeVar, cast

T = TypeVar("T")
P = ParamSpec("P")

BEGIN_S = 1_000.0
"""Time of a new loop. Not 0, so that a test notices a time that was never set."""
TURNS_TO_SETTLE = 50
"""Loop iterations that `settle` runs: more than the longest chain of callbacks needs."""


class BlockedForEver(AssertionError):
    """The loop has neither a callback nor a timer, so the test would wait for ever."""


class _JumpingSelector(selectors.SelectSelector):
    """Moves the clock forward instead of waiting for sockets."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = BEGIN_S
        self.turns = 0
        self.cpu_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.turns += 1
        ready = super().select(0)
        if ready or timeout == 0:
            return ready
        if timeout is None:
            raise BlockedForEver(
                "the test would wait for ever: no callback is ready, and no timer is set"
            )
        self.now_s += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """The event loop in virtual time."""

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        """Returns the virtual time in seconds."""
        return self._jumping.now_s

    def thread_time(self) -> float:
        """Returns the virtual CPU time in seconds. Only `compute` adds to it."""
        return self._jumping.cpu_s

    def compute(self, seconds: float) -> None:
        """Moves both clocks forward."""
        self._jumping.now_s += seconds
        self._jumping.cpu_s += seconds

    @property
    def turns(self) -> int:
        """Number of iterations so far. Code that polls causes too many."""
        return self._jumping.turns


def run_virtual(coroutine: Coroutine[object, object, T]) -> T:
    """Runs a coroutine in virtual time and returns its result."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(coroutine)


def in_virtual_time(test: Callable[P, Coroutine[object, object, T]]) -> Callable[P, T]:
    """Decorates a test that is a coroutine function, so that it runs in virtual time."""

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        return run_virtual(test(*args, **kwargs))

    return run


async def advance(seconds: float) -> None:
    """Lets virtual time pass. All timers in between fire, in order.

    Raises:
        TypeError: The running loop is not a `VirtualLoop`.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop, VirtualLoop):
        raise TypeError("advance() works on a VirtualLoop only; on this loop, real time would pass")
    reached: asyncio.Future[None] = loop.create_future()
    loop.call_later(seconds, reached.set_result, None)
    await reached


def compute(seconds: float) -> None:
    """Blocks the running `VirtualLoop` for some virtual time, as a computation would."""
    cast("VirtualLoop", asyncio.get_running_loop()).compute(seconds)


async def take_turns(count: int) -> None:
    """Runs a number of loop iterations. No virtual time passes while callbacks are ready."""
    for _ in range(count):
        await asyncio.sleep(0)


async def settle(until: Callable[[], bool] | None = None) -> None:
    """Runs everything that is ready, without letting virtual time pass.

    Args:
        until: A condition that must hold afterwards. None: no condition.

    Raises:
        AssertionError: The condition does not hold.
    """
    await take_turns(TURNS_TO_SETTLE)
    if until is not None and not until():
        raise AssertionError("the condition does not hold after everything has settled")


def now_s() -> float:
    """Returns the time of the running loop in seconds."""
    return asyncio.get_running_loop().time()


def turns() -> int:
    """Returns the number of iterations of the running `VirtualLoop`.

    Raises:
        TypeError: The running loop is not a `VirtualLoop`.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop, VirtualLoop):
        raise TypeError("turns() works on a VirtualLoop only")
    return loop.turns
