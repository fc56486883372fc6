"""The `with` blocks that change how the writes and reads within them are tracked.

Applications use `suppress` and `confirm_writes`. `tracking` is for *shims*, the SDK's explicit
wrappers of datastore clients. A shim's `track` block surrounds one write, and enters `tracking` so
that the instrumentation does not track that write a second time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

from rendezvous_raft.context import DecoratingBlock

ResultT = TypeVar("ResultT")

suppressed: ContextVar[bool] = ContextVar("rendezvous_suppressed", default=False)
"""Whether the caller is within `suppress`."""
_tracked: ContextVar[tuple[set[str], ...]] = ContextVar("rendezvous_tracked", default=())
"""One set for each enclosing `track` block. It holds the block's service until the block ends."""
_confirmed: ContextVar[bool] = ContextVar("rendezvous_confirmed", default=False)

Blocks = tuple[bool, tuple[set[str], ...], bool]
"""The values of the three variables above, which say what blocks enclose some code."""
NO_BLOCKS: Blocks = (False, (), False)


class _Switch(DecoratingBlock):
    """Sets a variable to True within a `with` block, or within a function that it decorates."""

    def __init__(self, variable: ContextVar[bool]) -> None:
        self._variable = variable

    def __enter__(self) -> None:
        self._token = self._variable.set(True)

    def __exit__(self, *_: object) -> None:
        self._variable.reset(self._token)


def confirm_writes() -> _Switch:
    """Makes each write in the block wait until its branch is registered.

    Use it where somebody reads the data without the context of the request, for example in another
    request. If the registration fails, the write raises its error, although the data exists.
    """
    return _Switch(_confirmed)


def is_confirming() -> bool:
    """Returns whether the caller is within `confirm_writes`."""
    return _confirmed.get()


def suppress() -> _Switch:
    """Turns the instrumentation off within the block: writes are not tracked, reads do not wait.

    Use it for data that needs no consistency, or to read what happens to be there.
    """
    return _Switch(suppressed)


async def while_suppressed(step: Awaitable[ResultT]) -> ResultT:
    """Awaits a step as if `suppress` enclosed it, which is quicker than entering that block."""
    token = suppressed.set(True)
    try:
        return await step
    finally:
        suppressed.reset(token)


is_suppressed: Callable[[], bool] = suppressed.get
"""Returns whether the instrumentation must leave calls alone."""


@contextmanager
def tracking(service: str) -> Generator[None]:
    """Makes the instrumentation ignore the reads and writes of one service within the block.

    A shim already tracks the write in this block. An instrumented read would wait for that write,
    which cannot become visible before the block ends.
    """
    own = {service}
    _tracked.set((*filter(None, _tracked.get()), own))
    try:
        yield
    finally:
        # Clearing the set also ends the block for the tasks that were started in it. Resetting the
        # variable would not, and would fail if a framework ends the block in another thread.
        own.clear()


tracks_any: Callable[[], object] = _tracked.get
"""Returns a true value if the caller may be in a `track` block, which may have ended."""


def is_tracked(service: str) -> bool:
    """Returns whether a shim tracks a service here, so that the instrumentation must not."""
    blocks = _tracked.get()
    return bool(blocks) and any(service in own for own in blocks)


def current_blocks() -> Blocks:
    """Returns the blocks that enclose the caller, for work that it hands to another thread."""
    return suppressed.get(), _tracked.get(), _confirmed.get()


def set_blocks(blocks: Blocks) -> None:
    """Makes the result of `current_blocks` apply to the caller."""
    suppressed.set(blocks[0])
    _tracked.set(blocks[1])
    _confirmed.set(blocks[2])


def run_within(
    blocks: Blocks, function: Callable[..., Any], /, *arguments: Any, **options: Any
) -> Any:
    """Calls a function as if these blocks, and no others, enclosed it."""
    own = current_blocks()
    set_blocks(blocks)
    try:
        return function(*arguments, **options)
    finally:
        set_blocks(own)
