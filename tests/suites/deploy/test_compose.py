"""The containers of compose.yaml work together, run as processes of this machine."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from containers import IMAGE_COMMAND, IMAGE_ENTRYPOINT, Container, Machine

pytestmark = pytest.mark.slow


DOCKER = Path(__file__).resolve().parents[3] / "deploy" / "docker"
SERVICES: dict[str, dict[str, Any]] = yaml.safe_load(
    (DOCKER / "compose.yaml").read_text(encoding="utf-8")
)["services"]
OURS = [host for host, one in SERVICES.items() if one["image"].startswith("rendezvous-raft:")]
REGIONS = ("eu", "us", "ap")


def container(host: str) -> Container:
    """Returns what Docker would run for a service of ours, or for Redis."""
    service = SERVICES[host]
    command = service.get("command", [])
    command = shlex.split(command) if isinstance(command, str) else command
    if host in OURS:
        command = [*service.get("entrypoint", IMAGE_ENTRYPOINT), *(command or IMAGE_COMMAND)]
    files, directories = {}, []
    for mount in service.get("volumes", ()):
        source, target, *_ = mount.split(":")
        if source.startswith("."):
            files[target] = (DOCKER / source).read_text(encoding="utf-8")
        else:
            directories.append(target)
    return Container(host, command, service.get("environment", {}), files, directories)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    ours = [host for host in SERVICES if host in OURS or "redis" in host]
    machine = Machine(tmp_path, [container(host) for host in ours])
    machine.start()
    yield machine
    machine.stop()


def commands() -> Iterator[tuple[str, str]]:
    """Yields the commands that the guide runs in containers, with the name of the container."""
    guide = (DOCKER / "README.md").read_text(encoding="utf-8")
    yield from re.findall(r"^docker compose exec (\S+) (.*)$", guide, re.MULTILINE)


@pytest.mark.timeout(240)
@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
@pytest.mark.long
def test_the_commands_of_the_guide_show_a_wait(machine: Machine) -> None:
    health, register, blocked, write, wait, read = commands()
    machine.wait_until_ready(*REGIONS)
    assert machine.execute(*health).returncode == 0
    assert machine.execute(*register).returncode == 0
    assert machine.execute(*blocked).returncode == 5
    assert machine.execute(*write).returncode == 0
    done = machine.execute(*wait)
    assert done.returncode == 0, done.stderr + machine.logs()
    assert machine.execute(*read).stdout == "hello\n"
    for region in REGIONS:
        *_, check = SERVICES[f"monitor-{region}"]["healthcheck"]["test"]
        assert machine.execute(f"monitor-{region}", ["python", "-c", check]).returncode == 0


def test_one_service_builds_the_image_and_none_pulls_it() -> None:
    assert [host for host in OURS if "build" in SERVICES[host]] == ["eu"]
    assert {SERVICES[host]["pull_policy"] for host in OURS} == {"never"}


def test_every_region_has_a_node_a_redis_and_a_monitor() -> None:
    for region in REGIONS:
        assert {region, f"redis-{region}", f"monitor-{region}"} <= set(SERVICES)


@pytest.mark.skipif(
    shutil.which("docker-compose") is None, reason="docker-compose is not installed"
)
def test_compose_accepts_the_file() -> None:
    command = ["docker-compose", "-f", DOCKER / "compose.yaml", "config", "--quiet"]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (checked.returncode, checked.stderr) == (0, "")
