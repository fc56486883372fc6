"""Short runs of the benchmark in which something fails."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="a whole run of the benchmark, with a cluster and a failure"),
    pytest.mark.timeout(240),
]


@pytest.mark.parametrize("fault", ["store", "region"])
def test_no_read_is_stale_although_something_fails(tmp_path: Path, fault: str) -> None:
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    command = (
        *(sys.executable, "-m", "rendezvous_raft", "bench", "post-notification"),
        *("-ps", "redis", "-ns", "redis-stream", "--posts", "40", "--rate", "100"),
        *("--lag-median-ms", "1000"),  # on a busy machine, readers come late
        *("--fault", fault, "--output-dir", "results"),
    )
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, cwd=tmp_path, timeout=200
    )
    assert done.returncode == 0, done.stderr + done.stdout
    results = json.loads((tmp_path / "results" / "1" / "results.json").read_text())
    (combination,) = results["combinations"]
    without, guarded = combination["runs"]["baseline"], combination["runs"]["rendezvous"]
    assert without["inconsistent"] > 0
    assert guarded["inconsistent"] == 0
    assert guarded["prevented"] > 0
    assert guarded["posts"] == 40
    standalone = combination["runs"]["standalone"]
    assert (standalone["posts"], standalone["inconsistent"]) == (40, 0)
    assert combination["overwrites"] == {"reads": 16, "stale": 0, "errors": []}
    assert combination["branches_left"] == 0
    assert guarded["stored_bytes"] > without["stored_bytes"]
