"""Kills a process at a system call and checks that its real files have all acknowledged data.

`strace` sends SIGKILL right before the n-th call of a kind. A recorded run provides the possible
calls. The test shows that the real file layer and the kernel behave like the simulated files of
`test_storage_crashes`. Only those can simulate a power loss. By default the test takes a sample of
the calls; `RENDEZVOUS_CRASH_POINTS=all` takes all.
"""

from __future__ import annotations

import collections
import os
import random
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from real_life import run_phases

from chaos.crash_points.lives import Life, Model, seeded_rng
from chaos.crash_points.memory_files import MemoryFiles
from chaos.crash_points.workload import exercise
from rendezvous_raft.cluster.replication.raft.log.files import RealFiles
from rendezvous_raft.cluster.replication.raft.tools.verify import verify_directory
from rendezvous_raft.cluster.replication.store import STORE

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("real_life.py")
CALLS = ("pwrite64", "fdatasync", "fsync", "rename", "unlink", "fallocate", "mkdir")
"""System calls with which Python changes or syncs files on Linux."""
EVERY_POINT = os.environ.get("RENDEZVOUS_CRASH_POINTS") == "all"
SAMPLE = 21
SECOND_KILL_WITHIN = 12
"""Approximate number of calls of one kind in a recovery."""


@dataclass(frozen=True)
class Result:
    """What a process printed before it was killed."""

    begun: int
    synced: int
    killed: bool


def run_killed(strace: str, directory: Path, call: str, nth: int, *more: str) -> Result:
    """Runs the program and kills it before the n-th call of a kind."""
    inject = f"inject={call}:signal=SIGKILL:when={nth}"
    # Without --seccomp-bpf: with it, strace 6.1 counts the calls but sends no signal.
    command = [strace, "-f", "-o", "/dev/null", "-e", f"trace={call}", "-e", inject]
    done = subprocess.run(
        [*command, sys.executable, "-B", str(PROGRAM), str(directory), *more],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        check=False,
    )
    numbers = collections.defaultdict(lambda: [0])
    for line in done.stdout.splitlines():
        kind, number = line.split()
        numbers[kind].append(int(number))
    return Result(max(numbers["b"]), max(numbers["s"]), killed=done.returncode == -9)


def recorded_points(strace: str, directory: Path) -> list[tuple[str, int]]:
    """Returns every call of a complete run: its kind, and its number among calls of that kind."""
    trace = directory.with_name("trace")
    command = [strace, "-f", "-s", "0", "-o", str(trace), "-e", f"trace={','.join(CALLS)}"]
    subprocess.run(
        [*command, sys.executable, "-B", str(PROGRAM), str(directory)],
        stdout=subprocess.DEVNULL,
        check=True,
    )
    counts: collections.Counter[str] = collections.Counter()
    points = []
    for line in trace.read_text().splitlines():
        call = line.split(maxsplit=1)[1].partition("(")[0]
        if call in CALLS:
            counts[call] += 1
            points.append((call, counts[call]))
    return points


def chosen(points: list[tuple[str, int]], rng: random.Random) -> list[tuple[str, int]]:
    if EVERY_POINT:
        return points
    first = [rng.choice([point for point in points if point[0] == call]) for call in CALLS]
    return [*first, *rng.sample(points, SAMPLE - len(first))]


async def check_next_life(directory: Path, model: Model) -> Life:
    """Runs `wal verify` on the files, then starts a process on them."""
    assert verify_directory(directory, STORE).is_sound
    life = Life(MemoryFiles(), model.fork(), disk=RealFiles(), directory=directory)
    life.open()
    return life


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="a matter of Linux's calls")
@pytest.mark.timeout(3600 if EVERY_POINT else 120)
@pytest.mark.long(reason="kills a process under strace at 21 points")
async def test_nothing_acknowledged_is_lost_by_a_real_kill(
    strace: str, tmp_path: Path, seed: int
) -> None:
    rng = seeded_rng(seed)
    files = MemoryFiles()
    whole = await run_phases(Model(), files, files, tmp_path / "memory")
    points = recorded_points(strace, tmp_path / "recorded")
    assert len(points) > 500
    assert {call for call, _ in points} == set(CALLS)
    kills = second_kills = acknowledged = 0
    for call, nth in chosen(points, rng):
        directory = tmp_path / "node"
        result = run_killed(strace, directory, call, nth)
        assert result.killed, f"{call} {nth} was not reached"
        kills += 1
        acknowledged += result.synced
        if not directory.exists():
            assert result.synced == 0
            continue
        last = result.begun + 1
        model = Model(whole.logs[:last], whole.terms[:last], result.synced)
        if (directory / "metadata").exists():
            again = rng.choice(("pwrite64", "fdatasync", "fsync", "rename", "unlink"))
            soon = rng.randrange(1, SECOND_KILL_WITHIN)
            second_kills += run_killed(strace, directory, again, soon, "--recover").killed
            life = await check_next_life(directory, model)
        else:
            life = Life(MemoryFiles(), model, disk=RealFiles(), directory=directory)
            life.open()
        await exercise(life)
        await life.close()
        after = await check_next_life(directory, life.model)
        await after.close()
        shutil.rmtree(directory)
    assert kills >= SAMPLE
    assert second_kills > 0
    assert acknowledged > kills  # most processes died after a first acknowledgement
