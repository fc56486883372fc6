"""`scripts/driver_calls` still runs. No test judges its figures."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from timed_calls import SUBJECTS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    "subjects",
    [["redis"], pytest.param(list(SUBJECTS), marks=pytest.mark.long)],
    ids=["one", "all"],
)
def test_each_subject_gets_its_figures(subjects):
    program = Path(__file__).with_name("driver_calls.py")
    command = [sys.executable, program, "--rounds=1", "--seconds=0", *subjects]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    rows = [line.split() for line in output.splitlines()[1:]]
    assert {row[0] for row in rows} == set(subjects)
    assert all(float(figure) > 0 for row in rows for figure in row[-4:-1])
