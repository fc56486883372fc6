"""The workload `backlog`: the cluster returns to many clients that have queued registrations.

The clients run in child processes, each as `python -m chaos.workloads.backlog ENDPOINTS`.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from chaos.faults.processes import kill
from chaos.running import history
from chaos.running.nodes import READY_TIMEOUT_S, Nodes, NotRecovered
from chaos.running.stage import NODES, Fault, Stage, Turn, Void
from rendezvous_raft.client import AsyncClient, Client
from rendezvous_raft.devcluster.node_process import fetch_page
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.lab.local_cluster import total
from rendezvous_raft.shims.tracking import WriteTracker

PROCESSES, CLIENTS_PER_PROCESS, WRITES_PER_CLIENT = 8, 8, 1_000
QUEUED = PROCESSES * CLIENTS_PER_PROCESS * WRITES_PER_CLIENT
CALL_PAUSE_S = 0.1
POLL_S = 1.0


class BacklogWorkload:
    """See `Workload`. All its load belongs to its one fault."""

    @property
    def faults(self) -> Sequence[Fault]:
        """See `Workload.faults`."""
        text = f"all nodes are down while clients queue {QUEUED:,} registrations"
        return (Fault("queue-backlog", text, _queue_backlog, NODES),)

    async def start(self, stage: Stage, rng: random.Random) -> None:
        """Does nothing."""

    async def drain(self) -> None:
        """Does nothing."""

    async def read_back(self) -> None:
        """Does nothing: the fault has counted the registrations."""

    async def close(self) -> None:
        """Does nothing: the fault ends its processes."""


async def _queue_backlog(turn: Turn) -> str:
    """Kills all nodes, lets clients queue registrations, and starts the nodes again.

    While the queues drain, one caller in each region counts how many of its own calls fail.
    """
    # `outcomes` counts the calls by whether they succeeded.
    nodes, outcomes = turn.stage.nodes, Counter[bool]()
    expected = await _open_branches(nodes) + QUEUED
    has_arrived = asyncio.Event()

    async def call(region: str) -> None:
        async with AsyncClient(nodes.endpoints(region)) as client:
            while not has_arrived.is_set():
                try:
                    await client.register_request()
                    outcomes[True] += 1
                except RendezvousError:
                    outcomes[False] += 1
                await asyncio.sleep(CALL_PAUSE_S)

    turn.begin("all nodes")
    await kill(nodes, nodes.names)
    async with AsyncExitStack() as stack:
        try:
            await _fill_queues(turn.stage, stack)
        finally:
            await nodes.start(nodes.names)
        _, first_term = await nodes.leader()
        began_s = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for region in nodes.regions.values():
                group.create_task(call(region))
            await _wait_for_branches(nodes, expected)
            has_arrived.set()
    terms = (await nodes.leader())[1] - first_term
    turn.stage.history.record(
        history.Recovered(calls=outcomes.total(), failed=outcomes[False], terms=terms)
    )
    return f"{QUEUED} queued registrations arrived within {time.monotonic() - began_s:.0f} s"


async def _fill_queues(stage: Stage, stack: AsyncExitStack) -> None:
    """Starts the clients, and returns when they have queued all writes. `stack` ends them."""
    regions, outputs = list(stage.nodes.regions.values()), []
    log = stack.enter_context((stage.directory / "backlog.log").open("a"))
    for number in range(PROCESSES):
        endpoints = ",".join(stage.nodes.endpoints(regions[number % len(regions)]))
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "chaos.workloads.backlog", endpoints),
            cwd=Path(__file__).parents[2],
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=log,
        )
        stack.push_async_callback(_end, process)
        outputs.append(process.stdout)
    for output in outputs:
        if output is None or not await output.readline():
            raise Void("a client has ended; see backlog.log")


async def _end(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


async def _wait_for_branches(nodes: Nodes, expected: int) -> None:
    """Blocks until the cluster has all branches. Fails if their number stops growing."""
    most, grown_s = 0, time.monotonic()
    while most < expected:
        await asyncio.sleep(POLL_S)
        if (count := await _open_branches(nodes)) > most:
            most, grown_s = count, time.monotonic()
        elif time.monotonic() - grown_s > READY_TIMEOUT_S:
            raise NotRecovered(f"{expected - most} queued registrations did not arrive")


async def _open_branches(nodes: Nodes) -> int:
    """Returns the count of the first node, or 0 if that node is too busy to answer."""
    try:
        _, page = await fetch_page(nodes.cluster.nodes[0].http_address, "/metrics")
    except OSError:
        return 0
    return int(total(page, "rendezvous_branches_open"))


def main() -> None:
    """Tracks writes as a shim does, prints a line, and lives until its input closes."""
    for client in [Client(sys.argv[1]) for _ in range(CLIENTS_PER_PROCESS)]:
        tracker = WriteTracker(client, "backlog", regions=["eu"])
        for _ in range(WRITES_PER_CLIENT):
            with client.request(), tracker.track(lambda _: False):
                pass
    print("queued", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
