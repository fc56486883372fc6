#!/usr/bin/env python3
"""Runs random examples against the product, and compares its behaviour with a model.

By default, clients, monitors and waiters call three nodes, while nodes fall behind, are cut off,
crash, and lose leaders and proposals. All of that happens in one process and in virtual time. With
--state-machine, only the replicated state machine is tested.

If an example fails, the program prints the shortest lines that lead to the same failure. Save them
in a file to run them again:

  scripts/properties --replay FILE

At the end it prints how often each rule was taken, and how often each property was checked and
could have failed. tests/suites/service/DESIGN.md explains the tests.

Exit status: 0 if everything held, 1 if something failed, 2 for wrong arguments.
"""

from __future__ import annotations

import argparse
import importlib
import secrets
import sys
import time
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [
    str(ROOT / name)
    for name in ("", "tests", "tests/suites/service", "tests/cluster/core/property")
]
TALLY: Any = importlib.import_module("checks").TALLY
line_machine: Any = importlib.import_module("support.line_machine")
planted_faults: Any = importlib.import_module("planted_faults")
LineError: Any = importlib.import_module("chaos.semantics.lines").LineError

PLAIN_LINE_S = 10.0
"""Without a terminal, the program prints a line about its progress this often."""


def arguments() -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(
        prog="scripts/properties",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--examples", type=_positive, default=200, metavar="N", help="number of examples [200]"
    )
    parser.add_argument(
        "--steps", type=_positive, default=50, metavar="N", help="most steps of an example [50]"
    )
    parser.add_argument("--seed", type=int, help="seed of all random choices [a new one]")
    parser.add_argument(
        "--replay", type=Path, metavar="FILE", help="run the lines in FILE instead of new examples"
    )
    parser.add_argument(
        "--plant",
        choices=[plant.__name__ for plant, _ in planted_faults.PLANTS],
        metavar="FAULT",
        help="first plant a fault of tests/suites/service/planted_faults.py, which must be found",
    )
    parser.add_argument(
        "--state-machine", action="store_true", help="test the state machine without nodes"
    )
    return parser.parse_args()


def _positive(text: str) -> int:
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return number


def main() -> int:
    """Runs the program. Returns its exit status."""
    asked = arguments()
    if asked.plant:
        getattr(planted_faults, asked.plant)(pytest.MonkeyPatch())
    if asked.state_machine:
        machine = importlib.import_module("test_machine_against_model").MachineAgainstModel
    else:
        machine = importlib.import_module("machine").Service
    if asked.replay is not None:
        try:
            lines = line_machine.lines_of(asked.replay.read_text(encoding="utf-8"))
        except OSError as error:
            print(f"--replay: {error}", file=sys.stderr)
            return 2
        failure = line_machine.replay(machine, lines)
        if isinstance(failure, LineError):
            print(f"--replay: {asked.replay}: {failure}", file=sys.stderr)
            return 2
    else:
        failure = _run(machine, asked)
    if failure is None:
        print("everything held")
        return 0
    print(f"\nFAILED: {failure}")
    print("\n".join(getattr(failure, "__notes__", ())))
    return 1


def _run(machine: Any, asked: argparse.Namespace) -> BaseException | None:
    """Runs new examples. Returns the failure of the first that fails."""
    seed = secrets.randbits(32) if asked.seed is None else asked.seed
    print(f"seed: {seed}", flush=True)
    settings = hypothesis.settings(
        max_examples=asked.examples,
        stateful_step_count=asked.steps,
        database=None,
        deadline=None,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    failure: BaseException | None = None
    began_s = time.process_time()
    with _progress(asked.examples):
        try:
            line_machine.run(machine, settings, seed=seed)
        except AssertionError as error:
            failure = error
        except KeyboardInterrupt:
            print("interrupted")
    _print_counts(time.process_time() - began_s)
    return failure


def _progress(examples: int) -> Progress:
    console = Console(stderr=True)
    progress = Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[steps]} steps"),
        TimeRemainingColumn(),
        console=console,
        disable=not console.is_terminal,
    )
    task = progress.add_task("examples", total=examples, steps=0)
    last_s = time.monotonic()

    def show() -> None:
        nonlocal last_s
        steps = TALLY.rules.total()
        progress.update(task, completed=TALLY.examples, steps=steps)
        if not console.is_terminal and time.monotonic() >= last_s + PLAIN_LINE_S:
            last_s = time.monotonic()
            print(f"{TALLY.examples} examples, {steps} steps", flush=True)

    TALLY.after_example = show
    return progress


def _print_counts(cpu_s: float) -> None:
    print(f"{cpu_s:.0f} s of CPU")
    if not TALLY.examples:
        return  # only the examples of nodes are counted
    console = Console()
    console.print(
        f"{TALLY.examples} examples, {TALLY.rules.total()} steps, "
        f"{1000 * cpu_s / TALLY.examples:.0f} ms an example"
    )
    rules = Table("rule", "taken", title="Rules")
    for name, count in sorted(TALLY.rules.items()):
        rules.add_row(name, str(count))
    console.print(rules)
    properties = Table("property", "checked", "could have failed", title="Properties")
    for name, count in sorted(TALLY.checked.items()):
        properties.add_row(name, str(count), str(TALLY.meaningful[name]))
    console.print(properties)
    seen = Table("event", "times", title="How calls ended, and other events")
    for name, count in sorted(TALLY.seen.items()):
        seen.add_row(name, str(count))
    console.print(seen)


if __name__ == "__main__":
    sys.exit(main())
