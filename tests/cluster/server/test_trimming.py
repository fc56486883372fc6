"""A process returns the memory of a crowd while the crowd leaves, and does nothing otherwise."""

from __future__ import annotations

import asyncio
import os
import platform
import resource
import subprocess
import sys

import pytest

from chaos.benches.virtual_time import advance, in_virtual_time, turns
from rendezvous_raft.cluster.server.process.trimming import CROWD_MIN, trim_while_crowds_leave

CROWD = 4 * CROWD_MIN
pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")


@pytest.fixture
def crowd():
    """A list for descriptors that stand in for connections."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * CROWD), hard))
    descriptors = []
    yield descriptors
    for one in descriptors:
        os.close(one)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize("leaving_per_second", [CROWD, 100])
@in_virtual_time
async def test_trims_come_only_while_a_crowd_leaves(crowd, leaving_per_second):
    left_at_trims = []

    async def trim():
        left_at_trims.append(CROWD - len(crowd))

    task = asyncio.create_task(trim_while_crowds_leave(trim))
    await advance(5)
    crowd += [os.open(os.devnull, os.O_RDONLY) for _ in range(CROWD)]
    await advance(5)
    assert left_at_trims == []

    while crowd:
        for _ in range(min(len(crowd), leaving_per_second // 10)):
            os.close(crowd.pop(0))
        await advance(0.1)
    await advance(5)
    portions = [b - a for a, b in zip([0, *left_at_trims], [*left_at_trims, CROWD], strict=True)]
    assert max(portions) < 2 * CROWD_MIN

    trims, before = len(left_at_trims), turns()
    await advance(10)
    assert (len(left_at_trims), turns() - before < 30) == (trims, True)
    task.cancel()


PROGRAM = """
import asyncio, os
from rendezvous_raft.cluster.server import descriptors
from rendezvous_raft.cluster.server.process.trimming import with_trimming

def resident_bytes():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

async def serve():
    crowd = [(os.open(os.devnull, os.O_RDONLY), b"x" * 20_000) for _ in range(2_000)]
    await asyncio.sleep(0)
    full_bytes = resident_bytes()
    while len(crowd) > 10:  # the last ones keep glibc from shrinking the heap by itself
        os.close(crowd.pop(0)[0])
    while full_bytes - resident_bytes() < 30_000_000:
        await asyncio.sleep(0.01)
    return "returned"

descriptors.set_limit()
print(asyncio.run(with_trimming(serve())))
"""


def test_the_kernel_gets_the_memory_back():
    command = [sys.executable, "-c", PROGRAM]
    assert subprocess.check_output(command, text=True, timeout=50) == "returned\n"
