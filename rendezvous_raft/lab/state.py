"""What a large state costs: its memory, the CPU time of the state machine, and a cluster's rate.

A *post* is a new request with one branch in two regions, and a close in each region.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.cluster.core import queries, snapshot
from rendezvous_raft.cluster.core.commands import (
    BeginPast,
    Close,
    CloseBranches,
    NewBranch,
    RegisterBranches,
    Scope,
)
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.devcluster.cluster import DevCluster
from rendezvous_raft.lab.capacity import FILL_OUTSTANDING, SETUP, Announce, Caller
from rendezvous_raft.lab.local_cluster import PATIENCE_S, REGIONS, SERVICE, local_cluster
from rendezvous_raft.lab.report import Panel, Report, Row, ratio
from rendezvous_raft.operations.admin.load import Tally, load_process
from rendezvous_raft.types import BranchId, BranchKind, CommandId, Region, RequestId, Service

SMALL_REQUESTS = 1_000
"""Open requests of the state that the large one is compared with."""
ROUNDS = 100
POSTS_PER_ROUND = 100
"""The states take turns in short rounds, so that other load on the machine slows all alike."""
OUTSTANDING = 256
AT_MS = 1_800_000_000_000


async def measure_state(
    directory: Path, announce: Announce, *, requests: int, seconds: float, cluster: bool
) -> Report:
    """Measures the state machine in this process, and with `cluster` also three nodes."""
    report = Report(
        "Memory of a request in the state",
        "Bytes of the Python objects for a request with one branch in two regions. The state also"
        " keeps the answer to each command for a minute.",
        ("request", "bytes", "with_answers"),
    )
    with _without_collector():
        for kind in ("open", "settled"):
            announce(f"the memory of {requests:,} {kind} requests")
            weighed = await weigh(requests, is_settled=kind == "settled")
            report.rows.append({"request": kind, **weighed})
        announce(f"the state machine with {requests:,} open requests")
        await _measure_machine(report, requests)
    report.panels = [Panel("", report.rows, "bytes", "{request}")]
    if cluster:
        report.setup += f" {SETUP}"
        async with local_cluster(directory) as nodes:
            await _measure_cluster(report, nodes, announce, requests=requests, seconds=seconds)
    return report


class Posts:
    """Applies posts to a state machine, with ids as long as those of the SDK."""

    def __init__(self, *, regions: int = 2, datastores: int = 1) -> None:
        self.machine = StateMachine()
        self._commands = 0
        names = [*REGIONS, *(f"region-{number}" for number in range(regions))][:regions]
        self._regions = tuple(map(Region, sorted(names)))
        self._services = [Service(f"{SERVICE}-{number}") for number in range(datastores)]
        self.machine.apply(BeginPast(self._command_id(), "1", AT_MS, AT_MS, 1))

    def registration(self) -> RegisterBranches:
        """Returns the command for a new request."""
        command_id = self._command_id()
        request_id = RequestId(f"01K{self._commands:023d}")
        branches = tuple(
            NewBranch(
                BranchId(f"{service}-{request_id}"),
                service,
                kind=BranchKind.REGIONAL,
                regions=self._regions,
            )
            for service in self._services
        )
        return RegisterBranches(command_id, request_id, branches, AT_MS + self._commands)

    def closes(self, registration: RegisterBranches) -> list[CloseBranches]:
        """Returns a command for each of the first two regions."""
        return [
            CloseBranches(
                self._command_id(),
                tuple(Close(new.branch_id, region) for new in registration.branches),
                AT_MS + self._commands,
            )
            for region in self._regions[:2]
        ]

    async def fill(self, count: int, *, is_settled: bool = False) -> None:
        """Adds so many requests."""
        for number in range(count):
            registration = self.registration()
            self.machine.apply(registration)
            for close in self.closes(registration) if is_settled else []:
                self.machine.apply(close)
            if not number % 10_000:
                await asyncio.sleep(0)  # lets a signal stop the benchmark

    def time_round(self, *, with_closes: bool) -> float:
        """Returns the CPU µs for a registration, or with the closes and the query of a wait."""
        registrations = [self.registration() for _ in range(POSTS_PER_ROUND)]
        closes = [one for new in registrations for one in self.closes(new) if with_closes]
        state, scope = self.machine.state, Scope(region=self._regions[0])
        began_s = time.thread_time()
        for registration in registrations:
            self.machine.apply(registration)
        for close in closes:
            self.machine.apply(close)
        for registration in registrations if with_closes else ():
            queries.status(state, state.requests[registration.request_id], scope)
        return (time.thread_time() - began_s) * 1e6 / POSTS_PER_ROUND

    def _command_id(self) -> CommandId:
        self._commands += 1
        return CommandId(self._commands.to_bytes(12))


async def weigh(count: int, *, is_settled: bool) -> dict[str, float]:
    """Returns the bytes for each of so many requests, after a minute and `with_answers`."""
    posts = Posts()
    await posts.fill(count, is_settled=is_settled)
    state = posts.machine.state
    seen = {id(state.answers)}
    without_answers = _bytes_below(state, seen)
    with_answers = without_answers + _bytes_below(state.answers, seen)
    return {"bytes": without_answers / count, "with_answers": with_answers / count}


def _bytes_below(root: object, seen: set[int]) -> int:
    """Returns the memory of an object and all that it refers to, but for what was `seen`."""
    total, pending = 0, [root]
    while pending:
        one = pending.pop()
        total += sys.getsizeof(one)
        # The collector does not name the keys of a dict if they are strings.
        for other in (*one, *one.values()) if type(one) is dict else gc.get_referents(one):
            if id(other) not in seen and not isinstance(other, type):
                seen.add(id(other))
                pending.append(other)
    return total


@contextmanager
def _without_collector() -> Iterator[None]:
    """Turns off the garbage collector, because that of a node skips the state."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


async def _measure_machine(report: Report, requests: int) -> None:
    small, large = Posts(), Posts()
    await small.fill(SMALL_REQUESTS)
    await large.fill(requests)
    report.tables["steps that block a node"] = await _time_pauses(large.machine)
    cases = {
        f"a post beside {SMALL_REQUESTS:,} open requests": (small, True),
        "a post in the large state": (large, True),
        "a registration in 1 region": (Posts(regions=1), False),
        "a registration in 100 regions": (Posts(regions=100), False),
        "a registration of 20 datastores": (Posts(regions=1, datastores=20), False),
    }
    rounds: dict[str, list[float]] = {name: [] for name in cases}
    for _ in range(ROUNDS):
        for name, (posts, with_closes) in cases.items():
            rounds[name].append(posts.time_round(with_closes=with_closes))
        await asyncio.sleep(0)
    cpu_us = {name: median(times) for name, times in rounds.items()}
    report.tables["the state machine"] = [{"case": k, "cpu_us": us} for k, us in cpu_us.items()]
    few, many, one_region, regions, datastores = cpu_us.values()
    report.ratios["state machine: large state / small state"] = ratio(few, many)
    report.ratios["state machine: 100 regions / 1 region"] = ratio(one_region, regions)
    report.ratios["state machine: 20 datastores / 1 datastore"] = ratio(one_region, datastores)


async def _time_pauses(machine: StateMachine) -> list[Row]:
    """Times the steps of a snapshot that a node cannot cut into slices."""
    rows: list[Row] = []

    @contextmanager
    def timed(step: str) -> Iterator[None]:
        began_s = time.thread_time()
        yield
        rows.append({"step": step, "cpu_ms": (time.thread_time() - began_s) * 1_000})

    with timed("copy the state at the start of a snapshot"):
        capture = snapshot.Capture(machine)
    loading = snapshot.Loading()
    for number, row in enumerate(capture.rows()):
        loading.add(row)
        if not number % 10_000:
            await asyncio.sleep(0)
    capture.close()
    with timed("rebuild the queues of a loaded snapshot"):
        loading.finish()
    with timed("free a state that a snapshot replaces"):
        del loading
    return rows


async def _measure_cluster(
    report: Report, cluster: DevCluster, announce: Announce, *, requests: int, seconds: float
) -> None:
    rows = report.tables["posts in a cluster"] = []
    endpoint = cluster.nodes[0].grpc_address
    async with (
        load_process(Caller, endpoints=endpoint) as caller,
        AsyncClient(endpoint, timeout=PATIENCE_S) as client,
    ):

        async def load(method: str, **amount: float) -> Tally:
            tally = Tally(**await caller.call(method, **amount))
            report.problems += tally.problems
            return tally

        first_term, filled = (await client.cluster_status()).term, 0
        for count in (min(SMALL_REQUESTS, requests), requests):
            announce(f"a cluster with {count:,} open requests")
            await load("register", count=count - filled, outstanding=FILL_OUTSTANDING)
            filled = count
            tally = await load("settle", seconds=seconds, outstanding=OUTSTANDING)
            rows.append({"open_requests": count, **tally.figures})
        announce("digests and snapshots")
        report.tables["writes meanwhile"] = [
            {"node": node.name, "task": task, **await _time_writes(client, node.grpc_address, ask)}
            for task, ask in (
                ("digest", AsyncClient.digest),
                ("snapshot", AsyncClient.take_snapshot),
            )
            for node in cluster.nodes
        ]
        elections = (await client.cluster_status()).term - first_term
    report.tables["the leader"] = [{"elections": elections}]
    report.ratios["cluster: large state / small state"] = ratio(rows[1]["per_s"], rows[0]["per_s"])


async def _time_writes(
    client: AsyncClient, address: str, ask: Callable[[AsyncClient], Awaitable[object]]
) -> Row:
    """Gives a node a long task, and writes until it is done. Returns the slowest write."""
    slowest_s, began_s = 0.0, time.monotonic()
    async with AsyncClient(address, timeout=20 * PATIENCE_S) as node:
        task = asyncio.ensure_future(ask(node))
        try:
            while not task.done():
                sent_s = time.monotonic()
                with client.request():
                    await client.register_branch(SERVICE, regions=REGIONS, monitored=False)
                slowest_s = max(slowest_s, time.monotonic() - sent_s)
            task.result()
        finally:
            task.cancel()
    return {"seconds": time.monotonic() - began_s, "slowest_write_ms": slowest_s * 1_000}
