"""Reads Linux's control groups (v1 and v2), which limit the memory and CPU time of a process."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path


def cpu_quota(root: Path = Path("/")) -> float:
    """Returns how many cores this process may use. Infinite: it has no quota."""
    cores = math.inf
    for group in control_groups("cpu", root):
        quota, _, period = text_of(group / "cpu.max").partition(" ")
        quota = quota or text_of(group / "cpu.cfs_quota_us")
        if quota.isdigit() and (period := period or text_of(group / "cpu.cfs_period_us")):
            cores = min(cores, int(quota) / int(period))
    return cores


def control_groups(controller: str, root: Path) -> Iterator[Path]:
    """Yields the directories of the control groups around this process, from the inside out.

    In a container, the path of the group may only be valid outside. The limit of the container is
    then at the top of the mounted hierarchy.
    """
    for line in text_of(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            top = root / "sys/fs/cgroup"
        elif controller in controllers.split(","):
            top = root / "sys/fs/cgroup" / controller
        else:
            continue
        group = top / path.strip("/")
        yield from (one for one in (group, *group.parents) if one.is_relative_to(top))


def text_of(file: Path) -> str:
    """Returns the text of a file of the kernel. It is empty if the file cannot be read."""
    try:
        return file.read_text(encoding="utf-8").strip()
    except OSError:
        return ""
