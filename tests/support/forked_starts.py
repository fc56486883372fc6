"""Forks the nodes, monitors and client commands of the slow tests from a loaded process.

Such a program spends most of its CPU time on imports. So with `--part=slow`, this plugin replaces
the function with which `subprocess` and `asyncio` start a child. A *template*, which has imported
the package, then forks the child (`fork_template.py`). The process is the test's own child,
with the pipes, variables, directory and session that it asked for. But `/proc` shows the command
line and the variables of the template.

A program starts for real in all other cases:

- The test has the mark `real_start`, because it is about imports or the start of a process.
- The test is `long`, or runs without `--part=slow`, as in `scripts/test PATH`.
- The command is another one, such as `run`, or a child of the test other than `dev` starts it.
- The start differs from the template's in a way that a fork cannot follow: see `_conditions`.
- The system is not Linux, so the test cannot adopt the child of another process.

A test that may fork also sets `RARE_GC`, so that its other Python programs import faster: see
`allow_rare_gc` in scripts/_environment.sh.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator

import pytest

from support.fork_template import Templates

_templates = Templates()


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "real_start: no child of this test is forked from a template"
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Covers the test and its fixtures, also those that it shares with later tests."""
    is_real = any(map(item.get_closest_marker, ("real_start", "long")))
    if is_real or item.config.option.part != "slow" or sys.platform != "linux":
        return (yield)
    with _templates.in_use(), pytest.MonkeyPatch.context() as patch:
        patch.setenv("RARE_GC", "1")
        return (yield)


def pytest_collection_finish() -> None:
    _templates.variables = dict(os.environ)  # before any test changes them


def pytest_unconfigure() -> None:
    _templates.close()
