"""A machine changes its Python together with its wheel, and keeps both if the change fails.

The installation scripts are real. dnf, Python, pip and systemd are stand-ins.
"""

from __future__ import annotations

import subprocess
import sys

import pytest
from ec2_faults import IN_EU, TOP, empty_account

from deploy.aws import creation
from deploy.aws.account import Account
from deploy.aws.cluster import read_cluster
from deploy.aws.simulation import SimulatedMachine
from rendezvous_raft.operations.admin import machines

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

OLD, NEW = (f"rendezvous_raft-{version}-py3-none-any.whl" for version in ("0.8.0", "0.12.0"))
RELEASED_PARTS = (
    "2bd8a627:deploy/aws/install_rendezvous.sh",
    "2bd8a627:rendezvous_raft/admin/files/install_service.sh",
)
PYTHON = f"""
    version=$(cat "installed-${{0##*/}}") || exit
    if [ "$1" = -c ]; then
      exec "{sys.executable}" -S -c "import sys; sys.version_info = ($version); $2"
    fi
    mkdir -p "$3/bin"
    echo "$version" >"$3/version"
    ln -s /bin/true "$3/bin/python"
    ln -s /bin/true "$3/bin/rendezvous"
    ln -s "$MACHINE/programs/pip" "$3/bin/pip"
"""
STAND_INS = {
    "aws": '[ "$1" != s3 ] || cp bucket/* "$last"',
    "dnf": """
        case $* in
          *python3.11*) echo 3,11,17 >installed-python3.11 ;;
          *--releasever=2023.*) [ ! -e no-mirror ] && echo 3,14,8 >installed-python3.14 ;;
          *) [ -e installed-python3.14 ] || cp in-image installed-python3.14 ;;
        esac
    """,
    **dict.fromkeys(["python3", *(f"python3.{minor}" for minor in range(11, 15))], PYTHON),
    "pip": "[ ! -e no-index ]",
    "systemctl": """
        case $1/$2 in
          is-active/rendezvous) echo active ;;
          restart/*)
            cat opt/rendezvous/version >>starts
            [ ! -e crashes ] || ! grep -q 3,14 opt/rendezvous/version ;;
        esac
    """,
}
"""They keep their state in the machine's directory, where an empty file chooses a fault."""


class Node:
    """A machine that the scripts of 0.8.0 have installed."""

    def __init__(self, aws, directory):
        self._aws, self._machine = aws, SimulatedMachine(directory, {})
        self.directory = directory
        (directory / "bucket").mkdir()
        head = '#!/bin/sh\ncd "$MACHINE" || exit\nfor last; do :; done\n'
        for name, text in STAND_INS.items():
            (directory / "programs" / name).write_text(head + text, "utf-8")
            (directory / "programs" / name).chmod(0o755)
        assert self.update(OLD, by_old_scripts=True).returncode == 0

    def update(self, wheel, *, by_old_scripts=False):
        self._aws.write(wheel, wheel)
        self._aws.write("cluster.toml", TOP.replace("a.whl", wheel) + IN_EU)
        account = Account(read_cluster(self._aws.config))
        (node,) = account.cluster.machines
        for name, content in creation.files_of(account, node).items():
            (self.directory / "bucket" / name).write_bytes(content)
        script = creation.installation(account, node)
        if by_old_scripts:
            script = script[: script.index("# Continues install.sh")] + subprocess.check_output(
                ["git", "show", *RELEASED_PARTS], cwd=creation.ROOT, text=True
            )
        return self._machine.run(script.replace("\n", "\nset -- once\n", 1))

    def install_by_hand(self, wheel):
        """Runs the `install.sh` of `rendezvous cluster create`, with the files of the bucket."""
        work = self.directory / "bucket"
        settings = self.directory / "etc/rendezvous/rendezvous.toml"
        (work / "settings.toml").write_bytes(settings.read_bytes())
        for name in ("ca.pem", "n.pem", "n-key.pem", wheel):
            (work / name).write_text(name, "utf-8")
        values = {"unit": "rendezvous", "identity": "n", "wheel": wheel}
        parts = [machines.packaged(part) for part in ("install.sh", "install_service.sh")]
        script = machines.shell_script(parts, values | machines.PYTHON_CHOICE)
        script = script.replace('$(dirname "$0")', "$MACHINE/bucket").replace('"$(id -u)"', "0")
        return self._machine.run(script)

    def starts(self):
        """Returns the version of Python at each start of the service."""
        return (self.directory / "starts").read_text("utf-8").replace(",", ".").split()


@pytest.fixture
def node(tmp_path, released):
    released("2bd8a627")  # skips the test in a clone without the history
    with empty_account(tmp_path) as aws:
        yield Node(aws, tmp_path / "machine")


@pytest.mark.parametrize(("in_image", "chosen"), [("3,14,9", "3.14.9"), ("3,14,4", "3.14.8")])
def test_an_update_changes_the_python_once(node, in_image, chosen):
    (node.directory / "in-image").write_text(in_image + "\n")
    for _ in range(2):
        done = node.update(NEW)
        assert done.returncode == 0, done.stderr
    assert node.starts() == ["3.11.17", chosen]


@pytest.mark.parametrize(("newest", "chosen"), [("3,14,5", "3.14.5"), ("3,14,4", "3.12.1")])
def test_install_sh_takes_the_newest_python_that_ec2_would_accept(node, newest, chosen):
    for name, version in {"python3": newest, "python3.14": newest, "python3.12": "3,12,1"}.items():
        (node.directory / f"installed-{name}").write_text(version + "\n")
    done = node.install_by_hand(NEW)
    assert done.returncode == 0, done.stderr
    assert node.starts() == ["3.11.17", chosen]


def test_a_failed_update_keeps_the_previous_python_and_can_be_repeated(node):
    """The image of this machine has no Python 3.14."""
    for fault, error, starts in (
        ("no-mirror", "dnf cannot install python3.14", []),
        ("no-index", "cannot be installed, and nothing was changed", []),
        ("crashes", "the previous rendezvous runs again", ["3.14.8", "3.11.17"]),
    ):
        (node.directory / fault).touch()
        done = node.update(NEW)
        assert done.returncode == 1
        assert error in done.stderr
        assert node.starts() == ["3.11.17", *starts]
        (node.directory / fault).unlink()
    assert node.update(NEW).returncode == 0
    assert node.starts()[-1] == "3.14.8"
