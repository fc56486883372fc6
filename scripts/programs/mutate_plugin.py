"""The part of `mutate.py` that runs inside pytest: it orders the tests, and reports on each."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from hypothesis.internal.conjecture import providers


def pytest_addoption(parser: pytest.Parser) -> None:
    """Adds the files through which both parts talk."""
    parser.addoption("--chosen", type=Path, help="JSON: the tests to run, with their seconds")
    parser.addoption("--reports", type=Path, help="gets a JSON line for each phase of a test")


def pytest_configure(config: pytest.Config) -> None:
    """Starts the reports, and keeps Hypothesis from work that changes no verdict."""
    config.pluginmanager.register(Reports(config.option.reports))
    if config.option.chosen:
        config.pluginmanager.register(Choice(json.loads(config.option.chosen.read_text())))
    settings.register_profile("mutate", settings(), phases=[Phase.explicit, Phase.generate])
    settings.load_profile("mutate")
    # Otherwise the examples depend on the constants of the modules that were imported so far.
    pytest.MonkeyPatch().setattr(providers, "is_local_module_file", lambda _: False)


class Choice:
    """Runs only the chosen tests, and ends the process if one of them fails or hangs."""

    def __init__(self, seconds: dict[str, float]) -> None:
        self._seconds = seconds

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Keeps only the chosen tests, in their order."""
        known = {item.nodeid: item for item in items}
        items[:] = [known[name] for name in self._seconds if name in known]
        for item in items:
            limit_s = 10 + 10 * self._seconds[item.nodeid]
            item.add_marker(pytest.mark.timeout(limit_s, method="thread"), append=False)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        """Ends an endless loop sooner, by its CPU time."""
        signal.setitimer(signal.ITIMER_PROF, 3 + 3 * self._seconds[nodeid])

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Skips the teardown after a failure, because that may hang."""
        if report.failed:
            os._exit(1)

    def pytest_runtest_logfinish(self) -> None:
        """Leaves time for the imports of the next round."""
        signal.setitimer(signal.ITIMER_PROF, 60)


class Reports:
    """Writes each line at once, so that the last one names a test that hangs."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        """Notes the start of a test."""
        self._write(nodeid, "started", 0.0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Notes the end of its set-up, call or teardown."""
        self._write(report.nodeid, report.outcome, report.duration)

    def _write(self, *fields: object) -> None:
        with self._file.open("a", encoding="utf-8") as file:
            file.write(json.dumps(fields) + "\n")
