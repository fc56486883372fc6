"""Removes the directories of `tmp_path_factory` at the end of the module that has made them.

pytest would keep them until the end of the run. The servers of the slow tests leave gigabytes, so
the system would write those to the disk, and all cores would then wait for the removal. After a
failure, the directories stay. So do those that a fixture of the session makes during its set-up.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

_made: list[Path] = []


@pytest.fixture(autouse=True, scope="module")
def _the_module_leaves_no_directory(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[None]:
    make, failures = tmp_path_factory.mktemp, request.session.testsfailed

    def make_and_remember(*arguments, **options) -> Path:
        _made.append(directory := make(*arguments, **options))
        return directory

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tmp_path_factory, "mktemp", make_and_remember)
        yield
    if request.session.testsfailed == failures:
        for directory in _made:
            shutil.rmtree(directory, ignore_errors=True)
    _made.clear()


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef) -> Iterator[None]:
    count = len(_made)
    value = yield
    if fixturedef.scope in {"package", "session"}:
        del _made[count:]
    return value
