"""`uninstall.sh` removes what `install.sh` has installed, and keeps the data unless told otherwise.

Both scripts are real, with their paths moved into a directory. ssh, systemd, Python and the
programs for users are stand-ins.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest
from click.testing import CliRunner

from rendezvous_raft.operations.admin import creation
from rendezvous_raft.operations.cli.app import app

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

WATCH = """[[watch]]
service = "posts"
region = "eu"
probe = { kind = "redis", endpoints = ["redis://eu"] }
"""
NOTE = 'echo "${0##*/} $*" >>"$CALLS"'
PYTHON = """[ "$2" = venv ] || exit 0
mkdir -p "$3/bin"; for one in python pip rendezvous; do ln -s /bin/true "$3/bin/$one"; done"""
STAND_INS = {
    **dict.fromkeys(["python3", *(f"python3.{minor}" for minor in range(11, 15))], PYTHON),
    **dict.fromkeys(["systemctl", "useradd", "userdel"], NOTE),
    "id": "echo 0",
    "ssh": 'exec sh -c "$2"',
    "install": """for word; do shift
  case $word in -o | -g) skip=1 ;; *) [ "$skip" ] && skip= || set -- "$@" "$word" ;; esac
done; exec /usr/bin/install "$@" """,
}


class Machine:
    """A machine with the member `a`, which has data, and the monitor `m`."""

    def __init__(self, desk):
        self._desk, self.root, self.calls = desk, desk / "machine", desk / "calls"
        (desk / "bin").mkdir()
        for name, text in STAND_INS.items():
            (desk / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
            (desk / "bin" / name).chmod(0o755)
        for script in desk.glob("*/*/*install.sh"):
            moved = re.sub(r"(?<![\w.])/(?=(etc|opt|var)/)", f"{self.root}/", script.read_text())
            script.write_text(moved)
        for name in ("etc/systemd/system", "opt", "var/lib", "var/log"):
            (self.root / name).mkdir(parents=True)
        self.empty = self.paths()
        self.run("shop/a/install.sh")
        self.run("shop/m/install.sh")
        for name in ("var/lib/rendezvous/wal", "var/log/rendezvous/audit"):
            (self.root / name).parent.mkdir()
            (self.root / name).touch()

    def run(self, command, status=0):
        variables = {"PATH": f"{self._desk}/bin:{os.environ['PATH']}", "CALLS": str(self.calls)}
        done = subprocess.run(
            command.split(), env=variables, capture_output=True, text=True, check=False
        )
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    def paths(self):
        return {str(one.relative_to(self.root)) for one in self.root.rglob("*")}


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(creation, "installed_wheel", lambda: ("stand-in.whl", b""))
    (tmp_path / "rendezvous-monitor.toml").write_text(WATCH)
    for cluster in (
        "shop --member a=h@eu --member b=i@eu --monitor m=h --monitor n=i",
        "other --member a=h@eu",
    ):
        done = CliRunner().invoke(app, ["cluster", "create", *cluster.split()])
        assert done.exit_code == 0, done.output
    return Machine(tmp_path)


def test_only_the_data_stays_until_it_is_purged(machine):
    installed = machine.paths()
    machine.run("shop/m/uninstall.sh --purge root@h")
    assert {one.rpartition("/")[2] for one in installed - machine.paths()} == {
        *("m.pem", "m-key.pem", "monitor.toml", "rendezvous-monitor.service")
    }
    for _ in range(2):
        assert "--purge deletes" in machine.run("shop/a/uninstall.sh root@h")
        assert machine.paths() - machine.empty == {
            *("etc/rendezvous", "etc/rendezvous/rendezvous.toml"),
            *("var/lib/rendezvous", "var/lib/rendezvous/wal"),
            *("var/log/rendezvous", "var/log/rendezvous/audit"),
        }
    calls = machine.calls.read_text().splitlines()
    assert {"systemctl stop rendezvous", "systemctl disable --quiet rendezvous"} <= {*calls}
    assert "userdel rendezvous" not in calls
    assert "another node" in machine.run("shop/b/install.sh", status=1)
    machine.run("shop/a/install.sh")
    for _ in range(2):
        machine.run("shop/a/uninstall.sh root@h --purge")
        assert machine.paths() == machine.empty
    assert "userdel rendezvous" in machine.calls.read_text()


def test_the_wrong_script_changes_nothing(machine):
    before = machine.paths(), machine.calls.read_text()
    for name in ("shop/b", "shop/n", "other/a"):
        assert "does not belong to" in machine.run(f"{name}/uninstall.sh --purge h", status=1)
    assert "usage:" in machine.run("shop/a/uninstall.sh --prune", status=2)
    assert (machine.paths(), machine.calls.read_text()) == before
    (machine.root / "etc/rendezvous/rendezvous.toml").unlink()
    assert "may belong to another" in machine.run("shop/b/uninstall.sh --purge", status=1)
    assert "var/lib/rendezvous/wal" in machine.paths()
