"""The estimated memory of the state covers what Python really uses, also for hostile content."""

from __future__ import annotations

import gc
import json
import subprocess
import sys
import tracemalloc
from collections.abc import Callable
from itertools import islice, product
from typing import Any

import msgpack
import pytest

from rendezvous_raft.cluster.core import batches, model, snapshot
from rendezvous_raft.cluster.core.commands import (
    RUNS_VERSION,
    Close,
    CloseBranches,
    CloseRun,
    ExpireRequests,
    NewBranch,
    RegisterBranches,
)
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.runs import RUN_BRANCHES_MAX, RUN_MIN
from rendezvous_raft.cluster.replication.codec import decode_command, encode_command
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
SETTLED = {
    "ordinary": {},
    "restored": {"is_restored": True},
    "opened again": {"writes": 2, "closed": 1},
    "settled again": {"writes": 2, "closed": 2},
    "parents, restored": {"writes": 3, "closed": 3, "has_parents": True, "is_restored": True},
    "closed by a caller": {"caller": "shop"},
    "closed after a month": {"closed_at_ms": 30 * 86_400_000},
    "locators": {"content": lambda number: ordinary(number) | {"locator": b"%20d" % number}},
    "long ids": {"id_len": 120},
    "wide": {"content": wide},
    "beside tombstones": {"tombstones": 1_000},
    "unique names": {"content": lambda n: {k: v * 12 for k, v in unique_names(n).items()}},
}
"""The arguments of `measure_settled` for each case."""
RUNS = {
    "short runs": {"length": RUN_MIN},
    "long runs": {"length": 175},
    "long runs, restored": {"length": 175, "is_restored": True},
    "long runs of wide branches": {"length": 175, "content": wide},
    "long runs with many branches": {"length": 175, "writes": RUN_BRANCHES_MAX},
    "runs that fell into short ones": {"length": 175, "closed_together": RUN_MIN},
    "runs that fell into requests": {"length": 175, "closed_together": 1},
    "open short runs": {"length": RUN_MIN, "closed": False},
    "open long runs": {"length": 175, "closed": False},
}
"""The arguments of `measure_runs` for each case."""
THIN_RUNS = {
    "short runs, restored": {"length": RUN_MIN, "is_restored": True},
    "short runs of wide branches": {"length": RUN_MIN, "content": wide},
    "short runs with many branches": {"length": RUN_MIN, "writes": RUN_BRANCHES_MAX},
    "runs that have shrunk": {"length": 60, "kept": RUN_MIN},
}
"""Cases in which few members share the objects of a run, or the gaps in the tables."""
SETTLED_REQUESTS = 350
"""With so many entries, a dict has just grown."""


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
    assert estimated / 6 < real < estimated * 2


@pytest.mark.parametrize("case", SETTLED)
@pytest.mark.slow
@pytest.mark.xdist_group("sizes")
def test_a_request_that_has_settled_takes_no_more_than_it_counts(case: str, sizes: Any) -> None:
    estimated, real = sizes[case]
    assert estimated / 2 < real <= estimated


@pytest.mark.slow
@pytest.mark.xdist_group("sizes")
def test_an_ordinary_settled_request_counts_as_less_than_600_bytes(sizes: Any) -> None:
    """The memory in docs/planning.md follows from this."""
    assert sizes["ordinary"][0] / SETTLED_REQUESTS < 600


@pytest.mark.parametrize("case", RUNS)
@pytest.mark.slow
@pytest.mark.xdist_group("sizes")
def test_the_members_of_runs_take_no_more_than_they_count(case: str, sizes: Any) -> None:
    estimated, real = sizes[case]
    assert estimated / 6 < real <= estimated


@pytest.mark.parametrize("case", THIN_RUNS)
@pytest.mark.slow
@pytest.mark.xdist_group("sizes")
def test_the_shortest_runs_stay_within_the_factor_of_two(case: str, sizes: Any) -> None:
    estimated, real = sizes[case]
    assert estimated / 2 < real < estimated * 2


def measure_runs(
    *,
    length: int,
    content: Any = ordinary,
    writes: int = 1,
    closed: bool = True,
    closed_together: int = 0,
    kept: int = 0,
    caller: str = "",
    is_restored: bool = False,
) -> Any:
    """Registers runs, and closes them in each region. With `kept`, all other members expire."""
    machine, shape = StateMachine(), NewBranch("", **content(0))
    machine.state.version, step = RUNS_VERSION, closed_together or length

    def apply(command: Any) -> None:
        machine.apply(decode_command(encode_command(command)))
        machine.state.answers.forget(0, 1)

    def add_run(first: int) -> None:
        ids = tuple(f"{number:026d}" for number in range(first, first + length))
        for write in range(writes):
            column = tuple(f"{write}-{one}" for one in ids)
            apply(batches.of_run(b"", ids, column, (shape,), at_ms=0, caller=""))
            assert machine.state.requests.stored(ids[0]).request_ids == ids
            for start, region in product(range(0, length, step), shape.regions if closed else ()):
                closes = CloseRun(column[start : start + step], region)
                apply(CloseBranches(b"", closes, 1_000, caller))
        if kept:
            keep = (*islice(machine.state.requests, first // length * kept), *ids[:kept])
            apply(ExpireRequests(b"", 0, 0, 0, keep, length))

    gc.collect()
    tracemalloc.start()
    for number in range(SETTLED_REQUESTS // (kept or length)):
        add_run(number * length)
    if is_restored:
        machine = snapshot.load(msgpack.unpackb(msgpack.packb([*snapshot.rows(machine.state)])))
    gc.collect()
    real, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert SETTLED_REQUESTS - RUN_MIN < len(machine.state.requests) <= SETTLED_REQUESTS
    assert bool(machine.state.branches_open) != closed
    return machine.state.size_bytes, real


def measure_settled(
    *,
    content: Any = ordinary,
    writes: int = 1,
    closed: int = 1,
    has_parents: bool = False,
    is_restored: bool = False,
    caller: str = "",
    closed_at_ms: int = 1_000,
    id_len: int = 26,
    tombstones: int = 0,
) -> Any:
    """Writes to each request in turn, and closes the first writes. Leaves out the results."""
    machine = StateMachine()

    def apply(command: Any) -> None:
        machine.apply(decode_command(encode_command(command)))  # with strings of its own
        machine.state.answers.forget(0, 1)

    gc.collect()
    tracemalloc.start()
    for write in range(writes):
        for number in range(SETTLED_REQUESTS):
            request_id, fields = f"{number:0{id_len}d}", content(number)
            if has_parents and write:
                fields |= {"service": f"s{write}", "parent_branch_id": f"{write - 1}-{request_id}"}
            new = NewBranch(f"{write}-{request_id}", **fields)
            apply(RegisterBranches(b"", request_id, (new,), 0))
            if write < closed:
                closes = (Close(new.branch_id, all_regions=True),)
                apply(CloseBranches(b"", closes, closed_at_ms, caller))
    machine.state.expired_branches.add([*map(str, range(tombstones))], 0)
    if is_restored:
        machine = snapshot.load(msgpack.unpackb(msgpack.packb([*snapshot.rows(machine.state)])))
    gc.collect()
    real, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(machine.state.branches) == writes * SETTLED_REQUESTS
    return machine.state.size_bytes, real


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
    model.UNPACKED_BYTES_MAX = 0
    measured = {name: measure(*case) for name, case in CASES.items()}
    measured |= {name: measure_settled(**case) for name, case in SETTLED.items()}
    measured |= {name: measure_runs(**case) for name, case in (RUNS | THIN_RUNS).items()}
    json.dump(measured, sys.stdout)
