"""Follows deploy/README.md as printed, from `cluster create` to a green `doctor`.

A machine is a directory, with the stand-ins of `deploy/aws/simulation.py` for systemd and for what
only root can do. A stand-in for `ssh` moves the paths of what it copies into that directory. The
addresses 10.0.x.y become loopback addresses. Everything else is real, also pip and Redis.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from deploy.aws.simulation import OWN_PATHS, SimulatedMachine

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.timeout(600),
]

GUIDE = (Path(__file__).resolve().parents[3] / "deploy/README.md").read_text(encoding="utf-8")
STEPS = ("Create a cluster", "Install the machines", "Check the cluster", "Connect an application")
MEMBERS = ("10.0.1.10", "10.0.2.10", "10.0.3.10")
SSH = f"""#!{sys.executable}
import io, os, re, subprocess, sys, tarfile
machine = os.path.join(os.environ["MACHINES"], sys.argv[1].removeprefix("root@"))
moved = io.BytesIO()
with tarfile.open(fileobj=sys.stdin.buffer, mode="r|") as old:
    with tarfile.open(fileobj=moved, mode="w") as new:
        for entry in old:
            content = old.extractfile(entry).read() if entry.isfile() else b""
            if entry.name.endswith((".sh", ".toml")):
                content = re.sub({OWN_PATHS.pattern!r}, machine + "/", content.decode()).encode()
            entry.size = len(content)
            new.addfile(entry, io.BytesIO(content))
own = dict(MACHINE=machine, PATH=machine + "/programs:" + os.environ["PATH"], PIP_NO_INDEX="1")
done = subprocess.run(["sh", "-c", sys.argv[2]], input=moved.getvalue(), env=os.environ | own)
sys.exit(done.returncode)
"""


def commands_of(title: str) -> list[str]:
    """Returns the commands under a heading of the guide."""
    section = re.search(rf"^##+ {title}\n(.*?)(?=^##)", GUIDE, re.DOTALL | re.MULTILINE)[1]
    blocks = re.findall(r"^```\n(.*?)^```", section, re.DOTALL | re.MULTILINE)
    return "".join(blocks).replace("\\\n", " ").splitlines()


class Desk:
    """The operator's own machine, and the machines that it reaches."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root, self._stack = root, stack
        for name in ("desk", "bin"):
            (root / name).mkdir()
        (root / "bin/ssh").write_text(SSH, encoding="utf-8")
        (root / "bin/ssh").chmod(0o755)
        for host in (*MEMBERS, "10.0.1.21"):
            stack.callback(SimulatedMachine(self.machine(host), {}).terminate)

    def here(self, text: str) -> str:
        """Replaces addresses. Another run on this machine has other ones."""
        return text.replace("10.0.", f"127.{1 + os.getpid() % 250}.")

    def machine(self, host: str) -> Path:
        return self.root / "machines" / self.here(host)

    def pids(self) -> list[str]:
        return [(self.machine(host) / "rendezvous.pid").read_text("ascii") for host in MEMBERS]

    def start_redis(self, host: str, *options: str, ready: str) -> None:
        command = ["redis-server", "--bind", host, "--repl-diskless-sync-delay", "0", *options]
        server = subprocess.Popen(
            [*map(self.here, command)], cwd=self.root, stdout=subprocess.PIPE, text=True
        )
        self._stack.enter_context(server)
        self._stack.callback(server.kill)
        assert any(ready in line for line in server.stdout)

    def run(self, command: str, *, status: int = 0) -> str:
        path = f"{self.root}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables = {**os.environ, "PATH": path, "MACHINES": str(self.root / "machines")}
        variables.pop("PYTHONPATH", None)  # a machine runs what it has installed
        done = subprocess.run(
            ["bash", "-c", self.here(command)],
            cwd=self.root / "desk",
            env=variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        logs = [file.read_text("utf-8")[-1500:] for file in self.root.glob("machines/*/*.log")]
        assert done.returncode == status, "\n".join([command, done.stdout, *logs])
        return done.stdout

    def run_with_next(self, command: str) -> None:
        """Runs `cluster create`, and then the commands that it prints."""
        for printed in self.run(command).partition("Next:\n")[2].splitlines():
            self.run(printed)


@pytest.fixture
def desk(tmp_path: Path) -> Iterator[Desk]:
    with ExitStack() as stack:
        yield Desk(tmp_path, stack)


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
@pytest.mark.long
def test_five_commands_lead_to_a_green_doctor(desk: Desk) -> None:
    desk.start_redis("10.0.1.20", ready="Ready to accept")
    desk.start_redis("10.0.1.22", "--replicaof", "10.0.1.20", "6379", ready="with success")
    commands = [command for title in STEPS for command in commands_of(title)]
    kinds = {re.search(r"install\.sh|(?<=rendezvous )[a-z]+", one)[0] for one in commands}
    assert kinds == {"init", "cluster", "install.sh", "check", "doctor"}

    *_, health, doctor = map(desk.run, commands)
    assert health.count("\thealthy") == 3
    assert {line.split("\t")[0] for line in doctor.splitlines()[1:]} == {"ok"}, doctor
    assert "closed" in doctor
    (installed,) = desk.machine(MEMBERS[0]).glob("opt/rendezvous/lib/*/*/rendezvous_raft")
    assert (installed / "admin/files/install.sh").is_file()

    as_application = "shop/post-service/env rendezvous"
    assert "role client" in desk.run(f"{as_application} cluster remove ap-1 --yes", status=1)
    assert "another node" in desk.run("shop/us-1/install.sh root@10.0.1.10", status=1)

    before = desk.pids()
    for command in commands_of("Certificates"):
        desk.run(command)
    assert desk.pids() == before
    refused = f"until {as_application} request register 2>&1 | grep 'is revoked'; do :; done"
    desk.run(refused)


@pytest.mark.long
def test_one_machine_grows_to_three(desk: Desk) -> None:
    first, more = commands_of("Start with one machine")
    operator = "shop/operator/env rendezvous"
    desk.run_with_next(first)
    desk.run(f"{operator} branch register --service posts --region eu --request early")
    desk.run_with_next(more)
    assert desk.run(f"{operator} cluster members").count("\tvoter") == 3
    assert "posts" in desk.run(f"{operator} request show early --endpoints 10.0.3.10:7600")
