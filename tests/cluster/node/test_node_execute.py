"""Registrations on a stream have no task. They must end like those that have one."""

from __future__ import annotations

import asyncio
import math
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import structlog
from node_bench import NodeBench

from chaos.benches.virtual_time import settle
from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.core.commands import CloseBranches, RegisterBranches, RegisterRequest
from rendezvous_raft.cluster.server.api.drain import DrainSignal
from rendezvous_raft.cluster.server.api.failures import FailureReporter
from rendezvous_raft.cluster.server.api.metadata_service import rpcs
from rendezvous_raft.cluster.server.api.rpcs import Call
from rendezvous_raft.protocol.slices import STEPS_MAX


def registration(sequence, branch_id="", service="post", **fields):
    branch = {"branch_id": branch_id or f"b{sequence}", "service": service, "regions": ["eu"]}
    request = {"request_id": "r1", "branch": branch}
    return pb.ExecuteItem(sequence=sequence, register_branch=request, **fields)


def close(sequence, branch_id, **fields):
    request = {"close": {"branch_id": branch_id, "region": "eu"}}
    return pb.ExecuteItem(sequence=sequence, close_branch=request, **fields)


def wait(sequence):
    return pb.ExecuteItem(sequence=sequence, wait_request={"request_id": "r1", "min_revision": 1})


@asynccontextmanager
async def stream_to(bench: NodeBench):
    """Gives `send`, and the results by their sequence."""
    batches, results = asyncio.Queue(), {}

    async def read():
        while True:
            yield await batches.get()

    async def write(response):
        results.update({result.sequence: result for result in response.results})

    async def send(*items, **fields):
        batches.put_nowait(pb.ExecuteRequest(items=items, **fields))
        await settle()

    reporter = FailureReporter(status=bench.node.status, logger=structlog.get_logger())
    execute = rpcs(bench.node, reporter=reporter, drain=DrainSignal())["Execute"].method
    context = SimpleNamespace(write=write, invocation_metadata=tuple)
    serving = asyncio.create_task(execute(read(), Call(context, math.inf, bench.ids)))
    try:
        yield send, results
    finally:
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)


async def test_a_batch_of_registrations_starts_no_task(bench: NodeBench) -> None:
    bench.engine.holding = True
    async with stream_to(bench) as (send, results):
        await settle()
        tasks = len(asyncio.all_tasks())
        await send(*map(registration, range(50)))
        assert (len(bench.engine.proposals), len(asyncio.all_tasks())) == (1, tasks)
        bench.engine.commit()
        await settle()
    assert [results[i].register_branch.branch_id for i in range(50)] == [f"b{i}" for i in range(50)]
    bench.nothing_is_left()


async def test_writes_are_proposed_in_the_order_of_their_items(bench: NodeBench) -> None:
    request = pb.ExecuteItem(sequence=1, register_request={"request_id": "r1"})
    async with stream_to(bench) as (send, results):
        await send(request, registration(2), close(3, "b2"), registration(4))
    kinds = [RegisterRequest, RegisterBranches, CloseBranches, RegisterBranches]
    assert list(map(type, bench.engine.proposed)) == kinds
    assert results[1].register_request.created
    assert results[3].close_branch.closed


@pytest.mark.parametrize("per_message", [1, 2, 60])
async def test_a_backlog_of_mixed_calls_begins_in_order_within_a_few_turns(bench, per_message):
    items = []
    for first in range(1, 61, 3):
        items += registration(first), close(first + 1, f"b{first}"), wait(first + 2)
    async with stream_to(bench) as (send, results):
        messages = [items[at : at + per_message] for at in range(0, len(items), per_message)]
        sending = asyncio.gather(*(send(*message) for message in messages))
        for _ in range(5):
            await asyncio.sleep(0)
        proposed = list(map(type, bench.engine.proposed))
        await sending
    assert proposed == [RegisterBranches, CloseBranches] * 20
    assert [result.failure.code for result in results.values()] == [""] * 60


@pytest.mark.parametrize(("calls", "branches"), [(20, 1), (1, 20)])
async def test_a_backlog_leaves_turns_for_heartbeats(bench, calls, branches):
    bench.engine.machine.state.version = 6  # one command for each message
    request = {"branches": [{"service": "post", "regions": ["eu"]}] * branches}
    items = [pb.ExecuteItem(sequence=n, register_branches=request) for n in range(30 * calls)]
    messages_per_turn = []
    async with stream_to(bench) as (send, _):
        sending = asyncio.gather(*(send(*items[first::30]) for first in range(30)))
        while not sending.done():
            await asyncio.sleep(0)
            messages_per_turn.append(len(bench.engine.proposed) - sum(messages_per_turn))
    assert sum(messages_per_turn) == 30
    assert max(messages_per_turn) <= math.ceil(STEPS_MAX / 20)


async def test_calls_that_are_cancelled_within_a_backlog_leave_nothing_behind(bench):
    async with stream_to(bench) as (send, results):
        await send(registration(1), registration(2))
        backlog = send(close(3, "b1"), registration(4), wait(5), close(6, "b2"), registration(7))
        await asyncio.gather(backlog, send(cancelled=[4, 5, 6]))
        assert sorted(results) == [1, 2, 3, 7]
        assert list(bench.engine.machine.state.branches) == ["b1", "b2", "b7"]
        bench.nothing_is_left()


async def test_a_hurry_within_a_backlog_follows_the_writes_before_it(bench, monkeypatch):
    hurried = []
    monkeypatch.setattr(bench.engine, "hurry", lambda: hurried.append(len(bench.engine.proposed)))
    async with stream_to(bench) as (send, _):
        delayed = send(close(1, "b0", may_delay=True), registration(2, may_delay=True))
        await asyncio.gather(delayed, send(hurry=True))
    assert hurried == [2]


@pytest.mark.parametrize(
    ("version", "faults", "expected"),
    [
        (6, 0, ["", "", "conflict", "invalid", ""]),
        (6, 1, ["no_leader", "no_leader", "no_leader", "invalid", "no_leader"]),
    ],
)
async def test_a_registration_fails_on_its_own_or_with_its_command(
    bench: NodeBench, version: int, faults: int, expected: list[str]
) -> None:
    bench.engine.machine.state.version = version
    for _ in range(faults):
        bench.engine.fail_next(errors.NoLeader("none"))
    conflicting, invalid = registration(3, "b2", "other"), registration(4, service="")
    async with stream_to(bench) as (send, results):
        await send(registration(1), registration(2), conflicting, invalid, registration(5))
    codes = [results[sequence].failure.code for sequence in range(1, 6)]
    assert codes == expected
    bench.nothing_is_left()


@pytest.mark.parametrize("may_delay", [False, True])
async def test_a_stream_that_ends_gives_up_what_somebody_waited_for(
    bench: NodeBench, *, may_delay: bool
) -> None:
    bench.engine.holding = True
    async with stream_to(bench) as (send, _):
        await send(registration(1, may_delay=may_delay))
    (proposal,) = bench.engine.proposals
    assert proposal.answer.cancelled() is not may_delay
    bench.engine.commit()
    await settle()
    bench.nothing_is_left()


async def test_a_cancelled_registration_frees_its_place_and_gets_no_result(
    bench: NodeBench,
) -> None:
    bench.engine.holding = True
    async with stream_to(bench) as (send, results):
        await send(registration(1), registration(2))
        await send(cancelled=[1])
        assert bench.node.statistics().proposals_in_flight == 1
        bench.engine.commit()
        await settle()
    assert list(results) == [2]
    bench.nothing_is_left()


async def test_a_halt_leaves_the_outcome_of_a_registration_unknown(bench: NodeBench) -> None:
    bench.engine.holding = True
    async with stream_to(bench) as (send, results):
        await send(registration(1))
        bench.engine.halted = "an entry of version 9"
        await bench.node.keep_house()
        await send(registration(2))
    assert [results[1].failure.code, results[2].failure.code] == ["unknown", "not_ready"]
    bench.nothing_is_left()
