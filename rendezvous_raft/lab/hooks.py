"""Measures the latency that `/v1/fresh` and `/v1/wait` add to a request, with an idle replica.

The calls are those of a proxy, on connections that stay open: one at a time, or from a crowd.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp

from rendezvous_raft.base.settings.toml import to_toml
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.capacity import Announce
from rendezvous_raft.lab.local_cluster import SERVICE
from rendezvous_raft.lab.report import Panel, Report
from rendezvous_raft.lab.stores.sql import PostgresStore
from rendezvous_raft.operations.admin.load import Tally
from rendezvous_raft.protocol.hooks import REASON_HEADER
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.types import NoCheckpoint

REGION = "us"
QUERY = f"?service={SERVICE}&region={REGION}&timeout=30s"
START_S = 60.0
PAUSE_S = 0.01
"""Before each call, so that it finds all servers idle."""
STANDALONE_CALLS_MAX = 20
"""The node has no branch for these writes, so each call is slow."""
CROWD = 64
STATISTICS_S = 11.0
"""An idle connection of PostgreSQL reports its transactions after 10 s at most."""


async def measure_hooks(directory: Path, announce: Announce, *, calls: int) -> Report:
    """Calls each hook `calls` times. `/livez` shows the cost of HTTP alone."""
    setup = "PostgreSQL with a standby, neither syncing to the disk, one node and one monitor."
    columns = ("call", "callers", "count", "p50_ms", "p99_ms", "primary_statements_per_call")
    report = Report("Latency of the hooks", setup, columns)
    ids = IdFactory()
    async with AsyncExitStack() as stack:
        announce("Starting the servers")
        store = await stack.enter_async_context(PostgresStore(directory, one_way_s=0.0))
        grpc, node, monitor = await _start(stack, directory, store)
        client = await stack.enter_async_context(AsyncClient(grpc, region=REGION))
        http = await stack.enter_async_context(aiohttp.ClientSession())

        async def write(*, is_registered: bool) -> str:
            request_id, branch_id = ids.request_id(), ids.branch_id(SERVICE)
            fields = f"v=1;q={branch_id}"
            if is_registered:
                branch = await client.register_branch(
                    SERVICE, regions=[REGION], request_id=request_id, branch_id=branch_id
                )
                fields = f"v={branch.revision}"
            await store.write(branch_id, b"post", branch_id)
            await store.wait_visible(REGION, branch_id)
            return f"1;r={request_id};{fields};m=shop!{branch_id}"

        unused = [f"1;r={ids.request_id()}" for _ in range(calls + 1)]
        written = [await write(is_registered=True) for _ in unused]
        standalone = [await write(is_registered=False) for _ in unused[: STANDALONE_CALLS_MAX + 1]]
        wait, fresh = f"http://{node}/v1/wait{QUERY}", f"http://{monitor}/v1/fresh{QUERY}"
        statements = await _statements(store, http, fresh)
        for name, url, contexts, callers in (
            ("/livez", f"http://{node}/livez", unused, 1),
            ("/v1/fresh", fresh, unused, 1),
            ("/v1/wait, no write", wait, unused, 1),
            ("/v1/wait, a visible write", wait, written, 1),
            ("/v1/wait, a visible write, standalone writer", wait, standalone, 1),
            ("/v1/wait?fresh=false, a visible write", f"{wait}&fresh=false", written, 1),
            ("/v1/fresh, a crowd", fresh, unused, CROWD),
            ("/v1/wait, no write, a crowd", wait, unused, CROWD),
        ):
            announce(name)
            tally = Tally()
            await asyncio.gather(*(_call(http, url, contexts, tally) for _ in range(callers)))
            before, statements = statements, await _statements(store, http, fresh)
            each = (statements - before) / (callers * len(contexts))
            row = {"call": name, "callers": callers, "primary_statements_per_call": each}
            report.rows.append({**row, **tally.figures})
            report.problems += (f"{name}: {problem}" for problem in tally.problems)
    report.panels.append(Panel("Median", report.rows, "p50_ms", "{call}"))
    return report


async def _start(stack: AsyncExitStack, directory: Path, store: PostgresStore) -> list[str]:
    """Starts the node and the monitor. Returns the address for gRPC, and both for HTTP."""
    addresses = grpc, node, monitor = [f"{LOOPBACK}:{port}" for port in free_ports(3)]
    watch = {
        "service": SERVICE,
        "region": REGION,
        "checkpoint_url": store.url(store.writer_region),
        "probe": {"kind": "postgres", "endpoints": [store.url(REGION)]},
    }
    settings = directory / "monitor.toml"
    text = to_toml({"endpoints": [grpc], "http_address": monitor, "watch": [watch]})
    settings.write_text(text, encoding="utf-8")
    node_flags = ["--grpc-address", grpc, "--http-address", node, f"--data-dir={directory}/node"]
    for name, address, arguments in (
        ("node", node, ["server", "run", *node_flags]),
        ("monitor", monitor, ["monitor", "run", "-c", str(settings)]),
    ):
        process = NodeProcess(
            name=name,
            command=[sys.executable, "-m", "rendezvous_raft", *arguments],
            http_address=address,
            log_path=directory / f"{name}.log",
        )
        await process.start()
        stack.push_async_callback(process.stop)
        await process.wait_until_ready(time.monotonic() + START_S)
    return addresses


async def _call(
    http: aiohttp.ClientSession, url: str, contexts: Sequence[str], tally: Tally
) -> None:
    """Makes a call for each context. The latency of the first one, which connects, is left out."""
    for number, context in enumerate(contexts):
        await asyncio.sleep(PAUSE_S)
        with (tally if number else Tally()).timing():
            async with http.get(url, headers={CONTEXT_HEADER: context}) as response:
                await response.read()
        reason = response.headers.get(REASON_HEADER, NoCheckpoint.NOT_ASKED)
        if not response.ok or reason != NoCheckpoint.NOT_ASKED:
            status = f"no checkpoint ({reason})" if response.ok else f"status {response.status}"
            tally.errors[status] = tally.errors.get(status, 0) + 1


async def _statements(store: PostgresStore, http: aiohttp.ClientSession, fresh: str) -> int:
    """Returns the transactions of the primary so far. Each statement of a monitor is one.

    A connection reports its transactions only after it has used a table, which a position does not.
    So this calls the URL `fresh` after the pause, which makes the monitor review its servers.
    """
    await asyncio.sleep(STATISTICS_S)
    await _call(http, fresh, [""], Tally())
    return await store.transactions()
