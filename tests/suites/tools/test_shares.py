"""The reasons and shares of the long tests, and the order of the slow tests."""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.parts import parse_share

VARIABLES = {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
TESTS = """
import pytest
pytestmark = pytest.mark.slow

def test_short(): ...

@pytest.mark.xdist_group("servers")
@pytest.mark.parametrize("number", range(2))
def test_grouped(number): ...

@pytest.mark.long(reason="an example")
@pytest.mark.parametrize(
    "limit", [pytest.param(one, marks=pytest.mark.timeout(one)) for one in (1000, 200, 2000, 300)]
)
def test_long(limit): ...
"""


@pytest.mark.slow
@pytest.mark.parametrize(("share", "limits"), [("1/2", (2000, 300)), ("2/2", (1000, 200))])
def test_the_longest_tests_are_in_different_shares_and_start_first(share, limits, tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)
    words = "-m pytest -v -p support.parts -p timeout -p xdist -n1 --dist=loadgroup --part=slow"
    command = [sys.executable, *words.split(), "--share", share]
    said = subprocess.check_output(command, cwd=tmp_path, env=os.environ | VARIABLES, text=True)
    assert re.findall(r"PASSED test_some.py::test_([^@\s]+)", said) == [
        *(f"long[{limit}]" for limit in limits),
        *("grouped[0]", "grouped[1]", "short"),
    ]


@pytest.mark.slow
def test_the_variable_for_a_starved_run_raises_every_lower_limit(tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)
    (tmp_path / "conftest.py").write_text(
        "def pytest_timeout_set_timer(settings): print('limit', settings.timeout)"
    )
    command = [sys.executable, "-m", "pytest", "-s", "-p", "support.parts", "-p", "timeout"]
    variables = os.environ | VARIABLES | {"PYTEST_TIMEOUT": "1500"}
    said = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
    assert sorted(re.findall(r"limit (\d+)", said)) == ["1500"] * 6 + ["2000"]


@pytest.mark.slow
def test_a_function_needs_a_case_in_ci_or_a_reason(tmp_path):
    long, cases = "pytest.mark.long", "@pytest.mark.parametrize('n', [{}])".format
    heads = {
        "bare": f"@{long}",
        "module": f"pytestmark = {long}",
        "all_cases": cases(f"pytest.param(1, marks={long})"),
        "one_case": cases(f"pytest.param(1, marks={long}), 2"),
        "reason": f"@{long}(reason='an hour')",
    }
    for name, head in heads.items():
        function = f"def test_{name}({'n' * ('case' in name)}): ..."
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n{head}\n{function}")
    command = [sys.executable, "-m", "pytest", "-p", "support.parts", "-m", "not long"]
    done = subprocess.run(
        command,
        cwd=tmp_path,
        env=os.environ | VARIABLES,
        capture_output=True,
        text=True,
        check=False,
    )
    refused = set(re.findall(r"every case of test_(\w+) is `long`", done.stdout))
    assert refused == {"bare", "module", "all_cases"}
    assert done.returncode == pytest.ExitCode.INTERRUPTED


@pytest.mark.parametrize("text", ["0/12", "13/12", "1/0", "3", "a/b"])
def test_a_share_that_does_not_exist_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="is not a share"):
        parse_share(text)
