"""Tests the arguments of `python -m chaos run`, its scenarios, and the order of the faults."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace
from pathlib import Path

import pytest

from chaos.__main__ import parse_arguments
from chaos.faults import CLUSTER_FAULTS
from chaos.running import scenario
from chaos.running.harness import deal
from chaos.running.scenario import Scenario
from chaos.running.stage import ALONE

NAMES = [fault.name for fault in CLUSTER_FAULTS]


def dealt(seed: int, count: int, **keys: object) -> list[tuple[str, float]]:
    chosen = Scenario.model_validate(keys)
    deck = deal(chosen.faults_of([]), chosen, random.Random(seed))
    return [(fault.name, rng.random()) for fault, rng in itertools.islice(deck, count)]


def test_every_kind_comes_once_before_any_repeats(seed: int) -> None:
    names = [name for name, _ in dealt(seed, 2 * len(NAMES))]
    assert len(set(NAMES)) == len(NAMES) >= 20
    assert sorted(names[: len(NAMES)]) == sorted(names[len(NAMES) :]) == sorted(NAMES)


def test_the_seed_decides_the_order_and_the_choices(seed: int) -> None:
    assert dealt(seed, 50) == dealt(seed, 50) != dealt(seed + 1, 50)


def test_long_faults_keep_their_order(seed: int) -> None:
    faults = [replace(fault, lane=ALONE) for fault in CLUSTER_FAULTS]
    deck = deal(faults, Scenario(repeat=False), random.Random(seed))
    assert [fault.name for fault, _ in deck] == NAMES


def test_a_list_can_run_once_as_it_is_written() -> None:
    faults = ["kill-all", "full-disk", "kill-all"]
    assert [n for n, _ in dealt(1, 9, faults=faults, order="listed", repeat=False)] == faults


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('faults = ["kill-leeder"]', "no such fault with the workloads api: kill-leeder"),
        ('faults = ["kill-monitor"]', "no such fault with the workloads api: kill-monitor"),
        ("hold = 3", "hold: Extra inputs"),
        ("hold_s = [5, 1]", "hold_s: .*shorter time must come first"),
        ("pause_s = [-1, 1]", "pause_s.0: "),
        ("quiet_s = nan", "quiet_s: "),
        ("stretch_s = 0", "stretch_s: "),
        ("workloads = []", "workloads: "),
        ('workloads = ["shop"]', "workloads.0: .*'api'"),
        ("rate = ", "Invalid value"),
    ],
)
def test_a_wrong_file_is_refused_with_its_key(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "mine.toml"
    path.write_text(text)
    with pytest.raises(ValueError, match=f"mine.toml: .*{message}"):
        scenario.load(str(path))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--scenario", "nothing"], "the names are api, backlog, canary, ci"),
        (["--duration", "soon"], "not a duration"),
        (["--duration", "0s"], "more than 0"),
        (["--nodes", "4"], "invalid choice"),
        (["--data-dir", "/"], "new or empty directory"),
    ],
)
def test_wrong_arguments_start_nothing(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(["run", "--scenario", "api", *arguments])
    assert message in capsys.readouterr().err


def test_a_run_takes_ten_minutes_unless_told_otherwise() -> None:
    assert parse_arguments(["run", "--scenario", "api"]).duration == 600
    assert parse_arguments(["run", "--scenario", "kill", "--duration", "1m30s"]).duration == 90
