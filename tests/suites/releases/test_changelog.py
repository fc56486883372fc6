"""The changelog, the manual and the compatibility gate name the same releases."""

from __future__ import annotations

import re


def test_every_recorded_release_has_a_dated_section_and_an_upgrade_path(pytestconfig):
    root = pytestconfig.rootpath
    recorded = {file.parent.name for file in root.glob("tests/**/releases/*/interfaces.json")}
    changelog = (root / "CHANGELOG.md").read_text(encoding="utf-8")
    dated = set(re.findall(r"^## (\S+) \(\d{4}-\d\d-\d\d\)$", changelog, re.MULTILINE))
    upgrading = (root / "docs" / "upgrading.md").read_text(encoding="utf-8")
    listed = re.search(r"from each release: (.*?)\. ", upgrading)[1]
    assert "294f089" in recorded
    assert recorded <= dated  # A release is dated before the gate records it.
    assert recorded == set(re.findall(r"`(\S+)`", listed))
