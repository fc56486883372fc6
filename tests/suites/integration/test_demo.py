"""The whole demonstration with few posts: processes, delays, monitors, both runs."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]
POSTS = 40
# Stands in for a faulty cluster: one acknowledged request is not stored under its id, and no read
# finds its post.
FAULTY_DEMO = """
import runpy
from rendezvous_raft.lab import workload

register = workload.RendezvousCoordination.register

def misplace(self, post_id, *rest):
    return register(self, post_id.replace("with-000003", "elsewhere"), *rest)

async def find_nothing(read):
    return None

workload.RendezvousCoordination.register = misplace
workload.first_answer = find_nothing
runpy.run_module("rendezvous_raft", run_name="__main__")
"""


def perform(
    tmp_path: Path, *flags: str, program: tuple[str, str] = ("-m", "rendezvous_raft")
) -> tuple[subprocess.CompletedProcess[str], Any]:
    done = subprocess.run(
        [
            *(sys.executable, *program, "demo", "--posts", str(POSTS)),
            *("--rate", "100", "--json", "numbers.json", *flags),
        ],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
        timeout=150,
    )
    numbers = tmp_path / "numbers.json"
    return done, json.loads(numbers.read_text()) if numbers.exists() else None


def require(datastore: str) -> None:
    if datastore != "redis" or shutil.which("redis-server"):
        return
    pytest.skip("redis-server is not installed")


@pytest.mark.parametrize(
    "datastore",
    [
        "embedded",
        "redis",
        *(pytest.param(one, marks=pytest.mark.long) for one in ("postgres", "mysql")),
    ],
)
def test_inconsistent_without_and_consistent_with(tmp_path: Path, datastore: str) -> None:
    if datastore == "redis":
        require(datastore)
    done, numbers = perform(tmp_path, "--datastore", datastore)
    if "is not installed" in done.stderr:
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr + done.stdout
    without, guarded = numbers["runs"]["without"], numbers["runs"]["with"]
    assert without["summary"]["inconsistent"] > 0
    assert without["summary"]["prevented"] == 0
    assert guarded["summary"]["posts"] == POSTS
    assert guarded["summary"]["inconsistent"] == 0
    assert guarded["summary"]["timed_out"] == 0
    assert guarded["summary"]["errors"] == []
    # It did not succeed by doing nothing: waits were blocked, and every post was really there.
    assert guarded["summary"]["prevented"] > 0
    assert len(guarded["posts"]) == POSTS
    assert all(post["consistent"] for post in guarded["posts"])
    assert numbers["leader_region"] == "eu"
    failover = numbers["failover"]
    (death,) = numbers["events"]
    assert death["node"] == failover["killed_node"] != failover["new_leader"]
    assert "SIGKILL" in death["detail"]
    assert 0 < failover["killed_at_s"] < max(post["read_at_s"] for post in guarded["posts"])
    assert failover["checked_writes"] == POSTS + POSTS // 4  # with the warm-up
    assert (failover["lost_writes"], failover["stale_reads"]) == ([], 0)
    assert f"kill of the leader\t-\t{failover['failover_ms']:.0f} ms" in done.stdout
    assert done.stderr.endswith(f"{failover['failover_ms']:,.0f} ms and lost 0 of 50 writes.\n")
    assert (tmp_path / "rendezvous-demo.png").read_bytes().startswith(b"\x89PNG")


def test_a_lost_write_and_a_stale_read_fail_the_demo(tmp_path: Path) -> None:
    done, numbers = perform(tmp_path, program=("-c", FAULTY_DEMO))
    assert done.returncode == 1, done.stderr
    assert numbers["ok"] is False
    assert numbers["failover"]["lost_writes"] == ["with-000003"]
    assert "lost writes\t-\t1 of 50" in done.stdout
    assert "lost 1 of 50 acknowledged writes" in done.stderr
    assert numbers["failover"]["stale_reads"] == numbers["failover"]["reads"] > 0


def test_without_rendezvous_no_cluster_is_needed(tmp_path: Path) -> None:
    done, numbers = perform(tmp_path, "--no-rendezvous")
    assert done.returncode == 0, done.stderr
    assert numbers["runs"]["with"] is None
    assert numbers["failover"] is None


def test_a_lag_shorter_than_the_notification_shows_nothing_and_fails(tmp_path: Path) -> None:
    require("redis")
    lag = ("--datastore", "redis", "--lag-median-ms", "1", "--rtt-ms", "eu-us=400")
    done, numbers = perform(tmp_path, "--no-rendezvous", *lag)
    assert done.returncode == 1
    assert "nothing to prevent" in done.stderr
    assert numbers["ok"] is False
