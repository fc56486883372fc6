"""How registrations become commands, and what each part and the observer learn (W7, W8, G7).

A node merges neighbouring registrations of one caller into one command. Each registration is then a
*part* of that command. `bench.book` records what the node tells its observer, and while
`bench.engine.holding` is set, commands commit only when the test says so.
"""

from __future__ import annotations

import pytest
from node_bench import R1, NodeBench, branch, close, failure_of

from chaos.benches.virtual_time import advance, settle
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import RegisterBranches, RegisterMany
from rendezvous_raft.cluster.core.results import BranchesRegistered
from rendezvous_raft.cluster.node import registrations
from rendezvous_raft.cluster.node.calls import (
    BranchClosing,
    BranchRegistration,
    NumberedRegistration,
)
from rendezvous_raft.protocol.limits import NodeLimits


def begin(bench, callers):
    """Begins one registration for each letter of `callers`, of `b0` in `r0` and so on.

    Returns a write for each command that was proposed, and an error for each refusal.
    """
    batch = [
        BranchRegistration(f"r{place}", (branch(f"b{place}"),), caller=caller)
        for place, caller in enumerate(callers)
    ]
    return list(bench.node.begin_registrations(batch, bench.deadline_s))


async def test_only_neighbours_of_one_caller_share_a_command(bench):
    # semantics: W7
    assert [write.count for write in begin(bench, "aabaaa")] == [2, 1, 3]
    assert [(type(one), one.caller) for one in bench.engine.proposed] == [
        (RegisterMany, "a"),
        (RegisterBranches, "b"),
        (RegisterMany, "a"),
    ]


async def test_each_part_has_its_own_result_and_revision(bench):
    # semantics: W7.1
    bench.opened(branch("b1"), request_id="r1")
    bench.opened(branch("b2"), request_id="other")
    (write,) = begin(bench, "aaaa")
    await write.answer
    new, repeated, conflict, last = write.end()
    assert [(one.revision, one.result) for one in (new, repeated, last)] == [
        (3, BranchesRegistered("r0", ("b0",), already_existed=False)),
        (4, BranchesRegistered("r1", ("b1",), already_existed=True)),
        (6, BranchesRegistered("r3", ("b3",), already_existed=False)),
    ]
    assert (type(conflict), conflict.revision) == (errors.AlreadyExists, 5)
    assert (bench.book.proposals, bench.book.limits) == (["applied"] * 3 + ["rejected"], [])


async def test_a_command_that_fails_fails_the_parts_that_are_still_wanted(bench):
    # semantics: G7, W7.3
    bench.engine.holding, bench.timeout_s = True, 3
    (write,) = begin(bench, "aaa")
    await advance(1)
    write.give_up(1)
    error = await failure_of(write.answer)
    assert write.end() == [error, None, error]
    assert bench.book.proposals == ["cancelled", "proposal_timeout", "proposal_timeout"]
    assert bench.book.seconds == [1, 3]
    bench.nothing_is_left()


async def test_a_command_is_withdrawn_with_its_last_part(bench):
    # semantics: G7, W7.3
    bench.engine.holding = True
    (write,) = begin(bench, "aa")
    for place, in_flight in (1, 1), (0, 0):
        assert not write.answer.done()
        write.give_up(place)
        assert bench.node.statistics().proposals_in_flight == in_flight
    assert (write.answer.cancelled(), write.end()) == (True, [None, None])
    assert bench.book.seconds == [0, 0]


async def test_a_part_that_the_engine_refuses_is_counted_once_and_stops_no_other(bench):
    # semantics: W7.1
    def submit(command, **options):
        if isinstance(command, RegisterMany) or command.request_id == "r0":
            raise errors.Overloaded("no room")
        return accept(command, **options)

    accept, bench.engine.submit = bench.engine.submit, submit
    refusal, *writes = begin(bench, "aaa")
    assert (type(refusal), [write.count for write in writes]) == (errors.Overloaded, [1, 1])
    assert [one.request_id for one in bench.engine.proposed] == ["r1", "r2"]
    assert (bench.book.proposals, bench.book.seconds) == (["overloaded"], [0])


async def test_the_last_free_places_are_filled_by_one_command():
    # semantics: L3
    bench = NodeBench(limits=NodeLimits(proposals_in_flight_max=3))
    begin(bench, "a")
    write, refusal = begin(bench, "aaa")
    assert (write.count, type(refusal)) == (2, errors.Overloaded)
    await bench.close()


async def test_one_region_beyond_the_limit_refuses_a_registration(bench, monkeypatch):
    # semantics: L3
    monkeypatch.setattr(registrations, "REGIONS_PER_CALL_MAX", 3)
    await bench.register(branch("a", "eu", "us"), branch("b", "eu"), branch("global"))
    error = await failure_of(bench.register(branch("c", "eu", "us"), branch("d", "eu", "us")))
    assert error.details == {"limit": "regions_per_call_max", "value": "4", "field": "branches"}


@pytest.mark.parametrize(("command_id", "requests"), [(None, 2), (b"k" * 16, 1)])
async def test_a_numbered_registration_takes_effect_once_for_each_key(bench, command_id, requests):
    # semantics: 5.3, 5.4
    registration = NumberedRegistration("", "n", command_id=command_id)
    results = [
        (await bench.node.register_numbered(registration, deadline_s=bench.deadline_s))[0]
        for _ in range(2)
    ]
    assert len({one.request_id for one in results}) == requests


async def test_a_close_with_a_key_gets_its_first_outcome_again(bench):
    # semantics: 5.3
    bench.opened(branch("b", "eu"))
    closing = BranchClosing((close("b", "eu"),), command_id=b"k" * 16, caller="shop")
    for _ in range(2):
        result, _ = await bench.node.close_branches(closing, deadline_s=bench.deadline_s)
        assert [one.value for one in result.outcomes] == ["closed"]
    assert bench.node.branch("b").ended_by == ("shop",)


async def test_a_write_is_delayed_only_if_its_caller_allows_it(bench):
    # semantics: W8
    node, deadline = bench.node, {"deadline_s": bench.deadline_s}
    bench.remembering()
    await node.register_request(R1, **deadline)
    await node.register_numbered(NumberedRegistration("", "n"), **deadline)
    await node.shards.set_note("note", "", **deadline)
    for options in {}, {"may_delay": True}:
        await node.register_branches(BranchRegistration(R1, (branch("b"),), **options), **deadline)
        await node.close_branches(BranchClosing((close("b"),), **options), **deadline)
    assert bench.engine.delayable == [False] * 5 + [True] * 2


@pytest.mark.parametrize(("answered_s", "attempts"), [(4.9, 2), (5, 1)])
async def test_a_registration_is_not_repeated_once_its_patience_is_over(
    bench, answered_s, attempts
):
    """A branch waits 5 s for its parent, which is registered just after the first attempt."""
    # semantics: W2.4
    bench.engine.holding = True
    call = await bench.blocked(failure_of(bench.register(branch("b", parent="p"), await_s=5)))
    await advance(answered_s)
    bench.engine.commit()
    bench.engine.holding = False
    bench.opened(branch("p"))
    await settle()
    assert len(bench.engine.proposed) == attempts
    assert isinstance(call.result(), errors.BranchNotFound) == (attempts == 1)
