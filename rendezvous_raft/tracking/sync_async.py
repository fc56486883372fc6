"""Lets one coroutine function serve both synchronous drivers and drivers for asyncio.

The function wraps each call of the driver, as in `await resolved(cursor.execute(query))`. With a
synchronous driver it never suspends, so `run_now` can run it without an event loop.
"""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine
from typing import Any, TypeVar

ResultT = TypeVar("ResultT")


async def resolved(result: Awaitable[ResultT] | ResultT) -> ResultT:
    """Returns the result of a call, which is awaited if necessary."""
    either: Any = result
    # Ask the type, because a proxy or a mock may answer any attribute. `isawaitable` is slower.
    value: ResultT = await either if hasattr(type(result), "__await__") else either
    return value


def run_now(steps: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Runs a coroutine that never suspends, and returns its result.

    Raises:
        RuntimeError: The coroutine has awaited something that needs an event loop.
    """
    try:
        steps.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]  # `cast` would cost each call of a driver
    steps.close()
    raise RuntimeError("a synchronous call has used a connection for asyncio")
