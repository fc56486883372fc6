from __future__ import annotations

import asyncio
import json
import math

import pytest

from rendezvous_raft.lab.capacity import EmptyServer
from rendezvous_raft.lab.local_cluster import total
from rendezvous_raft.lab.report import Report
from rendezvous_raft.operations.admin import load
from rendezvous_raft.operations.admin.figures import cell
from rendezvous_raft.operations.admin.load import Tally, drive, load_process


async def test_callers_keep_their_number_of_calls_in_progress() -> None:
    running, seen = 0, []

    async def call() -> None:
        nonlocal running
        running += 1
        seen.append(running)
        await asyncio.sleep(0)
        running -= 1

    tally = await drive(call, count=50, outstanding=8)
    assert (len(tally.latencies_ms), max(seen), tally.errors) == (50, 8, {})


async def test_a_rate_does_not_wait_for_answers() -> None:
    all_started = asyncio.Barrier(20)
    tally = await drive(all_started.wait, rate=2_000, seconds=0.01)
    assert len(tally.latencies_ms) == 20


async def test_a_rate_begins_all_calls_that_are_due_in_one_turn_of_the_loop():
    events = []

    async def call():
        events.append("began")
        await asyncio.sleep(0)
        events.append("ended")

    await drive(call, rate=1e12, count=50)
    assert events == ["began"] * 50 + ["ended"] * 50


async def test_a_rate_counts_what_it_cannot_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load, "IN_FLIGHT_MAX", 0)
    tally = await drive(asyncio.Event().wait, rate=1_000, count=3)
    assert tally.errors == {"TooManyInFlight": 3}


async def test_failed_calls_are_no_throughput() -> None:
    async def call() -> None:
        raise KeyError

    tally = await drive(call, count=4, outstanding=4)
    assert (tally.figures["per_s"], tally.problems) == (0, ["4 failed with KeyError"])
    assert cell(tally.figures["p50_ms"]) == ""
    json.dumps(Report("", "", (), [tally.figures]).fields(), allow_nan=False)


def test_processes_are_merged_call_by_call() -> None:
    merged = Tally.merge(
        [
            {"seconds": 1.0, "latencies_ms": [1.0, 1.0, 1.0], "errors": {"A": 1}},
            {"seconds": 2.0, "latencies_ms": [9.0], "errors": {"A": 2}},
        ]
    )
    assert (merged.figures["per_s"], merged.figures["mean_ms"], merged.errors) == (2, 3, {"A": 3})
    assert math.isnan(Tally().each(1))


def test_a_total_has_only_its_own_metric() -> None:
    metrics = 'a{m="x"} 1\na{m="y"} 2e0\na_b 4\nb_a 8\n# a 16'
    assert (total(metrics, "a"), total(metrics, "a", 'm="(?!x)')) == (3, 2)


@pytest.mark.slow
async def test_a_load_process_reports_errors_and_ends_with_its_parent() -> None:
    async with load_process(EmptyServer) as child:
        with pytest.raises(ChildProcessError, match="AttributeError"):
            await child.call("missing")
        child._process.stdin.close()
        assert await child._process.wait() == 0
        with pytest.raises(ChildProcessError, match="has ended"):
            await child.call("listen")


async def test_a_call_with_several_tasks_is_counted_by_its_first_error():
    async def call():
        raise ExceptionGroup("tasks", [ExceptionGroup("inner", [KeyError()]), ValueError()])

    assert (await drive(call, count=1)).problems == ["1 failed with KeyError"]
