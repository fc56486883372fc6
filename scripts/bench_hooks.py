#!/usr/bin/env python3
"""Measures the latency that `/v1/fresh` and `/v1/wait` add to a request, with an idle replica.

    python scripts/bench_hooks.py

Starts PostgreSQL with a standby, a node and a monitor, each as a process on this machine. Calls the
hooks as a proxy does: one call at a time, on a connection that stays open. `/livez` shows the cost
of HTTP alone. The servers of PostgreSQL do not sync to the disk.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp

from rendezvous_raft import AsyncClient
from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.sql import PostgresStore
from rendezvous_raft.protocol.ids import IdFactory

SERVICE, REGION = "posts", "us"
QUERY = f"?service={SERVICE}&region={REGION}&timeout=30s"
START_S = 60.0
PAUSE_S = 0.01
"""Before each call, so that it finds all servers idle."""
PROGRAM = (sys.executable, "-m", "rendezvous_raft")


async def start(stack: AsyncExitStack, directory: Path, store: PostgresStore) -> list[str]:
    """Starts the node and the monitor. Returns the address for gRPC, and both for HTTP."""
    addresses = grpc, node, monitor = [f"{LOOPBACK}:{port}" for port in free_ports(3)]
    settings = directory / "monitor.toml"
    settings.write_text(
        f'endpoints = ["{grpc}"]\nhttp_address = "{monitor}"\n'
        f'[[watch]]\nservice = "{SERVICE}"\nregion = "{REGION}"\n'
        f"checkpoint_url = {json.dumps(store.url(store.writer_region))}\n"
        f'probe = {{ kind = "postgres", endpoints = [{json.dumps(store.url(REGION))}] }}\n'
    )
    node_flags = ["--grpc-address", grpc, "--http-address", node, f"--data-dir={directory}/node"]
    for name, address, arguments in (
        ("node", node, ["server", "run", *node_flags]),
        ("monitor", monitor, ["monitor", "run", "-c", str(settings)]),
    ):
        process = NodeProcess(
            name=name,
            command=[*PROGRAM, *arguments],
            http_address=address,
            log_path=directory / f"{name}.log",
        )
        await process.start()
        stack.push_async_callback(process.stop)
        await process.wait_until_ready(time.monotonic() + START_S)
    return addresses


async def report(http: aiohttp.ClientSession, name: str, url: str, contexts: list[str]) -> None:
    """Makes a call for each context, and prints the latencies. The first call only connects."""
    latencies_ms = []
    for context in contexts:
        await asyncio.sleep(PAUSE_S)
        began_s = time.perf_counter()
        async with http.get(url, headers={CONTEXT_HEADER: context}) as response:
            body = await response.text()
        latencies_ms.append((time.perf_counter() - began_s) * 1_000)
        if not response.ok:
            raise SystemExit(f"{name}: {response.status} {body}")
    cuts = statistics.quantiles(latencies_ms[1:], n=100, method="inclusive")
    print(f"{name:<46}{len(contexts) - 1:>6}{cuts[49]:>10.2f}{cuts[98]:>10.2f}")


async def run(calls: int, directory: Path) -> None:
    """Prints the table."""
    ids = IdFactory()
    async with AsyncExitStack() as stack:
        store = await stack.enter_async_context(PostgresStore(directory, one_way_s=0.0))
        grpc, node, monitor = await start(stack, directory, store)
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
        standalone = [await write(is_registered=False) for _ in range(21)]
        wait = f"http://{node}/v1/wait{QUERY}"
        print(f"{'':<46}{'calls':>6}{'p50 ms':>10}{'p99 ms':>10}")
        await report(http, "/livez", f"http://{node}/livez", unused)
        await report(http, "/v1/fresh", f"http://{monitor}/v1/fresh{QUERY}", unused)
        await report(http, "/v1/wait, no write", wait, unused)
        await report(http, "/v1/wait, a visible write", wait, written)
        await report(http, "/v1/wait, a visible write, standalone writer", wait, standalone)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=300, help="for each line  [default: 300]")
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch).chmod(0o711)  # PostgreSQL runs as another user than root
        asyncio.run(run(max(2, parser.parse_args().calls), Path(scratch)))
