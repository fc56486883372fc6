"""`rendezvous bench replicate`, and its comparison of the files."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from rendezvous_raft.lab.replicated_log import faults_of

GOOD = b"first\na\nb\n"


@pytest.mark.parametrize(
    ("files", "faults"),
    [
        ([GOOD, GOOD], []),
        ([GOOD, GOOD + b"c\n"], ["1 files differ from the first"]),
        ([GOOD + b"a\n"] * 2, ["1 lines are repeated"]),
        ([b"first\na\n"] * 2, ["1 acknowledged lines are missing, or have another number"]),
        ([b"first\nb\na\n"] * 2, ["2 acknowledged lines are missing, or have another number"]),
    ],
    ids=["equal", "different", "repeated", "lost", "reordered"],
)
def test_the_comparison_finds_each_fault(files, faults):
    assert faults_of(files, {b"a": 2, b"b": 3}) == faults


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.long(reason="ten runs under load, half of them on three replicas")
def test_the_command_measures_all_mixes_and_compares_the_files(tmp_path):
    flags = f"--clients 4 --duration 200ms --app-sleep 1ms -o json --output-dir {tmp_path}"
    command = [sys.executable, "-m", "rendezvous_raft", "bench", "replicate", *flags.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    loads = [("POST", 4), ("GET", 4), ("mixed", 4), ("nothing", 1), ("nothing", 4)]
    assert [(row["mix"], row["clients"], row["system"]) for row in report["rows"]] == [
        (*load, system) for load in loads for system in ("unreplicated", "replicated")
    ]
    assert "The three files are equal" in report["setup"]
    assert "each of 0 new lines" not in report["setup"]
    assert {file.name for file in tmp_path.glob("replicate/*/*")} >= {
        "results.json",
        "replicate.png",
    }
