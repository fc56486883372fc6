"""Crowds of readers who never write. Without Rendezvous, a replica serves all of them at once.

A crowd sends 20 requests a second for 20 s, whether or not they are answered. Each process has four
threads, and each caller gives up after 5 s.
"""

from __future__ import annotations

import asyncio
import itertools
from functools import partial

from outcome_servers import elapsed_s
from outcome_work import OLD_ROW, create_and_fetch, page, stream
from support.browsers import PAGE_HEADERS

TIMES_S = tuple(n / 20 for n in range(400))
THREADS = 4
PATIENCE_S = 5


def browser(_number):
    return {"headers": PAGE_HEADERS}


def api_client(number):
    return {"headers": {"authorization": f"Bearer reader-{number % 50}"}}


def search_form(_number):
    return {"headers": PAGE_HEADERS, "method": "POST"}


async def crowd(app, callers, processes=1, *, notes=True):
    """The callers take turns, and so do the processes."""
    app.is_async = False
    fleet = [(app.new_process(), asyncio.Semaphore(THREADS)) for _ in range(processes)]
    fleet[0] = app.process, fleet[0][1]
    numbers = itertools.count()

    async def piece():
        due_s, number = elapsed_s(), next(numbers)
        process, threads = fleet[number % processes]
        async with threads:
            read = partial(app.read, OLD_ROW, process=process)
            outcome, _ = await page(app, read, **callers[number % len(callers)](number))
        if notes:
            app.note("failed" if elapsed_s() - due_s > PATIENCE_S else outcome, due_s)

    await stream(piece, TIMES_S)


async def writer_in_crowd(app):
    """One API client without a cookie reads its writes, while a crowd uses up the budget."""

    async def piece():
        app.note(*await create_and_fetch(app))

    await asyncio.gather(crowd(app, [api_client], notes=False), stream(piece, range(20)))


CROWDS = {
    "crowd of browsers": partial(crowd, callers=[browser]),
    "crowd of API clients": partial(crowd, callers=[api_client]),
    "mixed crowd, 8 processes": partial(
        crowd, callers=[browser, api_client, search_form], processes=8
    ),
}
CROWD_WORK = CROWDS | {"API client beside a crowd": writer_in_crowd}
