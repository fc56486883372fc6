"""Shows that the markers of instrumented writes stay small without an operator.

Each write is a separate request, on a real server. Redis gets a key for each concurrent writer
and each ten minutes. The rows in PostgreSQL are the writes of the last hour, which this benchmark
shortens to seconds within its process.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path

import asyncpg
import redis

from rendezvous_raft.context import use_session
from rendezvous_raft.instrument import Rule, confirm_writes
from rendezvous_raft.instrument.redis import RedisInstrumentor
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql import PostgresInstrumentor
from rendezvous_raft.instrument.sql.language import catalog
from rendezvous_raft.lab.capacity import Announce
from rendezvous_raft.lab.local_cluster import SERVICE
from rendezvous_raft.lab.report import Panel, Report
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.lab.stores.sql import PostgresStore
from rendezvous_raft.operations.admin.load import drive
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import MARKER_PREFIX, MARKER_TABLE
from rendezvous_raft.testing import TestServer

RULE = Rule(service=SERVICE, regions=["eu"])
STEPS = 5
"""Rows for each case."""
KEYS = 1_000
"""The application overwrites these, so that its own data stays small."""
THREADS = 8
REDIS_BYTES_MAX = 1_000_000
AGE_S, STEP_S, FRESH_S = 2.0, 0.5, 0.5
"""In place of an hour, five minutes and a minute."""
ROW_AGE_S_MAX = 3 * (AGE_S + STEP_S + FRESH_S)
"""A generous bound, because a busy machine delays the writer that deletes."""


async def measure_markers(
    directory: Path, announce: Announce, *, cases: Sequence[str], writes: int
) -> Report:
    """Runs each case on a new server."""
    setup = f"In PostgreSQL, markers are deleted after {AGE_S:g} s here, instead of after an hour."
    columns = ("case", "writes", "connections", "markers", "bytes", "span_s")
    report = Report("Size of the markers", setup, columns)
    for case in cases:
        announce(case)
        (own := directory / case).mkdir()
        if case == "postgres":
            async with PostgresStore(own, one_way_s=0.0) as store:
                await _in_postgres(store.url("eu"), writes, report)
            continue
        server = RedisServer(own)
        await server.start()
        try:
            await _in_redis(server.url, case, writes, report)
        finally:
            await server.kill()
    report.panels.append(Panel("Keys or rows", report.rows, "markers", "{case}", x="writes"))
    return report


async def _in_steps(
    write: Callable[[int], Awaitable[object]], writes: int, outstanding: int, report: Report
) -> AsyncIterator[int]:
    """Makes the writes. Pauses `STEPS` times, and yields the number of writes so far."""
    keys, done = itertools.cycle(range(KEYS)), 0
    for step in range(1, STEPS + 1):
        count = writes * step // STEPS - done
        tally = await drive(lambda: write(next(keys)), count=count, outstanding=outstanding)
        report.problems += tally.problems
        done += count
        yield done


async def _in_redis(url: str, case: str, writes: int, report: Report) -> None:
    """`connections` reconnects for each write. `cluster` adds the stream for the monitors."""
    with ExitStack() as stack:
        store = stack.enter_context(redis.Redis.from_url(url))
        clients: dict[str, object] = {"standalone": True}
        if case.endswith("cluster"):
            server = stack.enter_context(TestServer())
            clients = {"client": server.client("eu"), "async_client": server.async_client("eu")}
        stack.callback(RedisInstrumentor([RULE], **clients).instrument().uninstrument)
        threads = stack.enter_context(ThreadPoolExecutor(THREADS))

        def write(key: int) -> None:
            # With a cluster, unconfirmed registrations would pile up.
            with use_session(new_request()), confirm_writes():
                store.set(f"post:{key}", "text")
                if case.startswith("connections"):
                    store.connection_pool.disconnect(inuse_connections=False)

        async def in_thread(key: int) -> None:
            await asyncio.wrap_future(threads.submit(write, key))

        async for done in _in_steps(in_thread, writes, THREADS, report):
            keys = set(store.scan_iter(MARKER_PREFIX + "*", count=KEYS))
            size = sum(store.memory_usage(key, samples=0) or 0 for key in keys)
            opened = store.info("stats")["total_connections_received"]
            report.rows.append(
                {
                    "case": case,
                    "writes": done,
                    "connections": opened,
                    "markers": len(keys),
                    "bytes": size,
                }
            )
            if not 0 < size < REDIS_BYTES_MAX:
                report.problems.append(f"{case}: the markers of {done} writes take {size} bytes")


async def _in_postgres(url: str, writes: int, report: Report) -> None:
    count = (
        "SELECT count(*), extract(epoch FROM max(written_at) - min(written_at))"  # noqa: S608
        f" FROM {MARKER_TABLE} WHERE branch_id LIKE '{SERVICE}-%'"
    )
    upsert = "INSERT INTO posts VALUES ($1, '') ON CONFLICT (id) DO UPDATE SET body = ''"
    began_s = time.monotonic()
    async with AsyncExitStack() as stack:
        stack.enter_context(_short_lived_markers())
        stack.callback(PostgresInstrumentor([RULE], standalone=True).instrument().uninstrument)
        connection = await asyncpg.connect(url)
        stack.push_async_callback(connection.close)

        async def write(key: int) -> None:
            with use_session(new_request()):
                async with connection.transaction():
                    await connection.execute(upsert, str(key))

        async for done in _in_steps(write, writes, 1, report):
            rows, span = await connection.fetchrow(count)
            span_s = float(span or 0)
            report.rows.append(
                {"case": "postgres", "writes": done, "markers": rows, "span_s": span_s}
            )
            if not rows or span_s >= ROW_AGE_S_MAX:
                report.problems.append(f"postgres: {rows} markers, of the last {span_s:.1f} s")
    if time.monotonic() - began_s < 2 * ROW_AGE_S_MAX:
        report.problems.append("postgres: the run was too short to show a limit; raise --writes")


@contextmanager
def _short_lived_markers() -> Iterator[None]:
    usual = horizon.AGE_MS, horizon.STEP_MS, catalog.FRESH_S
    horizon.AGE_MS, horizon.STEP_MS = int(AGE_S * 1_000), int(STEP_S * 1_000)
    catalog.FRESH_S = FRESH_S
    try:
        yield
    finally:
        horizon.AGE_MS, horizon.STEP_MS, catalog.FRESH_S = usual
