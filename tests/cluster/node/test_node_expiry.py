"""What keeps the pulse going, and what the leader drops to make room (semantics L1, L2, T2).

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from node_bench import R1, NodeBench, branch, close, scope, timed

from chaos.benches.virtual_time import advance
from rendezvous_raft.cluster.core.commands import (
    BeginPast,
    BeginWait,
    EvictRequests,
    ExpireRequests,
    JoinGroup,
    LookUpBranches,
    Pulse,
    WantedBranch,
)
from rendezvous_raft.cluster.core.request import BRANCH_BYTES, REQUEST_BYTES
from rendezvous_raft.cluster.node.expiry import Expiry
from rendezvous_raft.protocol.limits import NodeLimits, StateLimits
from rendezvous_raft.types import identity_text


async def test_an_open_node_pulses_once_per_interval(bench):
    # semantics: L1
    bench.opened(branch("b"))
    await bench.node.open()
    await advance(3.5)
    assert bench.engine.times_of(Pulse) == [2, 3]


async def test_a_pulse_without_a_majority_is_given_up_after_two_intervals(bench):
    # semantics: L1
    bench.opened(branch("b"))
    await bench.pulses(1)
    bench.engine.holding = True
    await advance(1)
    assert await timed(bench.node.keep_house()) == (None, 2)


@pytest.mark.parametrize(
    "command",
    [
        BeginWait(b"1", "lease", R1, "n9", scope(zone="z"), 3_000),
        JoinGroup(b"1", "member", "post", "eu", "g", (), "n9", 3_000),
        LookUpBranches(b"1", (WantedBranch("b", R1, "post"),), 0),
    ],
    ids=lambda command: type(command).__name__,
)
async def test_time_passes_in_a_cluster_without_requests_until_the_last_thing_ends(bench, command):
    # semantics: L1
    bench.engine.machine.limits = StateLimits(look_up_ttl_ms=3_000)
    bench.remembering(("post", "eu"))
    bench.elsewhere(command)
    await bench.pulses(6)
    assert bench.engine.times_of(Pulse) == [2, 3, 4]


async def test_the_first_command_of_a_cluster_gets_a_pulse_although_it_stored_nothing(bench):
    bench.engine.machine.state.version = bench.engine.command_version = 1
    bench.elsewhere(bench.closing(close("unknown")))
    await bench.pulses(4)
    assert bench.engine.times_of(Pulse) == [2]


async def test_the_leader_activates_what_all_members_know_and_begins_the_past_once(bench):
    # semantics: T6
    bench.engine.machine.state.version = 1
    await bench.pulses(3)
    assert bench.engine.machine.state.version == bench.engine.command_version
    assert bench.engine.times_of(BeginPast) == [1]


async def test_a_restored_state_gets_a_past_of_its_new_cluster(bench):
    # semantics: T6
    bench.remembering()
    bench.engine.identity += 1
    await bench.pulses(3)
    assert bench.engine.times_of(BeginPast) == [1]
    assert bench.engine.machine.state.past.identity == identity_text(bench.engine.identity)


async def test_young_tombstones_cost_no_command():
    # semantics: L2.3
    bench = NodeBench(limits=NodeLimits(settled_ttl_ms=2_000, tombstone_ttl_ms=3_000))
    bench.opened()
    await bench.pulses(9)
    assert bench.engine.times_of(ExpireRequests) == [3, 6]
    await bench.close()


async def stuck(bench, count, idle):
    """Makes requests whose monitored branches have been open for one of the limits."""
    bench.remembering()
    for number in range(count):
        bench.opened(branch(f"b{number}", "eu"), request_id=f"r{number}")
    await bench.pulses(1)
    bench.engine.machine.state.time_ms += getattr(bench.limits, idle)
    return bench.engine.machine.state


@pytest.mark.parametrize(("idle", "left"), [("open_ttl_ms", 15), ("settled_ttl_ms", 18)])
async def test_too_many_requests_push_the_oldest_open_ones_out(bench, idle, left):
    # semantics: T2
    bench.engine.machine.limits = StateLimits(requests_open_max=20)
    state = await stuck(bench, 20, idle)
    await bench.pulses(2)
    assert list(state.requests) == [f"r{number}" for number in range(20 - left, 20)]
    assert len(bench.engine.proposed_of(EvictRequests)) == 1


async def test_one_command_evicts_as_many_small_requests_as_the_memory_needs(bench):
    # semantics: T2
    state = await stuck(bench, 40, "open_ttl_ms")
    bench.engine.state_bytes_max = (state.size_bytes - 9 * (REQUEST_BYTES + BRANCH_BYTES)) * 4 // 3
    expiry = Expiry(bench.engine, bench.limits, bench.clock, bench.ids, bench.node._waits)
    await expiry.expire(bench.deadline_s)
    await expiry.evict(bench.deadline_s)
    assert bench.engine.proposed_of(EvictRequests)[0].requests_max == 9


async def test_settled_requests_push_no_overdue_one_out(bench):
    # semantics: T2
    state = await stuck(bench, 5, "open_ttl_ms")
    for number in range(100):
        bench.opened(branch(f"done{number}", "eu"), request_id=f"settled{number}")
        bench.elsewhere(bench.closing(close(f"done{number}", "eu")))
    bench.engine.state_bytes_max = int(state.size_bytes / 0.85)
    await bench.pulses(2)
    assert len(state.requests) == 105


async def test_an_overdue_request_stays_while_somebody_waits_for_it(bench):
    # semantics: L2.2, T2
    state = await stuck(bench, 3, "overdue_ttl_ms")
    await bench.blocked(bench.wait(request_id="r1"))
    await bench.pulses(1)
    assert list(state.requests) == ["r1"]


async def test_eviction_follows_the_agreed_size_of_a_command():
    bench = NodeBench(limits=replace(NodeLimits(), expire_requests_max=2))
    state = await stuck(bench, 5, "overdue_ttl_ms")
    await bench.pulses(1)
    assert (len(state.requests), len(bench.engine.proposed_of(EvictRequests))) == (0, 3)
    await bench.close()


async def test_a_past_that_is_too_large_shrinks_and_costs_no_request(bench):
    # semantics: T2
    state = await stuck(bench, 1, "pulse_interval_ms")
    state.past.withdrawn.add([f"w{number}" for number in range(100)], 0)
    bench.engine.state_bytes_max = 20 * (state.past.withdrawn_bytes - 1)
    await bench.pulses(2)
    assert (len(state.past.withdrawn), list(state.requests)) == (0, ["r0"])
    assert len(bench.engine.proposed_of(EvictRequests)) == 1


@pytest.mark.parametrize(
    ("commit_s", "is_nearly_full", "largest"),
    [(0.002, False, 100), (0.16, False, 1_000), (0.002, True, 1_000)],
)
async def test_expiry_takes_small_steps_unless_they_cannot_keep_up(
    bench, monkeypatch, commit_s, is_nearly_full, largest
):
    # semantics: L2
    for number in range(2_000):
        bench.opened(branch(f"b{number}", monitored=False), request_id=f"r{number}")
    await bench.pulses(1)
    state, propose = bench.engine.machine.state, bench.engine.propose
    state.time_ms += bench.limits.open_ttl_ms
    if is_nearly_full:
        bench.engine.state_bytes_max = state.size_bytes

    async def propose_far_away(command, **options):
        await advance(commit_s)
        return await propose(command, **options)

    monkeypatch.setattr(bench.engine, "propose", propose_far_away)
    await bench.pulses(1)
    assert not state.requests
    assert max(one.requests_max for one in bench.engine.proposed_of(ExpireRequests)) == largest


@pytest.mark.parametrize("commit_s", [0.4, 0.7, 1.2, 1.9])
async def test_slow_commits_get_full_steps_and_no_timeout(bench, monkeypatch, commit_s):
    # semantics: L2
    for number in range(2_100):
        bench.opened(branch(f"b{number}", monitored=False), request_id=f"r{number}")
    await bench.pulses(1)
    state, propose = bench.engine.machine.state, bench.engine.propose
    state.time_ms += bench.limits.open_ttl_ms
    spare_s = []

    async def propose_slowly(command, *, deadline_s):
        await advance(commit_s)
        spare_s.append(deadline_s - bench.clock.monotonic_s())
        return await propose(command, deadline_s=deadline_s)

    monkeypatch.setattr(bench.engine, "propose", propose_slowly)
    await bench.pulses(3)
    assert not state.requests
    steps = [one.requests_max for one in bench.engine.proposed_of(ExpireRequests)]
    assert steps == [100, 1_000, 1_000]
    assert min(spare_s) > 0


@pytest.mark.parametrize(
    ("older", "recent", "leaves_early"),
    [
        (0, 20_000, True),  # a short burst
        (200_000, 5_000, True),  # a load whose ids fit for good
        (200_000, 10_000, False),  # a flood
        (400_000, 0, False),  # the ids have taken their share
    ],
)
async def test_a_nearly_full_state_drops_settled_requests_as_fast_as_their_ids_fit(
    bench, older, recent, leaves_early
):
    # semantics: L2.4
    bench.remembering()
    bench.opened(branch("b"))
    bench.elsewhere(bench.closing(close("b", all_regions=True)))
    await bench.pulses(1)
    state = bench.engine.machine.state
    state.expired_requests.add([f"older{n}" for n in range(older)], state.time_ms)
    state.time_ms += 60_000
    state.expired_requests.add([f"recent{n}" for n in range(recent)], state.time_ms)
    bench.engine.state_bytes_max = 20_000_000
    state.bytes_of_requests += 20_000_000  # It stands for the other requests.
    await bench.pulses(1)
    assert (R1 not in state.requests) == leaves_early
