"""The estimated memory of the state covers what Python really uses, also for hostile content."""

from __future__ import annotations

import gc
import json
import subprocess
import sys
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest

from rendezvous_raft.core import model
from rendezvous_raft.core.commands import Close, CloseBranches, NewBranch, RegisterBranches
from rendezvous_raft.core.machine import StateMachine
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.types import BranchId, BranchKind, CommandId, RequestId

MANY = tuple(sorted(f"region-{number}" for number in range(128)))
BRANCHES = 2_000


def ordinary(number: int) -> dict[str, object]:
    return {"service": "post-storage", "kind": BranchKind.REGIONAL, "regions": ("eu", "us")}


def wide(number: int) -> dict[str, object]:
    return {"service": "post-storage", "kind": BranchKind.REGIONAL, "regions": MANY}


def unique_names(number: int) -> dict[str, object]:
    return {name: f"{name}-{number}" for name in ("service", "tag", "zone")}


def unique_regions(number: int) -> dict[str, object]:
    regions = tuple(sorted(f"{number}.{region}" for region in range(30)))
    return {"service": "s", "kind": BranchKind.REGIONAL, "regions": regions}


CASES = {
    f"{content.__name__}-{per_request}-{'closed' if closed else 'open'}": (
        content,
        per_request,
        closed,
    )
    for content in (ordinary, wide, unique_names, unique_regions)
    for per_request, closed in ((1, False), (1, True), (20, True), (1_000, False), (1_000, True))
}


@pytest.fixture(scope="module")
def sizes() -> Any:
    """The estimated and the real size of each case, from a process without other threads."""
    output = subprocess.run([sys.executable, __file__], stdout=subprocess.PIPE, check=True).stdout
    return json.loads(output)


@pytest.mark.parametrize("case", CASES)
@pytest.mark.slow
@pytest.mark.xdist_group("sizes")  # so that only one worker measures them
def test_the_estimate_covers_the_real_memory(case: str, sizes: Any) -> None:
    """A node leaves more than half of its memory to other things, so a factor of two is enough."""
    estimated, real = sizes[case]
    assert estimated / 5 < real < estimated * 2


def measure(content: Callable[[int], dict[str, object]], per_request: int, closed: bool) -> Any:
    machine = StateMachine(StateLimits())
    gc.collect()
    tracemalloc.start()
    for first in range(0, BRANCHES, per_request):
        register(machine, first, per_request, content, closed=closed)
    gc.collect()
    real, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return machine.state.size_bytes, real


def register(
    machine: StateMachine,
    first: int,
    count: int,
    content: Callable[[int], dict[str, object]],
    *,
    closed: bool,
) -> None:
    """Registers a request with so many branches, and closes them if `closed`."""
    branches = tuple(
        NewBranch(BranchId(f"post-{number:026d}"), **content(number))  # type: ignore[arg-type]
        for number in range(first, first + count)
    )
    request_id, command_id = RequestId(f"request-{first:026d}"), f"{first}".encode()
    machine.apply(RegisterBranches(CommandId(b"r" + command_id), request_id, branches, 0))
    if closed:
        closes = tuple(Close(branch.branch_id, all_regions=True) for branch in branches)
        machine.apply(CloseBranches(CommandId(b"c" + command_id), closes, 0))
    assert len(machine.state.requests) == first // count + 1


if __name__ == "__main__":
    model.UNPACKED_MAX = 0
    json.dump({name: measure(*case) for name, case in CASES.items()}, sys.stdout)
