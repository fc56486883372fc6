"""What a cluster costs while nobody uses it: three nodes, and one monitor of a Redis server."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable
from pathlib import Path

from rendezvous_raft.devcluster.cluster import MonitorSettings
from rendezvous_raft.lab.local_cluster import REGIONS, SERVICE, cpu_seconds, local_cluster
from rendezvous_raft.lab.report import Panel, Report
from rendezvous_raft.lab.stores.redis import RedisServer

SETTLE_S = 5.0
"""After their start, the processes still load modules and write the first log entries."""


async def measure_idle(
    directory: Path, announce: Callable[[str], None], *, seconds: float
) -> Report:
    """Measures the CPU time and the wake-ups of each process."""
    report = Report(
        "An idle cluster",
        "Three new nodes and one monitor. CPU time is in percent of one core. A wake-up is a"
        " voluntary context switch of any thread.",
        ("process", "cpu_percent", "wake_ups_per_s"),
    )
    announce("idle")
    async with contextlib.AsyncExitStack() as stack:
        store = RedisServer(directory / "redis")
        stack.push_async_callback(store.kill)
        await store.start()
        probe = {"kind": "redis", "endpoints": [store.url]}
        monitor = MonitorSettings(service=SERVICE, region=REGIONS[0], probe=probe)
        cluster = await stack.enter_async_context(local_cluster(directory, monitor))
        names = [*(node.name for node in cluster.nodes), monitor.name]
        pids = {name: cluster.process(name).pid for name in names}
        await asyncio.sleep(min(SETTLE_S, seconds))
        before = {name: _used(pid) for name, pid in pids.items()}
        await asyncio.sleep(seconds)
        after = {name: _used(pid) for name, pid in pids.items()}
    for title, some in (*((name, [name]) for name in names), ("all", names)):
        cpu_s, wake_ups = (sum(after[one][at] - before[one][at] for one in some) for at in (0, 1))
        figures = {"cpu_percent": 100 * cpu_s / seconds, "wake_ups_per_s": wake_ups / seconds}
        report.rows.append({"process": title, **figures})
    report.panels = [Panel("CPU time", report.rows, "cpu_percent", "{process}")]
    return report


def _used(pid: int) -> tuple[float, int]:
    """Returns the CPU time of a process, and how often its threads have woken up."""
    wake_ups = 0
    for file in Path(f"/proc/{pid}/task").glob("*/status"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            wake_ups += sum(map(int, re.findall(r"\nvoluntary_\w+:\s*(\d+)", file.read_text())))
    return cpu_seconds(pid), wake_ups
