"""An expensive quick test fails the run, and neither a pause nor a slow host does."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.quick_limit import QuickLimit


@pytest.mark.parametrize(
    ("others", "usual_s", "cpu_s", "wall_s", "fails"),
    [
        pytest.param(9000, 0.02, 0.9, 0.9, False, id="quick"),
        pytest.param(9000, 0.02, 8, 8, True, id="expensive"),
        pytest.param(9000, 0.02, 0.9, 60, False, id="paused"),
        pytest.param(9000, 0.3, 14, 14, False, id="slow host"),
        pytest.param(400, 0.001, 3, 3, False, id="a few tiny tests"),
    ],
)
def test_only_a_test_that_is_expensive_on_every_host_fails(others, usual_s, cpu_s, wall_s, fails):
    limit, session, lines = QuickLimit(), SimpleNamespace(exitstatus=pytest.ExitCode.OK), []
    times = {f"usual {number}": (usual_s, usual_s) for number in range(others)}
    for name, (used_s, took_s) in (times | {"the test": (cpu_s, wall_s)}).items():
        limit.pytest_runtest_logreport(SimpleNamespace(nodeid=name, cpu_s=used_s, duration=took_s))
    limit.pytest_sessionfinish(session)
    limit.pytest_terminal_summary(SimpleNamespace(line=lambda text, **_: lines.append(text)))
    assert bool(session.exitstatus) == fails
    assert [line.split()[0] for line in lines] == ["took"] * (wall_s >= 1) + ["FAILED"] * fails
    assert all("the test" in line for line in lines)
