"""Whatever fails in an example, and wherever, the shortest lines that lead to it are printed."""

from __future__ import annotations

import re

import hypothesis
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import rule
from support.line_machine import TITLE, LineMachine, replay, run

SETTINGS = hypothesis.settings(max_examples=100, stateful_step_count=30, database=None)


class Sum(LineMachine):
    """Adds numbers; three different ones are too many."""

    optional = (" loudly",)

    def __init__(self) -> None:
        super().__init__()
        self.numbers: set[int] = set()

    @rule(number=st.integers(1, 9), word=st.sampled_from(["", " loudly"]))
    def add(self, number: int, word: str) -> None:
        self.do(f"add {number}{word}")

    def perform(self, line: str) -> None:
        if line == "the end":
            self.check()
        else:
            self.numbers.add(int(line.split()[1]))
            self.check_after_a_step()

    def check_after_a_step(self) -> None:
        """For subclasses."""

    def check(self) -> None:
        assert len(self.numbers) < 3, "three numbers"


class FailsInAStep(Sum):
    def check_after_a_step(self) -> None:
        self.check()


class FailsAtTheEnd(Sum):
    end = "the end"


class FailsBeforeARoughCleanUp(FailsAtTheEnd):
    """Like the clean-up of nodes, this one drops the tracebacks of whatever led to its errors."""

    def clean_up(self) -> None:
        try:
            raise OSError("closed already")
        except OSError as error:
            cause: BaseException | None = error
            while cause is not None:
                cause.__traceback__ = None
                cause = cause.__context__


@pytest.mark.parametrize("machine", [FailsInAStep, FailsAtTheEnd, FailsBeforeARoughCleanUp])
def test_a_failure_is_shortened_and_printed(machine: type[Sum], seed: int) -> None:
    with pytest.raises(AssertionError, match="three numbers") as failure:
        run(machine, SETTINGS, seed=seed)
    title, *lines = failure.value.__notes__[-1].splitlines()
    assert title == TITLE
    if machine.end:
        assert lines.pop() == machine.end
    assert len(lines) == len({*lines}) == 3
    assert all(re.fullmatch(r"add \d", line) for line in lines)


def test_what_never_fails_passes() -> None:
    run(Sum, SETTINGS)


def test_lines_can_be_run_again() -> None:
    lines = ["add 1", "add 2 loudly", "add 3"]
    assert replay(FailsAtTheEnd, lines) is None
    assert isinstance(replay(FailsAtTheEnd, [*lines, "the end"]), AssertionError)
