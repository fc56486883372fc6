"""Measures latency and failover with a member in each of three regions, also for etcd.

The first region leads, and each caller uses the member of its own region. The links between the
members run in this process, so the callers run in another one.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import grpc

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import DevCluster
from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.lab.capacity import SETUP, Announce, varied_branch
from rendezvous_raft.lab.etcd import EtcdClient, etcd_call, etcd_members
from rendezvous_raft.lab.local_cluster import (
    NODE_REGIONS,
    SERVICE,
    agreed_leader,
    let_lead,
    local_cluster,
    restart,
    until,
)
from rendezvous_raft.lab.report import Panel, Report, ratio
from rendezvous_raft.operations.admin.load import LoadProcess, Tally, drive, load_process
from rendezvous_raft.types import Consistency

OURS, ETCD = "rendezvous", "etcd"
CALLS = ("write", "linearizable read")
RTT_MS_MAX = 1_000
"""With longer round trips, an election can outlast the time that a cluster has for its start."""
LOAD_BEFORE_FAULT_S = 2.0
FAILOVER_S_MAX = 120.0
"""Allows for several elections between distant regions. It is also the timeout of each call."""
_Call = Callable[[], Awaitable[object]]


class Members(Protocol):
    """The running members of either system, in the order of `NODE_REGIONS`."""

    @property
    def pids(self) -> dict[str, int]:
        """The process id of each member, by its address for clients."""

    async def leader(self) -> int:
        """Blocks until the members agree on a leader, and returns its place."""

    async def let_first_lead(self) -> None:
        """Moves the leadership to the first member."""

    async def restart_first(self) -> None:
        """Kills the first member if it still exists, and starts it again."""


async def measure_latency(
    directory: Path,
    announce: Announce,
    *,
    latencies: RegionLatencies,
    outstanding: Sequence[int],
    seconds: float,
    etcd: bool,
) -> Report:
    """Measures writes and linearizable reads, in all regions at the same time."""
    columns = ("system", "call", "outstanding", "region", "per_s", "p50_ms", "p99_ms")
    report = Report("Latency in each region", _setup(latencies), columns)
    label = "{call} in {region}, {outstanding} outstanding"
    for system in [OURS, ETCD] if etcd else [OURS]:
        async with _running(system, directory, latencies) as (members, callers):
            for call, count in itertools.product(CALLS, outstanding):
                announce(name := f"{system}, {call}, {count} outstanding")
                await members.let_first_lead()
                answers = await callers.call("send", call=call, outstanding=count, seconds=seconds)
                for region, answer in zip(NODE_REGIONS, answers, strict=True):
                    tally = Tally(**answer)
                    load = {"system": system, "call": call, "outstanding": count, "region": region}
                    report.rows.append(load | tally.figures)
                    report.problems += (f"{name}, {region}: {one}" for one in tally.problems)
                if await members.leader() != 0:
                    report.problems.append(f"{name}: the leader changed; use an idle machine")
    _compare(report, label, "p50_ms")
    report.panels = [
        Panel(call, rows, "p50_ms", "{system}, {region}, {outstanding} outstanding")
        for call in CALLS
        if (rows := [row for row in report.rows if row["call"] == call])
    ]
    return report


async def measure_failover(
    directory: Path,
    announce: Announce,
    *,
    latencies: RegionLatencies,
    kills: int,
    rate: int,
    freeze: bool,
    etcd: bool,
) -> Report:
    """Kills or freezes the leader under load, again and again. It leads again before each fault."""
    fault = signal.SIGSTOP if freeze else signal.SIGKILL
    report = Report(
        "Failover",
        f"{_setup(latencies)} Both other regions start {rate} writes per second. The time from a"
        f" {fault.name} of the leader until each of them has completed a write that began later.",
        ("system", "count", "best_ms", "p50_ms", "mean_ms", "worst_ms"),
    )
    points: list[dict[str, object]] = []
    for system in [OURS, ETCD] if etcd else [OURS]:
        all_ms: list[float] = []
        async with _running(system, directory, latencies) as (members, callers):
            for number in range(1, kills + 1):
                announce(f"{system}, {fault.name} {number} of {kills}")
                if number > 1:
                    await members.restart_first()
                await until(partial(_leads_under_load, members, callers, rate), "no leader stayed")
                leader_pid, *_ = members.pids.values()
                tally = Tally(**await callers.call("fail", pid=leader_pid, fault=fault))
                all_ms += tally.latencies_ms
                points.append({"system": system, "fault": number, "ms": all_ms[-1]})
                # The SDK promises to outlast a failover. The plain calls to etcd are not retried.
                report.problems += tally.problems if system == OURS else ()
        figures = Tally(latencies_ms=all_ms).figures
        report.rows.append({"system": system, **figures, "best_ms": min(all_ms), "all_ms": all_ms})
    _compare(report, "median", "p50_ms")
    _compare(report, "worst", "worst_ms")
    report.panels = [Panel("", points, "ms", "{system}", "fault")]
    return report


class Callers:
    """A caller in each region, in a load process."""

    def __init__(self, *, system: str, addresses: Sequence[str]) -> None:
        kind = _SdkCaller if system == OURS else _EtcdCaller
        self._callers = [kind(address) for address in addresses]
        self._loads: list[asyncio.Task[Tally]] = []
        self._outage = Outage(())

    async def send(self, *, call: str, **load: Any) -> list[Tally]:
        """Repeats one of `CALLS` in all regions, and returns a tally for each."""
        reads = await asyncio.gather(*(caller.prepare_read() for caller in self._callers))
        calls = [caller.write for caller in self._callers] if call == "write" else reads
        return await asyncio.gather(*(drive(one, **load) for one in calls))

    async def begin_load(self, *, rate: int) -> None:
        """Lets the followers' regions write until `fail` ends, and returns once they have begun."""
        if not self._loads:
            self._outage = Outage(writes := [caller.write for caller in self._callers[1:]])
            self._loads = [
                asyncio.create_task(drive(partial(self._outage.attempt, write), rate=rate))
                for write in writes
            ]
        await asyncio.sleep(LOAD_BEFORE_FAULT_S)

    async def fail(self, *, pid: int, fault: int) -> Tally:
        """Sends a signal to the leader. Returns the failover time, and the errors of the load."""
        os.kill(pid, fault)
        try:
            seconds = await self._outage.measure()
        finally:
            if fault == signal.SIGSTOP:
                os.kill(pid, signal.SIGKILL)
            for load in self._loads:
                load.cancel()
            await asyncio.wait(self._loads)
            self._loads = []
        return Tally(latencies_ms=[seconds * 1_000], errors=dict(self._outage.errors))


class Outage:
    """Times a fault, until each region has completed a write that began after the fault.

    An earlier write proves nothing, because the old leader's answer may still be on its way.
    """

    def __init__(self, writes: Sequence[_Call]) -> None:
        self.errors: Counter[str] = Counter()
        self._recovered = {write: asyncio.Event() for write in writes}
        self._began_s = math.inf

    async def attempt(self, write: _Call) -> None:
        """Makes one write of a region, and notes its result."""
        is_after_fault = time.monotonic() >= self._began_s
        try:
            await write()
        except (RendezvousError, grpc.RpcError) as error:
            self.errors[type(error).__name__] += 1
        else:
            if is_after_fault:
                self._recovered[write].set()

    async def measure(self) -> float:
        """Blocks from the fault until all regions have recovered, and returns the seconds."""
        self._began_s = time.monotonic()
        try:
            async with asyncio.timeout(FAILOVER_S_MAX):
                for recovered in self._recovered.values():
                    await recovered.wait()
        except TimeoutError:
            raise TimeoutError(f"a region could not write for {FAILOVER_S_MAX:g} s") from None
        return time.monotonic() - self._began_s


def _setup(latencies: RegionLatencies) -> str:
    trips = ", ".join(f"{pair} {ms:g} ms" for pair, ms in latencies.as_table().items())
    return (
        f"{SETUP} Emulated round trips: {trips or 'none'}. The leader is in {NODE_REGIONS[0]}, and"
        " callers use the member of their region."
    )


@asynccontextmanager
async def _running(
    system: str, directory: Path, latencies: RegionLatencies
) -> AsyncIterator[tuple[Members, LoadProcess]]:
    start = _nodes if system == OURS else etcd_members
    async with (
        start(directory, latencies) as members,
        load_process(Callers, system=system, addresses=list(members.pids)) as callers,
    ):
        yield members, callers


async def _leads_under_load(members: Members, callers: LoadProcess, rate: int) -> bool:
    """Starts the load. Returns False if the fault would hit a follower, and so cause no pause."""
    await members.let_first_lead()
    await callers.call("begin_load", rate=rate)
    return await members.leader() == 0


def _compare(report: Report, label: str, figure: str) -> None:
    """Adds how many times faster than etcd the nodes were, if etcd has run."""
    of_etcd = [row for row in report.rows if row["system"] == ETCD]
    for ours, theirs in zip(report.rows, of_etcd, strict=False):
        name = f"{label.format_map(ours)}: our speed to etcd's"
        report.ratios[name] = ratio(theirs[figure], ours[figure])


@asynccontextmanager
async def _nodes(directory: Path, latencies: RegionLatencies) -> AsyncIterator[Members]:
    async with local_cluster(directory, latencies=latencies) as cluster:
        yield _Nodes(cluster)


class _Nodes:
    """Our cluster as `Members`."""

    def __init__(self, cluster: DevCluster) -> None:
        self._cluster = cluster

    @property
    def pids(self) -> dict[str, int]:
        cluster = self._cluster
        return {node.grpc_address: cluster.process(node.name).pid for node in cluster.nodes}

    async def leader(self) -> int:
        return self._cluster.nodes.index(await agreed_leader(self._cluster))

    async def let_first_lead(self) -> None:
        await let_lead(self._cluster, self._cluster.nodes[0].region)

    async def restart_first(self) -> None:
        await restart(self._cluster.process(self._cluster.nodes[0].name))


class _SdkCaller:
    """A write registers a new request. A read is a linearizable wait that finds nothing open."""

    def __init__(self, address: str) -> None:
        self._client = AsyncClient(address, timeout=FAILOVER_S_MAX)

    async def write(self) -> None:
        with self._client.request():
            await self._client.register_branch(**varied_branch())

    async def prepare_read(self) -> _Call:
        client, region = self._client, NODE_REGIONS[0]
        with client.request():
            branch = await client.register_branch(SERVICE, regions=[region], monitored=False)
            await client.close_branch(branch.branch_id, region)
        return partial(
            client.wait_request,
            branch.request_id,
            service=SERVICE,
            region=region,
            consistency=Consistency.LINEARIZABLE,
            timeout=FAILOVER_S_MAX,
            on_timeout="raise",
        )


class _EtcdCaller:
    """A write is a Put, and a read is a linearizable Range of its key."""

    def __init__(self, address: str) -> None:
        self._channel = EtcdClient(address).channel
        self.write = self._call(*etcd_call(reads=False))

    async def prepare_read(self) -> _Call:
        await self.write()
        return self._call(*etcd_call(reads=True, is_local=False))

    def _call(self, path: str, body: bytes) -> _Call:
        method: Any = self._channel.unary_unary(path)
        return partial(method, body, timeout=FAILOVER_S_MAX)
