"""Waits in real time for what sockets, disks and other processes bring about.

Tests in virtual time do not poll: they use `settle` and `advance` of `chaos.benches.virtual_time`.
Programs that tests start import this module too, so it needs only the standard library.
"""

from __future__ import annotations

import asyncio
import inspect
import time


class WaitedInVain(AssertionError):
    """A condition was still false at the end of its time limit."""

    def __init__(self, what, timeout_s):
        super().__init__(f"waited {timeout_s} s in vain for: {what}")


async def until(condition, what="the condition", *, timeout_s=120):
    """Calls `condition` until its result is true, and returns that result.

    An awaitable result is awaited first. `what` names the condition in the failure. The default
    limit ends before that of the test. With `timeout_s=None`, only the test's limit applies.
    """
    pauses_s = _pauses_s(0.005)
    try:
        async with asyncio.timeout(timeout_s) as limit:
            while True:
                result = condition()
                if inspect.isawaitable(result):
                    result = await result
                if result:
                    return result
                await asyncio.sleep(next(pauses_s))
    except TimeoutError:
        if not limit.expired():
            raise  # The condition itself has raised it.
        raise WaitedInVain(what, timeout_s) from None


def until_sync(condition, what="the condition", *, timeout_s=120):
    """Blocks the thread until the result of `condition` is true, and returns that result.

    The arguments are those of `until`.
    """
    began_s, pauses_s = time.monotonic(), _pauses_s(0.01)
    while not (result := condition()):
        if timeout_s is not None and time.monotonic() - began_s >= timeout_s:
            raise WaitedInVain(what, timeout_s)
        time.sleep(next(pauses_s))
    return result


def _pauses_s(pause_s):
    """Yields growing pauses. A long wait then leaves the CPU to the process that it waits for."""
    while True:
        yield pause_s
        pause_s = min(1.05 * pause_s, 0.05)


def new_task(function, *arguments):
    """Calls a function, and returns the one task that the call has started."""
    before = asyncio.all_tasks()
    function(*arguments)
    (task,) = asyncio.all_tasks() - before
    return task
