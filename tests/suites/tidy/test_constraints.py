"""The versions in constraints.txt can be installed with every patch release of Python."""

from __future__ import annotations

import sys
from importlib.metadata import distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

CONSTRAINTS = Path(__file__).parents[3] / "constraints.txt"


def test_the_installed_pins_accept_the_first_release_of_this_python():
    """Debian 12 stays at Python 3.11.2. With an impossible pin, pip searches for many minutes."""
    first = f"{sys.version_info.major}.{sys.version_info.minor}.0"
    lines = CONSTRAINTS.read_text(encoding="utf-8").splitlines()
    pins = {
        f"{pin.name}{pin.specifier}"
        for pin in (Requirement(line) for line in lines if not line.startswith("#"))
        if not pin.marker or pin.marker.evaluate({"python_full_version": first})
    }
    required_python = {
        f"{canonicalize_name(package['Name'])}=={package['Version']}": SpecifierSet(
            package.get("Requires-Python", "")
        )
        for package in (one.metadata for one in distributions())
    }
    installed = pins & required_python.keys()
    assert installed
    impossible = [pin for pin in installed if first not in required_python[pin]]
    assert not impossible, "run scripts/update_constraints"
