"""A steady load never fills the state, although its ids take most of it (semantics L2.4).

This is a member with 1 GiB at 2,000 requests per second, scaled down to a twentieth of the rate.
The state begins with the ids that an hour of that load leaves.
"""

from __future__ import annotations

import random

import pytest
from node_bench import branch, close

from rendezvous_raft.cluster.core.commands import ExpireRequests
from rendezvous_raft.cluster.core.memory import HASH_BYTES, Page
from rendezvous_raft.cluster.node.calls import BranchRegistration
from rendezvous_raft.cluster.node.writes import Write

pytestmark = pytest.mark.slow

RATE = 100
STATE_BYTES_MAX = 44_000_000
"""More than a twentieth, because the buckets of the ids take 20 MB at any rate."""


async def test_retention_shortens_gradually_and_nothing_is_refused(bench):
    # semantics: L2.4
    bench.remembering()
    state, chance = bench.engine.machine.state, random.Random(1)
    for _ in range(bench.limits.tombstone_ttl_ms // 1000):
        state.time_ms += 1000
        for ids in state.expired_requests, state.expired_branches:
            ids.add_page(Page(state.time_ms, chance.randbytes(RATE * HASH_BYTES)))
    bench.engine.state_bytes_max, held = STATE_BYTES_MAX, []
    for second in range(420):
        names = [f"{second}-{number}" for number in range(RATE)]
        batch = [BranchRegistration(f"r{one}", (branch(f"b{one}", "eu"),)) for one in names]
        for begun in list(bench.node.begin_registrations(batch, bench.deadline_s)):
            assert isinstance(begun, Write), f"refused in second {second}: {begun}"
            await begun.result()
        bench.elsewhere(bench.closing(*(close(f"b{one}", "eu") for one in names)))
        await bench.pulses(1)
        held.append(len(state.requests))
    assert 0.89 < bench.engine.state_bytes / STATE_BYTES_MAX < 0.91
    assert min(held[200:]) > 0.9 * max(held) > 60 * RATE
    steps = {one.requests_max for one in bench.engine.proposed_of(ExpireRequests)}
    assert steps == {100}, "a larger command would pause the node"
