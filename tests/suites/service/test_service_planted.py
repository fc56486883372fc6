"""Each planted fault must be found, and shown by a few lines that can be run again.

`planted/` has the lines that `scripts/properties --plant FAULT` has found for each.
"""

from __future__ import annotations

from pathlib import Path

import hypothesis
import pytest
from checks import Violation
from judge import Judge
from machine import Service
from planted_faults import PLANTS, Plant, branches_wake_no_wait
from support.line_machine import TITLE, lines_of, replay, run

from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION

SETTINGS = hypothesis.settings(max_examples=120, stateful_step_count=50, database=None)


@pytest.mark.parametrize(("plant", "shown_by"), PLANTS, ids=[plant.__name__ for plant, _ in PLANTS])
def test_a_planted_fault_is_found(
    plant: Plant, shown_by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = lines_of((Path(__file__).parent / f"planted/{plant.__name__}.txt").read_text("utf-8"))
    if not lines[0].startswith("version"):
        lines = [f"version {COMMAND_VERSION}", *lines]  # waits until the leader has activated it
    assert replay(Service, lines) is None
    plant(monkeypatch)
    found = replay(Service, lines)
    assert isinstance(found, Violation)
    assert type(found).__name__.startswith(shown_by)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_generated_examples_find_a_planted_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    branches_wake_no_wait(monkeypatch)
    with pytest.raises(Violation):
        run(Service, hypothesis.settings(SETTINGS, max_examples=1_000), seed=1)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_fault_that_shows_at_the_end_is_shortened(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such failures once escaped without their steps."""
    look_at_the_end = Judge.look_at_the_end

    def two_closes_are_too_many(judge: Judge) -> None:
        look_at_the_end(judge)
        calls = judge._world.calls
        closes = {call.operation for call in calls if call.operation.method == "CloseBranch"}
        assert len(closes) < 2, "two closes"

    monkeypatch.setattr(Judge, "look_at_the_end", two_closes_are_too_many)
    with pytest.raises(AssertionError, match="two closes") as failure:
        run(Service, SETTINGS)
    title, *lines = failure.value.__notes__[-1].splitlines()
    assert title == TITLE
    assert len(lines) == 3
    assert lines[-1] == "the end"
    assert isinstance(replay(Service, lines), AssertionError)
