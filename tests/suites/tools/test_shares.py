"""The shares of the long tests, of which `.ci/run` takes one."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.parts import parse_share

TESTS = """
import pytest

@pytest.mark.parametrize("kind", [pytest.param("long", marks=pytest.mark.long), "short"])
@pytest.mark.parametrize("number", range(7))
def test_one(number, kind): ...
"""


@pytest.mark.slow
def test_equal_shares_have_each_long_test_once(tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)
    variables = {
        "PYTHONPATH": str(Path(__file__).parents[2]),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }

    def collect(share):
        words = f"-m pytest -q --collect-only -p support.parts --part=slow -m long --share {share}"
        said = subprocess.check_output(
            [sys.executable, *words.split()], cwd=tmp_path, env=os.environ | variables, text=True
        )
        return [line for line in said.splitlines() if line.startswith("test_some.py::")]

    first, second = collect("1/2"), collect("2/2")
    assert (len(first), len(second)) == (4, 3)
    assert sorted(first + second) == [f"test_some.py::test_one[{one}-long]" for one in range(7)]


@pytest.mark.parametrize("text", ["0/12", "13/12", "1/0", "3", "a/b"])
def test_a_share_that_does_not_exist_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="is not a share"):
        parse_share(text)
