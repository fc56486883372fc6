"""Keeps the quick tests quick, without letting a slow or busy host fail them.

The summary names the tests that took a second or more. A run fails only if a test uses far more
CPU time than the average test. A pause adds no CPU time, and a slow host also raises the average.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator

import pytest
from hypothesis import settings

QUICK_S = 1.0
LISTED_MAX = 5
TIMES_THE_AVERAGE_MAX = 300
TESTS_MIN = 5_000
"""The average of a smaller run depends too much on the tests that it has chosen."""


def pytest_configure(config: pytest.Config) -> None:
    if config.option.part == "quick":
        # With more examples, a property test rightly takes that much longer.
        profile = settings.get_profile(config.getoption("hypothesis_profile") or "dev")
        examples = profile.max_examples / settings.get_profile("dev").max_examples
        config.pluginmanager.register(QuickLimit(TIMES_THE_AVERAGE_MAX * examples))


class QuickLimit:
    """Adds up the times of each test, with those of its fixtures and its child processes."""

    def __init__(self, times_the_average_max: float = TIMES_THE_AVERAGE_MAX) -> None:
        self._times_the_average_max = times_the_average_max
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
        if len(self._cpu_s) < TESTS_MIN:
            return []
        limit_s = self._times_the_average_max * self._cpu_s.total() / len(self._cpu_s)
        return [test for test, seconds in self._cpu_s.items() if seconds > limit_s]


def _used_s() -> float:
    return sum(os.times()[:4])
