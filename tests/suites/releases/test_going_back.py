"""The installation of this version also installs the previous release, to which EC2 can go back."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from support.released import CURRENT

from rendezvous_raft.operations.admin import machines
from scripts.checks.check_releases import PREVIOUS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_previous", [True, False], ids=["previous", "current"])
def test_the_installation_can_check_a_release(released, tmp_path, is_previous):
    """The installed release is a stand-in: two scripts that run its real code."""
    version = released(PREVIOUS) if is_previous else CURRENT
    (tmp_path / "bin").mkdir()
    for name, arguments in ("python", ""), ("rendezvous", "-m rendezvous_raft"):
        program = tmp_path / "bin" / name
        program.write_text(f'#!/bin/sh\ncd {version.tree}; exec {sys.executable} {arguments} "$@"')
        program.chmod(0o755)
    script = machines.packaged("install_service.sh")
    parts = re.findall(r"(?ms)^(?:group|runs)\(\) \{.*?^\}|^readiness=.*?^check\(\).*?$", script)
    assert len(parts) == 3
    steps = "\n".join([f"target={tmp_path}", *parts, 'runs "$target"', "check --help"])
    done = subprocess.run(["bash", "-ec", steps], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "--pid" in done.stdout
