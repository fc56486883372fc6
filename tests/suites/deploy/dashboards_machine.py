"""Runs install_dashboards.sh with stand-ins for the downloads, the packages and systemd."""

from __future__ import annotations

import hashlib
import subprocess
import tarfile
from pathlib import Path

import pytest

from deploy.aws import creation, dashboards
from deploy.aws.account import Account
from deploy.aws.simulation import SimulatedMachine

STAND_INS = {
    "aws": 'cp -R ../../bucket/. "$last"',
    "curl": """
        case $last in
          https:*) while [ "$1" != --output ]; do shift; done; cp ../../archive "$2" ;;
          *) port=${last##*:}; file=running-${port%%/*}; [ -e $file ] && ! grep -q unready $file ;;
        esac
    """,
    "dnf": '[ "$last" != grafana-unknown ] && echo "$last" >package',
    "rpm": "cat package",
    "systemctl": """
        case $1 in
          enable) touch enabled ;;
          is-enabled) [ -e enabled ] ;;
          disable) rm -f enabled running-* ;;
          restart)
            grep -o 'prometheus-[^/]*linux' systemd/system/prometheus.service >running-9090
            cp package running-3000
            if grep -q killed running-9090; then kill -9 $PPID; fi
            ! grep -q unstartable running-9090 ;;
        esac
    """,
}
"""They keep their state in the machine's /etc. A word in a program's version chooses a fault."""


class DashboardsMachine:
    """The last machine of a cluster, with its bucket and an archive that has only promtool."""

    def __init__(self, directory: Path, account: Account, promtool: str) -> None:
        self._account, self._archive = account, directory / "archive"
        for name, content in dashboards.files(account.cluster).items():
            (directory / "bucket" / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / "bucket" / name).write_bytes(content)
        with tarfile.open(self._archive, "w:gz") as archive:
            link = tarfile.TarInfo("prometheus/promtool")
            link.type, link.linkname = tarfile.SYMTYPE, promtool
            archive.addfile(link)
        self._machine = SimulatedMachine(directory / "machine", {})
        (directory / "machine/etc/yum.repos.d").mkdir()
        head = '#!/bin/sh\ncd "$MACHINE/etc" || exit\nfor last; do :; done\n'
        for name, text in STAND_INS.items():
            program = directory / "machine/programs" / name
            program.write_text(head + text, "utf-8")
            program.chmod(0o755)

    def trust_archive(self, monkeypatch: pytest.MonkeyPatch) -> None:
        digest = hashlib.sha256(self._archive.read_bytes()).hexdigest()
        for key in ("prometheus_amd64", "prometheus_arm64"):
            monkeypatch.setitem(dashboards.VERSIONS, key, digest)

    def install(self) -> subprocess.CompletedProcess[str]:
        script = creation.installation(self._account, self._account.cluster.machines[-1])
        return self._machine.run(script.replace("\n", "\nset -- once\n", 1))

    def files(self) -> dict[str, str]:
        etc = self._machine.directory / "etc"
        found = filter(Path.is_file, etc.rglob("*"))
        return {file.relative_to(etc).as_posix(): file.read_text("utf-8") for file in found}
