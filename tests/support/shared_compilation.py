"""Lets the workers of a run share the compilation of the test files.

pytest rewrites the assertions of each file, and caches the result. All workers collect the files in
the same order and at the same pace, so in a fresh clone each worker would rewrite every file.
"""

from __future__ import annotations

import sys
import warnings
from contextlib import suppress

import pytest
from _pytest.assertion import rewrite

from support.parts import is_slow_file


def pytest_collection(session: pytest.Session) -> None:
    config = session.config
    worker = getattr(config, "workerinput", None)
    if not worker or config.option.file_or_dir or sys.dont_write_bytecode:
        return
    files = sorted(config.rootpath.glob("tests/**/test_*.py"))
    for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        cached = rewrite.get_cache_dir(file) / (file.stem + rewrite.PYC_TAIL)
        # The collection reports a faulty file.
        with suppress(SyntaxError, ValueError, Warning), warnings.catch_warnings(action="error"):
            if cached.exists() or (config.option.part == "quick" and is_slow_file(file)):
                continue
            if rewrite.try_makedirs(cached.parent):
                version, code = rewrite._rewrite_test(file, config)
                rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, version, cached)
