"""Runs one attack of `python -m chaos hostile`. The full run takes an hour."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from chaos.commands import hostile

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="three nodes under load, and an attack of 1,200 calls"),
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.timeout(180),
]


async def test_the_attack_runs_and_ordinary_calls_are_measured(tmp_path: Path, seed: int) -> None:
    plan = hostile.HostilePlan(seed=seed, data_dir=tmp_path, minutes=0, attacks=("malformed-http",))
    said: list[str] = []
    result = await hostile.run(plan, said.append)
    assert result.attacks["malformed-http"].total() == 1_200
    assert {kind for kind, _, _ in result.ledger.calls} == {
        "register",
        "close",
        "wait",
        "check",
        "delivery",
    }
    assert result.checked > 0
    assert {sample.node for sample in result.samples} == {"n1", "n2", "n3"}
    assert said
    # How fast the calls are and whether the leader stays depends on the machine.
    assert not result.ledger.violations, result.ledger.violations.descriptions
