#!/usr/bin/env python3
"""Shows that the markers of instrumented writes stay small without an operator.

    python scripts/bench_markers.py
    python scripts/bench_markers.py --writes 20000 postgres

Each write is a request of its own, on a real server. Redis gets a key for each concurrent writer
and each ten minutes. The rows in PostgreSQL are the writes of the last seconds.

Redis: the exit status is 1 if the markers take 1 MB or more. `cluster` adds the stream for the
monitors. Its node is the test kit's, in this process.

PostgreSQL: markers are deleted after an hour. **This script shortens that to seconds**, within its
process. The exit status is 1 if the table has a marker that should have been deleted.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg
import redis

from rendezvous_raft.context import use_session
from rendezvous_raft.instrument import Rule, confirm_writes
from rendezvous_raft.instrument.arrivals import new_request
from rendezvous_raft.instrument.redis import RedisInstrumentor
from rendezvous_raft.instrument.sql import PostgresInstrumentor, catalog
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.lab.stores.sql import PostgresStore
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import MARKER_PREFIX, MARKER_TABLE
from rendezvous_raft.testing import TestServer

CASES = ("pool", "connections", "pool-cluster", "connections-cluster", "postgres")
RULE = Rule(service="posts", regions=["eu"])
REPORTS = 5
"""Lines for each case."""
KEYS = 1_000
"""The application overwrites these, so that its own data stays small."""
THREADS = 8
REDIS_BYTES_MAX = 1_000_000
AGE_S, STEP_S, FRESH_S = 2.0, 0.5, 0.5
"""In place of an hour, five minutes and a minute."""
ROW_AGE_S_MAX = 3 * (AGE_S + STEP_S + FRESH_S)
"""A generous bound, because a busy machine delays the writer that deletes."""


def write_in_steps(write: Callable[[int], object], writes: int, threads: int) -> Iterator[int]:
    """Makes each write in a new request. Pauses `REPORTS` times, and yields the number so far."""

    def requests(numbers: range) -> None:
        for number in numbers:
            # With a cluster, unconfirmed registrations would pile up.
            with use_session(new_request()), confirm_writes():
                write(number % KEYS)

    with ThreadPoolExecutor(threads) as pool:
        for step in range(REPORTS):
            first, end = (writes * part // REPORTS for part in (step, step + 1))
            list(pool.map(requests, [range(first + n, end, threads) for n in range(threads)]))
            yield end


def measure_redis(url: str, case: str, writes: int) -> bool:
    """Prints the memory of the markers. Returns whether it has stayed below the limit."""
    with ExitStack() as stack:
        store = stack.enter_context(redis.Redis.from_url(url))
        clients: dict[str, object] = {"standalone": True}
        if case.endswith("cluster"):
            server = stack.enter_context(TestServer())
            clients = {"client": server.client("eu"), "async_client": server.async_client("eu")}
        stack.callback(RedisInstrumentor([RULE], **clients).instrument().uninstrument)

        def write(number: int) -> None:
            store.set(f"post:{number}", "text")
            if case.startswith("connections"):
                store.connection_pool.disconnect(inuse_connections=False)

        sizes = []
        for done in write_in_steps(write, writes, THREADS):
            keys = set(store.scan_iter(MARKER_PREFIX + "*", count=KEYS))
            sizes.append(sum(store.memory_usage(key, samples=0) or 0 for key in keys))
            opened = store.info("stats")["total_connections_received"]
            figures = f"{opened:9,} connections{len(keys):5} keys{sizes[-1]:9,} bytes"
            print(f"redis, {case:20}{done:9,} writes{figures}", flush=True)
        return min(sizes) > 0 and max(sizes) < REDIS_BYTES_MAX


def measure_postgres(url: str, writes: int) -> bool:
    """Prints the rows of the markers. Returns whether all of them were recent."""
    horizon.AGE_MS, horizon.STEP_MS = int(AGE_S * 1_000), int(STEP_S * 1_000)
    catalog.FRESH_S = FRESH_S
    print(f"postgres: markers are deleted after {AGE_S:g} s here, instead of after an hour")
    count = (
        "SELECT count(*), extract(epoch FROM max(written_at) - min(written_at))"  # noqa: S608
        f" FROM {MARKER_TABLE} WHERE branch_id LIKE '{RULE.service}-%'"
    )
    instrumentor = PostgresInstrumentor([RULE], standalone=True).instrument()
    with closing(psycopg.connect(url, autocommit=True)) as connection:

        def write(number: int) -> None:
            with connection.transaction():
                connection.execute(
                    "INSERT INTO posts VALUES (%s, '') ON CONFLICT (id) DO UPDATE SET body = ''",
                    [str(number)],
                )

        spans_s, began_s = [], time.monotonic()
        for done in write_in_steps(write, writes, 1):
            ((rows, span_s),) = connection.execute(count).fetchall()
            spans_s.append(float(span_s))
            figures = f"{rows:9,} rows, of the last {span_s:.1f} s"
            print(f"{'postgres':27}{done:9,} writes{figures}", flush=True)
    instrumentor.uninstrument()
    if is_short := time.monotonic() - began_s < 2 * ROW_AGE_S_MAX:
        print("postgres: the run was too short to show a limit; raise --writes")
    return not is_short and max(spans_s) < ROW_AGE_S_MAX


async def measure(case: str, writes: int) -> bool:
    """Runs one case on a new server."""
    with TemporaryDirectory() as directory:
        if case == "postgres":
            async with PostgresStore(Path(directory), one_way_s=0.0) as store:
                return await asyncio.to_thread(measure_postgres, store.url("eu"), writes)
        server = RedisServer(Path(directory))
        await server.start()
        try:
            return await asyncio.to_thread(measure_redis, server.url, case, writes)
        finally:
            await server.kill()


def main() -> int:
    """Runs the cases of the command line. Returns the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", help=f"some of {', '.join(CASES)}; default: all")
    parser.add_argument("--writes", type=int, default=200_000, help="of each case")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"there is no case {min(unknown)!r}; choose among {', '.join(CASES)}")
    if options.writes < REPORTS:
        parser.error(f"--writes must be at least {REPORTS}")
    # In the order of CASES: that of PostgreSQL shortens the horizon, so it must be the last.
    chosen = [case for case in CASES if case in (options.cases or CASES)]
    failed = [case for case in chosen if not asyncio.run(measure(case, options.writes))]
    if failed:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
