"""Tests the harness of `python -m chaos run` with real nodes. `.ci/run` runs the standard mix."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import math
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.faults import CLUSTER_FAULTS
from chaos.judging import verdict
from chaos.running import harness, history, scenario, stage
from chaos.running.hooks import Hooks
from chaos.running.scenario import Scenario
from chaos.running.stage import NODES, Fault, Stage, Turn
from chaos.workloads.api import ApiWorkload

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BY_NAME = {fault.name: fault for fault in CLUSTER_FAULTS}


async def refuse_connections(turn: Turn) -> str:
    """Shows that a node does not get around its proxies, although it knows other addresses."""
    nodes = turn.stage.nodes
    links = [nodes.cluster.links["n1", peer] for peer in nodes.others("n1")]
    before = [link.statistics().connections_refused for link in links]
    turn.begin("n1")
    for link in links:
        link.cut(reset=True)
    async with asyncio.timeout(60):
        # A node that had found another way would stop dialling these links.
        while any(
            link.statistics().connections_refused < count + 3
            for link, count in zip(links, before, strict=True)
        ):
            await asyncio.sleep(0.05)
    for link in links:
        link.heal()
    return "n1 kept dialling its proxies"


class WithOwnFaults(ApiWorkload):
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(rate=60)
        self.faults = [Fault("refuse", "", refuse_connections, NODES)]
        for name in ("full-disk", "failing-disk", "slow-disk", "clock-forward"):
            self.faults.append(Fault(f"unplugged-{name}", "", self._unplugged(name), NODES))
        self._monkeypatch = monkeypatch

    def _unplugged(self, name: str):
        async def cause(turn: Turn) -> str:
            """Causes a fault with switches that no node reads."""
            hooks = {node: Hooks() for node in turn.stage.hooks}
            unplugged = dataclasses.replace(turn.stage, hooks=hooks)
            with self._monkeypatch.context() as patch:
                patch.setattr(stage, "PROOF_TIMEOUT_S", 0.2)
                return await BY_NAME[name].cause(dataclasses.replace(turn, stage=unplugged))

        return cause


def plan(directory: Path, faults: list[str]) -> harness.Plan:
    chosen = Scenario(
        faults=tuple(faults), order="listed", repeat=False, hold_s=(0, 0), pause_s=(0, 0), quiet_s=0
    )
    return harness.Plan(
        name="test", scenario=chosen, seed=1, directory=directory, duration_s=math.inf
    )


@pytest.mark.long(reason="injects more than six faults in turn into a real cluster")
async def test_a_fault_has_its_proof_or_is_void(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    workload = WithOwnFaults(monkeypatch)
    real = ["full-disk", "failing-disk", "slow-disk", "clock-forward", "cut-to-leader", "refuse"]
    unplugged = [fault.name for fault in workload.faults[1:]]
    run = harness.Run(plan(tmp_path, real + unplugged), [workload], lambda _text: None)
    await run.run()
    judged = verdict.judge(*history.read(tmp_path))
    assert (run.broken, run.aborted, judged.violations) == ("", "", {})
    assert {fault.kind for fault in judged.faults if fault.proof} == set(real)
    assert {fault.kind for fault in judged.faults if fault.note} == set(unplugged)
    assert run.digests == 3


async def test_a_node_that_ends_by_itself_breaks_the_run(tmp_path: Path) -> None:
    class Crashing(ApiWorkload):
        async def start(self, stage: Stage, rng: random.Random) -> None:
            await stage.nodes.kill(["n2"])

    run = harness.Run(plan(tmp_path, []), [Crashing(rate=0)], lambda _text: None)
    await run.run()
    judged = verdict.judge(*history.read(tmp_path))
    assert run.broken.startswith("n2 ended (killed by SIGKILL)")
    assert any(run.broken in reason for reason in judged.reasons)


async def test_signals_end_all_processes_also_a_paused_one(tmp_path: Path) -> None:
    file, directory = tmp_path / "pause.toml", tmp_path / "run"
    file.write_text('faults = ["pause-follower"]\nhold_s = [600, 600]\npause_s = [0, 0]\n')
    arguments = ["-m", "chaos", "run", "--scenario", str(file), "--data-dir", str(directory)]
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, cwd=harness.ROOT, stdout=subprocess.DEVNULL
    )
    try:
        while not any("FaultBegan" in one.read_text() for one in directory.glob("history/*")):
            assert process.returncode is None
            await asyncio.sleep(0.1)
        nodes = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGTERM)
        assert await process.wait() in {128 + signal.SIGINT, 128 + signal.SIGTERM}
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert len(nodes) == 3
    assert not [pid for pid in nodes if Path(f"/proc/{pid}").exists()]
    assert not list(directory.glob("n*/state*"))
    report = json.loads((directory / "report.json").read_text())
    assert report["verdict"] == "invalid"
    assert "the run was aborted: the run was interrupted" in report["reasons"]


def test_the_list_has_every_scenario_and_fault() -> None:
    command = [sys.executable, "-m", "chaos", "list"]
    text = subprocess.run(command, cwd=harness.ROOT, capture_output=True, text=True, check=True)
    listed = {line.split()[0] for line in text.stdout.splitlines() if line.startswith("  ")}
    scenarios = map(scenario.load, scenario.names())
    faults = {fault.name for one in scenarios for fault in one.faults_of(one.new_workloads())}
    assert listed == faults | {*scenario.names(), *scenario.load("drill").incident_names()}
    assert faults > set(BY_NAME)
    readme = (harness.ROOT / "chaos/README.md").read_text()
    assert not [name for name in listed if f"`{name}`" not in readme]
