"""scripts/hosts knows all of its tests, and says why it cannot run. Nothing here boots a host."""

from __future__ import annotations

import sys

import pytest

from scripts.programs import hosts


def test_every_file_of_the_suite_is_a_part_that_the_help_names():
    files = {file.name for file in (hosts.ROOT / "tests/suites/hosts").glob("test_*.py")}
    assert files == set(hosts.PARTS.values())
    usage = (hosts.ROOT / "scripts/hosts").read_text(encoding="utf-8")
    assert [part for part in hosts.PARTS if f"#   {part} " not in usage] == []


def test_an_unknown_part_is_refused(capsys):
    assert hosts.main(["--check", "guide", "mainframe"]) == 2
    assert "no part 'mainframe'; choose from guide, " in capsys.readouterr().err


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_all_that_is_missing_is_named_at_once(capsys, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert hosts.main(["containers"]) == 2
    printed = capsys.readouterr().err
    for name in ("root", "iproute2", "util-linux", "mmdebstrap", "docker-compose"):
        assert name in printed
