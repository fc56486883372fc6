"""Runs a short `python -m chaos kill`, with correct nodes and with broken ones.

The correct nodes must lose nothing and answer every wait correctly. The broken ones must be found.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from chaos.commands import kill
from rendezvous_raft.devcluster.cluster import node_command
from rendezvous_raft.devcluster.topology import DevNode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

BROKEN_NODE = """
from rendezvous_raft.operations.cli.app import main
from rendezvous_raft.cluster.node.conditions import Condition

Condition._is_released = lambda condition, branch: not branch.regions
main()
"""
"""A node whose waits ignore global branches."""


@pytest.mark.long(reason="five kills under load take 30 s of CPU time")
async def test_a_short_run_loses_nothing(tmp_path: Path, seed: int) -> None:
    plan = kill.KillPlan(seed=seed, data_dir=tmp_path, kills=2, all_kills=1)
    said: list[str] = []
    result = await kill.run(plan, said.append)
    assert result.verdict() == "pass", "\n".join(kill.summary(result))
    assert (result.leader_kills, result.follower_kills, result.all_kills) == (1, 1, 1)
    assert result.proved_kills == 5
    assert sum("killed" in text for text in said) == 3
    assert len(result.failovers_s) == len(result.recoveries_s) == 1
    # Each operation in the ledger, on each of the three nodes.
    told = sum(result.ledger.outcomes.values())
    assert result.checked_at_the_end == 3 * told
    assert result.digests == 3
    # The readers wait in the meantime.
    assert result.answers.guarded_waits > 0
    assert result.answers.timed_out > 0


@pytest.mark.long(reason="a cluster under load takes 30 s of CPU time")
async def test_a_wait_that_ends_too_early_is_found(tmp_path: Path, seed: int) -> None:
    def broken(node: DevNode, config_path: Path) -> Sequence[str]:
        python, _, _, *arguments = node_command(node, config_path)
        return python, "-c", BROKEN_NODE, *arguments

    plan = kill.KillPlan(seed=seed, data_dir=tmp_path, kills=1, all_kills=0)
    result = await kill.run(plan, lambda _text: None, broken)
    assert result.verdict() == "fail"
    assert set(result.ledger.violations.counts) == {"false release"}
    assert all("closes sent: " in text for text in result.ledger.violations.descriptions)
