"""compose.yaml is valid and complete. `scripts/hosts containers` starts it."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

pytestmark = pytest.mark.slow


DOCKER = Path(__file__).resolve().parents[3] / "deploy" / "docker"
SERVICES: dict[str, dict[str, Any]] = yaml.safe_load(
    (DOCKER / "compose.yaml").read_text(encoding="utf-8")
)["services"]
OURS = [host for host, one in SERVICES.items() if one["image"].startswith("rendezvous-raft:")]
REGIONS = ("eu", "us", "ap")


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
