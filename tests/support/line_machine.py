"""State machines whose steps are lines of text, so that each failing example can be run again.

A rule chooses a line, and `LineMachine.perform` does what the line says. An example is therefore a
text. When one fails, `run` leaves out as many lines as it can, prints the others, and raises the
failure that they lead to.

Hypothesis only generates the examples. It does not shorten them well, for three reasons:

- A rule chooses by number, for example the third open branch. Without an earlier step, that is
  another branch.
- An example that fails at its end keeps most of its steps.
- Clean-up code can drop the traceback of the failure that is under way. Hypothesis then takes the
  failure for an internal error, stops at once, and prints no steps.
"""

from __future__ import annotations

import itertools
import re
import sys
from collections.abc import Callable, Sequence
from typing import ClassVar, NoReturn, final

import hypothesis
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

TITLE = "The shortest example that fails:"


class LineMachine(RuleBasedStateMachine):
    """The base of such machines. Rules call `do`; subclasses override `perform`."""

    end: ClassVar[str] = ""
    """The line that ends every example, e.g. with checks of what must be left in the end."""
    optional: ClassVar[tuple[str, ...]] = ()
    """Patterns of parts that may be left out of a line."""
    latest: ClassVar[LineMachine]
    """The last example of this machine."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        self.failure: type[Exception] | None = None
        self._error_before = sys.exc_info()[1]
        type(self).latest = self

    def perform(self, line: str) -> None:
        """Does what a line says, and checks what must hold afterwards."""
        raise NotImplementedError

    def clean_up(self) -> None:
        """Frees what the example holds, however it ended."""

    @final
    def do(self, line: str) -> None:
        """Performs a line and remembers it."""
        self.lines.append(line)
        try:
            self.perform(line)
        except Exception as error:
            self.failure = type(error)
            raise

    @final
    def teardown(self) -> None:
        """Ends an example; called by Hypothesis."""
        # Hypothesis gives up some examples halfway, by an exception. Those have no end.
        is_complete = sys.exc_info()[1] is self._error_before
        try:
            if self.end and is_complete:
                self.do(self.end)
        finally:
            self.clean_up()


def run(
    machine: type[LineMachine], settings: hypothesis.settings, *, seed: int | None = None
) -> None:
    """Tries examples of a machine.

    Raises:
        Exception: the failure of the first example that fails, as `fail` raises it.
    """
    if seed is not None:
        # A new class, because Hypothesis attaches the seed to the class.
        machine = hypothesis.seed(seed)(type(machine.__name__, (machine,), {}))
    phases = [phase for phase in settings.phases if phase.name not in ("shrink", "explain")]
    settings = hypothesis.settings(
        settings, phases=phases, report_multiple_bugs=False, deadline=None
    )
    try:
        run_state_machine_as_test(machine, settings=settings)
    except Exception:
        lines, kind = machine.latest.lines, machine.latest.failure
        if kind is None:
            raise  # by Hypothesis itself
    else:
        return
    fail(machine, lines, kind)


def fail(machine: type[LineMachine], lines: list[str], kind: type[Exception]) -> NoReturn:
    """Shortens an example that fails with a kind of exception.

    Raises:
        Exception: the failure of the shortest example. Its last note has the lines.
    """
    lines = shortened(machine, lines, kind)
    failure = replay(machine, lines)
    if failure is None:
        raise AssertionError(f"{kind.__name__}, but not when the same lines run again: {lines}")
    failure.add_note("\n".join((TITLE, *lines)))
    raise failure


def lines_of(text: str) -> list[str]:
    """Returns the lines of an example. Ignores empty lines and comments, which begin with #."""
    return [line for line in text.splitlines() if line.strip() and not line.startswith("#")]


def replay(machine: type[LineMachine], lines: Sequence[str]) -> Exception | None:
    """Runs the lines of an example. Returns how it fails, or None."""
    example = machine()
    failure = None
    try:
        for line in lines:
            example.do(line)
    except Exception as error:  # noqa: BLE001 (it is returned)
        failure = error
    # Not in a `finally` block: what fails in here would have the failure as its context, and the
    # product drops the tracebacks of such chains.
    example.clean_up()
    return failure


def shortened(machine: type[LineMachine], lines: list[str], kind: type[Exception]) -> list[str]:
    """Returns a shorter example that fails in the same way, and from which nothing can be left out.

    It leaves out ever smaller groups of lines, and then optional parts of lines, until neither
    helps any more.
    """

    def fails(fewer: list[str]) -> bool:
        return type(replay(machine, fewer)) is kind

    before: list[str] = []
    while lines != before:
        before = lines
        size = len(lines)
        while size := size // 2:
            lines = _without_groups(lines, size, fails)
        lines = _without_pair(lines, fails)
        lines = _without_parts(lines, machine.optional, fails)
    return lines


def _without_groups(lines: list[str], size: int, fails: Callable[[list[str]], bool]) -> list[str]:
    """Leaves out groups of lines of one size, the last first."""
    stop = len(lines)
    while stop > 0:
        start = max(0, stop - size)
        fewer = lines[:start] + lines[stop:]
        if fails(fewer):
            lines = fewer
        stop = start
    return lines


def _without_pair(lines: list[str], fails: Callable[[list[str]], bool]) -> list[str]:
    """Leaves out two lines of a short example that only go together, like a crash and a start."""
    for pair in itertools.combinations(range(len(lines) if len(lines) <= 8 else 0), 2):
        fewer = [line for number, line in enumerate(lines) if number not in pair]
        if fails(fewer):
            return fewer
    return lines


def _without_parts(
    lines: list[str], optional: Sequence[str], fails: Callable[[list[str]], bool]
) -> list[str]:
    """Leaves out parts of lines that match a pattern."""
    for number, pattern in itertools.product(range(len(lines)), optional):
        for match in reversed([*re.finditer(pattern, lines[number])]):
            line = lines[number][: match.start()] + lines[number][match.end() :]
            simpler = [*lines[:number], line, *lines[number + 1 :]]
            if fails(simpler):
                lines = simpler
    return lines
