"""Each release has its own number, on which the changelog, the package and the gate agree."""

from __future__ import annotations

import re
import tomllib

from packaging.version import Version

from rendezvous_raft.protocol.compatibility import PREVIOUS_RELEASE
from scripts.checks.check_releases import PREVIOUS, RELEASES, ROOT
from scripts.programs import hosts


def read(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


VERSION = tomllib.loads(read("pyproject.toml"))["project"]["version"]
SECTIONS = re.findall(r"^## (\S+) \((.*)\)$", read("CHANGELOG.md"), re.MULTILINE)
LISTED = re.findall(r"^\| (\d[\d.]+) \| `(\S+)` \|", read("CHANGELOG.md"), re.MULTILINE)


def test_every_recorded_release_has_a_number_and_a_dated_section():
    assert "294f089" in RELEASES
    assert sorted(commit for _, commit in LISTED) == RELEASES
    assert [number for number, _ in SECTIONS] == [VERSION, *(number for number, _ in LISTED)]
    assert all(re.fullmatch(r"\d{4}-\d\d-\d\d", date) for _, date in SECTIONS[1:])


def test_the_gate_and_the_nodes_take_the_newest_release_for_the_previous_one():
    assert LISTED[0] == (PREVIOUS_RELEASE, PREVIOUS)
    assert hosts.PREVIOUS_RELEASE == PREVIOUS


def test_no_released_number_is_used_again():
    released = [Version(number) for number, _ in LISTED]
    assert released == sorted(set(released), reverse=True)
    assert Version(VERSION) > released[0], (
        f"{released[0]} is released: raise the version in pyproject.toml,"
        " and begin a section for it in CHANGELOG.md"
    )


def test_each_release_addresses_applications_and_operators_and_says_what_to_check():
    *later, first = re.findall(r"^## \d.*?(?=^## )", read("CHANGELOG.md"), re.MULTILINE | re.DOTALL)
    readers = ["For applications", "For operators"]
    assert len(later) == len(LISTED)
    for section in later:
        is_recent = Version(section.split()[1]) >= Version("0.10.0")
        expected = ["What to check", *readers] if is_recent else [*readers, "What to check"]
        assert re.findall(r"^### (.*)", section, re.MULTILINE) == expected
    assert re.findall(r"^### (.*)", first, re.MULTILINE) == readers
