"""A generated file is either compared or reported, and `scripts/format` renews each of them."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from scripts.generate import gen_protos

SCRIPTS = Path(__file__).parents[3] / "scripts"


def test_format_runs_every_generator_that_check_runs():
    checked = re.findall(r"python (\S+) --check", (SCRIPTS / "check").read_text())
    renewed = re.findall(r"^python (\S+)$", (SCRIPTS / "format").read_text(), re.MULTILINE)
    assert checked
    assert sorted(renewed) == sorted(checked)


@pytest.fixture
def programs(tmp_path, monkeypatch):
    """Makes this Python too new for the generator. Returns the only directory on the PATH."""
    monkeypatch.setattr(gen_protos, "PYTHONS", ("3.10", "3.9"))
    monkeypatch.setenv("PATH", str(tmp_path))
    return tmp_path


def test_the_check_of_the_stubs_fails_without_a_python_for_the_generator(programs, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["gen_protos.py", "--check"])
    with pytest.raises(SystemExit, match="nothing was compared"):
        gen_protos.main()


def test_the_generator_runs_with_an_older_python_that_works(programs):
    for name, status in (("python3.10", 127), ("python3.9", 0)):
        (programs / name).write_text(f"#!/bin/sh\nexit {status}\n")
        (programs / name).chmod(0o700)
    assert gen_protos.find_python() == (str(programs / "python3.9"), "3.9")
