"""Provides `strace`, which records system calls and can kill a program at one of them."""

from __future__ import annotations

import shutil
import subprocess

import pytest


@pytest.fixture(scope="session")
def strace() -> str:
    """Returns the path of strace. Skips the test if strace is missing or tracing is not permitted.

    In CI, strace is installed, and a strace that does not work is a failure. Only a kernel that
    forbids tracing leads to a skip there.
    """
    program = shutil.which("strace")
    if program is None:
        pytest.skip("strace is not installed")
    tried = subprocess.run(
        [program, "-f", "-o", "/dev/null", "true"], capture_output=True, text=True, check=False
    )
    if tried.returncode:
        if "Operation not permitted" not in tried.stderr:
            pytest.fail(f"strace does not work: {tried.stderr}", pytrace=False)
        pytest.skip(f"tracing is not permitted here: {tried.stderr.strip()}")
    return program
