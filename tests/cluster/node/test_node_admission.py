"""A node refuses a call at once if the call exceeds one of its limits (semantics L3).

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

import asyncio
import itertools
import re
from dataclasses import replace
from pathlib import Path

import pytest
from node_bench import (
    LINEARIZABLE,
    LOCAL,
    R1,
    NodeBench,
    branch,
    close,
    failure_of,
    scope,
    session,
    spend,
    timed,
)

from chaos.benches.virtual_time import VirtualLoop, advance, settle, take_turns
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import ExpireRequests, Pulse
from rendezvous_raft.cluster.node import node
from rendezvous_raft.cluster.node.calls import NumberedRegistration
from rendezvous_raft.cluster.node.read_turns import MESSAGES_PER_TURN_MAX
from rendezvous_raft.protocol import limits
from rendezvous_raft.protocol.consensus import SharedLimit
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import CommandId, Consistency, RequestId, WaitOutcome


async def test_waits_in_progress_are_bounded() -> None:
    # semantics: L3
    bench = NodeBench(limits=NodeLimits(waiters_max=2))
    bench.opened(branch("b1"))
    calls = [await bench.blocked(bench.wait()) for _ in range(2)]
    error = await failure_of(bench.wait())
    assert isinstance(error, errors.Overloaded)
    assert error.definite
    assert error.retryable
    assert error.details == {"limit": "waiters_max"}
    assert bench.book.limits == ["waiters_max"]
    assert bench.book.waits == [("overloaded", "", False)]
    calls[0].cancel()
    await settle()
    await bench.blocked(bench.wait())
    await bench.close()


async def test_who_awaits_a_registration_counts_as_a_wait_and_not_as_a_proposal() -> None:
    # semantics: L3, W2.4, W4.5
    bench = NodeBench(limits=NodeLimits(proposals_in_flight_max=2, waiters_max=2))
    calls = [
        await bench.blocked(bench.close_all(close("unknown", "eu"), await_s=60)),
        await bench.blocked(bench.register(branch("b1", parent="unknown"), await_s=60)),
    ]
    assert await bench.register(branch("b2")) > 0
    error = await failure_of(bench.close_all(close("unknown", "eu"), await_s=60))
    assert isinstance(error, errors.Overloaded)
    assert error.details == {"limit": "waiters_max"}
    bench.opened(branch("unknown", "eu"))
    assert await calls[0] == ["closed"]
    assert await calls[1] > 0
    bench.nothing_is_left()
    await bench.close()


@pytest.mark.parametrize("kind", ["request", "branches", "closes"])
async def test_proposals_in_flight_are_bounded(kind: str) -> None:
    # semantics: L3
    bench = NodeBench(limits=NodeLimits(proposals_in_flight_max=2))
    bench.engine.holding = True
    calls = [await bench.blocked(bench.register(branch(f"b{i}"))) for i in range(2)]
    again = {
        "request": bench.node.register_request(R1, deadline_s=bench.deadline_s),
        "branches": bench.register(branch("b9")),
        "closes": bench.close_all(close("b9")),
    }
    for name, call in again.items():
        if name != kind:
            call.close()
    error = await failure_of(again[kind])
    assert isinstance(error, errors.Overloaded)
    assert error.details == {"limit": "proposals_in_flight_max"}
    assert bench.node.statistics().proposals_in_flight == 2
    bench.engine.commit()
    for call in calls:
        await call
    assert bench.node.statistics().proposals_in_flight == 0
    await bench.close()


async def test_a_limit_of_the_state_is_counted(bench: NodeBench) -> None:
    # semantics: L3
    bench.engine.machine.limits = bench.engine.machine.limits.__class__(requests_open_max=1)
    await bench.register(branch("b1"))
    error = await failure_of(bench.register(branch("b2"), request_id="r2"))
    assert isinstance(error, errors.LimitExceeded)
    assert error.details == {"limit": "requests_open_max"}
    assert bench.book.limits == ["requests_open_max"]
    assert bench.book.proposals == ["applied", "rejected"]


async def test_a_full_state_refuses_registrations_until_requests_expire() -> None:
    # semantics: L3
    bench = NodeBench()
    await bench.register(branch("b1", "eu"))
    bench.engine.state_bytes_max = bench.engine.machine.state.size_bytes
    for call in (
        bench.register(branch("b2")),
        bench.node.register_request(RequestId("r2"), deadline_s=bench.deadline_s),
        bench.node.register_numbered(NumberedRegistration(R1, "n"), deadline_s=bench.deadline_s),
    ):
        error = await failure_of(call)
        assert isinstance(error, errors.Overloaded)
        assert error.definite
        assert error.details["limit"] == "state_bytes_max"
    assert bench.book.limits == ["state_bytes_max"] * 3
    assert await bench.close_all(close("b1", "eu")) == ["closed"]
    expire = ExpireRequests(CommandId(b"e"), 0, 0, 0, keep=(), requests_max=10)
    bench.elsewhere(Pulse(CommandId(b"p"), 1), expire)
    assert await bench.register(branch("b2"), request_id="r2") > 0
    await bench.close()


async def test_long_reads_leave_half_of_the_time_to_others(bench: NodeBench) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    begun_s: list[float] = []

    async def read() -> None:
        await bench.node._admission.turns.for_long_read()
        begun_s.append(loop.time())
        loop.compute(0.2)

    await asyncio.gather(*(read() for _ in range(5)))
    gaps_s = [later - earlier for earlier, later in itertools.pairwise(begun_s)]
    assert gaps_s == pytest.approx([0.4] * 4)


@pytest.mark.parametrize("branches", [128, 129])
async def test_the_regions_of_one_registration_are_bounded(bench: NodeBench, branches: int) -> None:
    # semantics: L3
    regions = [f"region-{number}" for number in range(128)]
    call = bench.register(*(branch(f"b{number}", *regions) for number in range(branches)))
    if branches * 128 == limits.REGIONS_PER_CALL_MAX:
        await call
        return
    error = await failure_of(call)
    assert isinstance(error, errors.LimitExceeded)
    assert error.definite
    assert error.details["limit"] == "regions_per_call_max"
    assert bench.engine.proposed == []


async def test_a_fault_gives_its_place_back(bench: NodeBench) -> None:
    bench.engine.fail_next(errors.NoLeader("none"))
    assert isinstance(await failure_of(bench.register(branch("b1"))), errors.NoLeader)
    assert isinstance(await failure_of(bench.wait()), errors.RequestNotFound)
    bench.nothing_is_left()


def test_every_limit_that_is_refused_by_stands_in_the_table() -> None:
    # semantics: L3.1
    product = Path(limits.__file__).parents[1]
    named: set[str] = set()
    for path in product.rglob("*.py"):
        if "testing" not in path.parts:
            text = path.read_text(encoding="utf-8")
            named |= set(re.findall(r'"limit": "(\w+)"', text))
            named |= set(re.findall(r'Reason\.LIMIT, "(\w+)"', text))
    assert {"requests_open_max", "command_bytes_max", "leases_max"} <= named
    assert named <= limits.as_table().keys()
    # Units stand in the names; what has none is a count.
    for name, value in limits.as_table().items():
        assert value > 0
        assert re.search(r"_(max|ms|default)$", name), name


async def test_messages_take_turns_with_a_pause_that_follows_their_cost(bench):
    await bench.node.turn_for_message()
    for cost_s in 0.2, 0.1:
        for _ in range(MESSAGES_PER_TURN_MAX - 1):
            assert (await timed(bench.node.turn_for_message()))[1] == 0
        spend(cost_s)
        assert (await timed(bench.node.turn_for_message()))[1] == pytest.approx(3 * cost_s)


async def test_a_single_message_gives_its_place_back_after_its_own_pause(bench):
    async def places():
        senders = [bench.start(bench.node.turn_for_message()) for _ in range(40)]
        await take_turns(1)
        refused = sum(sender.cancel() for sender in senders)
        return len(senders) - refused

    await bench.node.turn_for_message()
    spend(1)
    for pause_s, free in (0, -1), (2.99, -1), (0.02, 0):
        await settle()
        await advance(pause_s)
        assert await places() == MESSAGES_PER_TURN_MAX + free


async def test_a_full_state_names_the_member_whose_limit_counts(bench):
    # semantics: L3
    own, bench.engine.state_bytes_max = bench.engine.status, 1
    bench.opened()
    for name in "n2", "n3":
        adopted = (SharedLimit("state_bytes_max", 1, name),)
        bench.engine.status = lambda adopted=adopted: replace(own(), adopted_limits=adopted)
        bench.opened()
        with pytest.raises(errors.Overloaded, match=f"state_bytes_max of {name}"):
            await bench.register(branch("b"))


@pytest.mark.parametrize(("branches", "took_s"), [(2, 0), (3, 1), (None, 1)])
async def test_only_a_large_read_takes_turns_with_others(bench, monkeypatch, branches, took_s):
    monkeypatch.setattr(node, "BRANCHES_OF_SHORT_READ_MAX", 2)
    bench.remembering()
    bench.opened(*(branch(f"b{number}") for number in range(branches or 0)))
    fresh = {"freshness": LOCAL, "deadline_s": bench.deadline_s}
    await bench.node.list_names(**fresh)
    spend(1)
    read = bench.describe() if branches else bench.node.list_names(**fresh)
    assert (await timed(read))[1] == took_s


async def blocked_read(bench):
    bench.opened()
    bench.engine.confirming = False
    fresh = {"freshness": LINEARIZABLE, "deadline_s": bench.deadline_s}
    return await bench.blocked(bench.node.check(R1, scope(), detailed=False, **fresh))


async def test_a_read_gets_one_error_however_often_the_stall_is_noticed(bench):
    read, bench.engine.halted = await blocked_read(bench), "a full disk"
    for _ in range(2):
        await bench.node.keep_house()
    with pytest.raises(errors.NotReady, match="halted: a full disk; use another node"):
        await read
    assert read.cancelling() == 0


async def test_a_read_that_is_cancelled_during_a_stall_stays_cancelled(bench):
    # semantics: G7
    read, bench.engine.halted = await blocked_read(bench), "a full disk"
    await bench.node.keep_house()
    asyncio.get_running_loop().call_soon(read.cancel)
    await settle()
    assert read.cancelled()


async def test_answers_that_arrive_with_a_stall_still_count(bench):
    # semantics: G6
    faults, loop = [], asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, report: faults.append(report))
    bench.engine.holding = True
    write = await bench.blocked(bench.register(branch("b")))
    fresh = {"freshness": session(1), "deadline_s": bench.deadline_s}
    read = await bench.blocked(bench.node.check(R1, scope(), detailed=False, **fresh))
    bench.engine.commit()
    bench.engine.halted = "a full disk"
    await bench.node.keep_house()
    await settle()
    assert (read.result().revision, write.result(), faults) == (1, 1, [])


async def fill_with_waits(bench: NodeBench, **options) -> list[asyncio.Task]:
    """Starts waits until the node refuses one, and returns those in progress."""
    calls = []
    for _ in range(100):
        call = bench.start(bench.wait(**options))
        await settle()
        if call.done():
            with pytest.raises(errors.Overloaded, match=r"fill the 1 MB .*waiters_max"):
                await call
            return calls
        calls.append(call)
    pytest.fail("no wait was refused")


@pytest.mark.parametrize("end", ["close", "timeout", "cancel"])
async def test_waits_fit_their_memory_and_give_it_back(end: str) -> None:
    # semantics: L3
    bench = NodeBench(wait_bytes_max=1e6)
    bench.opened(branch("b1", "eu"))
    calls = await fill_with_waits(bench)
    if end == "close":
        await bench.close_all(close("b1", "eu"))
    for call in calls if end == "cancel" else ():
        call.cancel()
    await asyncio.wait(calls)
    bench.opened(branch("b2", "eu"))
    assert len(await fill_with_waits(bench)) == len(calls) > 20
    await bench.close()


async def test_a_node_full_of_blocked_waits_answers_those_for_visible_writes() -> None:
    # semantics: L3
    bench = NodeBench(wait_bytes_max=1e6)
    bench.opened(branch("b1", "eu"))
    bench.opened(branch("b2", "eu"), request_id="r2")
    await bench.close_all(close("b2", "eu"))
    await fill_with_waits(bench)
    for freshness in LOCAL, replace(LOCAL, consistency=Consistency.LINEARIZABLE):
        answer = await bench.wait(request_id="r2", freshness=freshness)
        assert answer.outcome is not WaitOutcome.TIMED_OUT
    await bench.close()


async def test_waits_for_a_future_revision_fit_the_memory_too() -> None:
    # semantics: L3
    bench = NodeBench(wait_bytes_max=1e6)
    future = replace(LOCAL, consistency=Consistency.SESSION, min_revision=99)
    assert await fill_with_waits(bench, freshness=future)
    await bench.close()
