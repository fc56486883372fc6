"""Tests how a run with a hostile client is judged."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from chaos.__main__ import parse_arguments
from chaos.commands.attacks import ATTACKS
from chaos.commands.hostile import HostilePlan, HostileResult, Sample, as_values, summary

LOUD, QUIET = ATTACKS.keys() & {"lists", "garbage"}


def good_result() -> HostileResult:
    """Returns a run of an hour in which each node had 100 MiB, 40 descriptors and a quiet log."""
    result = HostileResult(HostilePlan(seed=5, data_dir=Path("x"), attacks=(QUIET, LOUD)))
    for attack in (QUIET, LOUD):
        result.ledger.attack = attack
        result.attacks[attack] = Counter(OK=3)
        for _ in range(200):
            result.ledger.took("check", 0.01)
    result.samples = [
        Sample(minute, node, 100, 40, 10 * minute) for minute in range(60) for node in ("n1", "n2")
    ]
    return result


def test_a_quiet_hour_passes() -> None:
    result = good_result()
    assert result.faults() == []
    assert next(summary(result)).startswith("pass: ")
    assert json.loads(json.dumps(as_values(result)))["verdict"] == "pass"


def test_slow_calls_fail_the_run_and_name_their_attack() -> None:
    result = good_result()
    for _ in range(4):
        result.ledger.took("check", 1.2)
    assert result.faults() == []
    result.ledger.took("check", 1.2)  # the fifth of about 400
    assert result.faults() == [f"1 % of check took 1.20 s or longer, most during {LOUD}"]


def test_a_slow_call_counts_for_those_that_it_held_up() -> None:
    result = good_result()
    result.ledger.took("check", 10.0)
    (fault,) = result.faults()
    assert fault.startswith("1 % of check took ")


def test_an_error_fails_the_run_and_names_its_attack() -> None:
    result = good_result()
    result.ledger.error("unavailable")
    assert result.faults() == [f"1 x unavailable during {LOUD}"]


def test_a_wrong_answer_fails_the_run() -> None:
    result = good_result()
    result.ledger.violations.add("false release", "b7")
    assert result.faults() == ["1 x false release"]
    assert list(summary(result))[-1] == "false release: b7"


def test_an_election_fails_the_run_and_names_its_attack() -> None:
    result = good_result()
    result.happened("election")
    result.happened("election")
    (fault,) = result.faults()
    assert fault.startswith(f"2 x election during {LOUD}")


@pytest.mark.parametrize(("name", "value"), [("memory_mib", 111), ("descriptors", 45)])
def test_growth_fails_the_run(name: str, value: int) -> None:
    result = good_result()
    grown = {"memory_mib": 100, "descriptors": 40, name: value}
    result.samples = [
        Sample(sample.minute, "n2", log_lines=0, **grown)
        if sample.minute >= 45 and sample.node == "n2"
        else Sample(sample.minute, sample.node, 100, 40, 0)
        for sample in result.samples
    ]
    (fault,) = result.faults()
    assert fault.startswith(f"{name} of n2 grew from ")


def test_a_loud_log_fails_the_run() -> None:
    result = good_result()
    result.samples = [Sample(0.0, "n1", 100, 40, 0), Sample(0.5, "n1", 100, 40, 400)]
    assert result.faults() == ["n1 wrote 800 log lines a minute in minute 0"]


def test_the_defaults_are_an_hour_with_every_attack() -> None:
    options = parse_arguments(["hostile"])
    assert (options.minutes, options.only) == (60, tuple(ATTACKS))


def test_an_unknown_attack_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse_arguments(["hostile", "--only", "lists,nothing"])
    assert "no such attack: nothing" in capsys.readouterr().err
