"""Reads the CPU time and the memory of processes from `/proc`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path


def family(pid: int) -> Iterator[int]:
    """Yields a process and all its descendants."""
    yield pid
    for child in _proc(pid, f"task/{pid}/children").split():
        yield from family(int(child))


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process with one thread, and of its children that have ended."""
    # `schedstat` begins with the time on a CPU. The slices are empty if the process has ended.
    own_ns = sum(map(int, _proc(pid, "schedstat").split()[:1]))
    # These are `cutime` and `cstime`, counted from the field after the name in parentheses.
    ended_ticks = sum(map(int, _proc(pid, "stat").rpartition(")")[2].split()[13:15]))
    return own_ns / 1e9 + ended_ticks / os.sysconf("SC_CLK_TCK")


def memory_mb(pid: int) -> float:
    """Returns the resident memory of a process, without mapped files."""
    return sum(map(int, _proc(pid, "status").partition("RssAnon:")[2].split()[:1])) / 1024


def _proc(pid: int, name: str) -> str:
    """Returns a file that describes a process. It is empty if the process has ended."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text(encoding="utf-8")
    except (FileNotFoundError, ProcessLookupError):
        return ""
