"""Measures the CPU time of each server for a whole request, with our nodes and with etcd.

Every member applies every change, so the busiest server limits a cluster. Its CPU time shows the
capacity for each core even on a machine that cannot saturate the servers. The speed of a machine
varies, so both systems run at the same time. `callers.py` has their loads.
"""

from __future__ import annotations

import asyncio
import math
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from rendezvous_raft.lab.callers import ETCD, KINDS, OURS, Load, Monitors
from rendezvous_raft.lab.capacity import SETUP, Announce
from rendezvous_raft.lab.etcd import etcd_cluster
from rendezvous_raft.lab.local_cluster import cpu_seconds, local_cluster, metrics_of, total
from rendezvous_raft.lab.quotas import SLOW_TIMERS, quotas
from rendezvous_raft.lab.report import Panel, Report, Row, ratio
from rendezvous_raft.operations.admin.load import LoadProcess, Tally, load_process

SERVERS = ("leader", "reader", "third")
"""The writers call the first server, and the readers the second."""
KEPT_S = 3
"""After this time, settled requests expire, and etcd compacts its history."""
WARM_UP_S = 2.0 * KEPT_S
"""From then on, old data leaves as fast as new data arrives."""
IDLE_S = 2.0
"""How long the servers are measured without a load."""
_COUNTERS: dict[str, dict[str, tuple[str, ...]]] = {
    OURS: {
        "entries": ("rendezvous_raft_commit_index",),
        "dropped": ("rendezvous_requests_expired_total",),
        "unary_reads": ("rendezvous_grpc_server_started_total", "WaitRequest|DescribeRequest"),
    },
    ETCD: {
        "entries": ("etcd_server_proposals_committed_total",),
        "dropped": ("etcd_debugging_mvcc_db_compaction_keys_total",),
    },
}
"""Metrics of the readers' server, each with a pattern for its labels."""


async def measure_callers(
    directory: Path,
    announce: Announce,
    *,
    kinds: Sequence[str],
    seconds: float,
    runs: int,
    etcd: bool,
    rate: float | None = None,
    cores: float | None = None,
) -> Report:
    """Measures each kind of callers so many times, each time with new servers.

    Args:
        directory: Where the servers keep their data.
        announce: Tells the user what is being measured.
        kinds: Names in `KINDS`.
        seconds: The length of a run, without its warm-up.
        runs: The number of runs of each kind.
        etcd: Whether etcd runs too.
        rate: Requests per second. None: that of the kind. Infinite: as many as the servers take.
        cores: The CPU quota of each server, which the load then saturates. None: no quota.
    """
    report = Report(
        "Whole requests",
        f"{SETUP} A request is a registration at the leader, two closes, and a read at a follower."
        f" Old data leaves after {KEPT_S} s. CPU times are in µs per request, less those of an idle"
        " server. Per core: the requests that the busiest server handles in a second of CPU time."
        f" Figures are medians of the runs ({runs})."
        + (f" Each server has a quota of {cores:g} cores." if cores else ""),
        ("callers", "system", "per_s", *(f"{one}_us" for one in SERVERS), "per_core", "worst"),
    )
    systems = (OURS, ETCD) if etcd else (OURS,)
    for kind in kinds:
        found: list[Sequence[Row]] = []
        for run in range(1, runs + 1):
            announce(f"{kind}, run {run} of {runs}")
            offered = math.inf if cores else rate or KINDS[kind].rate
            async with AsyncExitStack() as stack:
                sites = [await _start(stack, directory, one, kind, cores) for one in systems]
                found.append(await _measure(sites, offered, seconds, report))
        summarize(report, kind, found)
    report.panels = [Panel("requests per core", report.rows, "per_core", "{callers}, {system}")]
    return report


def summarize(report: Report, kind: str, runs: Sequence[Sequence[Row]]) -> None:
    """Adds the medians and the worst run. Each run has our row, and then perhaps that of etcd.

    A ratio compares the rows of one run, because only these had the same machine.
    """
    for rows in zip(*runs, strict=True):
        figures = {key: [row[key] for row in rows] for key in rows[0] if key != "system"}
        report.rows.append(
            {"callers": kind, "system": rows[0]["system"]}
            | {key: _of_all(statistics.median, values) for key, values in figures.items()}
            | {"worst": _of_all(min, figures["per_core"])}
            | {"per_core_by_run": dict(enumerate(figures["per_core"], start=1))}
        )
    if ratios := [ratio(ours["per_core"], one["per_core"]) for ours, *rest in runs for one in rest]:
        name = f"{kind}: ours to etcd for each core"
        report.ratios[f"{name}, median"] = _of_all(statistics.median, ratios)
        report.ratios[f"{name}, worst"] = _of_all(min, ratios)


def _of_all(choose: Callable[[Sequence[float]], float], values: Sequence[float]) -> float:
    """Chooses among the figures of all runs. If one run has no figure, neither has the result."""
    return math.nan if any(map(math.isnan, values)) else choose(values)


@dataclass(frozen=True, slots=True)
class _Site:
    """The running servers, monitors and callers of one system."""

    name: str
    system: str
    servers: Mapping[str, int]
    """The process id for each of `SERVERS`."""
    metrics_address: str
    monitors: LoadProcess
    load: LoadProcess

    def cpu_seconds(self) -> dict[str, float]:
        pids = {**self.servers, "monitors": self.monitors.pid, "load": self.load.pid}
        return {part: cpu_seconds(pid) for part, pid in pids.items()}

    async def counters(self) -> dict[str, float]:
        page = await metrics_of([self.metrics_address])
        return {name: total(page, *metric) for name, metric in _COUNTERS[self.system].items()}

    async def send(self, rate: float, seconds: float, report: Report) -> Tally:
        if rate == math.inf:
            tally = Tally(**await self.load.call("saturate", seconds=seconds))
        else:
            tally = Tally(**await self.load.call("offer", rate=rate, seconds=seconds))
        await self.monitors.call("check")
        report.problems += (f"{self.name}: {problem}" for problem in tally.problems)
        return tally


async def _start(
    stack: AsyncExitStack, directory: Path, system: str, kind: str, cores: float | None
) -> _Site:
    own = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
    limits = stack.enter_context(quotas(f"bench-{system}")) if cores else None
    if system == OURS:
        settings = {"limits": {"settled_ttl_ms": KEPT_S * 1_000}, "timers": SLOW_TIMERS}
        cluster = await stack.enter_async_context(local_cluster(own, node_settings=settings))
        pids = {node.grpc_address: cluster.process(node.name).pid for node in cluster.nodes}
        metrics_address = cluster.nodes[1].http_address
        for node in cluster.nodes:
            stack.callback(cluster.process(node.name).kill)  # under a quota, a shutdown takes long
    else:
        pids = await stack.enter_async_context(etcd_cluster(own, kept_s=KEPT_S))
        metrics_address = list(pids)[1]
    where = {"system": system, "kind": kind, "addresses": list(pids)[:2]}
    monitors = await stack.enter_async_context(load_process(Monitors, **where))
    load = await stack.enter_async_context(load_process(Load, **where))
    servers = dict(zip(SERVERS, pids.values(), strict=True))
    if limits and cores:
        for name, pid in servers.items():
            limits.limit(name, pid, cores)
    return _Site(f"{kind}, {system}", system, servers, metrics_address, monitors, load)


async def _measure(
    sites: Sequence[_Site], rate: float, seconds: float, report: Report
) -> Sequence[Row]:
    """Returns a row for each site. All sites go through each phase together."""

    async def idle_cores(site: _Site) -> float:
        before, began_s = site.cpu_seconds(), time.monotonic()
        await asyncio.sleep(IDLE_S)
        after = site.cpu_seconds()
        # The median leaves out a server that is still busy with its start.
        used_s = statistics.median(after[name] - before[name] for name in SERVERS)
        return used_s / (time.monotonic() - began_s)

    async def run(site: _Site, idle: float) -> Row:
        counted, before = await site.counters(), site.cpu_seconds()
        tally = await site.send(rate, seconds, report)
        used_s = {part: now - before[part] for part, now in site.cpu_seconds().items()}
        busiest_cores = max(used_s[name] for name in SERVERS) / tally.seconds
        used_s |= {name: used_s[name] - idle * tally.seconds for name in SERVERS}
        return (
            {"system": site.system, **tally.figures, "cores": busiest_cores, "idle_cores": idle}
            | {f"{part}_us": tally.each(one) * 1e6 for part, one in used_s.items()}
            | {"per_core": ratio(1, tally.each(max(used_s[name] for name in SERVERS)))}
            | {key: tally.each(now - counted[key]) for key, now in (await site.counters()).items()}
        )

    idle = await asyncio.gather(*map(idle_cores, sites))
    await asyncio.gather(*(site.send(rate, WARM_UP_S, report) for site in sites))
    return await asyncio.gather(*map(run, sites, idle))
