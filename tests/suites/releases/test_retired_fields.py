"""The next release can stop sending what this one sends only for the previous one.

That is true only if this release works without those fields. Nothing else would notice that it does
not, because it always gets them.
"""

from __future__ import annotations

import re

import pytest

from scripts.checks.check_releases import ROOT

SETS_A_FIELD = re.compile(
    r"""# Upgrade from .*\n(?: *#.*\n)* *(?:[\w.]*?(\w+)(?: ?=|\.extend)|"(\w+)":)"""
)


def fields_in(source: str) -> list[str]:
    """Returns the names that the lines after `Upgrade from` set."""
    return ["".join(groups) for groups in SETS_A_FIELD.findall(source)]


def text_of(pattern: str) -> str:
    return "\n".join(file.read_text(encoding="utf-8") for file in ROOT.glob(pattern))


@pytest.mark.parametrize("line", ['"a_b": 2,', "a_b=1,", "x.y.a_b = True", "x.a_b.extend(z)"])
def test_each_way_to_set_a_field_is_found(line: str) -> None:
    assert fields_in(f"    # Upgrade from 0.1.0: it needs this.\n    {line}\n") == ["a_b"]


def test_a_test_shows_that_this_release_needs_no_such_field() -> None:
    tested = re.findall(r"def test_\w+_without_(\w+)\(", text_of("tests/**/test_*.py"))
    untested = set(fields_in(text_of("rendezvous_raft/**/*.py"))) - set(tested)
    assert not untested, "stop requiring each field, and show that in a test_..._without_FIELD"
