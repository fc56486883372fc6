"""Returns the memory of closed connections to the kernel in small portions, off the event loop.

gRPC frees the memory of a connection, and glibc keeps it. Later, one call returns all of it: the
`free` that empties the end of an arena, or the `malloc_trim` that protobuf calls after every 10,000
blocks that it frees. Either call runs on the event loop. After thousands of TLS connections, it
takes long enough to cause an election. No parameter of `mallopt` affects protobuf's call.

So while many connections close, a thread calls `malloc_trim` again and again, and leaves little for
those calls. One call at the end would not do, because the event loop would wait for its locks.

Each `malloc_trim` also visits every free block, and a half-gone crowd leaves many. So an idle
stream should keep no protobuf message. Otherwise the end of many streams causes protobuf's call.
"""

from __future__ import annotations

import asyncio
import ctypes
import select
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from rendezvous_raft.cluster.server.descriptors import DESCRIPTORS_MAX

CROWD_MIN = 512
"""Connections. The kernel takes back the memory of so many in about 20 ms."""
PAUSE_S = 0.05
"""Between two counts of a crowd, and between two trims."""
UNCROWDED_PAUSE_S = 1.0
TRIMS = 60
"""After the last `CROWD_MIN` connections have closed. Their calls end and free memory later."""
_SAMPLE_STEP = 128

T = TypeVar("T")


async def with_trimming(serve: Awaitable[T]) -> T:
    """Awaits the main function of a process, and trims meanwhile if the C library is glibc."""
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if malloc_trim is None:
        return await serve
    trim = partial(asyncio.to_thread, malloc_trim, ctypes.c_size_t(0))  # ctypes releases the GIL
    task = asyncio.create_task(trim_while_crowds_leave(trim))
    try:
        return await serve
    finally:
        task.cancel()


async def trim_while_crowds_leave(trim: Callable[[], Awaitable[object]]) -> None:
    """Calls `trim` for some seconds whenever the process has closed many descriptors.

    gRPC reports no closed connection, and listing the descriptors takes milliseconds. But the
    kernel assigns the lowest free number, so one `poll` of evenly spaced numbers estimates them.
    """
    sample, numbers = select.poll(), range(_SAMPLE_STEP, DESCRIPTORS_MAX, _SAMPLE_STEP)
    for number in numbers:
        sample.register(number, 0)
    most = trims_left = 0
    while True:
        unused = sum(1 for _, events in sample.poll(0) if events & select.POLLNVAL)
        in_use = (len(numbers) - unused) * _SAMPLE_STEP
        most = max(most, in_use)
        if most - in_use >= CROWD_MIN:
            most, trims_left = in_use, TRIMS
        if trims_left:
            trims_left -= 1
            await trim()
        await asyncio.sleep(PAUSE_S if trims_left or most >= CROWD_MIN else UNCROWDED_PAUSE_S)
