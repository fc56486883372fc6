"""Divides the tests into a quick and a slow part, and reports what did not run.

The slow part has the tests with the mark `slow`, and those that use a Redis server. The quick part
has all others. It runs with few packages, so it does not import a file that is slow as a whole.
The packages that other commands have installed are hidden from it, so they change no verdict.
For the same reason, it may start no server.

`.ci/run` leaves out the slow tests with the mark `long`. `--share` keeps one of several equal
shares of those, and all other tests. The slow part begins with the tests that have the highest time
limits, so that its workers finish together.
"""

from __future__ import annotations

import argparse
import ast
import os
import re
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from support.packages import QUICK, hide_others

REQUIRE_SERVERS = os.environ.get("RENDEZVOUS_REQUIRE_SERVERS") == "1"
"""Set where a missing server must fail the run: a test that did not run proves nothing."""
_SERVERS = re.compile(
    r"redis-.*|postgres|initdb|pg_.*|pgbouncer|mariadb.*|mysql.*|mongod|rabbitmq.*|activemq|weed"
    r"|prometheus|promtool|chromium|nginx|etcd|helm|kube-apiserver|docker-compose|grpcurl"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=("quick", "slow"), help="run only this part of the tests")
    parser.addoption(
        "--share", type=parse_share, metavar="K/N", help="run only share K of N of the long tests"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.part == "quick":
        hide_others(*QUICK)
        _refuse_servers()
    if config.option.part == "slow":
        config.option.loadscopereorder = False  # pytest-xdist would begin with the largest groups


def _refuse_servers() -> None:
    start = subprocess.Popen.__init__

    def checked(self, args, *more, **options):
        program = args[0] if isinstance(args, list | tuple) else args
        if _SERVERS.fullmatch(name := Path(os.fsdecode(program)).name):
            pytest.fail(f"a fresh machine has no {name}, so give this test the mark `slow`")
        start(self, args, *more, **options)

    subprocess.Popen.__init__ = checked


def one_in_ci(name: str, values: Iterable[object], kept: object) -> pytest.MarkDecorator:
    """Parametrizes a test, and makes all cases `long` but the one that is `kept`."""
    cases = [pytest.param(one, marks=[pytest.mark.long] * (one != kept)) for one in values]
    return pytest.mark.parametrize(name, cases)


def parse_share(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not (match and 1 <= int(match[1]) <= int(match[2])):
        raise argparse.ArgumentTypeError(f"{text!r} is not a share such as 1/12 or 12/12")
    return int(match[1]), int(match[2])


def share_of(items: Iterable[pytest.Item], number: int, count: int) -> set[pytest.Item]:
    """Deals the tests like cards. Neighbours take similar times, so the shares do too."""
    ranked = sorted(items, key=lambda item: (-_time_limit_s(item), item.nodeid))
    return set(ranked[number - 1 :: count])


def longest_first(items: Iterable[pytest.Item]) -> list[pytest.Item]:
    """Sorts by time limit, and then by the size of the group. Ties keep their random order."""
    groups = defaultdict(list)
    for item in items:
        mark = item.get_closest_marker("xdist_group")
        groups[mark.args[0] if mark else item].append(item)
    ranked = sorted(groups.values(), key=lambda one: (-max(map(_time_limit_s, one)), -len(one)))
    return [item for group in ranked for item in group]


def _time_limit_s(item: pytest.Item) -> float:
    """Returns at least the default, because a lower limit is no sign of a shorter test."""
    mark = item.get_closest_marker("timeout")
    return max(mark.args[0] if mark else 0, float(item.config.getini("timeout") or 0))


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


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name: str) -> Iterator[None]:
    """Refuses a function of which `.ci/run` takes no case, unless its mark says why."""
    made = yield
    cases = made if isinstance(made, list) else []
    marks = [case.get_closest_marker("long") for case in cases]
    if marks and all(marks) and not all(mark.kwargs.get("reason") for mark in marks):
        raise pytest.Collector.CollectError(
            f"every case of {name} is `long`, so .ci/run takes none. Make the cheapest one `slow`,"
            ' or say why it costs too much: pytest.mark.long(reason="...")'
        )
    return made


def pytest_itemcollected(item: pytest.Item) -> None:
    if "redis_server" in getattr(item, "fixturenames", ()) or item.get_closest_marker("long"):
        item.add_marker(pytest.mark.slow)


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if part := config.option.part:
        config.hook.pytest_deselected(items=[item for item in items if _part_of(item) != part])
        items[:] = [item for item in items if _part_of(item) == part]
    if config.option.share:
        long = {item for item in items if item.get_closest_marker("long")}
        left_out = long - share_of(long, *config.option.share)
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
    if part == "slow":
        items[:] = longest_first(items)
    if patience_s := float(os.environ.get("PYTEST_TIMEOUT") or 0):
        for item in items:  # pytest-timeout would prefer a mark with a lower limit
            limit_s = max(patience_s, _time_limit_s(item))
            item.add_marker(pytest.mark.timeout(limit_s), append=False)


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
    if config.getoption("testmon", default=False):
        terminalreporter.line("These were only the affected quick tests. `.ci/run` runs the rest.")
    elif config.option.part == "quick":
        terminalreporter.line("This was the quick part. `scripts/test --slow` runs the rest.")


def _reason(report: pytest.TestReport) -> str:
    return report.longrepr[2].removeprefix("Skipped: ")
