"""One long history from a printed seed: under two hash seeds, and against the model."""

from __future__ import annotations

import collections
import os
import subprocess
import sys
from pathlib import Path

import seeded_history
from seeded_history import fingerprint, history_of
from support.line_machine import fail
from test_machine_against_model import MachineAgainstModel

from chaos.semantics.lines import line_of
from chaos.semantics.reference import Reference
from chaos.semantics.scenario import Disagreement
from rendezvous_raft.cluster.core import model
from rendezvous_raft.cluster.core.invariants import History, check_basic, check_delta
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import BranchesClosed, CloseOutcome, Reason, Rejected

LENGTH = 3_000
SEED_WITH_ALL_ANSWERS = 1
"""The history of another seed may lack a rare answer."""


def test_the_hash_seed_decides_nothing(seed: int) -> None:
    program = Path(seeded_history.__file__)
    printed = [
        subprocess.run(
            [sys.executable, str(program), str(seed), str(LENGTH)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=50,
        ).stdout
        for hash_seed in ("0", "1")
    ]
    assert printed[0] == printed[1] == fingerprint(seed, LENGTH), f"history of seed {seed}"
    assert printed[0].startswith(f"{LENGTH} ")


def test_packing_decides_nothing(seed: int, monkeypatch) -> None:
    unpacked = fingerprint(seed, LENGTH)
    monkeypatch.setattr(model, "UNPACKED_MAX", 0)
    assert fingerprint(seed, LENGTH) == unpacked, f"history of seed {seed}"


def test_a_long_history_agrees_with_the_model(seed: int) -> None:
    # A test that passes by doing nothing is a fault: every answer must have been given.
    # tests/suites/shards has these.
    of_shards = {Reason.WRONG_SHARD, Reason.SHARDS_CHANGED, Reason.SHARDS_REFUSED}
    wanted = {*CloseOutcome, *Reason} - {Reason.LIMIT} - of_shards
    if missing := wanted - compare_with_the_model(seed):
        assert missing <= compare_with_the_model(SEED_WITH_ALL_ANSWERS)


def compare_with_the_model(seed: int) -> set[object]:
    """Fails if machine and model disagree on a history. Returns the kinds of their answers."""
    machine, reference = StateMachine(), Reference()
    said: collections.Counter[object] = collections.Counter()
    lines: list[str] = []
    for number, command in enumerate(history_of(seed, LENGTH)):
        is_retry = machine.state.answers.get(command.command_id) is not None
        lines.append(f"{'retry ' * is_retry}{line_of(command)}")
        before = History(machine.state)
        applied = machine.apply(command)
        if applied.result != reference.apply(command) or check_delta(before, machine.state):
            fail(MachineAgainstModel, lines, Disagreement)
        said[type(applied.result)] += 1
        if isinstance(applied.result, Rejected):
            said[applied.result.reason] += 1
        if isinstance(applied.result, BranchesClosed):
            said.update(applied.result.outcomes)
        if number % 100 == 0:
            assert check_basic(machine.state) == [], f"command {number} of seed {seed}"
    return set(said)
