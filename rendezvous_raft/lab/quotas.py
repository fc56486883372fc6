"""Gives servers a share of a core, so that a small machine can saturate them. Needs cgroup v1."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup/cpu")
PERIOD_US = 20_000
"""A node that has used its quota pauses for the rest of this period."""
RTT_MS = 200
"""The nodes have Raft's timers for this round trip, because a slow node misses those of a LAN."""
SLOW_TIMERS = {"profile": "wan", "rtt_max_ms": RTT_MS}


class NoQuota(Exception):
    """This machine does not let the process limit the CPU time of others."""


def check_quotas() -> None:
    """Raises `NoQuota` unless this process can create control groups with CPU quotas."""
    if not os.access(CGROUPS / "cpu.cfs_quota_us", os.W_OK):
        raise NoQuota(
            f"cannot limit the CPU time of the nodes, so nothing was started: {CGROUPS} is missing"
            " or read-only. Run this command as root, on Linux with cgroup v1"
        )


class Quotas:
    """Limits the CPU time of processes. Each gets a child of one control group."""

    def __init__(self, group: Path) -> None:
        self._group = group

    def limit(self, name: str, pid: int, cores: float) -> None:
        """Gives a process this share of one core."""
        group = self._group / name
        group.mkdir(exist_ok=True)
        period_us = max(PERIOD_US, math.ceil(1_000 / cores))  # Linux accepts no quota below 1 ms
        (group / "cpu.cfs_period_us").write_text(str(period_us))
        (group / "cpu.cfs_quota_us").write_text(str(round(cores * period_us)))
        (group / "cgroup.procs").write_text(str(pid))


@contextmanager
def quotas(name: str) -> Iterator[Quotas]:
    """Provides quotas in a new control group. Its processes must end before the block."""
    group = CGROUPS / f"{name}-{os.getpid()}"
    group.mkdir()
    try:
        (group / "cpu.shares").write_text("100000")  # other programs must not take the quotas
        yield Quotas(group)
    finally:
        for one in (*filter(Path.is_dir, group.iterdir()), group):
            one.rmdir()
