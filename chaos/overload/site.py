"""Runs durable nodes under CPU quotas, and offers them requests.

The quotas make the nodes so slow that this process can overload them, and that two cores can run
several shards. A request registers a branch at the leader. Two monitors close the branch, and a
reader waits for it at a follower.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from chaos.running.nodes import READY_TIMEOUT_S, Nodes
from rendezvous_raft import AsyncClient, BranchSpec
from rendezvous_raft.devcluster.cluster import (
    ClusterSettings,
    DevCluster,
    node_command,
)
from rendezvous_raft.devcluster.shards import running_shards
from rendezvous_raft.devcluster.topology import DevNode, RegionLatencies
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.lab import local_cluster as lab
from rendezvous_raft.lab.local_cluster import NO_DISTANCE, NODE_REGIONS, REGIONS, SERVICE
from rendezvous_raft.lab.quotas import SLOW_TIMERS, Quotas, quotas
from rendezvous_raft.monitor import close_visible_branches

GOOD_S, PROMPT_S = 5.0, 1.0
"""A request is *good* if it succeeds within the first time, and *prompt* within the second."""
FAILURE_PAUSE_S = 0.2
"""A failed request stays outstanding for so long, or a refusal would cause a flood."""
TICK_S = 0.005
GOOD = "good"


class Site:
    """The nodes of all shards, and their monitors. In each shard, the node in `eu` leads."""

    def __init__(self, shards: Sequence[DevCluster], stack: AsyncExitStack, limits: Quotas) -> None:
        self.stack, self.nodes, self.quotas = stack, Nodes(shards[0]), limits
        self.processes = {n.name: one.process(n.name) for one in shards for n in one.nodes}
        self._shed_by_pid: dict[int, float] = {}
        stack.push_async_callback(self.nodes.close)

    async def client(self, region: str, endpoint: str = "") -> AsyncClient:
        """Returns a new client of the region's node, or of `endpoint`. It fails over to `ap`."""
        own, other, spare = self.nodes.endpoints(region)
        client = AsyncClient(endpoint or [own, spare, other], region=region, timeout=GOOD_S)
        return await self.stack.enter_async_context(client)

    def limit(self, name: str, cores: float) -> None:
        """Gives a node this share of one core."""
        self.quotas.limit(name, self.processes[name].pid, cores)

    async def shed(self) -> int:
        """Returns how many registrations the nodes have shed. Call it before you kill a node."""
        for process in self.processes.values():
            if process.running:
                page = await lab.metrics_of([process.http_address])
                count = lab.total(page, "rendezvous_registrations_shed_total")
                self._shed_by_pid[process.pid] = count
        return round(sum(self._shed_by_pid.values()))

    def cpu_seconds(self) -> dict[str, float]:
        """Returns the CPU time of each node."""
        return {name: lab.cpu_seconds(process.pid) for name, process in self.processes.items()}

    async def term(self) -> int:
        """Returns the term of the home shard."""
        return (await self.nodes.leader())[1]


@asynccontextmanager
async def slow_site(
    cores: float,
    *,
    shards: int = 1,
    latencies: RegionLatencies = NO_DISTANCE,
) -> AsyncIterator[Site]:
    """Runs three new nodes for each shard, each with this share of a core.

    This process has monitors that find every write at once.
    """
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="overload-")))
        limits = stack.enter_context(quotas(directory.name))
        settings = ClusterSettings(
            node_count=3,
            regions=NODE_REGIONS,
            data_dir=directory,
            latencies=latencies,
            ready_timeout_s=READY_TIMEOUT_S,
        )
        home = DevCluster(settings, report=lambda _event: None, command=_hooked)
        await stack.enter_async_context(home)
        starting = running_shards(home, shards, report=lambda _event: None, command=_hooked)
        clusters = list((await stack.enter_async_context(starting)).values())
        site = Site(clusters, stack, limits)
        for cluster in clusters:
            await lab.let_lead(cluster, NODE_REGIONS[0])
        for region in REGIONS:
            closing = close_visible_branches(await site.client(region), SERVICE, _all_visible)
            stack.push_async_callback(cancel, [asyncio.create_task(closing)])
        for name, process in site.processes.items():
            site.limit(name, cores)
            stack.callback(process.kill)  # a graceful shutdown would take long
        yield site


class Ended(NamedTuple):
    """One request. Its outcome is `GOOD`, `late`, or the name of an error."""

    began_s: float
    ended_s: float
    outcome: str


class Load:
    """Offers requests, and keeps their outcomes. The writers take turns."""

    def __init__(self, site: Site, writers: Sequence[AsyncClient], reader: AsyncClient) -> None:
        self.branches = 1
        """The number of branches in each request."""
        self.ended: list[Ended] = []
        self.behind_s = 0.0
        """The longest delay of a request's start. A long one means that the machine is too busy."""
        self._writers, self._reader = itertools.cycle(writers), reader
        self._running: set[asyncio.Task[None]] = set()
        site.stack.push_async_callback(cancel, self._running)

    def begin(self, due_s: float) -> None:
        """Begins one request, whose duration counts from `due_s`."""
        self._running.add(task := asyncio.create_task(self._request(due_s)))
        task.add_done_callback(self._running.discard)

    async def offer(self, rate: float, seconds: float) -> None:
        """Begins requests at a fixed rate, however long the earlier ones take."""
        began_s = time.monotonic()
        for number in range(math.ceil(rate * seconds)):
            due_s = began_s + number / rate
            if (ahead_s := due_s - time.monotonic()) > 0:
                await asyncio.sleep(max(ahead_s, TICK_S))
            self.behind_s = max(self.behind_s, time.monotonic() - due_s)
            self.begin(due_s)
        await asyncio.sleep(began_s + seconds - time.monotonic())

    async def capacity(self, outstanding: int, seconds: float) -> float:
        """Returns the good requests per second with so many outstanding, after a warm-up."""
        began_s = time.monotonic() + seconds / 4
        while (now_s := time.monotonic()) < began_s + seconds:
            for _ in range(outstanding - len(self._running)):
                self.begin(now_s)
            await asyncio.sleep(TICK_S)
        await self.finish()
        return self.outcomes(began_s, began_s + seconds)[GOOD] / seconds

    async def recovery_s(self, rate: float, patience_s: int) -> float:
        """Offers a rate, and returns the time until 95 % are prompt for three seconds in a row."""
        began_s, in_a_row = time.monotonic(), 0
        offering = asyncio.create_task(self.offer(rate, patience_s + 3 + PROMPT_S))
        try:
            for second in range(patience_s + 3):
                from_s = began_s + second
                await asyncio.sleep(from_s + 1 + PROMPT_S - time.monotonic())
                prompt = sum(
                    one.outcome == GOOD and one.ended_s - one.began_s <= PROMPT_S
                    for one in self.ended
                    if from_s <= one.began_s < from_s + 1
                )
                in_a_row = in_a_row + 1 if prompt >= math.floor(0.95 * rate) else 0
                if in_a_row == 3:
                    return second - 2
        finally:
            await cancel([offering])
        return math.inf

    async def finish(self) -> None:
        """Blocks until all requests have ended."""
        await asyncio.gather(*self._running)

    def outcomes(self, from_s: float = 0, to_s: float = math.inf) -> Counter[str]:
        """Counts the requests that have ended in this time, by their outcome."""
        return Counter(one.outcome for one in self.ended if from_s <= one.ended_s < to_s)

    async def _request(self, due_s: float) -> None:
        writer = next(self._writers)
        try:
            with writer.request():
                await self._write(writer)
                left_s = max(TICK_S, due_s + GOOD_S - time.monotonic())
                waited = await self._reader.wait_request(service=SERVICE, timeout=left_s)
            outcome = "late" if waited.timed_out or time.monotonic() > due_s + GOOD_S else GOOD
        except RendezvousError as error:
            outcome = type(error).__name__
        self.ended.append(Ended(due_s, time.monotonic(), outcome))
        if outcome != GOOD:
            await asyncio.sleep(FAILURE_PAUSE_S)

    def _write(self, writer: AsyncClient) -> Awaitable[object]:
        if self.branches == 1:
            return writer.register_branch(SERVICE, regions=REGIONS)
        return writer.register_branches([BranchSpec(SERVICE, regions=REGIONS)] * self.branches)


def _hooked(node: DevNode, config_path: Path) -> Sequence[str]:
    """Returns the command of a node whose disk can be slowed down."""
    timers = json.dumps(SLOW_TIMERS)
    variables = f"PYTHONPATH={Path(__file__).parents[2]}", f"RENDEZVOUS_TIMERS={timers}"
    arguments = node_command(node, config_path)[3:]
    return "env", *variables, sys.executable, "-m", "chaos.running.hooks", *arguments


async def _all_visible(branch_ids: Sequence[str]) -> Sequence[str]:
    return branch_ids


async def cancel(tasks: Collection[asyncio.Task[None]]) -> None:
    """Cancels tasks, and blocks until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
