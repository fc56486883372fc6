"""Divides the tests into a quick and a slow part, and reports what did not run.

The slow part has the tests with the mark `slow`, and those that use a Redis server. The quick part
has all others. It runs with few packages, so it does not import a file that is slow as a whole.
The packages that other commands have installed are hidden from it, so they change no verdict.

`--share` selects one of several equal shares of the tests, which is how `.ci/run` takes its turn at
the `long` ones.
"""

from __future__ import annotations

import argparse
import ast
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from support.packages import QUICK, hide_others

REQUIRE_SERVERS = os.environ.get("RENDEZVOUS_REQUIRE_SERVERS") == "1"
"""Set where a missing server must fail the run: a test that did not run proves nothing."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=("quick", "slow"), help="run only this part of the tests")
    parser.addoption(
        "--share", type=parse_share, metavar="K/N", help="run share K of N of the selected tests"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.part == "quick":
        hide_others(*QUICK)


def parse_share(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not (match and 1 <= int(match[1]) <= int(match[2])):
        raise argparse.ArgumentTypeError(f"{text!r} is not a share such as 1/12 or 12/12")
    return int(match[1]), int(match[2])


def share_of(names: Iterable[str], number: int, count: int) -> set[str]:
    """Deals the tests like cards. Neighbours take similar times, so the shares do too."""
    return set(sorted(names)[number - 1 :: count])


def is_slow_file(file: Path) -> bool:
    """Returns whether the `pytestmark` of a file has the mark `slow`."""
    text = file.read_text(encoding="utf-8")
    for statement in ast.parse(text, file).body if "pytestmark" in text else ():
        match statement:
            case ast.Assign(targets=[ast.Name("pytestmark")], value=marks):
                return "pytest.mark.slow" in map(ast.unparse, getattr(marks, "elts", [marks]))
    return False


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.option.part == "quick" and collection_path.match("test_*.py"):
        return is_slow_file(collection_path) or None  # None lets other plugins decide
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    if "redis_server" in getattr(item, "fixturenames", ()) or item.get_closest_marker("long"):
        item.add_marker(pytest.mark.slow)


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if part := config.option.part:
        config.hook.pytest_deselected(items=[item for item in items if _part_of(item) != part])
        items[:] = [item for item in items if _part_of(item) == part]
    if config.option.share:
        chosen = share_of((item.nodeid for item in items), *config.option.share)
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in chosen])
        items[:] = [item for item in items if item.nodeid in chosen]


def _part_of(item: pytest.Item) -> str:
    return "slow" if item.get_closest_marker("slow") else "quick"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = yield
    reason = _reason(report) if report.skipped and not hasattr(report, "wasxfail") else ""
    if REQUIRE_SERVERS and re.search(
        r"redis|server|not installed|not import", reason, re.IGNORECASE
    ):
        report.outcome = "failed"
        report.longrepr = f"{item.nodeid} was skipped, but must not be here: {reason}"
    return report


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    """Prints one line per reason for a skip. pytest would print one per test function."""
    for reason, count in Counter(
        map(_reason, terminalreporter.getreports("skipped"))
    ).most_common():
        terminalreporter.line(f"skipped {count}: {reason}", yellow=True)
    if config.option.part == "quick":
        terminalreporter.line("This was the quick part. `scripts/test --slow` runs the rest.")


def _reason(report: pytest.TestReport) -> str:
    return report.longrepr[2].removeprefix("Skipped: ")
