"""Runs 100 simulated clusters of three, five and seven nodes under faults.

80 seeds are always the same, and 20 depend on the seed of the test run. A failure names the
command that repeats it.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from planted_bugs import with_runs

from chaos.simulation.run import Seed, Summary, run_seed, seeds_from

CHUNK = 10
FIXED = range(0, 80, CHUNK)
DRAWN = range(2)
DURATION_S = 30.0


def run(first: int) -> Summary:
    summary = Summary()
    for seed in seeds_from(first, CHUNK, None, DURATION_S):
        summary.add(*run_seed(seed))
    if summary.failures:
        pytest.fail("\n".join(f"{f.what}\n{f.replay}" for f in summary.failures), pytrace=False)
    return summary


def check_that_much_was_checked(summary: Summary) -> None:
    """Fails if too little happened in the simulations to prove anything."""
    assert summary.outcomes.acknowledged > 20 * CHUNK
    assert summary.outcomes.reads > 3 * CHUNK
    assert sum(summary.faults_effective.values()) > 3 * CHUNK
    idle = [
        name
        for name in (
            "a majority stores an entry before it is committed",
            "a read index covers every earlier commit",
            "acknowledgements are correct",
            "committed entries never change",
            "entries are durable before they are acknowledged",
            "all nodes give the same answers",
            "all nodes have the same state",
            "leader completeness",
            "log matching",
            "no acknowledged write is lost",
            "one vote per term",
            "terms never decrease",
            "durable entries are never lost",
        )
        if summary.tallies[name].meaningful < CHUNK
    ]
    assert not idle


@pytest.mark.slow
@pytest.mark.parametrize(
    "first", [pytest.param(one, marks=[pytest.mark.long] * (one >= 20)) for one in FIXED]
)
def test_nothing_that_must_hold_breaks(first: int) -> None:
    summary = run(first)
    check_that_much_was_checked(summary)
    assert summary.counts["runs registered"]
    if first == 0:  # Other chunks may lack an upgrade.
        assert summary.tallies["the upgrade reaches the newest version"].meaningful
        assert summary.tallies["an old member gets only what it can apply"].meaningful


@pytest.mark.slow
@pytest.mark.parametrize("number", DRAWN)
@pytest.mark.long(reason="ten more simulations take 20 s; .ci/run has 20 fixed seeds")
def test_nothing_that_must_hold_breaks_for_other_seeds(number: int, seed: int) -> None:
    check_that_much_was_checked(run(seed + number * CHUNK))


@pytest.mark.slow
def test_runs_form_change_and_expire_across_an_upgrade_and_restarts() -> None:
    summary = Summary()
    for seed in range(3):
        summary.add(Seed(seed, 3, 20.0), with_runs(seed).run(), 0.0)
    assert [failure.what for failure in summary.failures] == []
    assert {name for name, count in summary.counts.items() if count} >= {
        "runs registered",
        "runs with a further branch",
        "runs closed in a region",
        "runs expired",
        "commands with a run of closes",
        "states with runs loaded",
        "waits released in groups",
    }
    assert summary.tallies["no command comes before its version"].meaningful


_HASHES = """
import json, sys
from chaos.simulation.run import Seed, run_seed
seeds = [Seed(*fields) for fields in json.loads(sys.argv[1])]
print(json.dumps([run_seed(seed)[1].trace_hash for seed in seeds]))
"""


@pytest.mark.slow
@pytest.mark.long(reason="runs six simulations three times, in 15 s of CPU time")
def test_a_seed_takes_one_course_whatever_the_hash_seed(seed: int) -> None:
    chosen = list(seeds_from(seed, 6, None, 15.0))
    hashes = {_hashes(chosen, hash_seed) for hash_seed in ("0", "1", "4711")}
    assert len(hashes) == 1


def _hashes(seeds: list[Seed], hash_seed: str) -> str:
    fields = json.dumps([[one.seed, one.nodes, one.duration_s] for one in seeds])
    return subprocess.run(
        [sys.executable, "-c", _HASHES, fields],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        check=True,
        capture_output=True,
        text=True,
    ).stdout


def test_most_clusters_begin_with_three_voters() -> None:
    sizes = [seed.nodes for seed in seeds_from(0, 100, None, DURATION_S)]
    assert sizes.count(3) > 50
    assert set(sizes) == {3, 5, 7}


def test_other_seeds_take_other_courses() -> None:
    hashes = {run_seed(seed)[1].trace_hash for seed in seeds_from(0, 4, 3, 5.0)}
    assert len(hashes) == 4


@pytest.mark.slow
def test_the_command_replays_a_seed_and_sums_up_many(tmp_path: object) -> None:
    program = [sys.executable, "-m", "chaos.simulation"]
    one = subprocess.run(
        [*program, "--seed", "7", "--nodes", "3", "--duration", "5"],
        text=True,
        capture_output=True,
        check=True,
    )
    assert "is leader in term" in one.stdout
    path = f"{tmp_path}/summary.json"
    many = subprocess.run(
        [
            *program,
            "--seeds",
            "3",
            "--duration",
            "5",
            "--workers",
            "1",
            "--again",
            "1",
            "--json",
            path,
        ],
        text=True,
        capture_output=True,
        check=True,
    )
    assert "no violation" in many.stdout
    with open(path) as file:  # noqa: PTH123
        summary = json.load(file)
    assert summary["seeds"] == 3
    assert summary["run_again"] == 1
    assert summary["failures"] == []
