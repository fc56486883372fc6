"""Every call that waits for a registration hears of it, also if it is a part of `RegisterMany`."""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import replace

import pytest
from node_bench import LOCAL, NodeBench, Reader, branch, close, ids_of, key, scope

from chaos.benches.virtual_time import advance, settle
from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core.commands import BeginPast, LookUpBranches, WantedBranch
from rendezvous_raft.cluster.node.calls import BranchIsOpen, DescriptionQuery
from rendezvous_raft.types import WaitOutcome


def many(bench, *branches):
    """Returns a command in which branch `bN` begins request `rN`."""
    singles = [bench.registering(one, request_id=f"r{one.branch_id[1:]}") for one in branches]
    at_ms = bench.clock.wall_ms()
    return batches.merge(bench.ids.command_id(), singles, at_ms=at_ms, caller="", bytes_max=2**20)


def register_three(bench):
    bench.elsewhere(many(bench, branch("b0", "eu"), branch("b1", "us"), branch("b2", "eu")))


async def test_subscribers_get_what_single_commands_would_give_them(bench: NodeBench):
    branches = (
        branch("b1", "eu", "us", locator=b"one"),
        branch("b2", "eu", "us", locator=b"two"),
        branch("b3", "us"),
        branch("b4", tag="t"),
        branch("b5", "eu", monitored=False),
        branch("b6", regionless=True),
        branch("b7", "eu", service="other"),
    )
    other = NodeBench()
    keys = key(), key(region="us"), key(tags=("t",)), key("other")
    for one in bench, other:
        one.remembering(("post", "eu"), ("post", "us"), ("other", "eu"))
    readers = [(Reader(bench, one), Reader(other, one)) for one in keys]
    for pair in readers:
        assert [ids_of(await reader.read()) for reader in pair] == [["SYNCED"]] * 2
    bench.elsewhere(many(bench, *branches))
    for one in branches:
        other.opened(one, request_id=f"r{one.branch_id[1:]}")
    found = []
    for together, apart in readers:
        events = await together.read_nowait()
        assert events == await apart.read_nowait()
        found.append(ids_of(events))
        await together.close()
        await apart.close()
    assert found == [["b1", "b2", "b4"], ["b1", "b2", "b3", "b4"], ["b4"], ["b7"]]
    assert bench.book.registered == [("post", 6), ("other", 1)]
    await other.close()


async def test_a_subscriber_that_resumes_after_any_event_misses_no_later_part(bench: NodeBench):
    # semantics: U1
    now_ms, new_id = bench.clock.wall_ms(), bench.ids.command_id
    wanted = (WantedBranch("b0", "r0", "post"),)
    bench.elsewhere(BeginPast(new_id(), "", now_ms, now_ms, 600_000))
    reader = Reader(bench, replace(key(), looks_up=True))
    await reader.read_nowait()
    bench.elsewhere(LookUpBranches(new_id(), wanted, now_ms), bench.closing(close("b0", "eu")))
    await reader.read_nowait()
    first = bench.engine.machine.revision + 1
    bench.elsewhere(many(bench, *(branch(f"b{number}", "eu") for number in range(3))))
    events = await reader.read_nowait()
    assert [(isinstance(one, BranchIsOpen), one.branch_id, one.revision) for one in events] == [
        (False, "b0", first),  # the end of the look-up
        (True, "b0", first),
        (False, "b0", first),
        (True, "b1", first + 1),
        (True, "b2", first + 2),
    ]
    resumed = Reader(bench, key(resume=events[2].revision))
    assert ids_of(await resumed.read_nowait()) == ["b1", "b2", "SYNCED"]
    await reader.close()
    await resumed.close()


@pytest.mark.parametrize("required", [(), ("b1",)])
async def test_a_parked_wait_wakes(bench: NodeBench, required):
    wait = bench.wait(scope("post", region="eu"), required=required, await_s=0 if required else 10)
    waiting = await bench.blocked(wait)
    single = bench.registering(branch("b1", "us"), branch("b2", "eu", service="other"))
    bench.elsewhere(batches.merge(b"many", [single], at_ms=single.at_ms, caller="", bytes_max=1))
    await settle()
    assert waiting.result().outcome is WaitOutcome.BLOCKED
    bench.nothing_is_left()


async def test_a_close_that_awaits_its_branch_wakes(bench: NodeBench):
    closing = await bench.blocked(bench.close_all(close("b1", "us"), await_s=10))
    register_three(bench)
    await settle()
    assert closing.result() == ["closed"]
    bench.nothing_is_left()


async def test_calls_that_await_a_parent_or_any_branch_wake(bench: NodeBench):
    child = await bench.blocked(bench.register(branch("child", parent="b1"), await_s=10))
    first = await bench.blocked(bench.node.await_first_branch("r2", deadline_s=bench.deadline_s))
    register_three(bench)
    await settle()
    assert (child.result(), first.result()) == (5, True), "the first attempt was rejected"
    bench.nothing_is_left()


async def test_a_watch_that_awaits_its_request_wakes(bench: NodeBench):
    query = DescriptionQuery("r1", freshness=LOCAL, await_registration_s=10)
    async with aclosing(bench.node.watch(query, deadline_s=bench.deadline_s)) as stream:

        async def read():
            return await anext(stream)

        reading = await bench.blocked(read())
        register_three(bench)
        await advance(1)
        assert [one.branch_id for one in reading.result().branches] == ["b1"]
    bench.nothing_is_left()
