"""Keeps the quick tests quick, without letting a slow or busy host fail them.

The summary names the tests that took a second or more. The run fails only for CPU time, which a
pause does not add to, and only if a test is also far above the average, which a slow host raises.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator

import pytest

QUICK_S = 1.0
CPU_S_MAX = 5.0
TIMES_THE_AVERAGE_MAX = 200
LISTED_MAX = 5


def pytest_configure(config: pytest.Config) -> None:
    if config.option.part == "quick":
        config.pluginmanager.register(QuickLimit())


class QuickLimit:
    """Adds up the times of each test, with those of its fixtures and its child processes."""

    def __init__(self) -> None:
        self._cpu_s, self._wall_s = Counter(), Counter()
        self._used_s = 0.0

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._used_s = _used_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Iterator[None]:
        report = yield
        report.cpu_s = _used_s() - self._used_s  # A worker sends it with the report.
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._wall_s[report.nodeid] += report.duration
        self._cpu_s[report.nodeid] = getattr(report, "cpu_s", 0.0)  # not if the worker crashed

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._too_expensive() and not session.exitstatus:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for test, seconds in self._wall_s.most_common(LISTED_MAX):
            if seconds >= QUICK_S:
                cpu_s = self._cpu_s[test]
                terminalreporter.line(f"took {seconds:.1f} s, with {cpu_s:.1f} s of CPU: {test}")
        for test in self._too_expensive():
            advice = f"used {self._cpu_s[test]:.0f} s of CPU. Make it faster, or mark it `slow`."
            terminalreporter.line(f"FAILED {test} {advice}", red=True)

    def _too_expensive(self) -> list[str]:
        average_s = self._cpu_s.total() / max(len(self._cpu_s), 1)
        limit_s = max(CPU_S_MAX, TIMES_THE_AVERAGE_MAX * average_s)
        return [test for test, seconds in self._cpu_s.items() if seconds > limit_s]


def _used_s() -> float:
    return sum(os.times()[:4])
