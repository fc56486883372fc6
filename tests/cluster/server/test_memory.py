"""The memory that the state may take: a share of what the smallest limit leaves."""

from __future__ import annotations

import resource
import subprocess
import sys
from pathlib import Path

import pytest

from rendezvous_raft.cluster.server.process.control_groups import cpu_quota
from rendezvous_raft.cluster.server.process.memory import (
    ADDRESSES_RESERVED,
    STATE_SHARE,
    room_for_state,
)

MB = 1 << 20
GROUP = "/pods/node"


def machine(root: Path, groups: str, limits: dict[str, str]) -> Path:
    """Writes what Linux shows of a process without memory of its own and of its control groups."""
    files = {"proc/self/statm": "0 0 0", "proc/self/cgroup": groups, **limits}
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")
    return root


@pytest.mark.parametrize(
    ("groups", "limits"),
    [
        (f"0::{GROUP}", {"sys/fs/cgroup/pods/node/memory.max": f"{100 * MB}"}),
        (
            f"0::{GROUP}",
            {
                "sys/fs/cgroup/pods/memory.max": f"{100 * MB}",
                "sys/fs/cgroup/pods/node/memory.max": f"{300 * MB}",
            },
        ),
        (f"0::{GROUP}", {"sys/fs/cgroup/memory.max": f"{100 * MB}"}),
        (
            f"5:cpu:/\n4:memory:{GROUP}\n0::/",
            {"sys/fs/cgroup/memory/pods/node/memory.limit_in_bytes": f"{100 * MB}"},
        ),
        (f"4:memory:{GROUP}", {"sys/fs/cgroup/memory/memory.limit_in_bytes": f"{100 * MB}"}),
    ],
    ids=["version 2", "a group around it", "in a container", "version 1", "version 1, container"],
)
def test_the_smallest_limit_of_the_control_groups_counts(
    tmp_path: Path, groups: str, limits: dict[str, str]
) -> None:
    assert room_for_state(machine(tmp_path, groups, limits)) == int(100 * MB * STATE_SHARE)


def test_a_group_without_a_limit_leaves_the_physical_memory(tmp_path: Path) -> None:
    free = room_for_state(machine(tmp_path / "free", "", {}))
    unlimited = {"sys/fs/cgroup/pods/node/memory.max": "max"}
    assert room_for_state(machine(tmp_path, f"0::{GROUP}", unlimited)) == free > 0


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_the_limit_of_the_address_space_counts(tmp_path: Path) -> None:
    program = (
        "import resource; from pathlib import Path;"
        "from rendezvous_raft.cluster.server.process.memory import room_for_state;"
        f"resource.setrlimit(resource.RLIMIT_AS, ({1024 * MB}, {1024 * MB}));"
        f"print(room_for_state(Path({str(machine(tmp_path, '', {}))!r})))"
    )
    answer = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert int(answer.stdout) == int((1024 * MB - ADDRESSES_RESERVED) * STATE_SHARE)


def test_what_the_process_uses_already_does_not_count_as_free(tmp_path: Path) -> None:
    root = machine(tmp_path, f"0::{GROUP}", {"sys/fs/cgroup/pods/node/memory.max": f"{100 * MB}"})
    pages = 30 * MB // resource.getpagesize()
    (root / "proc/self/statm").write_text(f"{pages} {pages} 0\n")
    assert room_for_state(root) == int(70 * MB * STATE_SHARE)


def test_a_node_does_not_start_without_memory_for_data(tmp_path: Path) -> None:
    root = machine(tmp_path, f"0::{GROUP}", {"sys/fs/cgroup/pods/node/memory.max": f"{50 * MB}"})
    with pytest.raises(OSError, match="50 MB are left for data, and a node needs 64 MB"):
        room_for_state(root)


@pytest.mark.parametrize(
    ("groups", "limits", "cores"),
    [
        (f"0::{GROUP}", {"pods/cpu.max": "50000 100000", "pods/node/cpu.max": "max 100000"}, 0.5),
        (
            f"3:cpu,cpuacct:{GROUP}\n0::/",
            {"cpu/cpu.cfs_quota_us": "2000", "cpu/cpu.cfs_period_us": "20000"},
            0.1,
        ),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "1000"}, float("inf")),
        ("", {}, float("inf")),
    ],
)
def test_the_smallest_cpu_quota_counts(tmp_path, groups, limits, cores):
    files = {f"sys/fs/cgroup/{name}": text for name, text in limits.items()}
    assert cpu_quota(machine(tmp_path, groups, files)) == cores
