"""The clocks of the SDK, which keep running when an application's tests freeze the time.

A frozen clock would make a wait endless, and would give a new marker the id of an old one.
freezegun replaces `time.monotonic` and `time.time` in every module, but not `time.clock_gettime`.
time-machine replaces the wall clock in all its forms, and offers a way to the real one.

Call these functions through the module, so that our own tests can replace them.
"""

from __future__ import annotations

import sys
import time as _time
from collections.abc import Callable
from functools import partial
from types import BuiltinFunctionType
from typing import Any


def _real(name: str, clock_id: int | None) -> Callable[[], Any]:
    """Returns a function that does what this one of `time` does as long as nobody replaces it."""
    if clock_id is None:  # Windows. freezegun does not look into a partial.
        return partial(getattr(_time, name))
    read = _time.clock_gettime_ns if name.endswith("_ns") else _time.clock_gettime
    return partial(read, clock_id)


# The clock behind `time.monotonic`: the first on macOS, and the second elsewhere.
_MONOTONIC = getattr(_time, "CLOCK_UPTIME_RAW", getattr(_time, "CLOCK_MONOTONIC", None))
_wall_ns: Callable[[], int] = _real("time_ns", getattr(_time, "CLOCK_REALTIME", None))

monotonic: Callable[[], float] = _real("monotonic", _MONOTONIC)
"""Returns the seconds of the real `time.monotonic`."""
monotonic_ns: Callable[[], int] = _real("monotonic_ns", _MONOTONIC)
"""Returns the same in nanoseconds."""


def time_ns() -> int:
    """Returns the real nanoseconds since 1970."""
    if "time_machine" in sys.modules:
        hatch = getattr(sys.modules["time_machine"], "escape_hatch", None)
        if hatch is not None and hatch.is_travelling():
            return int(hatch.time.time_ns())
    return _wall_ns()


def time_ms() -> int:
    """Returns the real milliseconds since 1970, as ids have them."""
    return time_ns() // 1_000_000


def time() -> float:
    """Returns the real seconds since 1970."""
    return time_ns() / 1e9


async def sleep_async(seconds: float) -> None:
    """Pauses a task briefly. Under freezegun, the timers of an event loop never fire."""
    import asyncio  # noqa: PLC0415 - synchronous applications need not load it

    if isinstance(_time.monotonic, BuiltinFunctionType):
        await asyncio.sleep(seconds)
    else:
        await asyncio.get_running_loop().run_in_executor(None, _time.sleep, seconds)
