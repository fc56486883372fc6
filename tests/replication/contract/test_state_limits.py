"""The state may grow as far as the member with the least memory allows."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from contract_cluster import raft_cluster
from support.waiting import until

from rendezvous_raft.protocol.limits import NodeLimits

SMALL, LARGE = 1 << 20, 1 << 30


async def test_the_smallest_limit_counts_on_every_member(tmp_path: Path) -> None:
    # semantics: L3
    async with raft_cluster(tmp_path, limits=NodeLimits(state_bytes_max=LARGE)) as cluster:
        await until(lambda: all(e.state_bytes_max == LARGE for e in cluster.engines.values()))
        small = (await cluster.followers())[0].status().name
        await cluster.stop(small)
        cluster._limits = dataclasses.replace(cluster._limits, state_bytes_max=SMALL)
        await cluster.restart(small)
        await until(lambda: all(e.state_bytes_max == SMALL for e in cluster.engines.values()))
        # It will need the room when it comes back.
        await cluster.stop(small)
        leader = await cluster.leader()
        await until(
            lambda: not all(member.connected for member in leader.status().members), "it is gone"
        )
        assert {engine.state_bytes_max for engine in cluster.engines.values()} == {SMALL}
